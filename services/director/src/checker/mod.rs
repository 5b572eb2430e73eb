//! The replica check: verifies at run time that the members of each team hold the same data (invariant 10).
//!
//! A *pass* walks the key space in chunks. For each chunk, all members of its team compute a checksum at the same
//! committed version ([`comparison`]), and the results are put to a vote ([`vote`]). A member that cannot read a
//! value fetches it from another ([`repair`]). The checker records the damage that remains ([`passes`]), and
//! [`crate::distributor`] decides whether that replica can be rebuilt.
//! After the last chunk, each storage verifies the rest of its data by itself ([`scrub`]).
//!
//! A background pass is paced to about 1% of one core and can outlast many epochs, so its state is handed from one
//! director to the next ([`checkpoint`]).

mod checkpoint;
mod comparison;
pub(crate) mod http;
mod metrics;
mod passes;
mod repair;
mod scrub;
mod sizes;
mod vote;

use std::sync::Arc;
use std::time::Duration;

use plinth_api::check::{CheckPass, CheckStatus, ReplicaDamage};
use plinth_api::commit_proxy::Peer;
use plinth_types::{KeyRange, ServiceRef};
use tokio::time::{sleep, timeout};

use self::comparison::Comparer;
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;

/// Delay before an epoch's first background step, which leaves the storages to the clients that waited for the recovery.
const START_DELAY: Duration = Duration::from_millis(500);
/// A background pass pauses this many times as long as the storages worked.
const BACKGROUND_PAUSE_FACTOR: u32 = 100;
/// Bounds the pause after a step that was slow because a storage was busy.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Delay before a background step is repeated that no replica answered, and between looks at an idle checker.
const IDLE_PAUSE: Duration = Duration::from_secs(5);

/// Checks replicas and estimates the data's size until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan) {
    let (scope, ctx, current) = (ctx.service.scope().clone(), ctx.clone(), current.clone());
    let task = async move {
        let restored = checkpoint::restore(&ctx, &current).await;
        ctx.check.restore(restored);
        futures::join!(
            run_passes(&ctx, &current),
            scrub::poll(&ctx, &current),
            forget_former_members(&ctx, &current),
            checkpoint::save_changes(&ctx, &current),
            sizes::refresh(&ctx, &current),
            metrics::publish(&ctx),
        );
    };
    drop(scope.spawn("checking", task));
}

async fn run_passes(ctx: &EpochContext, current: &CurrentPlan) {
    let mut comparer = Comparer::default();
    let mut changes = ctx.check.subscribe();
    let mut pause = START_DELAY;
    loop {
        let is_fast = |status: &Option<CheckStatus>| running(status).is_some_and(|pass| pass.fast);
        let _ = timeout(pause, changes.wait_for(is_fast)).await;
        ctx.check.update(|status| passes::start_if_due(status, ctx.service.runtime().unix_ms()));
        let pass = ctx.check.current().and_then(|status| status.running);
        pause = match pass {
            Some(pass) if !pass.unscrubbed.is_empty() => scrub_step(ctx, current, &pass).await,
            Some(pass) => step(ctx, current, &mut comparer, &pass).await,
            None => IDLE_PAUSE,
        };
    }
}

/// Compares the next chunk. Returns the pause that a background pass must take afterwards.
async fn step(
    ctx: &EpochContext,
    current: &CurrentPlan,
    comparer: &mut Comparer,
    pass: &CheckPass,
) -> Duration {
    let plan = Arc::clone(&current.borrow());
    if pass.position.0.is_empty() {
        let expected = sizes::estimate(ctx, &plan).await.map(|estimate| estimate.size);
        ctx.check.update(|status| {
            passes::prepare(status, plan.members().into_keys().collect(), expected)
        });
    }
    let rest = KeyRange { from: pass.position.clone(), to: None };
    let Some((range, tag)) = plan.recorded.shards.within(&rest).next() else {
        sleep(IDLE_PAUSE).await;
        return IDLE_PAUSE;
    };
    let team = plan.layout().team(tag);
    let (outcome, work) = comparer.compare(ctx, pass, tag, team, &range).await;
    if !pass.fast && outcome.skipped.len() == team.len() && !plan.recorded.shards.is_split() {
        // Keep the position. A shard is given up only if an operator is waiting, or if there are others to check.
        return IDLE_PAUSE;
    }
    let news = outcome.damaged.iter().filter(|damage| !passes::includes(&pass.damaged, damage));
    news.for_each(|damage| report(ctx, damage));
    record(ctx, current, |status, now_ms| passes::record(status, pass, outcome, now_ms));
    pace(pass, work, team.len()).await
}

/// Advances the storages' scrubs. Returns the pause that a background pass must take afterwards.
async fn scrub_step(ctx: &EpochContext, current: &CurrentPlan, pass: &CheckPass) -> Duration {
    let plan = Arc::clone(&current.borrow());
    let (outcome, work) = scrub::step(ctx, &plan, pass).await;
    outcome.damaged.iter().for_each(|damage| report(ctx, damage));
    record(ctx, current, |status, now_ms| passes::record_scrub(status, pass, outcome, now_ms));
    pace(pass, work, pass.unscrubbed.len()).await
}

fn report(ctx: &EpochContext, damage: &ReplicaDamage) {
    tracing::error!(%damage, store = %damage.store, "a replica failed the check");
    ctx.mark(format_args!("director.check.{}", metrics::label(damage.kind)));
}

/// Records a step, apart from the damage of replicas that have left the layout during it.
fn record(ctx: &EpochContext, current: &CurrentPlan, step: impl FnOnce(&mut CheckStatus, u64)) {
    let (now_ms, members) = (ctx.service.runtime().unix_ms(), current.borrow().members());
    ctx.check.update(|status| {
        step(status, now_ms);
        status.damaged.retain(|damage| members.contains_key(&damage.store));
    });
}

/// Takes a fast pass's pause after some storages have done this much work in all, and returns that of a background pass.
async fn pace(pass: &CheckPass, work: Duration, storages: usize) -> Duration {
    if pass.fast {
        // Leave each storage at least half of its time for clients.
        sleep(work / storages.max(1) as u32).await;
    }
    (work * BACKGROUND_PAUSE_FACTOR).min(MAX_PAUSE)
}

/// Stops reporting a damaged replica once it has left the layout.
async fn forget_former_members(ctx: &EpochContext, current: &CurrentPlan) {
    let mut plans = current.subscribe();
    loop {
        let members = plans.borrow_and_update().members();
        ctx.check
            .update(|status| status.damaged.retain(|damage| members.contains_key(&damage.store)));
        if plans.changed().await.is_err() {
            return;
        }
    }
}

fn running(status: &Option<CheckStatus>) -> Option<&CheckPass> {
    status.as_ref()?.running.as_ref()
}

/// Returns the process of a storage that has joined the epoch.
fn peer(ctx: &EpochContext, service: &ServiceRef) -> Option<Peer> {
    let pid = ctx.live.directory().pid_of(service)?.clone();
    Some(Peer { service: service.clone(), pid })
}
