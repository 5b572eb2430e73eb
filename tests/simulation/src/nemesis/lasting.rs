//! Faults that last until the cluster is healed, and the repair of everything but some nodes.

use std::time::Duration;

use clap::ValueEnum;
use plinth_simulation::{DROP_LARGE, NO_INCOMING, UNRESPONSIVE};
use plinth_store::DiskDelays;
use plinth_types::{NodeId, ServiceKind, ServiceName, ServiceRef};
use turmoil::Sim;

use super::{Nemesis, SLOW, Undo, names, pairs};
use crate::cluster::Cluster;
use crate::finite_disk;

/// The end of a lasting fault.
const NEVER: Duration = Duration::MAX;
/// The services of one kind on a node have numbers up to this one.
const NAMES: u32 = 8;
/// The free space of a disk that is about to fill up.
const LAST_BYTES: u64 = 20 << 10;

/// A lasting fault of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LastingFault {
    /// The node has no power, and its connections are closed.
    Off,
    /// The node has no power, and nobody hears of it.
    SilentlyOff,
    /// All its messages are held, and arrive when it returns.
    Frozen,
    Isolated,
    /// Its messages arrive, but it gets none.
    Deaf,
    /// It gets messages, but its own are lost.
    Mute,
    /// It is cut off from one sufficient node, and reaches all others.
    CutFromOne,
    /// Its messages to one sufficient node are lost.
    MuteToOne,
    /// Its services handle requests and make their own, but send no response.
    Unresponsive,
    /// Only its coordinator is unresponsive.
    UnresponsiveCoordinator,
    /// Its services make requests, but get none.
    Firewalled,
    /// Its connections hang at the first large packet.
    LosesLargePackets,
    SlowDisk,
    /// Every write fails, although the disk reports free space, as with a quota.
    RefusingDisk,
    /// Other files leave its disk a few kilobytes.
    FullDisk,
}

impl Undo {
    /// Returns true if the fault is one of these nodes', or of a link to one of them, and can last.
    fn lasts_at(&self, nodes: &[NodeId]) -> bool {
        match self {
            Undo::Power(node) | Undo::Disk(node) | Undo::Space(node) => nodes.contains(node),
            Undo::Repair(a, b)
            | Undo::RepairOneWay(a, b)
            | Undo::Release(a, b)
            | Undo::Latency(a, b) => nodes.contains(a) || nodes.contains(b),
            Undo::Point(_, service) => nodes.contains(&service.node),
            Undo::Pause(..)
            | Undo::Handover(_)
            | Undo::RollBack(..)
            | Undo::RollBackCoordinators(_) => false,
        }
    }
}

impl Nemesis {
    /// Returns the node whose disk has lost something, which therefore cannot be one of the sufficient nodes.
    pub(crate) fn damaged(&self) -> Option<NodeId> {
        self.damaged.clone()
    }

    /// Ends every fault, except those of the `faulty` nodes and their links.
    pub(super) fn repair_all_but(
        &mut self,
        sim: &mut Sim<'_>,
        cluster: &mut Cluster,
        faulty: &[NodeId],
    ) {
        let ending: Vec<_> = self.undo.extract_if(.., |(_, undo)| !undo.lasts_at(faulty)).collect();
        for (_, undo) in ending {
            // A pause that has not begun would never end.
            if !matches!(undo, Undo::Pause(..)) {
                self.end(sim, cluster, undo);
            }
        }
        let mut sufficient = names(cluster);
        sufficient.retain(|node| !faulty.contains(node));
        for (a, b) in pairs(&sufficient) {
            sim.release(a.as_str(), b.as_str());
        }

        // A node that gets its power back also gets all its links back.
        for (_, undo) in &self.undo {
            break_link(sim, undo);
        }
        for node in faulty {
            self.weather.disturb(node, NEVER);
        }
        self.note(sim.elapsed(), &format!("only {} are repaired", list(&sufficient)));
    }

