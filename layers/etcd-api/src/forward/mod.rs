//! Passes calls on to the etcd that the cluster follows, until the switch (ADR 54).
//!
//! Callers are admitted here, by the copied users, and etcd sees only the follower's own user. So
//! certificates work, and tokens outlast the switch. The other methods describe this cluster, and
//! are served as always.
//!
//! | module | job |
//! |---|---|
//! | `needs` | the rights that each request needs, and what it does in etcd |
//! | `streams` | forwards renewals, and the streams that have one request |
//! | `watch` | forwards watches, and ends them so that they resume in this cluster |

mod needs;
mod streams;
mod watch;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use plinth_etcd as etcd;
use plinth_etcd::{Code, Message, ResponseHeader, Status};
use plinth_follow::{Outcome, Upstream};

use self::needs::Needs;
use crate::call::{Call, Effect};
use crate::error::Error;
use crate::input::{Input, Source};
use crate::methods::Method;
use crate::output::Output;

type Running = BoxFuture<'static, Result<Output, Error>>;

/// A call on its way to etcd.
#[derive(Clone)]
struct Forwarding {
    call: Call,
    upstream: Arc<Upstream>,
    grpc_path: &'static str,
    /// Runs the call in this cluster instead.
    run_here: fn(Call, Input) -> Running,
}

/// How the messages of one unary method are judged.
struct Unary<Request, Response> {
    needs: fn(&Call, &Request) -> Needs,
    /// Returns `None` if the response tells no more than the request did.
    outcome: fn(&Response) -> Option<Outcome>,
    header: fn(&mut Response) -> &mut Option<ResponseHeader>,
    /// Returns the lease that the call has granted.
    granted: fn(&Response) -> Option<i64>,
}

/// Starts a call, in etcd if there is an `upstream` and the method concerns its data.
pub(super) fn run(
    method: &Method,
    upstream: Option<Arc<Upstream>>,
    call: Call,
    input: Input,
) -> Running {
    let (grpc_path, run_here) = (method.grpc_path, method.run);
    match upstream {
        Some(upstream) => Forwarding { call, upstream, grpc_path, run_here }.start(input),
        None if grpc_path == watch::PATH
            && call.server().gateway.observer.readiness.topology().is_none() =>
        {
            Box::pin(watch::unless_forwarded(call.clone(), run_here(call, input)))
        }
        None => run_here(call, input),
    }
}

/// Returns the error after which a client resumes its stream, which this cluster then serves.
fn reopen() -> Error {
    let message = "plinth: the store behind this gateway has changed; resume the stream";
    Status::new(Code::Unavailable, message).into()
}

