//! Keeps the estimate of the data's size in the director's status up to date.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::check::{CheckPass, DataSize, ESTIMATE, Estimate, EstimateRequest};
use plinth_api::director::DataEstimate;
use plinth_types::{KeyRange, Tag};
use tokio::time::{Instant, sleep};

use super::{MAX_PAUSE, START_DELAY, metrics, peer};
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::plan::Plan;

const TIMEOUT: Duration = Duration::from_secs(3);
const MIN_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between estimates, as a multiple of the time that the last one took.
const INTERVAL_FACTOR: u32 = 300;

pub(super) async fn refresh(ctx: &EpochContext, current: &CurrentPlan) {
    let mut gauges = None;
    sleep(START_DELAY).await;
    loop {
        let (plan, started) = (Arc::clone(&current.borrow()), Instant::now());
        let mut interval = MIN_INTERVAL;
        if let Some(estimate) = estimate(ctx, &plan).await {
            let last = ctx.check.current().and_then(|status| status.last);
            let DataSize { keys, bytes, .. } = refine(estimate, last.as_ref());
            ctx.progress.show_data(DataEstimate { keys, bytes });
            // Register the gauges only now, so that they do not drop to zero after each recovery.
            if let Ok(gauges) = gauges.get_or_insert_with(|| metrics::SizeGauges::new(ctx)) {
                gauges.set(keys, bytes);
            }
            interval = (started.elapsed() * INTERVAL_FACTOR).clamp(MIN_INTERVAL, MAX_PAUSE / 2);
        }
        sleep(interval).await;
    }
}

/// Adds up the estimates of one member of each team. Returns `None` if a whole team fails to respond.
pub(super) async fn estimate(ctx: &EpochContext, plan: &Plan) -> Option<Estimate> {
    let mut total = Estimate { size: DataSize::default(), counted: true };
    if plan.recorded.shards.is_split() {
        // The engine's statistics cannot tell shards apart, and the distributor measures them anyway.
        let listing = ctx.progress.shards();
        for shard in &listing.borrow().as_ref()?.shards {
            total.size += DataSize { keys: shard.keys?, bytes: shard.bytes?, rows: shard.keys? };
        }
        return Some(total);
    }
    let mut covered = BTreeSet::from([Tag::SYSTEM]);
    for team in plan.recorded.current_teams() {
        let mut members = team.members.iter();
        while !covered.contains(&team.tag) {
            let member = members.next()?;
            let Some(peer) = peer(ctx, &member.service) else { continue };
            // The engine's statistics cover all of a storage's tags together.
            let tags = &plan.tags_held_by(member.store) - &covered;
            let ranges = tags.iter().flat_map(|tag| plan.recorded.shards.ranges_of(*tag));
            let ranges =
                ranges.filter_map(|range| range.intersection(&KeyRange::user_keys())).collect();
            let request = EstimateRequest { epoch: ctx.epoch, ranges };
            if let Ok(estimate) = ctx.call(&peer, ESTIMATE, &request, TIMEOUT).await {
                total.size += estimate.size;
                total.counted &= estimate.counted;
                covered.extend(tags);
            }
        }
    }
    Some(total)
}

/// Prefers the last pass's count to an estimate, unless the estimate has moved by more than 5% since that pass started.
fn refine(estimate: Estimate, last: Option<&CheckPass>) -> DataSize {
    let is_near = |now: u64, then: u64| now.abs_diff(then) <= then / 20;
    let is_current = |pass: &&CheckPass| {
        let (now, is_complete) =
            (estimate.size, pass.skipped.is_empty() && pass.damaged.is_empty());
        is_complete
            && pass
                .expected
                .is_some_and(|then| is_near(now.keys, then.keys) && is_near(now.bytes, then.bytes))
    };
    last.filter(|_| !estimate.counted).filter(is_current).map_or(estimate.size, |pass| pass.checked)
}
