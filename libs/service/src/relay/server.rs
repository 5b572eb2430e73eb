//! The relay's side of a tunnel.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use http::uri::Authority;
use http::{StatusCode, header};
use plinth_api::common::INFO;
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_runtime::Stream;
use serde::Deserialize;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::time::timeout;
use utoipa_axum::routes;

use super::PROTOCOL;
use crate::{Context, Fails as _, Failure, Query, Routes, SharedRoutes, Upgrade};

/// The time limit for identifying the peer, and again for connecting to it.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// The buffer of each direction of a tunnel, in bytes.
const BUFFER_BYTES: usize = 32 << 10;

/// The routes of a service that [relays](Routes::relaying).
pub(crate) fn shared_routes() -> &'static Routes<Context> {
    static ROUTES: SharedRoutes<Context> = SharedRoutes::new();
    ROUTES.get_or_init(|| {
        Routes::new()
            .service(routes!(tunnel).fails(&[ErrorCode::NotFound, ErrorCode::PeerUnavailable]))
    })
}

/// The far end of a tunnel.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
struct TunnelQuery {
    /// The `host:port` that a service of this cluster advertises.
    peer: String,
}

#[utoipa::path(get, path = "/v1/tunnel", tag = "process", summary = "Upgrades the connection to a tunnel to another service of the cluster",
    params(TunnelQuery),
    responses((status = 101, description = "The connection now leads to that service")))]
async fn tunnel(
    State(context): State<Context>,
    Query(query): Query<TunnelQuery>,
    mut request: Request,
) -> Result<Response, Failure> {
    let is_offered = request.headers().get(header::UPGRADE).is_some_and(|name| name == PROTOCOL);
    let (true, Some(upgrade)) = (is_offered, Upgrade::take(&mut request)) else {
        return Err(Failure::new(ErrorCode::NotFound, format!("send `Upgrade: {PROTOCOL}`")));
    };
    let mut peer = connect(&context, &query.peer).await?;

    let copy = upgrade.serve(move |mut caller| async move {
        // Both ends learn of a failure when their connections close.
        let _ =
            copy_bidirectional_with_sizes(&mut caller, &mut peer, BUFFER_BYTES, BUFFER_BYTES).await;
    });
    drop(context.scope().spawn("tunnel", copy));

    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Connects to `address`, but only if a service of this cluster advertises it. A tunnel must not lead to anything else that
/// the relay's machine can reach.
async fn connect(context: &Context, address: &str) -> Result<Stream, Failure> {
    let invalid =
        |detail: String| Failure::new(ErrorCode::InvalidRequest, detail).with("field", "peer");
    let unavailable = |reason: String| {
        Failure::new(ErrorCode::PeerUnavailable, format!("cannot relay to {address}: {reason}"))
    };
    if address.parse::<Authority>().is_err() {
        return Err(invalid(format!("{address:?} is not of the form host:port")));
    }

    // A service of another cluster refuses this request.
    let target = Target::address(address);
    let info = context.peers().call(&target, &INFO, &Nothing {}, None, CONNECT_LIMIT).await;
    let info = info.map_err(|error| unavailable(error.to_string()))?;
    if info.pid.address != address {
        return Err(invalid(format!(
            "{} advertises {}, not {address}",
            info.service, info.pid.address
        )));
    }

    match timeout(CONNECT_LIMIT, context.runtime().network().connect(address)).await {
        Ok(connection) => connection.map_err(|error| unavailable(error.to_string())),
        Err(_) => Err(unavailable(format!("no connection within {} s", CONNECT_LIMIT.as_secs()))),
    }
}
