//! The tasks that follow the coordinators and the nodes for as long as the director serves.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::coordinator::{CHANGED_NODES, NodesQuery, STATUS};
use plinth_api::{Nothing, Target, log, storage};
use plinth_service::Context;
use plinth_types::{Epoch, ServiceKind};
use tokio::sync::watch;
use tokio::time::sleep;

use super::coordinators::Coordinators;
use super::fatal::{Fatal, FirstFailure};
use super::live::Live;
use super::registry::{Orphan, Registry};
use crate::config::{
    COORDINATOR_LIMIT, PROBE_LIMIT, REGISTRY_PERIOD, REGISTRY_PERIOD_RECOVERING, RETRY,
    SUPERSEDED_PERIOD,
};

/// The time between two checks of the orphans, once commits are accepted.
const ORPHAN_PERIOD: Duration = Duration::from_secs(1);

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
                update(&nodes, |before| before.with_reports(answer.nodes));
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

/// Asks the logs and storages of silent foremen whether they are still running. No report names them any more, but a
/// recovery may need them: with one foreman hung and another node down, they make the config team's majority.
pub(super) async fn follow_orphans(
    context: Context,
    live: Live,
    nodes: watch::Sender<Arc<Registry>>,
) {
    let mut changes = nodes.subscribe();
    while changes.wait_for(|it| !it.possible_orphans().is_empty()).await.is_ok() {
        let possible = nodes.borrow().possible_orphans();
        let checks = possible.into_iter().map(|orphan| confirm(&context, orphan));
        let running = join_all(checks).await.into_iter().flatten().collect();
        update(&nodes, |before| before.with_orphans(running));

        sleep(if live.accepts_commits() { ORPHAN_PERIOD } else { RETRY }).await;
    }
}

/// Returns the worker if the same process responds, and still has the same directory.
async fn confirm(context: &Context, orphan: Orphan) -> Option<Orphan> {
    let (peers, target) = (context.peers(), Target::from(&orphan.pid));
    let store = if orphan.service.kind() == ServiceKind::Log {
        peers.call(&target, &log::STATUS, &Nothing {}, None, PROBE_LIMIT).await.ok()?.store
    } else {
        peers.call(&target, &storage::STATUS, &Nothing {}, None, PROBE_LIMIT).await.ok()?.store
    };
    (store == orphan.store).then_some(orphan)
}

/// Replaces the registry, and wakes its subscribers if it has changed.
fn update(nodes: &watch::Sender<Arc<Registry>>, change: impl FnOnce(&Registry) -> Registry) {
    nodes.send_if_modified(|known| {
        let registry = change(known);
        let has_changed = **known != registry;
        *known = Arc::new(registry);
        has_changed
    });
}
