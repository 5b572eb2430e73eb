//! Frees commits from a slow disk that stays in use because other nodes are excluded for their broken links.
//!
//! Only a minority of the nodes can be avoided. A broken link counts against whichever end was noticed, although avoiding the
//! other end would do as well. That other end may be the slow node itself, or one node that several excluded ones cannot reach.
//! Excluding it instead reduces the number of excluded nodes.
//!
//! Commits are only slow meanwhile, so any doubt about the next recovery postpones the exchange. So does a backlog in the
//! logs, but only for a while: under a sustained load it never drains.

mod choice;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::Nothing;
use plinth_api::log::{self, bytes_of};
use plinth_api::node_faults::max_avoided;
use plinth_api::resources::NodeResources;
use plinth_types::NodeId;
use tokio::time::Instant;

pub(super) use self::choice::Proposal;
use self::choice::{Exchange, backlog_wait};
use super::delays::Delays;
use super::probation::{Outcome, REPORT_DELAY};
use crate::config::{HEAVY_BACKLOG_BYTES, PROBE_LIMIT};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::health::{running, slow_sync};
use crate::epoch::plan::Plan;
use crate::epoch::standby::probe_log;

/// Considers an exchange after a round of tests. If one is due, changes the excluded nodes and returns the end of the epoch.
pub(super) async fn consider(
    ctx: &EpochContext,
    plan: &Plan,
    delays: &Delays,
    outcomes: &BTreeMap<NodeId, Outcome>,
    proposal: &mut Proposal,
) -> Option<Fatal> {
    let slow = delays.slow_log();
    let exchange = slow.and_then(|(log, _)| find(ctx, &log.node, outcomes));
    let wait = match &exchange {
        Some(exchange) => assess(ctx, plan, exchange).await,
        None => None,
    };
    let exchange = exchange.filter(|_| wait.is_some());
    let age = proposal.update(exchange.as_ref(), Instant::now());
    let (Exchange { slow, far_ends, released }, (_, sync_ms)) = exchange.zip(slow)?;

    // The tests do not cover every link, so an exchange can fail and lead back here. Each one lengthens the slow node's
    // probation, and with it the wait for the next. Even the first waits until the foremen would have reported an overload.
    if age < REPORT_DELAY.max(ctx.health.probation(&slow)).max(wait?)
        || ctx.service.runtime().fault("director.keeps_avoided_nodes")
    {
        return None;
    }

    let names = released.iter().map(NodeId::as_str).collect::<Vec<_>>().join(" and ");
    for node in &released {
        ctx.health.readmit(node);
    }
    for node in &far_ends {
        ctx.health.exclude(node, format!("it has a broken link to {names}"));
    }
    if !ctx.health.exclude_once(&slow, slow_sync(&ctx.nodes(), &slow, sync_ms)) {
        ctx.health.exclude_again(&slow);
    }

    ctx.mark("director.exchanges_avoided_nodes");
    let fatal = Fatal::new(format!("{slow} is slow, and the next epoch can use {names} instead"));
    Some(fatal.blaming(far_ends.iter().chain([&slow])))
}

fn find(
    ctx: &EpochContext,
    slow: &NodeId,
    outcomes: &BTreeMap<NodeId, Outcome>,
) -> Option<Exchange> {
    // A busy node misses the tests' time limits, which looks like a broken link.
    let nodes = ctx.nodes();
    let others = nodes.nodes().filter(|report| report.node != *slow);
    let mut figures = others.filter_map(|report| report.resources);
    if figures.any(|figures| figures.cpu_wait_percent >= NodeResources::STARVED_PERCENT) {
        return None;
    }

    let running = running(&nodes);
    let mut excluded = ctx.health.excluded();
    excluded.retain(|node| running.contains(node));
    Exchange::find(slow, &excluded, max_avoided(running.len()), outcomes)
}

/// Returns how long commits must have been slow to justify the exchange's pause. Returns `None` unless they wait for the slow
/// node, and the released nodes could take over its logs.
async fn assess(ctx: &EpochContext, plan: &Plan, exchange: &Exchange) -> Option<Duration> {
    let Exchange { slow, far_ends, released } = exchange;
    let layout = plan.layout();
    let logs = &plan.recruits.logs;
    let node = |index: usize| &logs[index].peer.service.node;

    // The statuses of the logs that take part in commits.
    let calls = logs.iter().map(|log| ctx.call(&log.peer, log::STATUS, &Nothing {}, PROBE_LIMIT));
    let mut working = BTreeMap::new();
    for (index, status) in join_all(calls.collect::<Vec<_>>()).await.into_iter().enumerate() {
        if let Ok(status) = status
            && status.open
            && status.locked == ctx.epoch
        {
            working.insert(index, status);
        }
    }

    // An excluded node's log may still keep up, and spare the commits the slow one.
    let slow_logs = working.iter().filter(|(index, _)| node(**index) == slow);
    let slow_end = slow_logs.map(|(_, status)| status.end).max()?;
    let is_fast = |index: usize| {
        node(index) != slow && working.get(&index).is_some_and(|status| status.end >= slow_end)
    };
    if layout.log_quorums().cover_every_tag(is_fast) {
        return None;
    }

    // The released nodes copy every tag during the pause, from logs that they can reach.
    working.retain(|index, _| {
        let node = node(*index);
        node != slow && !far_ends.contains(node) && !released.contains(node)
    });
    let has_source = |tag| working.keys().any(|index| layout.logs[*index].tags.contains(tag));
    if !layout.logs.iter().flat_map(|log| &log.tags).all(has_source) {
        return None;
    }
    let mut backlog = working.values().map(|status| bytes_of(&status.tags)).max()?;
    if ctx.service.runtime().fault("director.overrates_backlog") {
        backlog += 5 * HEAVY_BACKLOG_BYTES;
    }

    // A node that nobody can call looks to the director like one that is cut off from it alone.
    let source = working.keys().next()?;
    let nodes = ctx.nodes();
    let reports = released.iter().filter_map(|node| nodes.node(node));
    let foremen = reports.map(|report| report.foreman.clone()).collect();
    let response = probe_log(ctx, &logs[*source].peer, foremen).await;
    response.is_ok_and(|response| response.unreachable.is_empty()).then_some(backlog_wait(backlog))
}
