//! Finds the nodes that hold up the commit path, and tests excluded ones until they can return.
//!
//! Every commit waits for every log, so one slow disk sets the latency of the whole cluster. The policy is in
//! [`crate::epoch::faulty_nodes`]; this module supplies the evidence.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::commit_proxy::Peer;
use plinth_api::common::INFO;
use plinth_api::log::{self, ProbeRequest, SyncTimes};
use plinth_api::{CallError, ErrorCode, Nothing, TransportError};
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use tokio::time::sleep;

use crate::config::{LOCK_LIMIT, PROBE_LIMIT, SUSPECT_PROBE_LIMIT};
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::faulty_nodes::slow_disk;
use crate::epoch::plan::Plan;

const PERIOD: Duration = Duration::from_secs(1);
/// A disk is slow if its syncs take at least this long, and [`SLOW_FACTOR`] times as long as those of the other nodes.
const SLOW_MS: u64 = 150;
const SLOW_FACTOR: u64 = 5;

/// The sync times of logs.
struct Syncs(Vec<(ServiceRef, SyncTimes)>);

impl Syncs {
    async fn of(ctx: &EpochContext, logs: impl Iterator<Item = Peer>, limit: Duration) -> Syncs {
        let calls = logs.map(async |log| {
            let status = ctx.call(&log, log::STATUS, &Nothing {}, limit).await.ok()?;
            Some((log.service, status.syncs))
        });
        Syncs(join_all(calls).await.into_iter().flatten().collect())
    }

    /// Whether a sync of this length on `node` is slow. If all disks are, none is.
    fn is_slow(&self, node: &NodeId, ms: u64) -> bool {
        let others = self.0.iter().filter(|(log, _)| log.node != *node);
        let mut others: Vec<u64> = others.map(|(_, syncs)| syncs.latest_ms()).collect();
        others.sort_unstable();
        let usual = others.get(others.len().saturating_sub(1) / 2);
        usual.is_some_and(|usual| ms >= SLOW_MS.max(SLOW_FACTOR * usual))
    }

    /// Returns a log whose recent syncs were all slow, and the shortest of them. A single one is only a hiccup.
    fn persistently_slow(&self) -> Option<(&ServiceRef, u64)> {
        let mut logs = self.0.iter().filter(|(_, syncs)| syncs.recent_ms.len() >= SyncTimes::KEPT);
        logs.find_map(|(log, syncs)| {
            let shortest = syncs.recent_ms.iter().copied().min()?;
            self.is_slow(&log.node, shortest).then_some((log, shortest))
        })
    }
}

/// Watches the epoch's logs and tests excluded nodes until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan) {
    let (scope, ctx, current) = (ctx.service.scope().clone(), ctx.clone(), current.clone());
    drop(scope.spawn("watchdog", async move {
        loop {
            sleep(ctx.service.runtime().until_tick(PERIOD)).await;
            let plan = Arc::clone(&current.borrow());
            if let Err(fatal) = inspect(&ctx, &plan).await {
                return ctx.fail(fatal);
            }
        }
    }));
}

async fn inspect(ctx: &EpochContext, plan: &Plan) -> Result<(), Fatal> {
    let logs = plan.recruits.logs.iter().map(|log| log.peer.clone());
    let syncs = Syncs::of(ctx, logs, PROBE_LIMIT).await;
    if let Some((log, ms)) = syncs.persistently_slow()
        // A log that was recruited in spite of its exclusion had no replacement, and the next epoch would have none.
        && !ctx.health.excluded().contains(&log.node)
    {
        ctx.health.exclude(&log.node, slow_disk(ms));
        // The epoch ends only if the next one can do without the node.
        if ctx.health.avoided(&ctx.nodes()).contains(&log.node) {
            ctx.mark("director.leaves_slow_disk");
            return Err(Fatal::of(log, format_args!("takes {ms} ms or more for each sync")));
        }
    }
    for node in ctx.health.due() {
        let result = test(ctx, plan, &node, &syncs).await;
        if result.is_ok() {
            tracing::info!(%node, "the node is no longer excluded");
            ctx.mark("director.readmits_node");
        }
        ctx.health.tested(&node, result);
    }
    Ok(())
}

