//! The gateway: the public API.
//!
//! A gateway's only state is the interactive transactions begun at it, so a client may use any gateway of a cluster.
//! Reads are strictly serializable unless the caller asks for less. A write is answered once it is committed, and
//! takes effect once however often the gateway retries it.
//!
//! # Layers
//!
//! Both ports use the server of `plinth_service`. Each layer imports only from those below it.
//!
//! | modules | own |
//! |---|---|
//! | `http`; `etcd` | the two front ends: their messages, planners and handlers. Neither imports the other. |
//! | `usage` | the metrics of connections, watches and leases |
//! | `gateway` | the state that the front ends share |
//! | `cluster` | the view of the control plane |
//! | `import` | the rows and steps of an import of etcd |
//! | `core` | admission, checked reads and transactions, the memory of responses, leases and watches |
//! | `activity` | the record of slow requests, and of busy keys and users |
//! | `access` | authentication, passwords, grants, quotas, tenants and their limits |
//! | `faults` | the deliberate bugs of the simulation |
//!
//! Each rule is enforced in one place. A front end reaches data only through a `Scoped`, which requires an `Admission`
//! from `core::admission` and a `Principal` from `access`. It reads through a `View`, and writes through a
//! `Transaction` whose commit checks its own mutations. No front end names `plinth_client`.
//! Requests, watches, transactions and buffers are bounded by [`Config`].
//!
//! # The path of a put and its event
//!
//! One client watches the prefix `jobs/` through etcd's API. Another sends `PUT /v1/keys/jobs/1`.
//!
//! | step | module |
//! |---|---|
//! | The watch is authorized. If it begins in the past, it reads the history together with other such watches. Then it joins its shard's feed, which keeps one request waiting at a storage. | `etcd::watch`, `core::watch` |
//! | The put waits for its user's rate limits, takes a request permit from its tenant's share, and is parsed into a plan. Its token is exchanged for a `Scoped`. | `http::routes`, `http::parse`, `access` |
//! | The plan's keys are authorized. It is committed, and retried after a conflict or a recovery. The writer gets its response. | `http::execute`, `http::respond` |
//! | Meanwhile the storage has sent the change. Once it is known to be committed, the feed stores it once and wakes the watches whose ranges contain the key. | `core::watch` |
//! | The watch's stream encodes the event. A large one holds a reservation until the server has written its last byte. | `etcd::watch`, `etcd::output`, `core::memory` |

mod access;
mod activity;
mod cluster;
mod config;
mod core;
mod errors;
mod etcd;
mod faults;
mod gateway;
mod http;
mod import;
mod usage;

pub use access::signed_tokens::DownloadJwks;
pub use access::token_hash;
pub use cluster::EtcdTls;
pub use config::Config;
pub use etcd::config::{EtcdConfig, EtcdPort};
pub use etcd::etcd_routes;
pub use http::routes::openapi;

use std::sync::Arc;

use futures::future::join;
use plinth_client::Database;
use plinth_service::{Exit, Host, Serving, SharedShell, announce};

/// Serves until it is asked to stop.
pub fn serve(host: Host, config: Config) -> Serving {
    serve_with_etcd(host, config, None)
}

/// Serves as [`serve`], and also etcd's API if a port is given.
pub fn serve_with_etcd(host: Host, config: Config, etcd: Option<EtcdPort>) -> Serving {
    Box::pin(run(host, config, etcd))
}

async fn run(host: Host, mut config: Config, etcd: Option<EtcdPort>) -> Exit {
    let host = host.with_body_budget(config.body_bytes).with_port_settings(config.port_settings());
    let context = host.context();
    if let Some(traces) = &config.traces {
        context.set_trace_ui(traces);
    }
    let responses = config.foreman.clone().map(|foreman| announce(&context, foreman, None));
    if let Some(responses) = &responses {
        config.coordinators = config.coordinators.with_news(responses.clone());
    }
    let foreman =
        config.foreman.clone().zip(responses).map(|(foreman, responses)| {
            cluster::ForemanContact::start(&context, foreman, responses)
        });
    let database = Database::new(
        context.runtime(),
        context.scope(),
        context.peers().clone(),
        config.coordinators.clone(),
    );
    database.set_node(context.service().node.clone());
    database.use_relays(context.scope(), context.transport().clone(), config.coordinators.clone());
    let gateway = match gateway::Gateway::start(
        context.clone(),
        database.clone(),
        config,
        foreman,
        host.public_addr(),
        etcd.as_ref(),
    ) {
        Ok(gateway) => Arc::new(gateway),
        Err(error) => return Exit::failure(format!("cannot register metrics: {error}")),
    };
    let routes = http::routes::shared_routes().clone().with_state(gateway.http.clone());
    let main = |shell: SharedShell| async move {
        let etcd =
            match etcd.map(|port| etcd::serve(&gateway.etcd, shell.clone(), port)).transpose() {
                Ok(etcd) => etcd,
                Err(error) => return Exit::failure(format!("cannot register metrics: {error}")),
            };
        let etcd_connections = etcd.as_ref().map(|etcd| etcd.connection_counter());
        let _usage =
            usage::UsageMetrics::export(&gateway, database.clone(), shell, etcd_connections)
                .inspect_err(|error| tracing::error!(%error, "cannot export the gateway's usage"));

        context.stopping().await;
        let finish = async {
            if let Some(etcd) = etcd {
                etcd.stop().await;
            }
            gateway.finish_backup_on_exit().await
        };
        let (finished, ()) = join(finish, database.save_lease_clock_before_exit()).await;
        if let Some(why) = finished.and_then(|it| it.missing(plinth_backup::format_point)) {
            tracing::warn!("the backup is incomplete, unless another gateway continues it: {why}");
        }
        Exit::clean()
    };
    host.run_with_shell(routes, main).await
}
