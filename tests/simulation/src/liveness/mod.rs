//! The liveness mode: after the random faults, only a sufficient set of nodes is repaired, and must serve while every
//! other fault lasts.
//!
//! | step | then |
//! |---|---|
//! | All but one node, or two of five, are repaired. Those get a further, lasting fault. | [`probes::serve`] |
//! | In half of the seeds, the sequencer or the director is killed. | the same |
//! | With a [`Pressure`], users write more than the logs can keep for an absent storage. | the same |
//! | A faulty node returns, and a sufficient one fails at that moment. | the same |
//! | The sequencer or the director is killed. | the same |
//!
//! The steps run on the users' host, and send their faults to the nemesis.

pub(crate) mod probes;

use std::sync::mpsc::Sender;
use std::time::Duration;

use clap::ValueEnum as _;
use futures::FutureExt as _;
use futures::future::select_ok;
use plinth_api::coordinator::{COORDINATED_STATE, STATUS};
use plinth_api::{Client, Nothing, Target};
use plinth_system_config::Layout;
use plinth_types::{NodeId, ServiceRef};
use tokio::time::{Instant, sleep, sleep_until};

use self::probes::{BULK_INTERVAL, Stall};
use crate::nemesis::{Directive, LastingFault};
use crate::scene::{Scene, Stage};
use crate::workloads::CONFIG;

/// The `storage_lost_ms` of these seeds.
pub(crate) const STORAGE_LOST_MS: u64 = 2_000;
/// How long the faults last before one moves. That leaves time for any repair to complete.
const ABSENCE: Duration = Duration::from_millis(3 * STORAGE_LOST_MS);
/// How long the automatic sizes may take to follow a node that has started late.
const GROWTH: Duration = Duration::from_secs(30);
/// The smallest `max_log_backlog_bytes`.
pub(crate) const LIMIT_BYTES: u64 = 1 << 20;
/// The space that tight disks have above their reserve. The last seconds of the bulk writes take over a third of it.
const SPARE_BYTES: u64 = 3 << 20;
/// The size of the bulk data. Neither a further copy of it nor the backlog of overwriting it fits [`SPARE_BYTES`]. The
/// backlog also exceeds four times [`LIMIT_BYTES`], which the director allows a storage that has recently made progress.
const BULK_BYTES: usize = 9 << 19;
/// How long a coordinator may take to respond.
const ASK: Duration = Duration::from_millis(300);

/// The limit that the backlog of an absent storage meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pressure {
    /// No limit is reached.
    None,
    /// The backlog exceeds `max_log_backlog_bytes`.
    Backlog,
    /// The disks have no space for the backlog, nor for a further copy of the data.
    Space,
}

/// The steps of one run.
pub(crate) struct Liveness {
    pub(crate) pressure: Pressure,
    pub(crate) nemesis: Sender<Directive>,
}

impl Liveness {
    /// Waits for the automatic sizes, and writes the data that a further copy would have no space for. Called before
    /// any fault.
    pub(crate) async fn prepare(&self, scene: &Scene) {
        // A cluster that never grows fails the later checks.
        let deadline = Instant::now() + GROWTH;
        while Instant::now() < deadline && !has_grown(scene).await {
            sleep(ASK).await;
        }

        if self.pressure == Pressure::Space
            && let Err(stall) =
                probes::write_bulk(scene, &all_nodes(scene), BULK_BYTES, Duration::ZERO).await
        {
            stall.report(scene);
        }
    }

    /// Runs the steps once the random faults have ended, and then has the cluster healed.
    pub(crate) async fn run(&self, scene: &Scene) {
        scene.until(Stage::Lasting).await;
        let mut trial = Trial { liveness: self, scene, faulty: Vec::new(), full_disk: None };
        if let Err(stall) = trial.run().await {
            stall.report(scene);
        }
        self.order(Directive::Finish);
    }

    fn order(&self, directive: Directive) {
        // The receiver is dropped only when the run is over.
        let _ = self.nemesis.send(directive);
    }
}

struct Trial<'a> {
    liveness: &'a Liveness,
    scene: &'a Scene,
    /// The nodes that are not repaired, in the order in which they were chosen.
    faulty: Vec<NodeId>,
    /// The last node that was given a full disk.
    full_disk: Option<NodeId>,
}