/// Tests a node's disk and connections through its logs. A node that is down or has no log passes, because it harms nothing
/// until it is recruited.
async fn test(ctx: &EpochContext, plan: &Plan, node: &NodeId, syncs: &Syncs) -> Result<(), String> {
    // A recovery excludes the node again if the last sync of any of its logs was slow, so each one needs a new sync.
    for log in running_logs(ctx).filter(|log| log.service.node == *node) {
        test_log(ctx, plan, log, syncs).await?;
    }
    Ok(())
}

async fn test_log(ctx: &EpochContext, plan: &Plan, log: Peer, syncs: &Syncs) -> Result<(), String> {
    let node = &log.service.node;
    let request = ProbeRequest { peers: plan.components().map(|peer| peer.pid.clone()).collect() };
    match ctx.call(&log, log::PROBE, &request, LOCK_LIMIT).await {
        Ok(answer) if syncs.is_slow(node, answer.sync_ms) => Err(slow_disk(answer.sync_ms)),
        Ok(answer) => match answer.unreachable.first() {
            Some(peer) => Err(format!("it cannot connect to {}", peer.node)),
            None => Ok(()),
        },
        // A log of an earlier release has no probe, and a damaged one is never recruited.
        Err(error) if matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::Damaged)) => {
            Ok(())
        }
        Err(_) => match ctx.call(&log, log::STATUS, &Nothing {}, PROBE_LIMIT).await {
            Ok(status) if status.syncs.latest_ms() >= SLOW_MS => {
                Err(slow_disk(status.syncs.latest_ms()))
            }
            Ok(_) | Err(_) => Err(format!("{} does not respond", log.service)),
        },
    }
}

/// Every log that the registry lists as running.
fn running_logs(ctx: &EpochContext) -> impl Iterator<Item = Peer> + use<> {
    let nodes = ctx.nodes();
    let logs = nodes.nodes().flat_map(|report| {
        let logs = report.workers.iter().filter(|worker| worker.name.kind == ServiceKind::Log);
        logs.filter_map(|log| {
            let service = ServiceRef::new(log.name, report.node.clone());
            Some(Peer { service, pid: log.pid.clone()? })
        })
    });
    logs.collect::<Vec<_>>().into_iter()
}

/// Records the node that ended the epoch by not responding. A process that has died is simply restarted.
pub(crate) async fn blame(ctx: &EpochContext, fatal: &Fatal) {
    let Some(service) = fatal.unresponsive.as_deref() else { return };
    let Some(pid) = ctx.nodes().named(service).cloned() else { return };
    let peer = Peer { service: service.clone(), pid };
    let is_running = match ctx.call(&peer, INFO, &Nothing {}, SUSPECT_PROBE_LIMIT).await {
        Ok(info) => info.epoch == ctx.epoch,
        Err(CallError::Transport(TransportError::Timeout { .. })) => {
            return ctx.health.warn(&service.node, format!("{service} did not respond"));
        }
        Err(_) => false,
    };
    if !is_running {
        return;
    }
    let syncs = Syncs::of(ctx, running_logs(ctx), SUSPECT_PROBE_LIMIT).await;
    let own = syncs.0.iter().find(|(log, _)| log == service).map(|(_, syncs)| syncs.latest_ms());
    match own.filter(|ms| syncs.is_slow(&service.node, *ms)) {
        Some(ms) => ctx.health.exclude(&service.node, slow_disk(ms)),
        None => {
            let reason = format!("{service} is running, but could not communicate with its peers");
            ctx.health.warn(&service.node, reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;

    fn slow_node(recent: [&[u64]; 3]) -> Option<String> {
        let logs = recent.iter().zip(1..).map(|(recent, node)| {
            (
                service(&format!("log-1@node-{node}")),
                SyncTimes { recent_ms: recent.to_vec(), pending_ms: 0 },
            )
        });
        Syncs(logs.collect()).persistently_slow().map(|(log, _)| log.node.to_string())
    }

    #[test]
    fn a_disk_is_slow_only_if_it_stays_much_slower_than_the_others() {
        assert_eq!(slow_node([&[2; 5], &[400; 5], &[3; 5]]).as_deref(), Some("node-2"));
        assert_eq!(slow_node([&[2; 5], &[2, 2, 2, 2, 700], &[3; 5]]), None);
        assert_eq!(slow_node([&[1; 5], &[40; 5], &[1; 5]]), None);
        assert_eq!(slow_node([&[300; 5], &[400; 5], &[200; 5]]), None);
    }
}