    /// Begins a lasting fault of `node`. A partial fault concerns its link to `peer`.
    pub(super) fn fail_for_good(
        &mut self,
        sim: &mut Sim<'_>,
        cluster: &mut Cluster,
        (node, peer): (&NodeId, &NodeId),
        fault: LastingFault,
    ) {
        let mut others = names(cluster);
        others.retain(|other| other != node);
        let mut what = format!("{node} fails for good: {fault:?}");
        if matches!(fault, LastingFault::CutFromOne | LastingFault::MuteToOne) {
            others = vec![peer.clone()];
            what = format!("{what}, which is {peer}");
        }

        let mut break_links = |link: fn(NodeId, NodeId) -> Undo| {
            for other in &others {
                let undo = link(node.clone(), other.clone());
                break_link(sim, &undo);
                self.undo.push((NEVER, undo));
            }
        };
        match fault {
            LastingFault::Frozen => break_links(Undo::Release),
            LastingFault::Isolated | LastingFault::CutFromOne => break_links(Undo::Repair),
            LastingFault::Mute | LastingFault::MuteToOne => break_links(Undo::RepairOneWay),
            LastingFault::Deaf => break_links(|node, other| Undo::RepairOneWay(other, node)),
            LastingFault::Off => self.take_power(sim, cluster, node, false, NEVER),
            LastingFault::SilentlyOff => self.take_power(sim, cluster, node, true, NEVER),
            LastingFault::Unresponsive => self.hinder(node, &ServiceKind::ALL, UNRESPONSIVE),
            LastingFault::UnresponsiveCoordinator => {
                self.hinder(node, &[ServiceKind::Coordinator], UNRESPONSIVE);
            }
            LastingFault::Firewalled => self.hinder(node, &ServiceKind::ALL, NO_INCOMING),
            LastingFault::LosesLargePackets => self.hinder(node, &ServiceKind::ALL, DROP_LARGE),
            LastingFault::SlowDisk => {
                let delays = DiskDelays { sync: SLOW..=SLOW, ..DiskDelays::default() };
                cluster.set_disk(node, delays, false);
                self.undo.push((NEVER, Undo::Disk(node.clone())));
            }
            LastingFault::RefusingDisk => {
                cluster.set_disk(node, DiskDelays::default(), true);
                self.undo.push((NEVER, Undo::Disk(node.clone())));
            }
            LastingFault::FullDisk => self.fill_disk(cluster, node, LAST_BYTES, sim.elapsed()),
        }

        self.weather.disturb(node, NEVER);
        *self.counts.entry(format!("lasting: {fault:?}")).or_default() += 1;
        self.note(sim.elapsed(), &what);
    }

    /// Leaves every disk only `spare` bytes above its reserve, until the cluster is healed.
    pub(super) fn tighten_disks(&mut self, cluster: &Cluster, spare: u64, now: Duration) {
        for node in cluster.nodes() {
            node.leave_space(finite_disk::reserve() + spare);
        }
        self.has_tight_disks = true;
        self.excuse_history(now);
        *self.counts.entry("tight disks".to_owned()).or_default() += 1;
        self.note(now, &format!("every disk has {} KiB above its reserve", spare >> 10));
    }

    /// Deletes the other files of every disk.
    pub(super) fn widen_disks(&mut self, cluster: &Cluster, now: Duration) {
        if std::mem::take(&mut self.has_tight_disks) {
            cluster.nodes().iter().for_each(|node| node.clear_space());
            self.excuse_history(now);
        }
    }

    fn fill_disk(&mut self, cluster: &Cluster, node: &NodeId, free: u64, now: Duration) {
        if let Ok(found) = cluster.node(node) {
            found.leave_space(free);
            self.undo.push((NEVER, Undo::Space(node.clone())));
            self.excuse_history(now);
        }
    }

    /// A storage gives up its history when its disk is short of space.
    pub(super) fn excuse_history(&self, now: Duration) {
        self.history.record().threats.losses.push(now);
    }

    /// Switches a fault point on at a node's services of these kinds, including those that start later.
    fn hinder(&mut self, node: &NodeId, kinds: &[ServiceKind], point: &'static str) {
        for kind in kinds {
            for number in 1..=NAMES {
                let service = ServiceRef::new(ServiceName::new(*kind, number), node.clone());
                self.switch_on_until(&service, point, NEVER);
            }
        }
    }
}

/// Causes the fault of a link that `undo` would end.
fn break_link(sim: &mut Sim<'_>, undo: &Undo) {
    match undo {
        Undo::Repair(a, b) => sim.partition(a.as_str(), b.as_str()),
        Undo::RepairOneWay(from, to) => sim.partition_oneway(from.as_str(), to.as_str()),
        Undo::Release(a, b) => sim.hold(a.as_str(), b.as_str()),
        _ => {}
    }
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
}