impl Trial<'_> {
    async fn run(&mut self) -> Result<(), Stall> {
        let (scene, pressure) = (self.scene, self.liveness.pressure);
        let tolerated = (scene.coordinators.len() - 1) / 2;
        let damaged = scene.history.record().damaged.clone();

        // A group that is founded from now on lacks the faulty nodes, whose coordinators have lost their directories. Those
        // can join only through a majority of that group, so they cannot replace a node that fails as they return.
        let is_wiped = scene.history.record().is_wiped;
        let lacks_group = is_wiped && self.look().await.is_none();
        if lacks_group {
            scene.runtime.mark("liveness.lacked_group");
        }

        // A node that has lost data is a failure already.
        self.faulty.extend(damaged.clone());
        while self.faulty.len() < tolerated {
            let victim = self.choose_victim().await;
            self.faulty.push(victim);
        }
        self.liveness.order(Directive::RepairAllBut(self.faulty.clone()));
        if pressure == Pressure::Space {
            self.liveness.order(Directive::TightenDisks(SPARE_BYTES));
        }
        for node in self.faulty.clone() {
            self.fail(&node);
        }
        let began = Instant::now();
        self.serve().await?;

        // A recovery leaves the faulty nodes out of the layout, so the later steps are tried with and without one.
        if scene.below(2) == 0 {
            self.kill_a_role().await?;
        }

        if pressure != Pressure::None {
            probes::write_bulk(scene, &self.sufficient(), BULK_BYTES, BULK_INTERVAL).await?;
            self.serve().await?;
        }

        // Two absent nodes may have had two copies of three. Under pressure, the third can then be the only one.
        let keeps_copies = tolerated == 1 || pressure == Pressure::None;
        let returning = self.faulty.iter().position(|node| Some(node) != damaged.as_ref());
        if let Some(returning) = returning.filter(|_| keeps_copies && !lacks_group) {
            sleep_until(began + ABSENCE).await;
            let victim = self.choose_victim().await;
            self.faulty.remove(returning);
            self.liveness.order(Directive::RepairAllBut(self.faulty.clone()));
            self.faulty.push(victim.clone());
            self.fail(&victim);
            self.serve().await?;
            scene.runtime.mark("liveness.moved");
        }

        self.kill_a_role().await
    }

    fn sufficient(&self) -> Vec<NodeId> {
        let mut nodes = all_nodes(self.scene);
        nodes.retain(|node| !self.faulty.contains(node));
        nodes
    }

    fn any_sufficient(&self) -> NodeId {
        let mut nodes = self.sufficient();
        nodes.swap_remove(self.scene.below(nodes.len()))
    }

    /// Returns a sufficient node, and prefers those of the coordinators' leader and the director.
    async fn choose_victim(&self) -> NodeId {
        let preferred = match (self.scene.below(3), self.look().await) {
            (0, Some((leader, _))) => Some(leader.node),
            (1, Some((_, layout))) => Some(layout.director.node),
            _ => None,
        };
        match preferred {
            Some(node) if !self.faulty.contains(&node) => node,
            _ => self.any_sufficient(),
        }
    }

    fn fail(&mut self, node: &NodeId) {
        let faults = LastingFault::value_variants();
        let mut fault = faults[self.scene.below(faults.len())];

        // With two full disks, the cluster refuses data by design.
        if fault == LastingFault::FullDisk {
            if self.full_disk.as_ref().is_some_and(|other| self.faulty.contains(other)) {
                fault = LastingFault::RefusingDisk;
            } else {
                self.full_disk = Some(node.clone());
            }
        }

        let peer = self.any_sufficient();
        self.liveness.order(Directive::FailForGood { node: node.clone(), peer, fault });
    }

    async fn kill_a_role(&self) -> Result<(), Stall> {
        let Some((_, layout)) = self.look().await else { return Ok(()) };
        let service = if self.scene.below(2) == 0 { layout.sequencer } else { layout.director };

        self.liveness.order(Directive::Note(format!("killed {service}")));
        self.liveness.order(Directive::Kill(vec![service]));
        self.scene.runtime.mark("liveness.killed");
        self.serve().await
    }

    async fn serve(&self) -> Result<(), Stall> {
        // The nemesis acts at the end of this millisecond.
        sleep(Duration::from_millis(2)).await;
        let outage = probes::serve(self.scene, &self.sufficient()).await?;

        let note = format!("the sufficient nodes serve, at most {} ms apart", outage.as_millis());
        self.liveness.order(Directive::Note(note));
        Ok(())
    }

    /// Returns the coordinators' leader and the recorded layout, as the first coordinator that responds knows them.
    async fn look(&self) -> Option<(ServiceRef, Layout<ServiceRef>)> {
        let peers = &Client::new(self.scene.peers.clone());
        let ask = async |target: &Target| {
            let status = peers.call(target, &STATUS, &Nothing {}, None, ASK).await.map_err(drop)?;
            let state = peers.call(target, &COORDINATED_STATE, &Nothing {}, None, ASK).await;
            let recorded = state.map_err(drop)?.recorded;
            status.leader.zip(recorded.map(|recorded| recorded.config.layout)).ok_or(())
        };

        let all = self.scene.coordinators.iter().map(|(_, target)| ask(target).boxed_local());
        select_ok(all).await.ok().map(|(found, _)| found)
    }
}

/// Returns true if the config team is as large as the coordinators' group, and so survives as many failures.
async fn has_grown(scene: &Scene) -> bool {
    let config = scene.any_gateway().ask(&CONFIG).await;
    config.is_ok_and(|config| config.layout.config_team().len() >= scene.coordinators.len())
}

fn all_nodes(scene: &Scene) -> Vec<NodeId> {
    scene.gateways.iter().map(|(node, _)| node.clone()).collect()
}
