//! The gateway: the public API.
//!
//! It keeps no state but the interactive transactions that were begun at it: any number of gateways
//! serve the same cluster, and a client may talk to any of them. Reads are strictly serializable
//! unless the caller wants less. A write is answered once it is committed; where an attempt's fate
//! is not known it is settled by another one, so that a failure on the way is latency, and a write
//! takes effect once. Keys from `\xff` on belong to the system: the administrator may read them,
//! nobody writes them here.
//!
//! Requests for data that are under way, watches and interactive transactions are bounded in
//! number, and the latter in bytes, as are answers with many values; a request over a limit waits
//! or is told to retry.

mod admission;
mod check;
mod cluster;
mod conditions;
mod config;
mod execute;
mod feed;
mod forwarder;
mod http;
mod interactive;
mod issuers;
mod keys;
mod leases;
mod members;
mod nodes;
mod page;
mod range_deletes;
mod range_watches;
mod ranges;
mod readiness;
mod request_names;
mod requester;
mod response_budget;
mod sessions;
mod signatures;
mod signed_tokens;
mod stored;
mod transactions;
mod users;
mod values;
mod watches;

pub use config::Config;
pub use http::openapi;

use plinth_client::{Database, expire_leases, forget_outcomes};
use plinth_service::{Exit, Host, Serving, announce};

/// Serves until it is asked to stop.
#[must_use]
pub fn serve(host: Host, config: Config) -> Serving {
    Box::pin(run(host, config))
}

async fn run(host: Host, mut config: Config) -> Exit {
    let context = host.context();
    if let Some(foreman) = config.foreman.clone() {
        config.coordinators = config.coordinators.with_news(announce(&context, foreman, None));
    }
    let database = Database::new(
        context.runtime(),
        context.scope(),
        context.peers().clone(),
        config.coordinators.clone(),
    );
    forget_outcomes(context.scope(), database.clone());
    let expiry = expire_leases(context.scope(), database.clone());
    let gateway = http::Gateway::new(context.clone(), database, expiry, config);
    gateway.show_serving();
    gateway.know_users();
    let routes = http::ROUTES.clone().with_state(gateway);
    let main = async move {
        context.stopping().await;
        Exit::clean()
    };
    host.run(routes, main).await
}
