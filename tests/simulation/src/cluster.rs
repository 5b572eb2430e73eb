//! The nodes of a cluster, and what can befall them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use parking_lot::Mutex;
use plinth_api::Target;
use plinth_foreman::preparation;
use plinth_node::cluster_file::{ClusterFile, CoordinatorEntry, FromBackup};
use plinth_node::etcd::EtcdLaunch;
use plinth_node::in_process::{InProcess, Running};
use plinth_node::limits::Tuning;
use plinth_node::roster::World;
use plinth_runtime::Neighbours;
use plinth_service::{Secret, Secrets, StateReads};
use plinth_simulation::Simulation;
use plinth_storage::format::records::{CONFIG, META, SYSTEM};
use plinth_store::{Disk, DiskDelays, Image, SimulatedDisk};
use plinth_system_config::{Parameters, keys};
use plinth_types::{ClusterId, NodeId, ServiceKind, ServiceName, ServiceRef, Zone};

use crate::finite_disk::Capacity;
use crate::log_disks::LogDisks;
use crate::recording::Recording;

/// Where the coordinators listen, each on its node.
pub(crate) const COORDINATOR_PORT: u16 = 4500;
/// Where the gateways listen, each on its node.
const GATEWAY_PORT: u16 = 4000;
/// The port at which each gateway serves etcd's API.
pub(crate) const ETCD_PORT: u16 = 2379;
/// Where a node keeps its data.
pub(crate) const DATA: &str = "/data";
/// The time after which a node's init starts a foreman again that has ended.
const FOREMAN_RESTART: Duration = Duration::from_millis(500);

/// How large a cluster is, and how its disks are.
#[derive(Clone, Debug)]
pub struct Shape {
    /// How many nodes.
    pub nodes: u32,
    /// The nodes' names before their numbers. Clusters in one simulation need different ones.
    pub node_prefix: &'static str,
    /// How many of them have a coordinator: 1, 3 or 5.
    pub coordinators: u32,
    /// How many more have one that the cluster file does not name, and that waits to be let in.
    pub waiting: u32,
    /// How many of the last nodes the cluster file does not name, so that the cluster starts without them.
    pub joining: u32,
    /// The zones of the first nodes. Every other node is its own zone.
    pub zones: &'static [&'static str],
    /// The nodes whose gateways require credentials, as with `--etcd-client-ca`.
    pub protected: &'static [&'static str],
    /// True if the services of a node call each other directly, as in one process. Otherwise they use the network.
    pub is_one_process: bool,
    /// How slow the disks are.
    pub disks: DiskDelays,
    /// True if the disks have a size, and report their free space.
    pub has_finite_disks: bool,
    /// The bytes of a finite disk that each byte of a value file takes.
    pub value_file_weight: usize,
    /// What the cluster begins with.
    pub parameters: Parameters,
    /// The limits of its services.
    pub tuning: Tuning,
    /// The backup that it restores at its first start.
    pub from: Option<FromBackup>,
    /// The format level of the [`Recording`] from which it starts, unless it is founded.
    pub recorded_level: Option<u32>,
}

impl Default for Shape {
    /// Three nodes, each with a coordinator.
    fn default() -> Self {
        Shape {
            nodes: 3,
            node_prefix: "node",
            coordinators: 3,
            waiting: 0,
            joining: 0,
            zones: &[],
            protected: &[],
            is_one_process: false,
            disks: DiskDelays::default(),
            has_finite_disks: false,
            value_file_weight: 1,
            parameters: Parameters::default(),
            tuning: Tuning::default(),
            from: None,
            recorded_level: None,
        }
    }
}

/// One machine.
pub struct Node {
    /// Its name, which is its host's too.
    pub id: NodeId,
    /// What outlives it.
    pub disk: SimulatedDisk,
    /// The disk's space, if that is finite.
    capacity: Option<Capacity>,
    running: Running,
    /// What each of its services sees of the disk.
    views: Arc<Mutex<BTreeMap<ServiceRef, SimulatedDisk>>>,
    on: bool,
    /// True if the machine starts no foreman.
    is_idle: Arc<AtomicBool>,
    /// Lost for good, with its disk.
    lost: bool,
}

