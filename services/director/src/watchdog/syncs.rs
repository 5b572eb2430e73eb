//! Compares the sync times of logs. If commits wait for all logs, one slow disk sets the latency of the whole cluster.

use std::time::Duration;

use futures::future::join_all;
use plinth_api::Nothing;
use plinth_api::log::{self, SyncTimes};
use plinth_types::{NodeId, ServiceRef};
use tokio::time::Instant;

use crate::config::PROBE_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::plan::Plan;

/// A disk is slow if its syncs take at least this long, and [`SLOW_FACTOR`] times as long as those of the other nodes.
pub(super) const SLOW_MS: u64 = 150;
const SLOW_FACTOR: u64 = 5;

/// The sync times of the epoch's logs.
pub(super) struct Syncs {
    logs: Vec<(ServiceRef, SyncTimes)>,
    round_trip: Duration,
}

impl Syncs {
    pub(super) async fn of(ctx: &EpochContext, plan: &Plan) -> Syncs {
        let began = Instant::now();
        let logs =
            plan.recruits.logs.iter().filter(|it| !ctx.failed_logs.contains(&it.peer.service));
        let calls = logs.map(|log| async move {
            let status = ctx.call(&log.peer, log::STATUS, &Nothing {}, PROBE_LIMIT).await.ok()?;
            Some((log.peer.service.clone(), status.syncs))
        });
        let logs = join_all(calls).await.into_iter().flatten().collect();
        Syncs { logs, round_trip: began.elapsed() }
    }

    /// Returns how long the slowest log took to report.
    pub(super) const fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Whether a sync of this length on `node` is slow. If all disks are, none is.
    pub(super) fn is_slow(&self, node: &NodeId, ms: u64) -> bool {
        let others = self.logs.iter().filter(|(log, _)| log.node != *node);
        let mut others: Vec<u64> = others.map(|(_, syncs)| syncs.latest_ms()).collect();
        others.sort_unstable();
        let usual = others.get(others.len().saturating_sub(1) / 2);
        usual.is_some_and(|usual| ms >= SLOW_MS.max(SLOW_FACTOR * usual))
    }

    /// Returns a log whose recent syncs were all slow, and the shortest of them. A single one is only a hiccup.
    pub(super) fn persistently_slow(&self) -> Option<(&ServiceRef, u64)> {
        let mut logs = self.logs.iter().filter(|(_, it)| it.recent_ms.len() >= SyncTimes::KEPT);
        logs.find_map(|(log, syncs)| {
            let shortest = syncs.recent_ms.iter().copied().min()?;
            self.is_slow(&log.node, shortest).then_some((log, shortest))
        })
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
        let syncs = Syncs { logs: logs.collect(), round_trip: Duration::ZERO };
        syncs.persistently_slow().map(|(log, _)| log.node.to_string())
    }

    #[test]
    fn a_disk_is_slow_only_if_it_stays_much_slower_than_the_others() {
        assert_eq!(slow_node([&[2; 5], &[400; 5], &[3; 5]]).as_deref(), Some("node-2"));
        assert_eq!(slow_node([&[2; 5], &[2, 2, 2, 2, 700], &[3; 5]]), None);
        assert_eq!(slow_node([&[1; 5], &[40; 5], &[1; 5]]), None);
        assert_eq!(slow_node([&[300; 5], &[400; 5], &[200; 5]]), None);
    }
}
