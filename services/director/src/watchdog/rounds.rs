//! Measures the nodes once a second, for [`super::delays`].

use std::time::Duration;

use futures::future::{join, join_all};
use plinth_api::resources::NodeResources;
use plinth_api::{Nothing, log};
use plinth_types::NodeId;
use tokio::time::Instant;

use super::delays::{PAUSE_MS, Round};
use super::depends_on;
use crate::config::PROBE_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::health::starvation;
use crate::epoch::plan::Plan;
use crate::epoch::registry::Registry;
use crate::epoch::standby::{Contact, contact};

/// How many times a node's processor time each of the others must offer, for a move to help.
const ADVANTAGE: u32 = 8;
/// The pause from which a node is not at ease. If a shared machine pauses, the director sees only its own node do so.
const UNEASY_PAUSE_MS: u64 = 20;

/// Times a request to each log, and to the foreman of each other node that is excluded or that commits depend on.
pub(super) async fn measure(ctx: &EpochContext, plan: &Plan, lateness: Duration) -> Round {
    let (registry, excluded) = (ctx.nodes(), ctx.health.excluded());
    let nodes: &Registry = &registry;
    let (mut logs, mut statuses) = (Vec::new(), Vec::new());
    for peer in plan.recruits.logs.iter().map(|log| &log.peer) {
        if !ctx.failed_logs.contains(&peer.service) {
            let ask = move || async move {
                ctx.call(peer, log::STATUS, &Nothing {}, PROBE_LIMIT).await.ok()
            };
            logs.push(&peer.service);
            statuses.push(time(nodes, &peer.service.node, ask));
        }
    }

    let mut round = Round { lateness_ms: lateness.as_millis() as u64, ..Round::default() };
    let (mut others, mut contacts) = (Vec::new(), Vec::new());
    for report in nodes.nodes() {
        let node = &report.node;
        if report.resources.is_some_and(|own| !has_better_peers(nodes, node, own.cpu_millicores)) {
            round.busy.insert(node.clone());
        }

        let has_log = logs.iter().any(|log| log.node == *node);
        if !has_log && (excluded.contains(node) || depends_on(plan, node)) {
            let ask = move || async move {
                let response = contact(ctx, &report.foreman, PROBE_LIMIT).await;
                (response == Contact::Responds).then_some(())
            };
            others.push(node);
            contacts.push(time(nodes, node, ask));
        }
    }

    let (statuses, contacts) = join(join_all(statuses), join_all(contacts)).await;
    for (service, Timed { response, took, pause_ms }) in logs.into_iter().zip(statuses) {
        round.round_trip = round.round_trip.max(took);
        if let Some(status) = response {
            round.pauses_ms.insert(service.node.clone(), pause_ms);
            round.end = round.end.max(Some(status.end));
            round.logs.push((service.clone(), status.syncs));
        }
    }
    for (node, timed) in others.into_iter().zip(contacts) {
        if timed.response.is_some() {
            round.pauses_ms.insert(node.clone(), timed.pause_ms);
        }
    }
    round
}

/// Returns true if every other node is at ease, and could give a node's roles many times these `millicores`. Otherwise the node
/// may only be overloaded, or share its machine with the others.
pub(super) fn has_better_peers(nodes: &Registry, node: &NodeId, millicores: u32) -> bool {
    let is_better = |other: NodeResources| {
        other.cpu_wait_percent < NodeResources::STARVED_PERCENT
            && other.pause_ms.is_none_or(|ms| ms < UNEASY_PAUSE_MS)
            && other.cpu_limit_millicores >= ADVANTAGE * millicores
    };
    let mut others = nodes.nodes().filter(|report| report.node != *node).peekable();
    others.peek().is_some() && others.all(|report| report.resources.is_some_and(is_better))
}

struct Timed<T> {
    response: Option<T>,
    took: Duration,
    pause_ms: u64,
}

/// Makes a request, and repeats a slow one at once. A node that had paused is running now, and responds promptly. Distance or
/// a queue delays both requests, and so counts for nothing. A starved node need not show that, since it may pause again at once.
async fn time<T, F: Future<Output = Option<T>>>(
    nodes: &Registry,
    node: &NodeId,
    ask: impl Fn() -> F,
) -> Timed<T> {
    let began = Instant::now();
    let response = ask().await;
    let took = began.elapsed();

    let mut pause = took;
    let is_slow = response.is_some() && took >= Duration::from_millis(PAUSE_MS);
    if is_slow && starvation(nodes, node).is_none() {
        let repeated = Instant::now();
        ask().await;
        pause = took.saturating_sub(2 * repeated.elapsed());
    }
    Timed { response, took, pause_ms: pause.as_millis() as u64 }
}

#[cfg(test)]
mod tests {
    use plinth_api::foreman::NodeReport;

    use super::*;
    use crate::samples::node;

    /// Each pair has another node's limit in millicores, and the share of the time for which it waits.
    fn would_help(millicores: u32, others: &[Option<(u32, u32)>]) -> bool {
        let figures = |(cpu_limit_millicores, cpu_wait_percent)| NodeResources {
            cpu_limit_millicores,
            cpu_wait_percent,
            ..NodeResources::default()
        };
        let reports = ["node-2", "node-3"].into_iter().zip(others).map(|(name, other)| {
            NodeReport { resources: other.map(figures), ..node(name, name, &[]) }
        });
        has_better_peers(&Registry::new(reports.collect()), &"node-1".parse().unwrap(), millicores)
    }

    #[test]
    fn a_node_is_left_only_if_all_others_are_far_better() {
        let ample = Some((2_000, 5));
        assert!(would_help(30, &[ample, ample]));

        assert!(!would_help(200, &[Some((200, 5)); 2]), "the load would follow");
        assert!(!would_help(30, &[ample, Some((2_000, 60))]), "the whole machine is busy");
        assert!(!would_help(30, &[ample, None]), "one node's figures are unknown");
        assert!(!would_help(30, &[]), "there is no other node");
    }

    #[test]
    fn a_node_is_not_left_for_nodes_that_pause_too() {
        let would_help = |pause_ms| {
            let figures =
                NodeResources { cpu_limit_millicores: 2_000, pause_ms, ..NodeResources::default() };
            let reports = ["node-1", "node-2", "node-3"]
                .map(|name| NodeReport { resources: Some(figures), ..node(name, name, &[]) });
            has_better_peers(&Registry::new(reports.into()), &"node-1".parse().unwrap(), 30)
        };
        assert_eq!([None, Some(2), Some(90)].map(would_help), [true, true, false]);
    }
}
