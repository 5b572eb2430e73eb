//! The machines of both clusters, and their faults. These run between the steps of the simulation.
//!
//! One random fault is in force at a time. A region that the operator has taken down gets none until the operator repairs it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::Target;
use plinth_backup::MemoryBucket;
use plinth_node::cluster_file::FromBackup;
use plinth_runtime::Random;
use plinth_service::Secrets;
use plinth_simulation::{Simulation, When};
use plinth_system_config::backup::Fence;
use plinth_system_config::{Parameters, ShardMap};
use plinth_types::{Key, NodeId, Tag};
use turmoil::Sim;

use super::plan::{Event, Plan, below};
use crate::backup::LIMITS;
use crate::backup::bucket::{Faulty, UNREACHABLE};
use crate::cluster::{Cluster, Node, Shape};

/// Random faults end at this simulated time, so that slow events end too.
const LAST_FAULT: Duration = Duration::from_secs(40);
/// The first keys of the first primary's shards.
const EAST_SHARDS: [&str; 3] = ["", "c", "n"];
/// The boundaries of the first standby's shards. One of them divides the large transactions.
const WEST_BOUNDARIES: [&str; 2] = ["b", "large/08"];
/// The bucket's own faults, each in one of so many requests. The clusters poll it about fifteen times a second, and a failure
/// pauses a job.
const BUCKET_FAULTS: [(&str, u64); 4] = [
    ("bucket.fails", 300),
    ("bucket.loses_response", 300),
    ("bucket.stalls", 400),
    ("bucket.conflicts", 20),
];

/// One of the two clusters, whatever its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// The first primary.
    East,
    /// The first standby.
    West,
}

