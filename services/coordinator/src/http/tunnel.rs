//! Relays a service's connections to another that it cannot reach directly (ADR 46).

use axum::extract::{Request, State};
use axum::response::Response;
use plinth_api::ErrorCode;
use plinth_service::{Failure, Query, serve_tunnel};
use serde::Deserialize;
use tokio::time::Instant;

use super::Shared;

/// The far end of a tunnel.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
pub(super) struct TunnelQuery {
    /// The `host:port` of a running service of this cluster.
    peer: String,
}

#[utoipa::path(get, path = "/v1/tunnel", tag = "process", summary = "Upgrades the connection to a tunnel to another service of the cluster",
    params(TunnelQuery),
    responses((status = 101, description = "The connection now leads to that service")))]
pub(super) async fn tunnel(
    State(node): State<Shared>,
    Query(query): Query<TunnelQuery>,
    request: Request,
) -> Result<Response, Failure> {
    if !is_reported(&node, &query.peer) {
        let detail = format!("no node reports a service at {:?}", query.peer);
        return Err(Failure::new(ErrorCode::NotFound, detail));
    }
    serve_tunnel(&node.env.context, &query.peer, request).await
}

/// Returns true if a foreman reports a worker at this address. Every coordinator gets the reports.
fn is_reported(node: &Shared, address: &str) -> bool {
    let reports = node.registry.reports();
    let mut workers = reports.nodes(Instant::now()).flat_map(|report| &report.workers);
    workers.any(|worker| worker.pid.as_ref().is_some_and(|pid| pid.address == address))
}
