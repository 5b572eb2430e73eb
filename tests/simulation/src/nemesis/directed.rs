//! Faults that a scenario aims at particular services. Each lasts until the scenario heals the cluster.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use plinth_runtime::Random;
use plinth_storage::format::tables::{USER, VALUES};
use plinth_storage::format::value_keys::STAMPS;
use plinth_store::DiskDelays;
use plinth_store::data_files::FILES;
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use turmoil::Sim;

use super::losses::lose_logs;
use super::{Kind, LastingFault, Nemesis, UNNOTICED, Undo, pick};
use crate::cluster::{Cluster, DATA, directory};

/// How many random blocks are tried to find one of users' rows.
const DRAWS: usize = 100;
/// A stored row begins with a flag and its version.
const ROW_HEADER_BITS: u64 = 9 * 8;
/// The faults that may interrupt a recovery. A `Kill` is aimed at its director.
const INTERRUPTIONS: [Kind; 8] = [
    Kind::Kill,
    Kind::Kill,
    Kind::KillSeveral,
    Kind::PowerLoss,
    Kind::Blackout,
    Kind::Blackout,
    Kind::Isolate,
    Kind::Cut,
];

/// An instruction from a scenario or an operator.
pub(crate) enum Directive {
    /// Adds a line to the account.
    Note(String),
    Kill(Vec<ServiceRef>),
    /// Begins a random fault, which ends by itself, during the recovery of this director.
    Interrupt(ServiceRef),
    /// No random fault begins for this time from now.
    Quiet(Duration),
    /// Kills services and deletes their directories.
    Wipe(Vec<ServiceRef>),
    /// Kills storages and damages a block of users' rows in each.
    Corrupt(Vec<ServiceRef>),
    /// Changes a byte in each record of a node's value files that contains this text.
    FlipValues(NodeId, String),
    /// The nodes lose their power, and everything that they have not synced.
    PowerOff(Vec<NodeId>),
    /// Every sync takes exactly this long.
    SlowDisk(Vec<NodeId>, Duration),
    /// Drops all messages between one node and the others.
    Cut(NodeId, Vec<NodeId>),
    /// Kills storages and takes their directories away.
    Lose(Vec<ServiceRef>),
    /// Restarts the nodes of those storages with the directories that were taken.
    Return,
    /// Kills every log but this one, and deletes its directory.
    LoseLogs(Option<ServiceRef>),
    /// All nodes lose their power, the coordinators their disks, and the storages their copies of the configuration.
    LoseConfig,
    /// Ends every fault but those of these nodes and their links.
    RepairAllBut(Vec<NodeId>),
    /// Begins a fault of a node. A partial one concerns its link to `peer`.
    FailForGood {
        node: NodeId,
        peer: NodeId,
        fault: LastingFault,
    },
    /// Leaves every disk this many bytes above its reserve.
    TightenDisks(u64),
    Heal,
    /// Heals the cluster and starts the final checks.
    Finish,
}

/// The draws of one damaged block: its position and length at random, and then a bit of each row's value. A storage
/// would itself notice a flipped bit in a row's header.
struct InValues<'a> {
    random: &'a dyn Random,
    draws: AtomicU32,
}

impl Random for InValues<'_> {
    fn next_u64(&self) -> u64 {
        let is_bit = self.draws.fetch_add(1, Ordering::Relaxed) >= 2;
        if is_bit { ROW_HEADER_BITS } else { self.random.next_u64() }
    }
}

