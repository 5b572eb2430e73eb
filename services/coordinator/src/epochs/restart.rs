//! Tells a restart of the whole cluster from the loss of a director.
//!
//! In both cases Raft names a director that does not respond. After a restart, however, no running coordinator has ever
//! seen an appointed director, because all of them have started since.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use crate::env::Env;
use crate::founding::inputs::ask_peer;
use crate::registry::Registry;

/// The cause of the first epoch after a restart.
pub(super) const CAUSE: &str = "the cluster was restarted";

/// Commits wait for the responses, which affect only the wording of the cause. A silent coordinator is ignored.
const PEER_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns true if no responding coordinator has run together with an appointed director.
pub(super) async fn is_restart(env: &Env, registry: &Registry) -> bool {
    if registry.has_seen_director() {
        return false;
    }

    let mut peers = env.contacts.everybody();
    peers.remove(env.context.service());
    let reports = peers.into_iter().map(|(service, addresses)| async move {
        timeout(PEER_TIMEOUT, ask_peer(env, &service, addresses)).await.ok().flatten()
    });
    join_all(reports).await.into_iter().flatten().all(|report| report.is_fresh)
}
