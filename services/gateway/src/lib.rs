//! The gateway: the public API.
//!
//! A gateway's only state is the interactive transactions begun at it, so a client may use any gateway of a cluster.
//! Reads are strictly serializable unless the caller asks for less. A write is answered once it is committed, and
//! takes effect once however often the gateway retries it.
//!
//! The handlers in `routes` take each data request through these stages:
//!
//! | module | job |
//! |---|---|
//! | `parse` | turns HTTP into the types of `request`, and refuses parameters and conditions that would be ignored |
//! | `access` | authenticates the caller as a `Principal`, which carries its grants and limits |
//! | `execute` | authorizes the request for that principal and runs it; knows nothing of HTTP |
//! | `respond` | turns the result into HTTP |
//!
//! `etcd` is a second front end, which takes the place of `parse` and `respond` for etcd's v3 API.
//!
//! Handlers have no database. They reach data only through `execute::Scoped`, which requires a `Principal`, and only
//! `access` can create one. Requests, watches, transactions and buffers are bounded by [`Config`].

mod access;
mod cluster;
mod config;
mod core;
mod errors;
mod etcd;
mod gateway;
mod http;

pub use config::{Config, DownloadJwks, EtcdConfig, EtcdPort, Handshake};
pub use http::routes::openapi;

use plinth_client::Database;
use plinth_service::{Exit, Host, Serving, announce};

/// Serves until it is asked to stop.
#[must_use]
pub fn serve(host: Host, config: Config) -> Serving {
    serve_with_etcd(host, config, None)
}

/// Serves as [`serve`], and also etcd's API if a port is given.
#[must_use]
pub fn serve_with_etcd(host: Host, config: Config, etcd: Option<EtcdPort>) -> Serving {
    Box::pin(run(host, config, etcd))
}

async fn run(host: Host, mut config: Config, etcd: Option<EtcdPort>) -> Exit {
    let host = host.with_body_budget(config.body_bytes).with_port_settings(config.port_settings());
    let context = host.context();
    if let Some(traces) = &config.traces {
        context.set_trace_ui(traces);
    }
    if let Some(foreman) = config.foreman.clone() {
        config.coordinators = config.coordinators.with_news(announce(&context, foreman, None));
    }
    let database = Database::new(
        context.runtime(),
        context.scope(),
        context.peers().clone(),
        config.coordinators.clone(),
    );
    let gateway = match gateway::Gateway::start(context.clone(), database, config, etcd.as_ref()) {
        Ok(gateway) => gateway,
        Err(error) => return Exit::failure(format!("cannot register metrics: {error}")),
    };
    let routes =
        http::routes::ROUTES.clone().with_state(http::state::HttpGateway::start(gateway.clone()));
    let main = |shell| async move {
        let etcd = etcd.map(|port| etcd::serve(&gateway, shell, port));
        context.stopping().await;
        if let Some(etcd) = etcd {
            etcd.stop().await;
        }
        let finished = gateway.finish_backup_on_exit().await;
        if let Some(why) = finished.and_then(|it| it.missing(plinth_backup::format_point)) {
            tracing::warn!("the backup is incomplete, unless another gateway continues it: {why}");
        }
        Exit::clean()
    };
    host.run_with_shell(routes, main).await
}
