//! `monitoring`: a component that fails from here on ends the epoch, before its first transaction.
//!
//! A watch is held on every component of the transaction system: sequencer, commit proxies,
//! resolvers, logs. The phase ends when each of them has been heard. Storages are no cause for
//! recovery: one that dies is routed around and takes up the epoch again when it is back
//! ([`crate::distributor::assignments`]). **Keeps: a failed component hangs no commit.**
//!
//! Earlier phases also depend on the components, and run under [`guard`].

use std::future::{Future, pending};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::select_all;
use plinth_api::commit_proxy::Peer;
use plinth_api::{Target, log};
use plinth_service::{MonitorEnd, watch};
use plinth_telemetry::untraced;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::heartbeats::Heartbeats;
use crate::config::RECRUIT_SILENCE;
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Evidence, Fatal};
use crate::epoch::plan::Plan;

/// Runs a phase that comes before `monitoring`, and abandons it if a component ends or falls silent meanwhile.
///
/// The time limits of such a phase allow for slow disks and large copies, so they would notice a lost machine only after
/// up to a minute. `busy` is the time for which the phase itself may keep a component from responding.
pub(crate) async fn guard<T>(
    ctx: &EpochContext,
    plan: &Plan,
    busy: Duration,
    phase: impl Future<Output = Result<T, Fatal>>,
) -> Result<T, Fatal> {
    tokio::select! {
        biased;
        result = phase => result,
        fatal = untraced(first_lost_recruit(ctx, plan, busy)) => Err(fatal),
    }
}

async fn first_lost_recruit(ctx: &EpochContext, plan: &Plan, busy: Duration) -> Fatal {
    // An ordinary phase is over by then, and opens no connections for this.
    let failure_timeout_ms = ctx.timeout_ms(plan.parameters().failure_timeout_ms);
    let failure_timeout = Duration::from_millis(failure_timeout_ms);
    sleep(failure_timeout).await;
    if ctx.service.runtime().fault("director.waits_for_silent_recruits") {
        return pending().await;
    }

    let silence = failure_timeout.max(RECRUIT_SILENCE) + busy;
    let heartbeats = &Heartbeats::new(plan.components().map(|it| &it.service.node));
    let mut watches = Vec::new();
    for component in plan.components() {
        watches.push(Box::pin(async move {
            let target = Target::from(&component.pid);
            let on_line = |_| heartbeats.record(&component.service.node);
            let end = watch(&ctx.service, &target, move || silence, on_line).await;
            failure_of(ctx, heartbeats, component, end)
        }));
    }

    let (fatal, ..) = select_all(watches).await;
    ctx.mark("director.lost_recruit");
    fatal
}

pub(crate) async fn run(ctx: &EpochContext, current: &CurrentPlan) -> Result<(), Fatal> {
    assert!(!ctx.live.accepts_commits(), "every component is watched before a client commits");

    let components: Vec<Peer> = current.borrow().components().cloned().collect();
    let (heard, mut hearing) = mpsc::channel(components.len().max(1));
    let count = components.len();
    let heartbeats = Heartbeats::new(components.iter().map(|it| &it.service.node));
    for component in components {
        let task =
            watch_one(ctx.clone(), component, current.clone(), heartbeats.clone(), heard.clone());
        drop(ctx.service.scope().spawn("monitoring", task));
    }
    for _ in 0..count {
        // A component that is never heard fails the epoch by its watch.
        hearing.recv().await;
    }
    Ok(())
}

async fn watch_one(
    ctx: EpochContext,
    component: Peer,
    current: CurrentPlan,
    heartbeats: Heartbeats,
    heard: mpsc::Sender<()>,
) {
    // A change of the parameters holds from the next line on. The first line gets more time, because it may need a new
    // connection, which takes three round trips with TLS.
    let is_connecting = AtomicBool::new(true);
    let configured_ms = || current.borrow().parameters().failure_timeout_ms;
    let silence = || {
        let timeout = Duration::from_millis(ctx.timeout_ms(configured_ms()));
        if is_connecting.swap(false, Ordering::Relaxed) {
            timeout.max(RECRUIT_SILENCE)
        } else {
            timeout
        }
    };

    let mut first = Some(heard);
    let epoch = ctx.epoch;
    let mut later = None;
    let mut last_line: Option<Instant> = None;
    let target = Target::from(&component.pid);
    let end = watch(&ctx.service, &target, silence, |line| {
        heartbeats.record(&component.service.node);
        // A gap that the configured timeout would not have allowed shows that the nodes are still slow.
        let gap = last_line.replace(Instant::now()).map(|last| last.elapsed());
        if gap.is_some_and(|gap| gap > Duration::from_millis(configured_ms())) {
            ctx.health.renew_timeouts();
        }

        if line.epoch > epoch && later.is_none() {
            later = Some(line.epoch);
            ctx.fail(Fatal::superseded(format_args!(
                "{} serves epoch {}",
                component.service, line.epoch
            )));
        }
        // It lives on, so that nobody starts it again, and does nothing.
        if line.state == log::DAMAGED {
            ctx.fail(Fatal::of(&component.service, "is damaged"));
        }
        if let Some(heard) = first.take() {
            // There is a place for each component.
            let _ = heard.try_send(());
        }
    });
    let end = end.await;
    ctx.fail(failure_of(&ctx, &heartbeats, &component, end));
    // Keeps the channel open until the failure is noted.
    drop(first);
}

/// Logs the end of a component, and returns it as the cause for ending the epoch.
fn failure_of(
    ctx: &EpochContext,
    heartbeats: &Heartbeats,
    component: &Peer,
    end: MonitorEnd,
) -> Fatal {
    tracing::warn!(service = %component.service, pid = %component.pid, ?end, "a component has ended");
    match end {
        MonitorEnd::Exited { reason, suspects } => {
            Fatal::exited(&component.service, &reason, suspects)
        }
        MonitorEnd::Gone { .. } => {
            Fatal::of(&component.service, "died").with(Evidence::Died(component.service.clone()))
        }
        MonitorEnd::Silent { after } => {
            heartbeats.explain(&ctx.service.service().node, &component.service, after)
        }
    }
}
