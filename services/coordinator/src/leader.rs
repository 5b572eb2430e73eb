//! Runs the appointer and the membership driver for as long as this coordinator is Raft's leader.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use crate::config::LEADER_POLL;
use crate::consensus::{Cuts, Group};
use crate::epochs::{Event, PastDirectors};
use crate::handover::{
    leave_if_unreachable, place_leadership, survey_connections, transfer_leadership,
};
use crate::node::Node;
use crate::startup::StartupPhase;
use crate::state::Command;

/// Runs one term of leadership after another. Never returns.
pub(crate) async fn run(node: Arc<Node>, mut events: mpsc::Receiver<Event>) {
    let mut past = PastDirectors::default();
    let mut phase = node.startup.subscribe();
    loop {
        let (group, adopt) = until_leading(&node, &mut phase).await;
        tracing::info!(term = group.raft.metrics().borrow().current_term, "leading");

        tokio::select! {
            biased;
            () = until_deposed(&node, &group) => tracing::info!("not leading any more"),
            // The next decision may bring a newer configuration, which only the beginning of a term adopts.
            _ = phase.changed() => tracing::info!("the bootstrap's decision has changed; not appointing under the old one"),
            () = node.appointer.lead(&group, adopt, &mut past, &mut events) => {}
            () = node.membership.drive(&group) => {}
            () = transfer_leadership(&node, &group) => {}
            () = place_leadership(&node, &group) => {}
            () = leave_if_unreachable(&node, &group) => {}
            () = survey_connections(&node, &group) => {}
        }
        node.appointer.step_down();
        group.cuts.send_replace(Cuts::default());
    }
}

/// Waits until the bootstrap has decided and Raft has elected this coordinator. Returns the group, and the bootstrap's
/// command to adopt a newer configuration, if any.
async fn until_leading(
    node: &Node,
    phase: &mut watch::Receiver<StartupPhase>,
) -> (Group, Option<Arc<Command>>) {
    let mut groups = node.consensus.subscribe();
    loop {
        let decided = match &*phase.borrow_and_update() {
            StartupPhase::Decided(adopt) => Some(adopt.clone()),
            StartupPhase::Deciding => None,
        };
        let active = groups.borrow_and_update().clone();

        match (decided, active) {
            (Some(adopt), Some(group)) => {
                let mut metrics = group.metrics();
                metrics.mark_unchanged();
                if group.is_leading() {
                    return (group, adopt);
                }
                tokio::select! {
                    biased;
                    _ = phase.changed() => {}
                    _ = groups.changed() => {}
                    changed = metrics.changed() => if changed.is_err() {
                        // Raft has stopped and the process will exit. Do not spin until then.
                        sleep(LEADER_POLL).await;
                    },
                }
            }
            _ => tokio::select! {
                biased;
                _ = phase.changed() => {}
                _ = groups.changed() => {}
            },
        }
    }
}

/// Waits until this coordinator loses the leadership or leaves the group.
async fn until_deposed(node: &Node, group: &Group) {
    let mut metrics = group.metrics();
    let mut groups = node.consensus.subscribe();
    loop {
        metrics.mark_unchanged();
        let is_active =
            groups.borrow_and_update().as_ref().is_some_and(|now| now.is_same_run(group));
        if !is_active || !group.is_leading() {
            return;
        }
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            changed = groups.changed() => if changed.is_err() { return },
        }
    }
}

#[cfg(test)]
mod tests;
