//! Tests whether an excluded node could serve an epoch, without ending the current one to find out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::commit_proxy::Peer;
use plinth_api::foreman::NodeReport;
use plinth_api::node_faults::{TestResult, is_gone};
use plinth_api::{ErrorCode, Nothing, log};
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use tokio::time::Instant;

use super::delays::{Delays, SLOW_MS};
use super::packets::{self, Path};
use crate::config::PROBE_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::health::{paused, slow_sync, starvation, starved};
use crate::epoch::plan::Plan;
use crate::epoch::registry::Registry;
use crate::epoch::standby::{Contact, contact, probe_log};

/// A probe may take this many times as long as a request to the epoch's logs: it may open two connections, and it is large.
const PROBE_ROUND_TRIPS: u32 = 8;
/// The time until a foreman reports a new shortage. It measures periods of 5 s, and the shortage must fill half of one.
pub(super) const REPORT_DELAY: Duration = Duration::from_millis(7_500);
/// How long a node stays excluded after it was last seen to keep pausing. It could pass any single test, and a new director
/// needs up to 15 rounds to judge it.
pub(super) const PAUSE_HOLD: Duration = Duration::from_secs(20);

/// The outcome of one test.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    pub(super) result: TestResult,
    /// The nodes to which the tested one has broken links. Empty if the test has also found another fault.
    pub(super) cut_from: BTreeSet<NodeId>,
}

impl From<TestResult> for Outcome {
    fn from(result: TestResult) -> Outcome {
        Outcome { result, cut_from: BTreeSet::new() }
    }
}

/// Finds the excluded nodes whose figures may be older than their fault.
///
/// Holds the time at which this director first saw each of them excluded. That is `None` once the node has been without figures,
/// because it was down or restarted. Any later ones are new.
#[derive(Default)]
pub(super) struct Exclusions(BTreeMap<NodeId, Option<Instant>>);

impl Exclusions {
    pub(super) fn update(&mut self, excluded: &BTreeSet<NodeId>, nodes: &Registry, now: Instant) {
        self.0.retain(|node, _| excluded.contains(node));
        for node in excluded {
            let since = self.0.entry(node.clone()).or_insert(Some(now));
            if nodes.node(node).is_none_or(|report| report.resources.is_none()) {
                *since = None;
            }
        }
    }

    pub(super) fn awaits_figures(&self, node: &NodeId, now: Instant) -> bool {
        self.0.get(node).copied().flatten().is_some_and(|since| now < since + REPORT_DELAY)
    }
}

/// Tests a node's foreman, network and processor, and through its logs its disk and its connections.
pub(super) async fn test(
    ctx: &EpochContext,
    plan: &Plan,
    node: &NodeId,
    delays: &Delays,
) -> Outcome {
    let nodes = ctx.nodes();
    let Some(report) = nodes.node(node).filter(|report| report.settled) else {
        return TestResult::Down.into();
    };

    // The coordinators get the node's reports, so if that lasts, only its link to this node may be broken.
    let cut_from = BTreeSet::from([ctx.service.service().node.clone()]);
    match contact(ctx, &report.foreman, time_limit(ctx, plan, delays)).await {
        Contact::Responds => {}
        Contact::Gone => return Outcome { result: TestResult::Down, cut_from },
        Contact::Silent => {
            let result = TestResult::Failed("it does not respond".to_owned());
            return Outcome { result, cut_from };
        }
    }
    if packets::test(ctx, &report.foreman).await == Path::Narrow {
        return TestResult::Failed(packets::REASON.to_owned()).into();
    }
    if let Some(ms) = delays.pause_ms(node) {
        ctx.health.hold(node, PAUSE_HOLD);
        return TestResult::Slow(paused(&nodes, node, ms)).into();
    }
    if let Some(percent) = starvation(&nodes, node) {
        return TestResult::Slow(starved(percent)).into();
    }

    // A recovery excludes the node again if the last sync of any of its logs was slow, so each one needs a new sync.
    for log in running_logs(report) {
        let outcome = test_log(ctx, plan, &log, delays).await;
        if outcome.result != TestResult::Passed {
            return outcome;
        }
    }
    TestResult::Passed.into()
}

