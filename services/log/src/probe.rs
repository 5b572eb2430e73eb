//! Tests whether this log could serve an epoch, without ending the current one to find out.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use plinth_api::common::INFO;
use plinth_api::log::{ProbeAnswer, ProbeRequest};
use plinth_api::{Nothing, Problem, Target};
use plinth_service::Context;
use tokio::time::Instant;

/// How long a peer may take to respond.
const PEER_LIMIT: Duration = Duration::from_millis(500);
/// Peers that are called at a time.
const CALLS: usize = 64;

/// Calls the peers, and measures how long `synced` takes.
#[expect(clippy::result_large_err, reason = "cheap beside the wait for a peer or a disk")]
pub(crate) async fn probe(
    context: Context,
    request: ProbeRequest,
    synced: impl Future<Output = Result<(), Problem>>,
) -> Result<ProbeAnswer, Problem> {
    let started = Instant::now();
    synced.await?;
    let sync_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let calls = stream::iter(request.peers).map(|peer| {
        let peers = context.peers().clone();
        async move {
            let info = peers.call(&Target::from(&peer), &INFO, &Nothing {}, None, PEER_LIMIT).await;
            info.is_err().then_some(peer)
        }
    });
    let failed: Vec<_> = calls.buffered(CALLS).collect().await;
    Ok(ProbeAnswer { sync_ms, unreachable: failed.into_iter().flatten().collect() })
}
