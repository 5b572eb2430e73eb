//! Tests whether an excluded node could serve an epoch, without ending the current one to find out.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_api::commit_proxy::Peer;
use plinth_api::foreman::NodeReport;
use plinth_api::node_faults::{TestResult, is_gone};
use plinth_api::{ErrorCode, Nothing, log};
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use tokio::time::Instant;

use super::packets::{self, Path};
use super::syncs::{SLOW_MS, Syncs};
use crate::config::PROBE_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::health::{slow_sync, starvation, starved};
use crate::epoch::plan::Plan;
use crate::epoch::standby::{Contact, contact, probe_log};

/// A probe may take this many times as long as a request to the epoch's logs: it may open two connections, and it is large.
const PROBE_ROUND_TRIPS: u32 = 8;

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

/// Tests a node's foreman, network and processor, and through its logs its disk and its connections.
pub(super) async fn test(ctx: &EpochContext, plan: &Plan, node: &NodeId, syncs: &Syncs) -> Outcome {
    let nodes = ctx.nodes();
    let Some(report) = nodes.node(node).filter(|report| report.settled) else {
        return TestResult::Down.into();
    };

    // The coordinators get the node's reports, so if that lasts, only its link to this node may be broken.
    let cut_from = BTreeSet::from([ctx.service.service().node.clone()]);
    match contact(ctx, &report.foreman, time_limit(ctx, plan, syncs)).await {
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
    if let Some(percent) = starvation(&nodes, node) {
        return TestResult::Slow(starved(percent)).into();
    }

    // A recovery excludes the node again if the last sync of any of its logs was slow, so each one needs a new sync.
    for log in running_logs(report) {
        let outcome = test_log(ctx, plan, &log, syncs).await;
        if outcome.result != TestResult::Passed {
            return outcome;
        }
    }
    TestResult::Passed.into()
}

/// Returns the time that a test may take. A longer silence would have ended an epoch that used the node.
fn time_limit(ctx: &EpochContext, plan: &Plan, syncs: &Syncs) -> Duration {
    let failure_timeout_ms = ctx.timeout_ms(plan.parameters().failure_timeout_ms);
    Duration::from_millis(failure_timeout_ms) + PROBE_ROUND_TRIPS * syncs.round_trip()
}

fn running_logs(report: &NodeReport) -> Vec<Peer> {
    let logs = report.workers.iter().filter(|worker| worker.name.kind == ServiceKind::Log);
    let peers = logs.filter_map(|log| {
        let service = ServiceRef::new(log.name, report.node.clone());
        Some(Peer { service, pid: log.pid.clone()? })
    });
    peers.collect()
}

async fn test_log(ctx: &EpochContext, plan: &Plan, log: &Peer, syncs: &Syncs) -> Outcome {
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
    let is_slow = syncs.is_slow(&log.service.node, answer.sync_ms);
    let result = if let Some(peer) = answer.unreachable.first() {
        TestResult::Failed(format!("it cannot connect to {}", peer.node))
    } else if is_slow {
        TestResult::Slow(slow_sync(&ctx.nodes(), &log.service.node, answer.sync_ms))
    } else if took > time_limit(ctx, plan, syncs) {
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