/// Returns the time that a test may take. A longer silence would have ended an epoch that used the node.
fn time_limit(ctx: &EpochContext, plan: &Plan, delays: &Delays) -> Duration {
    let failure_timeout_ms = ctx.timeout_ms(plan.parameters().failure_timeout_ms);
    Duration::from_millis(failure_timeout_ms) + PROBE_ROUND_TRIPS * delays.round_trip()
}

fn running_logs(report: &NodeReport) -> Vec<Peer> {
    let logs = report.workers.iter().filter(|worker| worker.name.kind == ServiceKind::Log);
    let peers = logs.filter_map(|log| {
        let service = ServiceRef::new(log.name, report.node.clone());
        Some(Peer { service, pid: log.pid.clone()? })
    });
    peers.collect()
}

async fn test_log(ctx: &EpochContext, plan: &Plan, log: &Peer, delays: &Delays) -> Outcome {
    let began = Instant::now();
    let working = plan.components().filter(|peer| !ctx.failed_logs.contains(&peer.service));
    let peers = working.map(|peer| peer.pid.clone()).collect();
    let answer = match probe_log(ctx, log, peers).await {
        Ok(answer) => answer,
        Err(error) if is_gone(&error) || error.code() == Some(ErrorCode::NotReady) => {
            return TestResult::Down.into();
        }
        Err(error) if error.is_late() => return explain_timeout(ctx, log).await.into(),
        // A log that is damaged or full says so itself, and is not recruited.
        Err(_) => return TestResult::Passed.into(),
    };

    let took = began.elapsed().saturating_sub(Duration::from_millis(answer.sync_ms));
    let is_slow = delays.is_slow_sync(&log.service.node, answer.sync_ms);
    let result = if let Some(peer) = answer.unreachable.first() {
        TestResult::Failed(format!("it cannot connect to {}", peer.node))
    } else if is_slow {
        TestResult::Slow(slow_sync(&ctx.nodes(), &log.service.node, answer.sync_ms))
    } else if took > time_limit(ctx, plan, delays) {
        TestResult::Slow(format!("it responds slowly (a test took {} ms)", took.as_millis()))
    } else {
        TestResult::Passed
    };

    if is_slow {
        return result.into();
    }
    Outcome { result, cut_from: answer.unreachable.into_iter().map(|peer| peer.node).collect() }
}

/// Finds out with a small request why a log has not responded to its probe.
async fn explain_timeout(ctx: &EpochContext, log: &Peer) -> TestResult {
    match ctx.call(log, log::STATUS, &Nothing {}, PROBE_LIMIT).await {
        Ok(status) if status.syncs.latest_ms() >= SLOW_MS => {
            TestResult::Slow(slow_sync(&ctx.nodes(), &log.service.node, status.syncs.latest_ms()))
        }
        Ok(_) => TestResult::Failed(packets::REASON.to_owned()),
        // The foreman has responded, so only this process hangs. Another log can be started beside it.
        Err(_) => TestResult::Passed,
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::resources::NodeResources;

    use super::*;
    use crate::samples::node;

    #[test]
    fn only_a_restarted_node_returns_before_its_figures_cover_its_fault() {
        let (start, name) = (Instant::now(), "node-1".parse::<NodeId>().unwrap());
        let held_seconds = |restarted_at: Option<u64>| {
            let mut exclusions = Exclusions::default();
            let is_held = |second: &u64| {
                let resources = (restarted_at != Some(*second)).then(NodeResources::default);
                let report = NodeReport { resources, ..node("node-1", "node-1", &[]) };
                let now = start + Duration::from_secs(*second);
                exclusions.update(
                    &BTreeSet::from([name.clone()]),
                    &Registry::new(vec![report]),
                    now,
                );
                exclusions.awaits_figures(&name, now)
            };
            (0..20).filter(is_held).count()
        };
        assert_eq!([held_seconds(None), held_seconds(Some(1))], [8, 1]);
    }
}
