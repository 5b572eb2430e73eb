//! Supplies the evidence about the nodes' health, and keeps the coordinators informed of it.
//!
//! [`blame()`] names the node that has ended an epoch, or whose log has failed. While an epoch lasts, tasks test the excluded
//! nodes and look for lost packets, and for nodes that delay commits.
//! The rules are in [`plinth_api::node_faults`].

mod blame;
mod delays;
mod exchange;
mod isolation;
mod packets;
mod probation;
mod rounds;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::handover::has_role;
use plinth_api::node_faults::{FaultsReport, REPORT_FAULTS, TestResult, max_avoided};
use plinth_system_config::NodeState;
use plinth_types::NodeId;
use tokio::time::{Instant, sleep};

use self::delays::Delays;
use self::exchange::Proposal;
use self::probation::{Exclusions, Outcome, PAUSE_HOLD};
use crate::config::PROBE_LIMIT;
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::health::{paused, running, slow_sync, starvation, starved};
use crate::epoch::plan::Plan;
use crate::epoch::registry::Registry;

pub(crate) use self::blame::blame;

const PERIOD: Duration = Duration::from_secs(1);
const PACKETS_PERIOD: Duration = Duration::from_millis(500);
const QUOTA_PERIOD: Duration = Duration::from_millis(250);
/// The quota at or below which a node cannot carry commits at all.
const TINY_MILLICORES: u32 = 100;
/// The share of the time for which such a quota must stop the node.
const THROTTLED_PERCENT: u32 = 80;
/// The share of the time from which a node that waits for a processor is worse than an excluded one.
const DISPLACING_PERCENT: u32 = 80;

/// Starts the tasks that run until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan) {
    let scope = ctx.service.scope();
    drop(scope.spawn("watchdog", patrol(ctx.clone(), current.clone())));
    drop(scope.spawn("testing packets", watch_packets(ctx.clone(), current.clone())));

    // A simulated node has no quota.
    if ctx.service.runtime().is_real() {
        drop(scope.spawn("watching the quota", watch_quota(ctx.clone(), current.clone())));
    }
}

/// Starts the tasks that a recovery needs. A leader that is elected during it must learn the nodes' faults too.
pub(crate) fn start_with_recovery(ctx: &EpochContext) {
    let scope = ctx.service.scope();
    drop(scope.spawn("reporting faults", report_faults(ctx.clone())));
    drop(scope.spawn("testing own packets", packets::watch_own_node(ctx.clone())));
    if !ctx.service.runtime().fault("director.stays_when_cut_off") {
        drop(scope.spawn("testing connections", isolation::watch(ctx.clone())));
    }
}

async fn patrol(ctx: EpochContext, current: CurrentPlan) {
    let mut exclusions = Exclusions::default();
    let mut proposal = Proposal::default();
    let mut delays = Delays::default();
    let mut offset_ms = 0;
    loop {
        // The offset varies, or a node that pauses in step with the rounds could always be found running.
        offset_ms = (offset_ms + 77) % 200;
        let wait = ctx.service.runtime().until_tick(PERIOD) + Duration::from_millis(offset_ms);
        let began = Instant::now();
        sleep(wait).await;
        let lateness = began.elapsed().saturating_sub(wait);

        let plan = Arc::clone(&current.borrow());
        let round = rounds::measure(&ctx, &plan, lateness).await;
        delays.record(&ctx.service.service().node, round);
        if let Some(end) = leave_pausing_node(&ctx, &plan, &delays) {
            return ctx.fail(end);
        }
        if let Some((log, ms)) = delays.slow_log().filter(|_| !plan.layout().majority)
            && should_leave(&ctx, &plan, &log.node, slow_sync(&ctx.nodes(), &log.node, ms))
        {
            ctx.mark("director.leaves_slow_disk");
            return ctx.fail(Fatal::of(log, format_args!("takes {ms} ms or more for each sync")));
        }
        let outcomes = test_excluded(&ctx, &plan, &delays, &mut exclusions).await;
        if let Some(end) = exchange::consider(&ctx, &plan, &delays, &outcomes, &mut proposal).await
        {
            return ctx.fail(end);
        }
    }
}