impl Node {
    /// Whether it has power.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.on
    }

    /// The services that run on it.
    #[must_use]
    pub fn services(&self) -> Vec<ServiceRef> {
        if self.on { self.running.services() } else { Vec::new() }
    }

    /// Returns the logs that have a directory here, whether or not they run.
    pub(crate) fn stored_logs(&self) -> Vec<ServiceRef> {
        let names = self.disk.list(&Path::new(DATA).join(self.id.as_str())).unwrap_or_default();
        let names = names.iter().filter_map(|name| name.parse().ok());
        let services = names.map(|name| ServiceRef::new(name, self.id.clone()));
        services.filter(|service| service.kind() == ServiceKind::Log).collect()
    }

    /// Lets other files take all but `free` bytes of a finite disk.
    pub(crate) fn leave_space(&self, free: u64) {
        self.capacity.iter().for_each(|capacity| capacity.leave(free));
    }

    /// Deletes those files.
    pub(crate) fn clear_space(&self) {
        self.capacity.iter().for_each(Capacity::clear);
    }

    /// Where its gateway answers, `host:port`.
    #[must_use]
    pub fn gateway(&self) -> String {
        format!("{}:{GATEWAY_PORT}", self.id)
    }
}

/// A cluster of simulated machines.
pub struct Cluster {
    world: Simulation,
    nodes: Vec<Node>,
    file: Arc<ClusterFile>,
    /// The coordinators that wait to be let in.
    waiting: Vec<CoordinatorEntry>,
    zones: BTreeMap<NodeId, Zone>,
    protected: &'static [&'static str],
    is_one_process: bool,
    secrets: Secrets,
    tuning: Tuning,
    /// Follows the logs' writes, if the run checks them.
    log_disks: Option<LogDisks>,
}

impl Cluster {
    /// The machines, with nothing on their disks and no power.
    ///
    /// # Errors
    /// A shape that can't be.
    pub fn new(world: &Simulation, shape: &Shape) -> anyhow::Result<Cluster> {
        let id = |number: u32| format!("{}-{number}", shape.node_prefix).parse::<NodeId>();
        let ids: Vec<NodeId> = (1..=shape.nodes).map(id).collect::<Result<_, _>>()?;
        let coordinators = usize::try_from(shape.coordinators)?;
        let waiting = usize::try_from(shape.waiting)?;
        let coordinator = |node: &NodeId| CoordinatorEntry {
            service: service(ServiceKind::Coordinator, node),
            url: format!("http://{node}:{COORDINATOR_PORT}"),
        };
        let waiting = ids.iter().skip(coordinators).take(waiting).map(coordinator).collect();
        let setup = world.runtime("setup");
        let file = ClusterFile {
            parameters: shape.parameters.clone(),
            from: shape.from.clone(),
            ..ClusterFile::new(
                ClusterId(setup.random_u128()),
                ids.iter().take(coordinators).map(coordinator).collect(),
                ids[..usize::try_from(shape.nodes - shape.joining)?].to_vec(),
            )
        };
        let secrets = Secrets {
            cluster: Some(Secret::generate(&setup)),
            administrator: Some(Secret::generate(&setup)),
        };
        let node = |id: NodeId| Node {
            disk: world.disk(id.as_str(), shape.disks.clone()),
            capacity: shape.has_finite_disks.then(|| Capacity::new(shape.value_file_weight)),
            id,
            running: Running::default(),
            views: Arc::default(),
            on: false,
            is_idle: Arc::default(),
            lost: false,
        };
        let zones = ids.iter().zip(shape.zones).map(|(id, zone)| Ok((id.clone(), zone.parse()?)));
        let zones = zones.collect::<anyhow::Result<_>>()?;
        let nodes = ids.into_iter().map(node).collect();
        let (world, tuning, protected) = (world.clone(), shape.tuning.clone(), shape.protected);
        Ok(Cluster {
            world,
            nodes,
            file: Arc::new(file),
            waiting,
            zones,
            protected,
            is_one_process: shape.is_one_process,
            secrets,
            tuning,
            log_disks: None,
        })
    }

    /// Reports every write of the logs to `log_disks`. Must be called before [`Cluster::power_on`].
    pub(crate) fn watch_logs(&mut self, log_disks: LogDisks) {
        self.log_disks = Some(log_disks);
    }

