//! `monitoring`: a component that fails from here on ends the epoch, before its first transaction.
//!
//! A watch is held on every component of the transaction system: sequencer, commit proxies,
//! resolvers, logs. The phase ends when each of them has been heard. Storages are no cause for
//! recovery: one that dies is routed around and takes up the epoch again when it is back
//! ([`crate::distributor::assignments`]). **Keeps: a failed component hangs no commit.**

use std::time::Duration;

use plinth_api::commit_proxy::Peer;
use plinth_api::{Target, log};
use plinth_service::{MonitorEnd, watch};
use tokio::sync::mpsc;

use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;

pub(crate) async fn run(ctx: &EpochContext, current: &CurrentPlan) -> Result<(), Fatal> {
    let components: Vec<Peer> = current.borrow().components().cloned().collect();
    let (heard, mut hearing) = mpsc::channel(components.len().max(1));
    let count = components.len();
    for component in components {
        let task = watch_one(ctx.clone(), component, current.clone(), heard.clone());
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
    heard: mpsc::Sender<()>,
) {
    // A change of the parameters holds from the next line on.
    let silence = || Duration::from_millis(current.borrow().parameters().failure_timeout_ms);
    let mut first = Some(heard);
    let epoch = ctx.epoch;
    let mut later = None;
    let target = Target::from(&component.pid);
    let end = watch(&ctx.service, &target, silence, |line| {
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
    tracing::warn!(service = %component.service, pid = %component.pid, ?end, "a component has ended");
    ctx.fail(match end {
        MonitorEnd::Exited { reason, suspects } => {
            Fatal::exited(&component.service, &reason, suspects)
        }
        MonitorEnd::Gone { .. } => Fatal::of(&component.service, "died"),
        MonitorEnd::Silent { after } => Fatal {
            unresponsive: Some(Box::new(component.service.clone())),
            ..Fatal::of(&component.service, format_args!("was silent for {} ms", after.as_millis()))
        },
    });
    // Keeps the channel open until the failure is noted.
    drop(first);
}
