//! `monitoring`: the director watches every component from here on, before the epoch's first transaction.
//!
//! The failure of the sequencer, a commit proxy or a resolver ends the epoch. So does that of a log, unless the epoch accepts
//! commits and the other logs have a quorum of every tag. Such a log is watched further, and [`crate::distributor`] replaces it
//! if it does not come back. The phase ends when each component has been heard.
//!
//! Storages are no cause for recovery: one that dies is routed around and takes up the epoch again when it is back
//! ([`crate::distributor::assignments`]). **Keeps: a failed component hangs no commit.**
//!
//! Earlier phases also depend on the components, and run under [`guard`].

use std::future::{Future, pending};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::select_all;
use parking_lot::Mutex;
use plinth_api::commit_proxy::Peer;
use plinth_api::{Target, log};
use plinth_service::{MonitorEnd, watch};
use plinth_telemetry::untraced;
use plinth_types::ServiceKind;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::heartbeats::Heartbeats;
use super::late_heartbeats::LateHeartbeats;
use crate::config::{RECRUIT_SILENCE, REGISTRY_PERIOD};
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Evidence, Fatal};
use crate::epoch::plan::Plan;
use crate::watchdog;

/// Runs a phase that comes before `monitoring`, and abandons it if a component ends or falls silent meanwhile, or if a
/// node loses large packets.
///
/// The time limits of such a phase allow for slow disks and large copies, so they would notice a lost machine only after
/// up to a minute.
pub(crate) async fn guard<T>(
    ctx: &EpochContext,
    plan: &Plan,
    phase: impl Future<Output = Result<T, Fatal>>,
) -> Result<T, Fatal> {
    tokio::select! {
        biased;
        result = phase => result,
        fatal = untraced(first_lost_recruit(ctx, plan)) => Err(fatal),
        fatal = untraced(watchdog::first_narrow_node(ctx, plan)) => Err(fatal),
    }
}

async fn first_lost_recruit(ctx: &EpochContext, plan: &Plan) -> Fatal {
    // An ordinary phase is over by then, and opens no connections for this.
    let failure_timeout_ms = ctx.timeout_ms(plan.parameters().failure_timeout_ms);
    let failure_timeout = Duration::from_millis(failure_timeout_ms);
    sleep(failure_timeout).await;
    if ctx.service.runtime().fault("director.waits_for_silent_recruits") {
        return pending().await;
    }

    let silence = failure_timeout.max(RECRUIT_SILENCE);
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
    let own = ctx.service.service().node.clone();
    let late = Arc::new(Mutex::new(LateHeartbeats::new(own, Instant::now())));
    for component in components {
        let (ctx, current, heartbeats) = (ctx.clone(), current.clone(), heartbeats.clone());
        let scope = ctx.service.scope().clone();
        let monitor = Monitor { ctx, component, current, heartbeats, late: Arc::clone(&late) };
        drop(scope.spawn("monitoring", monitor.run(heard.clone())));
    }
    for _ in 0..count {
        // A component that is never heard fails the epoch by its watch.
        hearing.recv().await;
    }
    Ok(())
}

/// Watches one component until the epoch ends.
struct Monitor {
    ctx: EpochContext,
    component: Peer,
    current: CurrentPlan,
    heartbeats: Heartbeats,
    late: Arc<Mutex<LateHeartbeats>>,
}

impl Monitor {
    async fn run(self, heard: mpsc::Sender<()>) {
        let Monitor { ctx, component, heartbeats, .. } = &self;

        // This keeps the channel open until a failure is noted.
        let mut heard = Some(heard);
        loop {
            let end = self.watch(&mut heard).await;
            if !ctx.failed_logs.contains(&component.service) {
                let fatal = failure_of(ctx, heartbeats, component, end);
                if !self.tolerates(&fatal) {
                    return ctx.fail(fatal);
                }
                watchdog::blame(ctx, &fatal).await;
            }

            // Even a process that seems gone may only be cut off.
            sleep(REGISTRY_PERIOD).await;
        }
    }

    /// Follows the component's heartbeats until they end.
    async fn watch(&self, heard: &mut Option<mpsc::Sender<()>>) -> MonitorEnd {
        let Monitor { ctx, component, current, heartbeats, .. } = self;
        let service = &component.service;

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

        let mut last_line: Option<Instant> = None;
        let target = Target::from(&component.pid);
        let end = watch(&ctx.service, &target, silence, |line| {
            heartbeats.record(&service.node);
            if let Some(last) = last_line.replace(Instant::now()) {
                self.note_gap(last.elapsed(), Duration::from_millis(configured_ms()));
            }

            if line.epoch > ctx.epoch {
                ctx.fail(Fatal::superseded(format_args!("{service} serves epoch {}", line.epoch)));
            }
            self.note_state(line.state == log::DAMAGED);
            if let Some(heard) = heard.take() {
                // There is a place for each component.
                let _ = heard.try_send(());
            }
        });
        end.await
    }

    /// Adapts the timeouts to the time between two heartbeats.
    fn note_gap(&self, gap: Duration, configured: Duration) {
        let health = &self.ctx.health;

        // A gap that the configured timeout would not have allowed shows that the nodes are still slow.
        if gap > configured {
            health.renew_timeouts();
        }

        let mut late = self.late.lock();
        let slow = late.record(&self.component.service.node, gap, configured, Instant::now());
        if !slow.is_empty() {
            health.count_late_heartbeats(&slow);
        }
    }

    /// Handles a heartbeat. A damaged log keeps running, so that nobody starts it again, and does nothing.
    fn note_state(&self, is_damaged: bool) {
        let (ctx, Peer { service, pid }) = (&self.ctx, &self.component);
        if !is_damaged && ctx.failed_logs.remove(service) {
            tracing::info!(%service, "a log responds again");
            ctx.mark("director.log_returned");
            ctx.live.place(service, Some(pid.clone()));
        } else if is_damaged && !ctx.failed_logs.contains(service) {
            let fatal = Fatal::of(service, "is damaged");
            if !self.tolerates(&fatal) {
                ctx.fail(fatal);
            }
        }
    }

    /// Records the failure of a log, and returns true if commits continue without it.
    fn tolerates(&self, fatal: &Fatal) -> bool {
        let (ctx, service) = (&self.ctx, &self.component.service);
        let plan = Arc::clone(&self.current.borrow());
        let is_own_fault = matches!(
            fatal.evidence.as_deref(),
            Some(Evidence::Nodes { nodes, .. }) if nodes.contains(&ctx.service.service().node)
        );
        let may_continue = service.kind() == ServiceKind::Log
            && plan.layout().majority
            && ctx.live.accepts_commits()
            && !is_own_fault;
        if !may_continue || !ctx.failed_logs.add(service, plan.layout()) {
            return false;
        }

        tracing::warn!(reason = fatal.reason, "commits continue without a log");
        ctx.mark("director.continues_without_log");
        ctx.live.place(service, None);
        true
    }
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
