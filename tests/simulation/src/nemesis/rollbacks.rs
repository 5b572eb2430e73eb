//! Disks that go back to what they had before: a backup is put back, or the disk had lied of what it had
//! synced.

use std::time::Duration;

use plinth_simulation::{UNRESPONSIVE, When};
use plinth_store::Image;
use plinth_types::{NodeId, ServiceKind, ServiceName, ServiceRef};
use turmoil::Sim;

use super::{Nemesis, Undo, names};
use crate::cluster::{Cluster, Node};
use crate::run::commits;
use crate::setup::PATIENT_MS;

/// How long foremen are unresponsive after a start, where they are: longer than a bootstrap waits for them.
const SLOW_FOREMEN: Duration = Duration::from_secs(7);

/// After so many acknowledged commits the other logs know of the first: commit proxies tell them with their
/// next batches, and this is some commits of every user.
const KNOWN_TO_OTHERS: u64 = 60;

/// With the majority, no fault begins for this long after a log's disk is put back. A recovery replaces that log meanwhile.
const REPAIR: Duration = Duration::from_secs(3);

/// Returns true if putting a log's disk back now could lose commits by design. There are two such cases:
///
/// - It would go back by so little that no other log may know of the lost commits.
/// - Commits wait for a majority, and another log is down. That one may have the only other copy of a commit.
pub(super) fn could_lose_commits(
    undo: &Undo,
    cluster: &Cluster,
    acknowledged: impl FnOnce() -> u64,
) -> bool {
    let Undo::RollBack(worker, _, before) = undo else { return false };
    let lacks_a_log = |node: &Node| {
        let running = node.services();
        node.stored_logs().iter().any(|log| log != worker && !running.contains(log))
    };

    worker.kind() == ServiceKind::Log
        && (acknowledged() - before < KNOWN_TO_OTHERS
            || (uses_majority(cluster) && cluster.nodes().iter().any(lacks_a_log)))
}

fn uses_majority(cluster: &Cluster) -> bool {
    cluster.parameters().majority_commit != 0
}

impl Nemesis {
    /// Notes how a worker's disk is now, for it to be so again at `until`. It is one node's only, so that
    /// everything has another copy.
    pub(super) fn roll_back(
        &mut self,
        cluster: &Cluster,
        node: NodeId,
        kind: ServiceKind,
        until: Duration,
    ) -> Option<String> {
        // The configuration must have one, too.
        if cluster.parameters().config_team < 3 {
            return None;
        }
        if kind == ServiceKind::Log && cluster.parameters().rejoin_grace_ms < PATIENT_MS {
            return None;
        }
        let node = self.damaged.get_or_insert(node).clone();
        let services = cluster.node(&node).ok()?.services();
        let workers: Vec<ServiceRef> =
            services.into_iter().filter(|service| service.kind() == kind).collect();
        let worker = self.one_of(&workers)?.clone();
        let image = cluster.image(&worker)?;
        let commits = commits(&self.history, &self.journal);
        self.undo.push((until, Undo::RollBack(worker.clone(), image, commits)));
        Some(format!(
            "{worker}'s disk will be as it is now, at {:.3} or later",
            until.as_secs_f64()
        ))
    }

    /// A worker's disk is as it was.
    pub(super) fn put_back(
        &mut self,
        cluster: &Cluster,
        worker: &ServiceRef,
        image: &Image,
        now: Duration,
    ) {
        if cluster.put_back(worker, image) {
            self.history.record().rolled_back.insert(worker.node.clone());
            self.note(now, &format!("{worker}'s disk is put back"));

            if worker.kind() == ServiceKind::Log && uses_majority(cluster) {
                self.quiet_until = self.quiet_until.max(now + REPAIR);
            }
        }
    }

    /// Notes how the coordinators' disks are now, for them to be so again at `until`: once in a history.
    pub(super) fn roll_back_coordinators(
        &mut self,
        cluster: &Cluster,
        until: Duration,
    ) -> Option<String> {
        if std::mem::replace(&mut self.rolls_back_coordinators, true) {
            return None;
        }
        let images = cluster.coordinators().into_iter().filter_map(|(coordinator, _)| {
            let image = cluster.image(&coordinator)?;
            Some((coordinator, image))
        });
        self.undo.push((until, Undo::RollBackCoordinators(images.collect())));
        let until = until.as_secs_f64();
        Some(format!("the coordinators' disks will be at {until:.3} as they are now"))
    }

    /// All nodes lose their power, and the coordinators' disks are as they were.
    pub(super) fn put_coordinators_back(
        &mut self,
        sim: &mut Sim<'_>,
        cluster: &mut Cluster,
        images: &[(ServiceRef, Image)],
    ) {
        let now = sim.elapsed();
        let until = self.later(now);
        self.take_all_power(sim, cluster, until);
        if self.random.next_u64().is_multiple_of(2) {
            self.mute_foremen(cluster, until + SLOW_FOREMEN);
        }
        for (coordinator, image) in images {
            cluster.put_back(coordinator, image);
        }
        let moment = self.history.moment();
        let mut record = self.history.record();
        // What they alone had since is lost with their disks.
        record.is_wiped = true;
        record.forgot = Some(moment);
        drop(record);
        self.note(now, "all nodes lost power, and the coordinators' disks are put back");
    }

    /// Until then the foremen don't answer when asked what they have.
    fn mute_foremen(&mut self, cluster: &Cluster, until: Duration) {
        for node in names(cluster) {
            let foreman = ServiceRef::new(ServiceName::new(ServiceKind::Foreman, 1), node);
            self.world.faults().switch_on_at(&foreman.to_string(), UNRESPONSIVE, When::Always);
            self.weather.disturb(&foreman.node, until);
            self.undo.push((until, Undo::Point(UNRESPONSIVE, foreman)));
        }
    }
}
