//! The relay's side of a tunnel.

use std::time::Duration;

use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, header};
use plinth_api::ErrorCode;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::time::timeout;

use super::PROTOCOL;
use crate::{Context, Failure, Upgrade};

/// The time limit for connecting to the peer.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// The buffer of each direction of a tunnel, in bytes.
const BUFFER_BYTES: usize = 32 << 10;

/// Responds to `GET /v1/tunnel`, and turns its connection into a tunnel to `peer`.
///
/// The caller must know `peer` as the `host:port` of one of the cluster's services. A tunnel must not lead to anything else that
/// this machine can reach.
///
/// # Errors
/// `not_found` if the request offers no upgrade to a tunnel, and `peer_unavailable` if there is no connection to `peer`.
pub async fn serve_tunnel(
    context: &Context,
    peer: &str,
    mut request: Request,
) -> Result<Response, Failure> {
    let is_offered = request.headers().get(header::UPGRADE).is_some_and(|name| name == PROTOCOL);
    let (true, Some(upgrade)) = (is_offered, Upgrade::take(&mut request)) else {
        return Err(Failure::new(ErrorCode::NotFound, format!("send `Upgrade: {PROTOCOL}`")));
    };

    let unavailable = |reason: String| {
        Failure::new(ErrorCode::PeerUnavailable, format!("cannot relay to {peer}: {reason}"))
    };
    let mut callee = match timeout(CONNECT_LIMIT, context.runtime().network().connect(peer)).await {
        Ok(connection) => connection.map_err(|error| unavailable(error.to_string()))?,
        Err(_) => {
            return Err(unavailable(format!("no connection within {} s", CONNECT_LIMIT.as_secs())));
        }
    };

    let copy = upgrade.serve(move |mut caller| async move {
        // Both ends learn of a failure when their connections close.
        let _ = copy_bidirectional_with_sizes(&mut caller, &mut callee, BUFFER_BYTES, BUFFER_BYTES)
            .await;
    });
    drop(context.scope().spawn("tunnel", copy));

    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}