    /// Puts a recorded cluster on the disks, which then have these delays. Must be called between `watch_logs`
    /// and [`Cluster::power_on`].
    ///
    /// # Errors
    /// The cluster lacks one of the recording's nodes.
    pub fn start_from(&mut self, recording: &Recording, delays: &DiskDelays) -> anyhow::Result<()> {
        Arc::make_mut(&mut self.file).cluster = recording.cluster;
        for (node, disk) in &recording.disks {
            disk.write_to(&self.node(node)?.disk, delays.clone())?;
        }
        if let Some(log_disks) = &self.log_disks {
            log_disks.begin_after(recording.epoch);
        }
        Ok(())
    }

    /// Sets [`Shape::from`] once the backup exists. Must be called before [`Cluster::power_on`].
    pub(crate) fn restore_from(&mut self, from: FromBackup) {
        Arc::make_mut(&mut self.file).from = Some(from);
    }

    /// The machines.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Where its coordinators are, and those that wait: the ones of the cluster file first.
    #[must_use]
    pub fn coordinators(&self) -> Vec<(ServiceRef, Target)> {
        let all = self.file.coordinators.iter().chain(&self.waiting);
        all.map(|entry| (entry.service.clone(), Target::address(&entry.url))).collect()
    }

    /// What it began with.
    #[must_use]
    pub fn parameters(&self) -> &Parameters {
        &self.file.parameters
    }

    /// What proves that a service calls.
    #[must_use]
    pub fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Permits the founding, and makes every node a host of the simulation, which gives it power.
    pub fn power_on(&mut self, sim: &mut turmoil::Sim<'_>) {
        for node in &mut self.nodes {
            let directory = Path::new(DATA).join(node.id.as_str());
            if let Err(error) = preparation::prepare(&node.disk, &directory, u64::MAX) {
                tracing::warn!(node = %node.id, %error, "the node cannot be prepared");
            }

            let (world, disk) = (self.world.clone(), (node.disk.clone(), node.capacity.clone()));
            let (tuning, zones) = (self.tuning.clone(), self.zones.clone());
            let (file, secrets) = (Arc::clone(&self.file), self.secrets.clone());
            let (id, running, views) =
                (node.id.clone(), node.running.clone(), Arc::clone(&node.views));
            let (host, is_idle) = (id.as_str().to_owned(), Arc::clone(&node.is_idle));
            let gateway = (service(ServiceKind::Gateway, &id), format!("{id}:{GATEWAY_PORT}"));
            let here = self.waiting.iter().find(|entry| entry.service.node == id);
            let waiting = here.map(|entry| (entry.service.clone(), entry.address()));
            let binds: BTreeMap<ServiceRef, String> =
                [gateway].into_iter().chain(waiting).collect();
            let etcd = EtcdLaunch {
                requires_credentials: self.protected.contains(&id.as_str()),
                ..EtcdLaunch::plain(format!("{id}:{ETCD_PORT}"))
            };
            let log_disks = self.log_disks.clone();
            let is_one_process = self.is_one_process;
            sim.host(host, move || {
                let (views, log_disks) = (Arc::clone(&views), log_disks.clone());
                let neighbours = is_one_process.then(Neighbours::default);
                let worlds = worlds(
                    world.clone(),
                    disk.clone(),
                    tuning.clone(),
                    views,
                    log_disks,
                    neighbours,
                );
                let cluster = InProcess {
                    worlds: Arc::new(worlds),
                    cluster: Arc::clone(&file),
                    secrets: secrets.clone(),
                    // Hosts of a simulation have no loopback; its users are all on one machine.
                    state_reads: StateReads::Anyone,
                    bind: format!("{id}:0"),
                    binds: binds.clone(),
                    etcd_ports: [(id.clone(), etcd.clone())].into(),
                    zones: zones.clone(),
                    traces: None,
                    running: running.clone(),
                };
                run_node(cluster, id.clone(), is_idle.load(Ordering::Relaxed))
            });
            node.on = true;
        }
    }

    /// A node loses its power: everything on it is gone at once, and of what it had not synced some
    /// part. `silently` nobody hears of it, as of a machine without power; otherwise its connections
    /// are closed, as by a system that goes down. Answers whether it had power.
    pub fn power_loss(
        &mut self,
        sim: &mut turmoil::Sim<'_>,
        node: &NodeId,
        silently: bool,
    ) -> bool {
        let others = self.nodes.iter().map(|node| &node.id).filter(|other| *other != node);
        if silently {
            for other in others {
                sim.partition(node.as_str(), other.as_str());
            }
        }
        let Some(node) = self.nodes.iter_mut().find(|other| other.id == *node && other.on) else {
            return false;
        };
        node.on = false;
        sim.crash(node.id.as_str());
        let random = self.world.random(&format!("power of {}", node.id));
        node.disk.power_loss(&*random);
        true
    }

