//! The methods of the API: their paths in gRPC and JSON, and their handlers.

use futures::future::BoxFuture;
use plinth_etcd::{Code, Encoding, Status};

use super::call::Call;
use super::error::Error;
use super::input::Input;
use super::output::{Output, Streamed as _};
use super::{accounts, auth, cluster, election, hash, kv, lease, lock, probes, snapshot, watch};

/// The sides of a method that send many messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Unary,
    ServerStream,
    Bidirectional,
}

/// Decides a call's limits, whether it is timed, and what interrupts it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifetime {
    /// The call has one response, which the gateway sends as soon as it can.
    Short,
    /// A short read whose response is a stream, and takes as long as its client needs. Clients do not repeat it.
    List,
    /// Any other stream, or a call that waits for other clients, or reads or rewrites all keys.
    Long,
}

/// A method of the API.
pub(super) struct Method {
    pub(super) grpc_path: &'static str,
    pub(super) shape: Shape,
    /// The path in the JSON API, which also names the method in metrics, traces and logs.
    pub(super) route: &'static str,
    pub(super) lifetime: Lifetime,
    pub(super) run: fn(Call, Input) -> BoxFuture<'static, Result<Output, Error>>,
}

macro_rules! method {
    (unary $grpc:literal, $route:literal, $handler:path) => {
        method!(@single $grpc, $route, Short, $handler)
    };
    (waiting $grpc:literal, $route:literal, $handler:path) => {
        method!(@single $grpc, $route, Long, $handler)
    };
    (@single $grpc:literal, $route:literal, $lifetime:ident, $handler:path) => {
        Method {
            grpc_path: $grpc,
            shape: Shape::Unary,
            route: $route,
            lifetime: Lifetime::$lifetime,
            run: |call, input| {
                Box::pin(async move {
                    let encoding = input.encoding;
                    let (request, _memory) = input.single(&call).await?;
                    Output::single(&call, encoding, $handler(&call, request).await?).await
                })
            },
        }
    };
    // A unary method whose handler encodes the response itself.
    (encoding $grpc:literal, $route:literal, $handler:path) => {
        Method {
            grpc_path: $grpc,
            shape: Shape::Unary,
            route: $route,
            lifetime: Lifetime::Short,
            run: |call, input| {
                Box::pin(async move {
                    let encoding = input.encoding;
                    let (request, memory) = input.single(&call).await?;
                    Ok($handler(&call, encoding, request).await?.holding(memory))
                })
            },
        }
    };
    (server_stream $grpc:literal, $route:literal, $handler:path) => {
        Method {
            grpc_path: $grpc,
            shape: Shape::ServerStream,
            route: $route,
            lifetime: Lifetime::Long,
            run: |call, input| {
                Box::pin(async move {
                    let encoding = input.encoding;
                    // The stream may keep its request for good, so the request is as small as any on a stream.
                    let request = input.first().await?;
                    Ok(Output::stream(call.clone(), encoding, $handler(call, request).await?))
                })
            },
        }
    };
    // The dispatcher applies the user's limit of bytes to a list, so that those pauses are not timed.
    (list $grpc:literal, $route:literal, $handler:path) => {
        Method {
            grpc_path: $grpc,
            shape: Shape::ServerStream,
            route: $route,
            lifetime: Lifetime::List,
            run: |call, input| {
                Box::pin(async move {
                    let encoding = input.encoding;
                    let messages = $handler(call.clone(), input.first().await?).await?;
                    Ok(Output::Stream(messages.encoded(call, encoding)))
                })
            },
        }
    };
    (bidirectional $grpc:literal, $route:literal, $handler:path) => {
        Method {
            grpc_path: $grpc,
            shape: Shape::Bidirectional,
            route: $route,
            lifetime: Lifetime::Long,
            run: |call, input| {
                Box::pin(async move {
                    let encoding = input.encoding;
                    Ok(Output::stream(call.clone(), encoding, $handler(call, input.stream()).await?))
                })
            },
        }
    };
}

