//! The logs that still run, in a layout that committed on a majority and has too few of them for a recovery.
//!
//! These logs may lack commits, so they are abandoned like the lost ones. But they may also have many that no storage has on
//! disk. The stalled director assigns the storages to them, and no plan is offered until the storages have caught up.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use plinth_api::{ErrorCode, Nothing, Target, log};
use plinth_system_config::{LogEntry, Recorded};
use plinth_types::{Epoch, NodeId, ServiceRef, StoreId, Tag, Version};
use tokio::time::Instant;

use crate::config::ASK_LIMIT;
use crate::node::Node;
use crate::state::ClusterState;

/// A running log that has joined the layout's epoch.
#[derive(Clone, Debug)]
pub(super) struct RemainingLog {
    pub(super) service: ServiceRef,
    /// The newest version that the log knows to be committed. It may be above `end`.
    pub(super) known_committed: Version,
    pub(super) end: Version,
    /// The version after which each tag begins. Empty if the operator has given this log's commits up.
    pub(super) popped: BTreeMap<Tag, Version>,
}

/// Returns true if the layout commits on a majority, and a recovery cannot lock enough of its logs among `living`.
pub(super) fn are_too_few(recorded: &Recorded, living: &BTreeSet<StoreId>) -> bool {
    let layout = &recorded.config.layout;
    let lacks_logs = |tag: Tag| {
        layout.logs_of(tag).filter(|log| living.contains(&log.store)).count()
            < layout.locks_needed(tag)
    };
    layout.majority && layout.storage_teams.iter().any(|team| lacks_logs(team.tag))
}

/// Asks the running logs of the recorded layout, if that committed on a majority.
///
/// # Errors
/// A log on a node that is not among `gone` is silent. Its commits must not be given up unseen.
pub(super) async fn ask(
    node: &Node,
    state: &ClusterState,
    gone: &BTreeSet<NodeId>,
) -> Result<Vec<RemainingLog>, String> {
    let layout = state.recorded.as_ref().map(|recorded| &recorded.config.layout);
    let Some(layout) = layout.filter(|layout| layout.majority) else { return Ok(Vec::new()) };

    let running = node.registry.reports().running_stores(Instant::now());
    let logs = layout.logs.iter().filter_map(|entry| Some((entry, running.get(&entry.store)?)));
    let asked = logs.map(|(entry, pid)| async move {
        let (peers, target) = (node.env.context.peers(), Target::from(pid));
        let is_gone = gone.contains(&entry.service.node);
        match peers.call(&target, &log::STATUS, &Nothing {}, None, ASK_LIMIT).await {
            Ok(status) => Ok(remaining(entry, layout.epoch, &status, is_gone)),
            Err(error) if is_gone || error.code() == Some(ErrorCode::Damaged) => Ok(None),
            Err(_) => Err(wait_for(&entry.service, "is running but has not reported its data")),
        }
    });
    join_all(asked).await.into_iter().filter_map(Result::transpose).collect()
}

/// Returns `None` for a log that was wiped or rolled back, which the director does not use either.
fn remaining(
    entry: &LogEntry<ServiceRef>,
    epoch: Epoch,
    status: &log::Status,
    is_gone: bool,
) -> Option<RemainingLog> {
    let has_joined = status.generations.last().is_some_and(|last| last.epoch >= epoch);
    let tags = status.tags.iter().filter(|it| entry.tags.contains(&it.tag) && !is_gone);
    (status.store == entry.store && has_joined).then(|| RemainingLog {
        service: entry.service.clone(),
        known_committed: status.known_committed,
        end: status.end,
        popped: tags.map(|it| (it.tag, it.popped)).collect(),
    })
}

/// Checks that no log can continue a tag that its storages have on disk up to `durable`.
///
/// # Errors
/// The storages can still get commits from a log.
pub(super) fn check_saved(logs: &[RemainingLog], tag: Tag, durable: Version) -> Result<(), String> {
    for log in logs {
        let committed = log.known_committed.min(log.end);
        if log.popped.get(&tag).is_some_and(|popped| (*popped..committed).contains(&durable)) {
            let state = format!(
                "has commits of tag {tag} up to version {committed}, which the storages have saved up to {durable} so far"
            );
            return Err(wait_for(&log.service, &state));
        }
    }
    Ok(())
}

fn wait_for(log: &ServiceRef, state: &str) -> String {
    format!(
        "{log} {state}; retry shortly. If nothing changes, add {} to `plinth recover --without` for a plan that gives those commits up",
        log.node
    )
}