impl Nemesis {
    /// Carries out a scenario's instruction.
    pub(crate) fn obey(&mut self, sim: &mut Sim<'_>, cluster: &mut Cluster, directive: &Directive) {
        let now = sim.elapsed();
        let is_fault = !matches!(
            directive,
            Directive::Note(_) | Directive::Quiet(_) | Directive::Heal | Directive::Finish
        );
        self.history.record().threats.has_faults |= is_fault;
        match directive {
            Directive::Note(step) => self.note(now, step),
            Directive::Heal | Directive::Finish => self.heal(sim, cluster),
            Directive::Kill(services) => {
                services.iter().for_each(|service| _ = self.kill(cluster, service, now));
            }
            Directive::Interrupt(director) => self.interrupt(sim, cluster, director),
            Directive::Quiet(time) => self.quiet_until = now + *time,
            Directive::Wipe(services) => {
                services.iter().for_each(|service| cluster.wipe(service));
                if services.iter().any(|service| service.kind() == ServiceKind::Coordinator) {
                    self.history.record().is_wiped = true;
                }
            }
            Directive::Lose(storages) => self.take_directories(cluster, storages),
            Directive::Return => self.return_directories(sim, cluster),
            Directive::LoseLogs(survivor) => lose_logs(cluster, survivor.as_ref()),
            Directive::LoseConfig => self.lose_config(sim, cluster, self.later(now)),
            Directive::RepairAllBut(faulty) => self.repair_all_but(sim, cluster, faulty),
            Directive::FailForGood { node, peer, fault } => {
                self.fail_for_good(sim, cluster, (node, peer), *fault);
            }
            Directive::TightenDisks(spare) => self.tighten_disks(cluster, *spare, now),
            Directive::Corrupt(storages) => {
                storages.iter().for_each(|storage| _ = self.corrupt_rows(cluster, storage));
            }
            Directive::FlipValues(node, text) => self.flip_values(cluster, node, text),
            Directive::PowerOff(nodes) => {
                for node in nodes {
                    let Ok(disk) = cluster.node(node).map(|node| node.disk.clone()) else {
                        continue;
                    };
                    // A loss of power alone would keep a random part of the unsynced writes.
                    let synced = disk.image(&Path::new(DATA).join(node.as_str()));
                    self.take_power(sim, cluster, node, false, Duration::MAX);
                    assert!(disk.put_back(&synced).is_ok(), "cannot restore the disk of {node}");
                }
            }
            Directive::SlowDisk(nodes, sync) => {
                for node in nodes {
                    let delays = DiskDelays { sync: *sync..=*sync, ..DiskDelays::default() };
                    cluster.set_disk(node, delays, false);
                    self.undo.push((Duration::MAX, Undo::Disk(node.clone())));
                }
            }
            Directive::Cut(node, others) => {
                for other in others.iter().filter(|other| *other != node) {
                    sim.partition(node.as_str(), other.as_str());
                }
            }
        }
    }

    fn interrupt(&mut self, sim: &mut Sim<'_>, cluster: &mut Cluster, director: &ServiceRef) {
        let kind = INTERRUPTIONS[pick(&*self.random, INTERRUPTIONS.len())];
        if kind != Kind::Kill {
            self.strike(kind, sim, cluster);
        } else if self.kill(cluster, director, sim.elapsed()) {
            self.note(sim.elapsed(), &format!("killed {director}"));
        }
    }

    fn flip_values(&self, cluster: &Cluster, node: &NodeId, text: &str) {
        let Ok(found) = cluster.node(node) else { return };
        found.disk.flip_in_data_files(text.as_bytes());
        self.weather.damage(node);
        self.history.record().threats.has_damaged_rows = true;
    }

    /// Kills a storage and damages a block of its users' rows. Returns `None` if no such block was found.
    fn corrupt_rows(&self, cluster: &Cluster, storage: &ServiceRef) -> Option<()> {
        let (node, intact) = (cluster.node(&storage.node).ok()?, cluster.image(storage)?);
        let noticed = !self.world.runtime("nemesis").fault(UNNOTICED);
        let store = directory(storage).join("store");
        self.weather.damage(&node.id);
        self.history.record().threats.has_damaged_rows = true;
        // The disk chooses the block. Other tables have checksums of their own, by which the storage would give itself
        // up before anybody reads a row.
        for _ in 0..DRAWS {
            cluster.put_back(storage, &intact);
            let random = InValues { random: &*self.random, draws: AtomicU32::new(0) };
            let (table, first, _) = node.disk.corrupt_block(&store, &random, noticed)?;
            if table == USER || table == FILES || (table == VALUES && !first.starts_with(STAMPS)) {
                return Some(());
            }
        }
        None
    }
}