/// The most frequent methods come first. A static would make the unit tests compile every handler.
#[rustfmt::skip]
pub(super) const METHODS: &[Method] = &[
    method!(encoding "/etcdserverpb.KV/Range", "/v3/kv/range", kv::range_output::range),
    method!(unary "/etcdserverpb.KV/Put", "/v3/kv/put", kv::put),
    method!(encoding "/etcdserverpb.KV/Txn", "/v3/kv/txn", kv::txn),
    method!(encoding "/etcdserverpb.KV/DeleteRange", "/v3/kv/deleterange", kv::delete_range),
    method!(unary "/etcdserverpb.KV/Compact", "/v3/kv/compaction", kv::compact),
    method!(list "/etcdserverpb.KV/RangeStream", "/v3/kv/rangestream", kv::range_output::range_stream),
    method!(bidirectional "/etcdserverpb.Watch/Watch", "/v3/watch", watch::watch),
    method!(bidirectional "/etcdserverpb.Lease/LeaseKeepAlive", "/v3/lease/keepalive", lease::keep_alive),
    method!(unary "/etcdserverpb.Lease/LeaseGrant", "/v3/lease/grant", lease::grant),
    method!(unary "/etcdserverpb.Lease/LeaseRevoke", "/v3/lease/revoke", lease::revoke),
    method!(unary "/etcdserverpb.Lease/LeaseTimeToLive", "/v3/lease/timetolive", lease::time_to_live),
    method!(unary "/etcdserverpb.Lease/LeaseLeases", "/v3/lease/leases", lease::leases),
    method!(waiting "/v3lockpb.Lock/Lock", "/v3/lock/lock", lock::lock),
    method!(unary "/v3lockpb.Lock/Unlock", "/v3/lock/unlock", lock::unlock),
    method!(waiting "/v3electionpb.Election/Campaign", "/v3/election/campaign", election::campaign),
    method!(unary "/v3electionpb.Election/Proclaim", "/v3/election/proclaim", election::proclaim),
    method!(unary "/v3electionpb.Election/Leader", "/v3/election/leader", election::leader),
    method!(server_stream "/v3electionpb.Election/Observe", "/v3/election/observe", election::observe),
    method!(unary "/v3electionpb.Election/Resign", "/v3/election/resign", election::resign),
    method!(unary "/etcdserverpb.Maintenance/Status", "/v3/maintenance/status", cluster::status),
    method!(unary "/etcdserverpb.Maintenance/Alarm", "/v3/maintenance/alarm", cluster::alarm),
    method!(unary "/etcdserverpb.Cluster/MemberList", "/v3/cluster/member/list", cluster::member_list),
    method!(unary "/etcdserverpb.Auth/Authenticate", "/v3/auth/authenticate", auth::authenticate),
    method!(unary "/etcdserverpb.Auth/AuthStatus", "/v3/auth/status", auth::status),
    method!(unary "/etcdserverpb.Auth/AuthEnable", "/v3/auth/enable", accounts::enable),
    method!(unary "/etcdserverpb.Auth/AuthDisable", "/v3/auth/disable", accounts::disable),
    method!(unary "/etcdserverpb.Auth/UserAdd", "/v3/auth/user/add", accounts::user_add),
    method!(unary "/etcdserverpb.Auth/UserGet", "/v3/auth/user/get", auth::user_get),
    method!(unary "/etcdserverpb.Auth/UserList", "/v3/auth/user/list", auth::user_list),
    method!(unary "/etcdserverpb.Auth/UserDelete", "/v3/auth/user/delete", accounts::user_delete),
    method!(unary "/etcdserverpb.Auth/UserChangePassword", "/v3/auth/user/changepw", accounts::user_change_password),
    method!(unary "/etcdserverpb.Auth/UserGrantRole", "/v3/auth/user/grant", accounts::user_grant_role),
    method!(unary "/etcdserverpb.Auth/UserRevokeRole", "/v3/auth/user/revoke", accounts::user_revoke_role),
    method!(unary "/etcdserverpb.Auth/RoleAdd", "/v3/auth/role/add", accounts::role_add),
    method!(unary "/etcdserverpb.Auth/RoleGet", "/v3/auth/role/get", auth::role_get),
    method!(unary "/etcdserverpb.Auth/RoleList", "/v3/auth/role/list", auth::role_list),
    method!(unary "/etcdserverpb.Auth/RoleDelete", "/v3/auth/role/delete", accounts::role_delete),
    method!(unary "/etcdserverpb.Auth/RoleGrantPermission", "/v3/auth/role/grant", accounts::role_grant_permission),
    method!(unary "/etcdserverpb.Auth/RoleRevokePermission", "/v3/auth/role/revoke", accounts::role_revoke_permission),
    method!(waiting "/etcdserverpb.Maintenance/Defragment", "/v3/maintenance/defragment", cluster::defragment),
    method!(server_stream "/etcdserverpb.Maintenance/Snapshot", "/v3/maintenance/snapshot", snapshot::snapshot),
    method!(waiting "/etcdserverpb.Maintenance/Hash", "/v3/maintenance/hash", hash::hash),
    method!(waiting "/etcdserverpb.Maintenance/HashKV", "/v3/maintenance/hashkv", hash::hash_kv),
    method!(unary "/etcdserverpb.Maintenance/MoveLeader", "/v3/maintenance/transfer-leadership", cluster::move_leader),
    method!(unary "/grpc.health.v1.Health/Check", "/v3/health/check", probes::check),
    method!(server_stream "/grpc.health.v1.Health/Watch", "/v3/health/watch", probes::watch),
];