async fn watch_packets(ctx: EpochContext, current: CurrentPlan) {
    let mut turn = 0;
    loop {
        sleep(ctx.service.runtime().until_tick(PACKETS_PERIOD)).await;
        let plan = Arc::clone(&current.borrow());
        if let Some(node) = packets::find_narrow_node(&ctx, &plan, turn).await
            && should_leave(&ctx, &plan, &node, packets::REASON.to_owned())
        {
            ctx.mark("director.leaves_narrow_node");
            return ctx.fail(Fatal::new(format!("{node} loses large packets")).blaming([&node]));
        }
        turn += 1;
    }
}

/// Returns once a recovery must begin again without a node that loses large packets. It depends on every log and on the
/// coordinators' leader, and would otherwise wait for each of their time limits.
pub(crate) async fn first_narrow_node(ctx: &EpochContext, plan: &Plan) -> Fatal {
    let mut turn = 0;
    loop {
        sleep(PACKETS_PERIOD).await;
        if let Some(node) = packets::find_narrow_node(ctx, plan, turn).await
            && ctx.health.exclude_once(&node, packets::REASON.to_owned())
            && ctx.health.avoided(&ctx.nodes()).contains(&node)
        {
            ctx.mark("director.leaves_narrow_node");
            return Fatal::new(format!("{node} loses large packets")).blaming([&node]);
        }
        turn += 1;
    }
}

/// Leaves the director's node as soon as a tiny quota throttles it. Commits all but stop there, so this cannot wait for a round.
async fn watch_quota(ctx: EpochContext, current: CurrentPlan) {
    let own = &ctx.service.service().node;
    let mut previous = None;
    loop {
        sleep(ctx.service.runtime().until_tick(QUOTA_PERIOD)).await;
        let tiny = plinth_os::cpu_quota().filter(|quota| quota.millicores <= TINY_MILLICORES);
        let reading = tiny.map(|quota| (Instant::now(), quota));
        let earlier = std::mem::replace(&mut previous, reading);
        let Some(((then, before), (now, quota))) = earlier.zip(reading) else { continue };

        let share = quota.throttled.saturating_sub(before.throttled).div_duration_f64(now - then);
        let percent = ((share * 1e2) as u32).min(100);
        let plan = Arc::clone(&current.borrow());
        if percent >= THROTTLED_PERCENT
            && rounds::has_better_peers(&ctx.nodes(), own, quota.millicores)
            && depends_on(&plan, own)
            && should_leave(&ctx, &plan, own, starved(percent))
        {
            let reason = format!("{own} is short of processor time");
            return ctx.fail(Fatal::new(reason).blaming([own]));
        }
    }
}

/// Excludes a node whose pauses delay commits, and returns the end of the epoch if the next one would be faster.
fn leave_pausing_node(ctx: &EpochContext, plan: &Plan, delays: &Delays) -> Option<Fatal> {
    let (nodes, excluded) = (ctx.nodes(), ctx.health.excluded());
    let mut pausing = delays.pausing().into_iter();
    let (node, ms) =
        pausing.find(|(node, _)| depends_on(plan, node) && may_leave(&nodes, &excluded, node))?;
    let reason = paused(&nodes, node, ms);
    let end = Fatal::new(format!("{node} delays commits, because {reason}")).blaming([node]);
    let is_left = should_leave(ctx, plan, node, reason);
    ctx.health.hold(node, PAUSE_HOLD);
    is_left.then_some(end)
}

/// Returns true if a pausing node may be left. If no further node can be avoided, the move brings back an excluded one, which
/// only a starved node is worth. The returning node stays excluded, so [`should_leave`] does not reverse the move.
fn may_leave(nodes: &Registry, excluded: &BTreeSet<NodeId>, node: &NodeId) -> bool {
    let running = running(nodes);
    excluded.iter().filter(|other| running.contains(other)).count() < max_avoided(running.len())
        || starvation(nodes, node).is_some_and(|percent| percent >= DISPLACING_PERCENT)
}