impl Forwarding {
    #[rustfmt::skip]
    fn start(self, input: Input) -> Running {
        macro_rules! unary {
            ($request:ident => $response:ident, $needs:expr) => {
                unary!($request => $response, $needs, |_| None)
            };
            ($request:ident => $response:ident, $needs:expr, $outcome:expr) => {
                unary!($request => $response, $needs, $outcome, |_| None)
            };
            ($request:ident => $response:ident, $needs:expr, $outcome:expr, $granted:expr) => {{
                let method: Unary<etcd::$request, etcd::$response> =
                    Unary { needs: $needs, outcome: $outcome, header: |response| &mut response.header, granted: $granted };
                Box::pin(self.unary(input, method))
            }};
        }

        match self.grpc_path.rsplit('.').next().unwrap_or_default() {
            "KV/Range" => unary!(RangeRequest => RangeResponse, needs::range),
            "KV/Put" => unary!(PutRequest => PutResponse, needs::put, needs::put_outcome),
            "KV/Txn" => unary!(TxnRequest => TxnResponse, needs::txn, needs::txn_outcome),
            "KV/DeleteRange" => unary!(DeleteRangeRequest => DeleteRangeResponse, needs::delete, needs::delete_outcome),
            "KV/Compact" => unary!(CompactionRequest => CompactionResponse, needs::compact),
            "KV/RangeStream" => Box::pin(self.range_stream(input)),
            "Watch/Watch" => Box::pin(self.watch(input)),
            "Lease/LeaseKeepAlive" => Box::pin(self.keep_alive(input)),
            "Lease/LeaseGrant" => unary!(LeaseGrantRequest => LeaseGrantResponse, needs::grant, |_| None, |lease| Some(lease.id)),
            "Lease/LeaseRevoke" => unary!(LeaseRevokeRequest => LeaseRevokeResponse, needs::revoke),
            "Lease/LeaseTimeToLive" => unary!(LeaseTimeToLiveRequest => LeaseTimeToLiveResponse, needs::time_to_live),
            "Lease/LeaseLeases" => unary!(LeaseLeasesRequest => LeaseLeasesResponse, needs::leases),
            "Lock/Lock" => unary!(LockRequest => LockResponse, needs::lock),
            "Lock/Unlock" => unary!(UnlockRequest => UnlockResponse, needs::unlock),
            "Election/Campaign" => unary!(CampaignRequest => CampaignResponse, needs::campaign),
            "Election/Proclaim" => unary!(ProclaimRequest => ProclaimResponse, needs::proclaim),
            "Election/Leader" => unary!(LeaderRequest => LeaderResponse, needs::leader),
            "Election/Observe" => Box::pin(self.observe(input)),
            "Election/Resign" => unary!(ResignRequest => ResignResponse, needs::resign),
            name if name.starts_with("Auth/") && !self.upstream.copies_users() => (self.run_here)(self.call, input),
            "Auth/AuthEnable" | "Auth/AuthDisable" => unary!(AuthEmptyRequest => AuthChangeResponse, needs::root),
            "Auth/UserAdd" => unary!(AuthUserAddRequest => AuthChangeResponse, needs::root),
            "Auth/UserDelete" | "Auth/RoleAdd" => unary!(AuthNameRequest => AuthChangeResponse, needs::root),
            "Auth/UserChangePassword" => unary!(AuthUserChangePasswordRequest => AuthChangeResponse, needs::root),
            "Auth/UserGrantRole" => unary!(AuthUserGrantRoleRequest => AuthChangeResponse, needs::root),
            "Auth/UserRevokeRole" => unary!(AuthUserRevokeRoleRequest => AuthChangeResponse, needs::root),
            "Auth/RoleDelete" => unary!(AuthRoleRequest => AuthChangeResponse, needs::root),
            "Auth/RoleGrantPermission" => unary!(AuthRoleGrantPermissionRequest => AuthChangeResponse, needs::root),
            "Auth/RoleRevokePermission" => unary!(AuthRoleRevokePermissionRequest => AuthChangeResponse, needs::root),
            _ => (self.run_here)(self.call, input),
        }
    }

    /// Applies the caller's rate limits, and checks its rights.
    async fn admit(&self, needs: &Needs) -> Result<(), Error> {
        // Nothing is written to this cluster.
        let scoped = self.call.admit(Effect::Read).await?;
        let principal = scoped.principal().at_etcd();
        drop(scoped);
        needs.check(&principal, &self.upstream).await
    }

    async fn unary<Request: Message, Response: Message>(
        self,
        input: Input,
        method: Unary<Request, Response>,
    ) -> Result<Output, Error> {
        let (call, upstream) = (&self.call, &self.upstream);
        let (encoding, received) = (input.encoding, input.received.clone());
        let (request, memory) = input.single::<Request>(call).await?;
        let needs = (method.needs)(call, &request);
        self.admit(&needs).await?;
        if let Some(key) = &needs.contender {
            upstream.note_contender(key.clone());
        }

        let forwarded = upstream.forward(self.grpc_path, &request, needs.outcome, method.outcome);
        let Some(mut response) = forwarded.await? else {
            let body = Source::Decoded(Some(Bytes::from(encoding.encode(&request))));
            drop((request, memory));
            return (self.run_here)(call.clone(), Input { encoding, body, received }).await;
        };

        if let Some(id) = (method.granted)(&response) {
            upstream.note_renewal(id);
        }
        if needs.is_administrative {
            call.audit_act();
        }
        if let Some(reason) = needs.refusal {
            upstream.note_refusal(format!("{}: {reason}", self.grpc_path));
        }
        self.sign((method.header)(&mut response));
        Output::single(call, encoding, response).await
    }

    /// Makes a header name this cluster and this member, so that clients see one server throughout.
    fn sign(&self, header: &mut Option<ResponseHeader>) {
        *header = self.call.complete(header.take());
    }
}
