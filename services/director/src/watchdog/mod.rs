//! Supplies the evidence about the nodes' health, and keeps the coordinators informed of it.
//!
//! [`blame()`] names the node that has ended an epoch, or whose log has failed. While an epoch lasts, tasks test the excluded
//! nodes and look for lost packets, for starved nodes, and for slow disks that commits wait for.
//! The rules are in [`plinth_api::node_faults`].

mod blame;
mod exchange;
mod isolation;
mod packets;
mod probation;
mod processors;
mod syncs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::handover::has_role;
use plinth_api::node_faults::{FaultsReport, REPORT_FAULTS, TestResult};
use plinth_system_config::NodeState;
use plinth_types::NodeId;
use tokio::time::{Instant, sleep};

use self::exchange::Proposal;
use self::probation::Outcome;
use self::processors::{Exclusions, Throttling, is_confirmed, is_far_behind};
use self::syncs::Syncs;
use crate::config::PROBE_LIMIT;
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::health::{slow_sync, starved};
use crate::epoch::plan::Plan;

pub(crate) use self::blame::blame;

const PERIOD: Duration = Duration::from_secs(1);
const PACKETS_PERIOD: Duration = Duration::from_millis(500);
const PROCESSORS_PERIOD: Duration = Duration::from_millis(250);

/// Starts the tasks that run until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan) {
    let scope = ctx.service.scope();
    drop(scope.spawn("watchdog", patrol(ctx.clone(), current.clone())));
    drop(scope.spawn("testing packets", watch_packets(ctx.clone(), current.clone())));

    // A simulated node has no machine to measure.
    if ctx.service.runtime().is_real() {
        drop(scope.spawn("watching processors", watch_processors(ctx.clone(), current.clone())));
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
    loop {
        sleep(ctx.service.runtime().until_tick(PERIOD)).await;
        let plan = Arc::clone(&current.borrow());
        let syncs = Syncs::of(&ctx, &plan).await;
        if let Some((log, ms)) = syncs.persistently_slow().filter(|_| !plan.layout().majority)
            && should_leave(&ctx, &plan, &log.node, slow_sync(&ctx.nodes(), &log.node, ms))
        {
            ctx.mark("director.leaves_slow_disk");
            return ctx.fail(Fatal::of(log, format_args!("takes {ms} ms or more for each sync")));
        }
        let outcomes = test_excluded(&ctx, &plan, &syncs, &mut exclusions).await;
        if let Some(end) = exchange::consider(&ctx, &plan, &syncs, &outcomes, &mut proposal).await {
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

async fn watch_processors(ctx: EpochContext, current: CurrentPlan) {
    let mut throttling = Throttling::default();
    loop {
        sleep(ctx.service.runtime().until_tick(PROCESSORS_PERIOD)).await;
        let (plan, nodes) = (Arc::clone(&current.borrow()), ctx.nodes());
        let own = throttling.measure(Instant::now(), plinth_os::cpu_quota());
        let own = own.map(|figures| (&ctx.service.service().node, figures));
        let reported = nodes.nodes().filter_map(|report| Some((&report.node, report.resources?)));
        let reported = reported.filter(|(_, figures)| is_confirmed(*figures));

        for (node, figures) in own.into_iter().chain(reported) {
            if is_far_behind(&nodes, node, figures)
                && depends_on(&plan, node)
                && should_leave(&ctx, &plan, node, starved(figures.cpu_wait_percent))
            {
                let reason = format!("{node} is short of processor time");
                return ctx.fail(Fatal::new(reason).blaming([node]));
            }
        }
    }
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
    syncs: &Syncs,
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
        let outcome = probation::test(ctx, plan, &node, syncs).await;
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