/// Returns true if the epoch's commits wait for a service on this node.
fn depends_on(plan: &Plan, node: &NodeId) -> bool {
    let layout = plan.layout();
    if layout.majority {
        layout.services().any(|(kind, service)| !kind.is_durable() && service.node == *node)
    } else {
        has_role(layout, node)
    }
}

/// Excludes an impaired node. Returns true if the epoch should end, because it depends on the node and the next one would not.
fn should_leave(ctx: &EpochContext, plan: &Plan, node: &NodeId, reason: String) -> bool {
    // A node that was recruited in spite of its exclusion had no replacement, and the next epoch would have none.
    ctx.health.exclude_once(node, reason)
        && depends_on(plan, node)
        && ctx.health.avoided(&ctx.nodes()).contains(node)
}

/// Tests the excluded nodes, readmits those whose probation is over, and returns the outcomes.
async fn test_excluded(
    ctx: &EpochContext,
    plan: &Plan,
    delays: &Delays,
    exclusions: &mut Exclusions,
) -> BTreeMap<NodeId, Outcome> {
    let excluded = ctx.health.excluded();
    exclusions.update(&excluded, &ctx.nodes(), Instant::now());

    let exclusions = &*exclusions;
    let tests = excluded.into_iter().map(|node| async move {
        if plan.recorded.config.node_state(&node) == NodeState::Removed {
            ctx.health.forget(&node);
            return None;
        }

        // A starved node can pass the tests, and would then hold up the recovery that brings its log back.
        let outcome = probation::test(ctx, plan, &node, delays).await;
        if outcome.result == TestResult::Passed && exclusions.awaits_figures(&node, Instant::now())
        {
            return None;
        }

        if ctx.health.tested(&node, outcome.result.clone()) {
            tracing::info!(%node, "the node is no longer excluded");
            ctx.mark("director.readmits_node");
        }
        Some((node, outcome))
    });
    join_all(tests).await.into_iter().flatten().collect()
}

/// Sends the faults to every coordinator, so that they outlive a director that cannot report its end, and any leader. The
/// report is repeated for coordinators that have missed it. A cluster without faults sends nothing.
async fn report_faults(ctx: EpochContext) {
    let mut was_empty = ctx.accepted.appointment.faulty_nodes.is_empty();
    loop {
        let report = FaultsReport { epoch: ctx.epoch, faulty_nodes: ctx.health.hand_over() };
        let is_empty = report.faulty_nodes.is_empty();
        if !(is_empty && was_empty) {
            ctx.coordinators.tell_each(REPORT_FAULTS, &report, ctx.epoch, PROBE_LIMIT).await;
        }

        was_empty = is_empty;
        sleep(ctx.service.runtime().until_tick(PERIOD)).await;
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::foreman::NodeReport;
    use plinth_api::resources::NodeResources;
    use plinth_types::ServiceKind;

    use super::*;
    use crate::samples::node;

    #[test]
    fn only_a_starved_node_takes_the_place_of_an_excluded_one() {
        let is_left = |wait: u32, excluded: &[&str]| {
            let reports = [("node-1", wait), ("node-2", 5), ("node-3", 5)].map(|(name, wait)| {
                let figures = NodeResources { cpu_wait_percent: wait, ..NodeResources::default() };
                let kinds = [ServiceKind::Log].into();
                NodeReport { resources: Some(figures), kinds, ..node(name, name, &[]) }
            });
            let excluded = excluded.iter().map(|name| name.parse().unwrap()).collect();
            may_leave(&Registry::new(reports.into()), &excluded, &"node-1".parse().unwrap())
        };
        assert!(is_left(5, &[]));
        assert_eq!([5, 60, 95].map(|wait| is_left(wait, &["node-2"])), [false, false, true]);
    }
}