/// Unsupported methods: a prefix of the gRPC path, a prefix of the JSON path without its version, and the advice. The
/// first match applies.
#[rustfmt::skip]
const ALTERNATIVES: &[(&str, &str, &str)] = &[
    ("/etcdserverpb.Cluster/", "cluster/", "change the cluster with `plinth nodes` and `plinth members`"),
    ("/etcdserverpb.Maintenance/Downgrade", "maintenance/downgrade", "the format level never goes down; `plinth config` shows it"),
];

/// Returns the JSON path of every method of etcd's API, which has no OpenAPI document.
#[must_use]
pub fn etcd_routes() -> Vec<&'static str> {
    METHODS.iter().map(|method| method.route).collect()
}

/// Returns the index in [`METHODS`] of the method at `path`.
pub(super) fn find(encoding: Encoding, path: &str) -> Result<usize, Status> {
    let name =
        ["/v3/", "/v3beta/", "/v3alpha/"].iter().find_map(|version| path.strip_prefix(version));
    // Older clients call three of the lease methods below `kv/`.
    let name = name
        .map(|name| name.strip_prefix("kv/").filter(|it| it.starts_with("lease/")).unwrap_or(name));
    let index = METHODS.iter().position(|method| match encoding {
        Encoding::Grpc => method.grpc_path == path,
        Encoding::Json => method.route.strip_prefix("/v3/") == name,
    });
    index.ok_or_else(|| {
        let alternative = ALTERNATIVES.iter().find(|(grpc, json, _)| match encoding {
            Encoding::Grpc => path.starts_with(grpc),
            Encoding::Json => name.is_some_and(|name| name.starts_with(json)),
        });
        let shown: String = path.chars().take(100).collect();
        let (code, advice) = match (alternative, encoding) {
            (Some((.., advice)), _) => (Code::Unimplemented, *advice),
            (None, Encoding::Grpc) => {
                (Code::Unimplemented, "`plinth --help` lists Plinth's own commands")
            }
            (None, Encoding::Json) => (Code::NotFound, "this port serves etcd's v3 API below /v3/"),
        };
        Status::new(code, format!("plinth: {shown} is not supported; {advice}"))
    })
}
