//! The gateway: the service that runs the public APIs.
//!
//! A gateway's only state is the interactive transactions begun at it, so a client may use any gateway of a cluster.
//! Reads are strictly serializable unless the caller asks for less. A write is answered once it is committed, and
//! takes effect once however often the gateway retries it. Requests, watches, transactions and buffers are bounded
//! by [`Config`].
//!
//! # Layers
//!
//! The features are crates in `layers/`, and this crate only assembles them. Each uses only those
//! before it:
//!
//! | layer | job |
//! |---|---|
//! | [`plinth_access`] | callers, grants, rates and quotas, and the record of their activity |
//! | [`plinth_data`] | admission, checked reads and transactions, leases, locks and watches |
//! | [`plinth_backup`] | backups and restores |
//! | `plinth_standby` | standby clusters |
//! | [`plinth_import`] | the import of etcd |
//! | [`plinth_follow`] | following a running etcd, and the switch from it |
//! | [`plinth_status`] | status, findings and readiness |
//! | [`plinth_etcd_api`] | etcd's API |
//! | [`plinth_http_api`] | the HTTP API and the cluster's page |
//!
//! | module | job |
//! |---|---|
//! | `config` | the settings, and each layer's part of them |
//! | `gateway` | starts the layers |
//! | `usage` | the metrics of connections, watches and leases |
//!
//! # The path of a put and its event
//!
//! One client watches the prefix `jobs/` through etcd's API. Another sends `PUT /v1/keys/jobs/1`.
//!
//! | step | layers |
//! |---|---|
//! | The watch is authorized. If it begins in the past, it reads the history together with other such watches. Then it joins its shard's feed, which keeps one request waiting at a storage. | `etcd-api`, `data` |
//! | The put waits for its user's rate limits, takes a request permit from its tenant's share, and is parsed into a plan. Its token is exchanged for a `Scoped`. | `http-api`, `access`, `data` |
//! | The plan's keys are authorized. It is committed, and retried after a conflict or a recovery. The writer gets its response. | `http-api`, `data` |
//! | Meanwhile the storage has sent the change. Once it is known to be committed, the feed stores it once and wakes the watches whose ranges contain the key. | `data` |
//! | The watch's stream encodes the event. A large one holds a reservation until the server has written its last byte. | `etcd-api`, `data` |

mod config;
mod gateway;
mod usage;

pub use config::Config;
pub use plinth_access::authenticate::token_hash;
pub use plinth_access::signed_tokens::DownloadJwks;
pub use plinth_etcd_api::config::{EtcdConfig, EtcdPort};
pub use plinth_etcd_api::etcd_routes;
pub use plinth_http_api::routes::{application_document, openapi};
pub use plinth_status::client_certificates::EtcdTls;

use std::sync::Arc;

use futures::future::join;
use plinth_client::Database;
use plinth_service::{Exit, Host, Serving, SharedShell, announce};
use plinth_status::foreman_contact::ForemanContact;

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
    let foreman = config
        .foreman
        .clone()
        .zip(responses)
        .map(|(foreman, responses)| ForemanContact::start(&context, foreman, responses));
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
    let routes = plinth_http_api::routes::shared_routes().clone().with_state(gateway.http.clone());
    let main = |shell: SharedShell| async move {
        let etcd = match etcd
            .map(|port| plinth_etcd_api::serve(&gateway.etcd, shell.clone(), port))
            .transpose()
        {
            Ok(etcd) => etcd,
            Err(error) => return Exit::failure(format!("cannot register metrics: {error}")),
        };
        let etcd_connections = etcd.as_ref().map(|etcd| etcd.connection_counter());
        let _usage =
            usage::UsageMetrics::export(&gateway, database.clone(), shell, etcd_connections)
                .inspect_err(|error| tracing::error!(%error, "cannot export the gateway's usage"));

        context.stopping().await;
        let finish = async {
            let backup = gateway.finish_backup_on_exit();
            match etcd {
                Some(etcd) => etcd.stop(backup).await,
                None => backup.await,
            }
        };
        let (finished, ()) = join(finish, database.save_lease_clock_before_exit()).await;
        if let Some(why) = finished.and_then(|it| it.missing(plinth_backup::format_point)) {
            tracing::warn!("the backup is incomplete, unless another gateway continues it: {why}");
        }
        Exit::clean()
    };
    host.run_with_shell(routes, main).await
}