    /// Kills every process of a node for good. Unlike after a power loss, the machine refuses new connections at once.
    pub fn kill_node(&mut self, sim: &mut turmoil::Sim<'_>, node: &NodeId) -> bool {
        let Ok(found) = self.node(node) else { return false };
        found.is_idle.store(true, Ordering::Relaxed);
        self.power_loss(sim, node, false) && self.power_back(sim, node)
    }

    /// A node is lost for good, with everything that it had. Nobody hears of it.
    pub fn lose(&mut self, sim: &mut turmoil::Sim<'_>, node: &NodeId) {
        self.power_loss(sim, node, true);
        if let Some(node) = self.nodes.iter_mut().find(|other| other.id == *node) {
            node.lost = true;
            // Where there is nothing, nothing is lost.
            let _ = node.disk.remove(&Path::new(DATA).join(node.id.as_str()));
        }
    }

    /// Gives a node its power back. Answers whether it had none.
    pub fn power_back(&mut self, sim: &mut turmoil::Sim<'_>, node: &NodeId) -> bool {
        if self.nodes.iter().any(|other| other.id == *node && other.lost) {
            return false;
        }
        for other in self.nodes.iter().map(|node| &node.id).filter(|other| *other != node) {
            sim.repair(node.as_str(), other.as_str());
        }
        let Some(node) = self.nodes.iter_mut().find(|other| other.id == *node && !other.on) else {
            return false;
        };
        node.on = true;
        sim.bounce(node.id.as_str());
        true
    }

    /// Every node that has no power loses its coordinator's directory.
    pub fn lose_coordinators(&self) {
        for node in &self.nodes {
            self.lose_coordinator(&node.id);
        }
    }

    /// A node that has no power loses its coordinator's directory.
    pub fn lose_coordinator(&self, node: &NodeId) {
        for node in self.nodes.iter().filter(|other| other.id == *node && !other.on) {
            let coordinator = service(ServiceKind::Coordinator, &node.id);
            // Where there is none, nothing is lost.
            let _ = node.disk.remove(&directory(&coordinator));
        }
    }

    /// No storage of any node can read the configuration any more: neither the one that it keeps for
    /// a bootstrap, nor the one among the keys of the system shard.
    pub fn damage_kept_configs(&self) {
        for node in &self.nodes {
            let directory = Path::new(DATA).join(node.id.as_str());
            for name in node.disk.list(&directory).unwrap_or_default() {
                if name.starts_with("storage-") {
                    let store = directory.join(name).join("store");
                    // Where there is none, nothing is damaged.
                    node.disk.corrupt_row(&store, META, CONFIG);
                    node.disk.corrupt_row(&store, SYSTEM, keys::CONFIG);
                }
            }
        }
    }

    /// How a node's disk is from now on.
    pub fn set_disk(&self, node: &NodeId, delays: DiskDelays, full: bool) {
        if let Some(node) = self.nodes.iter().find(|other| other.id == *node) {
            node.disk.set_delays(delays);
            node.disk.set_full(full);
        }
    }

    /// Asks a service to stop. Answers whether it ran.
    pub fn stop(&self, service: &ServiceRef) -> bool {
        let mut nodes = self.nodes.iter().filter(|node| node.on);
        nodes.any(|node| node.id == service.node && node.running.stop(service))
    }

    /// Returns true if a service has been asked to stop, and is still running.
    #[must_use]
    pub fn is_stopping(&self, service: &ServiceRef) -> bool {
        self.node(&service.node).is_ok_and(|node| node.on && node.running.is_stopping(service))
    }

    /// Kills a service as `kill -9` does. Answers whether it ran.
    pub fn kill(&self, service: &ServiceRef) -> bool {
        let Some(node) = self.nodes.iter().find(|node| node.id == service.node && node.on) else {
            return false;
        };
        let killed = node.running.kill(service);
        let views = node.views.lock();
        if let Some(view) = views.get(service)
            && killed
        {
            view.process_crash();
        }
        killed
    }

