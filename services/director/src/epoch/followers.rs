//! The tasks that follow the coordinators for as long as the director serves.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::Nothing;
use plinth_api::coordinator::{CHANGED_NODES, NodesQuery, STATUS};
use plinth_types::Epoch;
use tokio::sync::watch;
use tokio::time::sleep;

use super::coordinators::Coordinators;
use super::fatal::{Fatal, FirstFailure};
use super::live::Live;
use super::registry::Registry;
use crate::config::{
    COORDINATOR_LIMIT, REGISTRY_PERIOD, REGISTRY_PERIOD_RECOVERING, RETRY, SUPERSEDED_PERIOD,
};

/// Ends the epoch if a later one begins during its recovery. A recovery that waits for a missing service would otherwise
/// wait for ever, and its director could not be replaced by a standby.
pub(super) async fn follow_epoch(
    coordinators: Arc<Coordinators>,
    epoch: Epoch,
    live: Live,
    failure: FirstFailure,
) {
    while !live.accepts_commits() {
        sleep(SUPERSEDED_PERIOD).await;
        if let Ok(status) = coordinators.call(STATUS, &Nothing {}, epoch, COORDINATOR_LIMIT).await
            && status.epoch > epoch
        {
            return failure.set(Fatal::superseded(format!("epoch {} has begun", status.epoch)));
        }
    }
}

/// Follows the coordinators' registry of nodes.
pub(super) async fn follow_nodes(
    coordinators: Arc<Coordinators>,
    epoch: Epoch,
    live: Live,
    nodes: watch::Sender<Arc<Registry>>,
) {
    let mut known = None;
    loop {
        let query = NodesQuery { known: known.take() };
        let wait = query.known.map_or(Duration::ZERO, |_| NodesQuery::WAIT);
        match coordinators.call(CHANGED_NODES, &query, epoch, COORDINATOR_LIMIT + wait).await {
            Ok(answer) => {
                // A recovery uses no long polls, so that it leaves a silent coordinator sooner.
                known = live.accepts_commits().then(|| NodesQuery::digest(&answer.nodes));
                let registry = Registry::new(answer.nodes);
                nodes.send_if_modified(|known| {
                    let changed = **known != registry;
                    *known = Arc::new(registry);
                    changed
                });
            }
            Err(error) => {
                tracing::debug!(%error, "no coordinator tells the nodes");
                sleep(RETRY).await;
            }
        }

        let is_ready = live.accepts_commits();
        sleep(if is_ready { REGISTRY_PERIOD } else { REGISTRY_PERIOD_RECOVERING }).await;
    }
}