impl Side {
    const fn name(self) -> &'static str {
        match self {
            Side::East => "east",
            Side::West => "west",
        }
    }

    /// Returns the name at which the bucket's fault points affect only this cluster.
    pub(super) const fn bucket(self) -> &'static str {
        match self {
            Side::East => "bucket of east",
            Side::West => "bucket of west",
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The addresses and secrets of a cluster.
pub(super) struct Contact {
    pub(super) side: Side,
    pub(super) gateways: Vec<Target>,
    pub(super) coordinators: Vec<Target>,
    pub(super) secrets: Secrets,
}

/// A request of the operator.
pub(super) enum Directive {
    /// Adds a line to the account.
    Note(String),
    /// Counts an event, and adds it to the account.
    Begin(Event),
    /// Starts the first standby.
    Found(Box<Fence>),
    /// Begins random faults, if the run has any.
    Unsettle,
    /// Ends random faults.
    Calm,
    PowerOff(Side),
    CutOffBucket(Side),
    /// Takes the power, and the directories of all coordinators.
    LoseCoordinators(Side),
    /// Gives a cluster its power, its network and the bucket back.
    Repair(Side),
}

pub(super) struct Regions {
    world: Simulation,
    random: Arc<dyn Random>,
    clusters: [Cluster; 2],
    /// True for a cluster that the operator has taken down or cut off.
    is_reserved: [bool; 2],
    has_faults: bool,
    /// The time of the next random fault, unless they have ended.
    next_fault: Option<Duration>,
    /// The cluster that has a random fault, and the time of its repair.
    fault: Option<(Side, Duration)>,
    /// The number of faults and events of each kind.
    pub(super) counts: BTreeMap<String, u64>,
    pub(super) account: Vec<String>,
}

impl Regions {
    /// Starts the first primary.
    pub(super) fn start(
        world: &Simulation,
        sim: &mut Sim<'_>,
        plan: &Plan,
        bucket: &MemoryBucket,
    ) -> anyhow::Result<Regions> {
        let cluster = |side: Side| {
            let nodes = plan.nodes[side as usize];
            let mut shape = Shape {
                nodes,
                node_prefix: side.name(),
                coordinators: nodes,
                parameters: Parameters::of_new_cluster(),
                ..Shape::default()
            };
            let runtime = world.runtime(side.bucket());
            shape.tuning.destinations = Arc::new(Faulty { bucket: bucket.clone(), runtime });
            shape.tuning.backup = LIMITS;

            // The standby takes its shards from the backup's plan instead.
            let starts = EAST_SHARDS.into_iter().map(Key::from).zip((1..).map(Tag));
            shape.tuning.first_shards = ShardMap::of_users(starts.collect());
            Cluster::new(world, &shape)
        };
        let mut clusters = [cluster(Side::East)?, cluster(Side::West)?];
        clusters[Side::East as usize].power_on(sim);

        Ok(Regions {
            world: world.clone(),
            random: world.random("regions"),
            clusters,
            is_reserved: [false; 2],
            has_faults: plan.is_random,
            next_fault: None,
            fault: None,
            counts: BTreeMap::new(),
            account: vec![format!("          east has a standby in west: {plan:?}")],
        })
    }

    pub(super) fn contact(&self, side: Side) -> Contact {
        let cluster = &self.clusters[side as usize];
        Contact {
            side,
            gateways: cluster.nodes().iter().map(|it| Target::address(&it.gateway())).collect(),
            coordinators: cluster.coordinators().into_iter().map(|(_, at)| at).collect(),
            secrets: cluster.secrets().clone(),
        }
    }

    pub(super) fn obey(&mut self, sim: &mut Sim<'_>, directive: Directive) {
        match directive {
            Directive::Note(text) => self.note(sim, &text),
            Directive::Begin(event) => {
                *self.counts.entry(format!("{event:?}")).or_default() += 1;
                self.note(sim, &format!("the operator begins {event:?}"));
            }
            Directive::Found(fence) => {
                let boundaries = WEST_BOUNDARIES.into_iter().map(Key::from).collect();
                let from = FromBackup { at: None, fence: *fence, boundaries, has_users: false };
                let west = &mut self.clusters[Side::West as usize];
                west.restore_from(from);
                west.power_on(sim);
                self.note(sim, "west starts");
            }
            Directive::Unsettle => self.unsettle(sim),
            Directive::Calm => self.calm(sim),
            Directive::PowerOff(side) => {
                self.reserve(sim, side, "loses power");
                self.power_off(sim, side);
            }
            Directive::CutOffBucket(side) => {
                self.reserve(sim, side, "loses the bucket");
                self.cut_off_bucket(side);
            }
            Directive::LoseCoordinators(side) => {
                self.reserve(sim, side, "loses power, and every coordinator its directory");
                self.power_off(sim, side);
                self.clusters[side as usize].lose_coordinators();
            }
            Directive::Repair(side) => {
                if std::mem::take(&mut self.is_reserved[side as usize]) {
                    self.repair(sim, side);
                }
            }
        }
    }

    /// Begins or ends a random fault, if that is due.
    pub(super) fn step(&mut self, sim: &mut Sim<'_>) {
        let (now, Some(next_fault)) = (sim.elapsed(), self.next_fault) else { return };
        if now >= LAST_FAULT {
            return self.calm(sim);
        }
        if self.fault.is_some_and(|(_, end)| now >= end) {
            self.end_fault(sim);
        }
        if now < next_fault {
            return;
        }

        let end = now + self.between_ms(300, 2_300);
        self.next_fault = Some(end + self.between_ms(1_000, 5_000));
        let side = [Side::East, Side::West][self.below(2)];
        if !self.is_reserved[side as usize] {
            let (kind, victim) = self.begin_fault(sim, side);
            self.fault = Some((side, end));
            *self.counts.entry(kind.to_owned()).or_default() += 1;
            self.note(sim, &format!("{kind}: {victim}"));
        }
    }

    /// Returns the kind of the fault, and its victim.
    fn begin_fault(&mut self, sim: &mut Sim<'_>, side: Side) -> (&'static str, String) {
        let nodes = self.nodes(side);
        let node = &nodes[self.below(nodes.len())];
        let services = self.clusters[side as usize].node(node).map(Node::services);
        let services = services.unwrap_or_default();

        match self.below(8) {
            0..3 if !services.is_empty() => {
                let service = &services[self.below(services.len())];
                self.clusters[side as usize].kill(service);
                ("kill", service.to_string())
            }
            3 if nodes.len() > 1 => {
                for other in nodes.iter().filter(|other| *other != node) {
                    sim.partition(node.as_str(), other.as_str());
                }
                ("isolate", node.to_string())
            }
            4 => {
                self.power_off(sim, side);
                ("blackout", side.to_string())
            }
            5 | 6 => {
                self.cut_off_bucket(side);
                ("bucket outage", side.to_string())
            }
            _ => {
                let silently = self.below(2) == 0;
                self.clusters[side as usize].power_loss(sim, node, silently);
                ("power loss", node.to_string())
            }
        }
    }

    fn end_fault(&mut self, sim: &mut Sim<'_>) {
        if let Some((side, _)) = self.fault.take() {
            self.repair(sim, side);
        }
    }

    fn unsettle(&mut self, sim: &Sim<'_>) {
        if self.has_faults && sim.elapsed() < LAST_FAULT {
            self.next_fault = Some(sim.elapsed() + self.between_ms(0, 3_000));
            for (point, one_in) in BUCKET_FAULTS {
                self.world.faults().switch_on(point, When::OneIn(one_in));
            }
            self.note(sim, "random faults begin");
        }
    }

    fn calm(&mut self, sim: &mut Sim<'_>) {
        if self.next_fault.take().is_some() {
            self.end_fault(sim);
            for (point, _) in BUCKET_FAULTS {
                self.world.faults().switch_off(point);
            }
            self.note(sim, "random faults end");
        }
    }

    /// Keeps random faults away from a cluster, because their repair would also end the operator's.
    fn reserve(&mut self, sim: &mut Sim<'_>, side: Side, reason: &str) {
        self.end_fault(sim);
        self.is_reserved[side as usize] = true;
        self.note(sim, &format!("{side} {reason}"));
    }

    fn power_off(&mut self, sim: &mut Sim<'_>, side: Side) {
        for node in self.nodes(side) {
            self.clusters[side as usize].power_loss(sim, &node, true);
        }
    }

    fn cut_off_bucket(&self, side: Side) {
        self.world.faults().switch_on_at(side.bucket(), UNREACHABLE, When::Always);
    }

    fn repair(&mut self, sim: &mut Sim<'_>, side: Side) {
        // This also repairs the links of a node that has power.
        for node in self.nodes(side) {
            self.clusters[side as usize].power_back(sim, &node);
        }
        self.world.faults().switch_off_at(side.bucket(), UNREACHABLE);
        self.note(sim, &format!("{side} is repaired"));
    }

    fn nodes(&self, side: Side) -> Vec<NodeId> {
        self.clusters[side as usize].nodes().iter().map(|node| node.id.clone()).collect()
    }

    fn below(&self, bound: usize) -> usize {
        below(&*self.random, bound)
    }

    fn between_ms(&self, least: usize, bound: usize) -> Duration {
        Duration::from_millis((least + self.below(bound - least)) as u64)
    }

    fn note(&mut self, sim: &Sim<'_>, text: &str) {
        self.account.push(format!("{:>9.3} {text}", sim.elapsed().as_secs_f64()));
    }
}