    /// A node's log is killed and loses its directory: whatever is started under its name is another,
    /// empty one. Answers which.
    pub fn wipe_log(&self, node: &NodeId) -> Option<ServiceRef> {
        let node = self.node(node).ok()?;
        let log = node.services().into_iter().find(|service| service.kind() == ServiceKind::Log)?;
        if !self.kill(&log) {
            return None;
        }
        // Where there is none, nothing is lost.
        let _ = node.disk.remove(&directory(&log));
        Some(log)
    }

    /// Kills a service if it runs, and deletes its directory.
    pub(crate) fn wipe(&self, service: &ServiceRef) {
        self.kill(service);
        if let Ok(node) = self.node(&service.node) {
            // A service without a directory has nothing to lose.
            let _ = node.disk.remove(&directory(service));
        }
    }

    /// What a service has on its node's disk now; none where it has nothing.
    pub fn image(&self, service: &ServiceRef) -> Option<Image> {
        let disk = &self.node(&service.node).ok()?.disk;
        let directory = directory(service);
        let has_any = disk.list(&directory).is_ok_and(|names| !names.is_empty());
        has_any.then(|| disk.image(&directory))
    }

    /// A service is killed, if it runs, and finds its directory as it was. Answers whether it still has
    /// one.
    pub fn put_back(&self, service: &ServiceRef, image: &Image) -> bool {
        let Ok(node) = self.node(&service.node) else { return false };
        if self.image(service).is_none() {
            return false;
        }
        self.kill(service);
        node.disk.put_back(image).is_ok()
    }
}

/// Where a service has what it keeps, on its node's disk.
pub(crate) fn directory(service: &ServiceRef) -> PathBuf {
    Path::new(DATA).join(service.node.as_str()).join(service.name.to_string())
}

/// The service of a kind that each node has one of.
fn service(kind: ServiceKind, node: &NodeId) -> ServiceRef {
    ServiceRef::new(ServiceName::new(kind, 1), node.clone())
}

/// Each service that starts is a process of its own to the disk, and has a number of its own. With `neighbours`, the
/// services still call each other directly.
fn worlds(
    world: Simulation,
    (disk, capacity): (SimulatedDisk, Option<Capacity>),
    tuning: Tuning,
    views: Arc<Mutex<BTreeMap<ServiceRef, SimulatedDisk>>>,
    log_disks: Option<LogDisks>,
    neighbours: Option<Neighbours>,
) -> impl Fn(&ServiceRef) -> World + Send + Sync {
    let processes = AtomicU32::new(0);
    move |service| {
        let number = processes.fetch_add(1, Ordering::Relaxed) + 1;
        let runtime = world.runtime_of(service.node.as_str(), &service.to_string());
        let view = disk.process();
        views.lock().insert(service.clone(), view.clone());
        let mut runtime = runtime.with_process_id(number);
        if let Some(neighbours) = &neighbours {
            runtime = runtime.with_neighbours(neighbours.clone());
        }

        let mut disk: Arc<dyn Disk> = Arc::new(view);
        if let Some(capacity) = &capacity {
            runtime = runtime.with_disks(Arc::new(capacity.clone()));
            disk = capacity.limit(disk);
        }
        if let Some(log_disks) = log_disks.as_ref().filter(|_| service.kind() == ServiceKind::Log) {
            disk = log_disks.watch(service, disk);
        }
        World { runtime, disk, tuning: tuning.clone() }
    }
}

/// A node while it has power: its foreman, started again whenever it ends.
async fn run_node(cluster: InProcess, id: NodeId, is_idle: bool) -> turmoil::Result {
    if is_idle {
        return std::future::pending().await;
    }

    loop {
        let mut foreman = cluster.start_node(&id, Path::new(DATA));
        match foreman.exit().await {
            Some(exit) => tracing::warn!(node = %id, reason = exit.reason, "the foreman ended"),
            None => tracing::warn!(node = %id, "the foreman was killed"),
        }
        drop(foreman);
        tokio::time::sleep(FOREMAN_RESTART).await;
    }
}

impl Cluster {
    /// A node by its name.
    ///
    /// # Errors
    /// There is none.
    pub fn node(&self, id: &NodeId) -> anyhow::Result<&Node> {
        let found = self.nodes.iter().find(|node| node.id == *id);
        found.with_context(|| anyhow!("there is no node {id}"))
    }
}
