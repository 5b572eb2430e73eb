//! Faults that leave one log behind the others, so that further faults often meet a commit that is on only two disks.

use std::time::Duration;

use plinth_simulation::{CUT_CALLEE, CUT_CALLER, NO_INCOMING, NO_OUTGOING, UNRESPONSIVE, When};
use plinth_types::{ServiceKind, ServiceName, ServiceRef};

use super::{Nemesis, Undo};
use crate::cluster::{Cluster, Node};

/// The bounds of a lag, in milliseconds. A long one spans several epochs, and outlasts the 5 s after which a log is given up.
const LAG_MS: (u64, u64) = (2_000, 8_000);
/// A pause begins within this many milliseconds of the failure, which is about as long as a recovery takes.
const RECOVERY_MS: u64 = 250;
/// Commit proxies on one node have numbers up to this one, including those that stand by.
const PROXY_NAMES: u32 = 8;

fn running(cluster: &Cluster, kind: ServiceKind) -> Vec<ServiceRef> {
    let services = cluster.nodes().iter().flat_map(Node::services);
    services.filter(|service| service.kind() == kind).collect()
}

impl Nemesis {
    /// Restarts a log, and refuses its connections to other nodes. It misses commits, responds to every recovery, and cannot
    /// catch up.
    pub(super) fn lag_log(&mut self, cluster: &Cluster, now: Duration) -> Option<String> {
        let log = self.log_to_hinder(cluster)?;
        let ms = LAG_MS.0 + self.random.next_u64() % (LAG_MS.1 - LAG_MS.0);

        self.switch_on_until(&log, NO_OUTGOING, now + Duration::from_millis(ms));
        self.kill(cluster, &log, now);
        Some(format!("{log} is killed and cannot call other nodes, for {ms} ms"))
    }

    /// Cuts a log off from the commit proxies. Only the storages' pops can reveal its gap.
    pub(super) fn cut_log(&mut self, cluster: &Cluster, now: Duration) -> Option<String> {
        let (log, until) = (self.log_to_hinder(cluster)?, self.later(now));

        // This has no effect without the log's point, so it is never switched off.
        for node in cluster.nodes() {
            for number in 1..=PROXY_NAMES {
                let name = ServiceName::new(ServiceKind::CommitProxy, number);
                let proxy = ServiceRef::new(name, node.id.clone()).to_string();
                self.world.faults().switch_on_at(&proxy, CUT_CALLER, When::Always);
            }
        }
        self.switch_on_until(&log, CUT_CALLEE, until);
        Some(format!("no commit proxy reaches {log}, for {} ms", (until - now).as_millis()))
    }

    /// Ends the epoch, and has a log pause at some point of the recovery.
    pub(super) fn interrupt_recovery(
        &mut self,
        cluster: &Cluster,
        now: Duration,
    ) -> Option<String> {
        let log = self.log_to_hinder(cluster)?;
        for proxy in running(cluster, ServiceKind::CommitProxy) {
            self.kill(cluster, &proxy, now);
        }

        let from = now + Duration::from_millis(self.random.next_u64() % RECOVERY_MS);
        let until = self.later(from);
        let what = format!("killed the commit proxies; {log} pauses from {from:?} to {until:?}");
        self.undo.push((from, Undo::Pause(log, until)));
        Some(what)
    }

    pub(super) fn pause_log(&mut self, log: &ServiceRef, until: Duration) {
        self.switch_on_until(log, NO_INCOMING, until);
        self.switch_on_until(log, UNRESPONSIVE, until);
    }

    /// Returns a random log, unless one is hindered already. With two, the cluster would only stand still.
    fn log_to_hinder(&self, cluster: &Cluster) -> Option<ServiceRef> {
        let is_hindering = |(_, undo): &(Duration, Undo)| {
            matches!(undo, Undo::Pause(..) | Undo::Point(NO_OUTGOING | CUT_CALLEE | NO_INCOMING, _))
        };
        if self.undo.iter().any(is_hindering) {
            return None;
        }
        self.one_of(&running(cluster, ServiceKind::Log)).cloned()
    }

    pub(super) fn switch_on_until(
        &mut self,
        service: &ServiceRef,
        point: &'static str,
        until: Duration,
    ) {
        self.world.faults().switch_on_at(&service.to_string(), point, When::Always);
        self.undo.push((until, Undo::Point(point, service.clone())));
    }
}
