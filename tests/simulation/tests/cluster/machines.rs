//! Simulated nodes with `--join` or a cluster file. A disk can be started on any machine, and DNS changes only on request.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use plinth_foreman::{discovery, preparation};
use plinth_node::cluster_file::ClusterFile;
use plinth_node::in_process::{InProcess, Running};
use plinth_node::limits::{COLD_START_WAIT, Tuning};
use plinth_node::roster::World;
use plinth_runtime::{Listener, Network, Runtime, Scope, Stream};
use plinth_service::{
    Exit, Host, HostOptions, Peers, Secret, Secrets, Sender, StateReads, Transport,
};
use plinth_simulation::{Options, Simulation};
use plinth_store::{Disk as _, DiskDelays, SimulatedDisk};
use plinth_test_simulation::{Gateway, User, log_if_asked};
use plinth_types::{ClusterId, ServiceRef};
use serde_json::json;
use tokio::sync::watch;

const MACHINES: usize = 8;
const NODES: usize = 5;

/// The address of a load balancer.
pub(crate) const BALANCER: &str = "10.0.0.1";

/// How nodes find their cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Joining {
    /// The listed nodes are the coordinators and the initial nodes of a cluster file.
    ClusterFile,
    /// The listed nodes are the entries of `--join`.
    List,
}

/// Maps `nN.example` and [`BALANCER`] to machines, which take turns.
type Dns = Arc<Mutex<BTreeMap<String, Vec<String>>>>;

struct DnsNetwork(Arc<dyn Network>, Dns);

impl Network for DnsNetwork {
    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        self.0.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        let (host, port) = address.rsplit_once(':').expect("a port");
        if host != BALANCER && !host.ends_with(".example") {
            return self.0.connect(address);
        }

        let machine = self.1.lock().get_mut(host).map(|machines| {
            machines.rotate_left(1);
            machines[0].clone()
        });
        Box::pin(async move {
            let address = format!("{}:{port}", machine.ok_or(io::ErrorKind::NotFound)?);
            self.0.connect(&address).await
        })
    }
}

/// Nodes `n0` to `n4`, and machines `m0` to `m7`.
pub(crate) struct Machines {
    pub(crate) world: Simulation,
    pub(crate) sim: turmoil::Sim<'static>,
    /// If false, nodes run only discovery, which is much cheaper. A change applies from a node's next start.
    pub(crate) runs_services: bool,
    /// A change applies from a node's next start.
    pub(crate) joining: Joining,
    /// True if nodes tell each other that they have `--users-file`. A change applies from a node's next start.
    pub(crate) has_users: bool,
    pub(crate) has_backup: bool,
    /// The parameters of `--set`. A change applies from a node's next start.
    pub(crate) parameters: BTreeMap<String, u64>,
    /// If true, the operator prepares every empty disk before its start, so that only the nodes' own rules prevent a second
    /// cluster.
    pub(crate) prepares_all: bool,
    /// The host that discovery advertises instead of the machine's. A change applies from a node's next start.
    pub(crate) advertise: Option<&'static str>,
    /// The id in the cluster file.
    pub(crate) file_id: ClusterId,
    /// The exits that no test has taken yet.
    exits: Rc<RefCell<BTreeMap<usize, Exit>>>,
    disks: Vec<SimulatedDisk>,
    /// The node that each machine runs.
    assigned: Rc<RefCell<BTreeMap<usize, NodeRun>>>,
    dns: Dns,
    secrets: Secrets,
    users: u32,
}

impl Machines {
    pub(crate) fn new(seed: u64, runs_services: bool) -> Machines {
        log_if_asked();
        let tick = Duration::from_millis(if runs_services { 1 } else { 10 });
        let world = Simulation::new(
            seed,
            Options { tick, duration: Duration::from_secs(900), ..Options::default() },
        );
        let mut sim = world.sim();
        let assigned: Rc<RefCell<BTreeMap<usize, NodeRun>>> = Rc::default();
        let exits: Rc<RefCell<BTreeMap<usize, Exit>>> = Rc::default();
        for machine in 0..MACHINES {
            let (assigned, exits) = (Rc::clone(&assigned), Rc::clone(&exits));
            sim.host(format!("m{machine}"), move || {
                let node = assigned.borrow().get(&machine).cloned();
                let exits = Rc::clone(&exits);
                async move {
                    let Some(node) = node else { return Ok(()) };
                    let exit = node.run(format!("m{machine}")).await;
                    exits.borrow_mut().insert(machine, exit);
                    Ok(())
                }
            });
        }

        let disks =
            (0..NODES).map(|node| world.disk(&format!("n{node}"), DiskDelays::default())).collect();
        let secrets = Secrets {
            cluster: Some(Secret::generate(&world.runtime("setup"))),
            administrator: None,
        };
        Machines {
            world,
            sim,
            runs_services,
            joining: Joining::List,
            has_users: false,
            has_backup: false,
            parameters: BTreeMap::new(),
            prepares_all: true,
            advertise: None,
            file_id: ClusterId(1),
            exits,
            disks,
            assigned,
            dns: Dns::default(),
            secrets,
            users: 0,
        }
    }

    /// Restarts a node on a machine, and lists the first `listed` nodes.
    pub(crate) fn start(&mut self, node: usize, machine: usize, listed: usize) {
        self.start_with(
            node,
            machine,
            (0..listed).map(|node| format!("n{node}.example")).collect(),
        );
    }

    /// Restarts a node on a machine, with any list.
    pub(crate) fn start_with(&mut self, node: usize, machine: usize, list: Vec<String>) {
        self.crash(node);
        self.start_disk(node, self.disks[node].clone(), machine, list);
    }

    /// Runs `plinth init --data-dir` on a node's disk, optionally with `--from`.
    pub(crate) fn prepare(&self, node: usize, has_backup: bool) {
        let (disk, directory) = (&self.disks[node], directory(node));
        if has_backup {
            disk.write_file(&directory.join(preparation::RESTORE), b"{}").expect("a writable disk");
        }
        preparation::prepare(disk, &directory, u64::MAX).expect("a writable disk");
    }

    /// Leaves a permission on a node's disk that was given long ago, and never used.
    pub(crate) fn prepare_long_ago(&self, node: usize) {
        preparation::prepare(&self.disks[node], &directory(node), 1).expect("a writable disk");
    }

    pub(crate) fn copy_disk(&self, node: usize) -> SimulatedDisk {
        let copy = self.world.disk(&format!("copy of n{node}"), DiskDelays::default());
        copy.put_back(&self.disks[node].image(&directory(node))).expect("an empty disk");
        copy
    }

    /// Starts a disk under a node's name, whether or not that node runs.
    pub(crate) fn start_disk(
        &mut self,
        node: usize,
        disk: SimulatedDisk,
        machine: usize,
        list: Vec<String>,
    ) {
        if self.prepares_all {
            preparation::prepare(&disk, &directory(node), u64::MAX).expect("a writable disk");
        }

        let run = NodeRun {
            node,
            list,
            file_id: (self.joining == Joining::ClusterFile).then_some(self.file_id),
            runs_services: self.runs_services,
            has_users: self.has_users,
            has_backup: self.has_backup,
            parameters: self.parameters.clone(),
            advertise: self.advertise,
            world: self.world.clone(),
            disk,
            dns: Arc::clone(&self.dns),
            secrets: self.secrets.clone(),
        };
        assert!(self.assigned.borrow_mut().insert(machine, run).is_none(), "m{machine} is in use");
        self.sim.bounce(format!("m{machine}"));
    }

    pub(crate) fn crash(&mut self, node: usize) {
        let Some(machine) = self.machine_of(node) else { return };
        self.assigned.borrow_mut().remove(&machine);
        self.sim.crash(format!("m{machine}"));
        self.disks[node].power_loss(&*self.world.random("power"));
    }

    pub(crate) fn wipe(&mut self, node: usize) {
        self.crash(node);
        self.disks[node] = self.world.disk(&format!("n{node}"), DiskDelays::default());
    }

    pub(crate) fn machine_of(&self, node: usize) -> Option<usize> {
        self.assigned.borrow().iter().find(|(_, run)| run.node == node).map(|(machine, _)| *machine)
    }

    pub(crate) fn free_machines(&self) -> Vec<usize> {
        (0..MACHINES).filter(|machine| !self.assigned.borrow().contains_key(machine)).collect()
    }

    /// Publishes the addresses of the running nodes. The others keep their stale entries.
    pub(crate) fn update_dns(&self) {
        for (machine, run) in self.assigned.borrow().iter() {
            self.dns.lock().insert(format!("n{}.example", run.node), vec![format!("m{machine}")]);
        }
    }

    /// Puts these machines behind [`BALANCER`].
    pub(crate) fn balance(&self, machines: &[usize]) {
        let machines = machines.iter().map(|machine| format!("m{machine}")).collect();
        self.dns.lock().insert(BALANCER.to_owned(), machines);
    }

    /// Returns the cluster on each node's disk.
    pub(crate) fn clusters(&self) -> [Option<ClusterId>; NODES] {
        std::array::from_fn(|node| cluster_file(&self.disks[node], node).map(|file| file.cluster))
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        let end = self.sim.elapsed() + Duration::from_millis(ms);
        while self.sim.elapsed() < end {
            self.sim.step().expect("no host fails");
            self.assert_no_exit();
        }
    }

    /// Runs the simulation until the node on a machine exits, which must happen within 10 s, and frees the machine.
    pub(crate) fn until_exit(&mut self, machine: usize) -> Exit {
        let end = self.sim.elapsed() + Duration::from_secs(10);
        while !self.exits.borrow().contains_key(&machine) {
            assert!(self.sim.elapsed() < end, "the node on m{machine} keeps running");
            self.sim.step().expect("no host fails");
        }

        let run = self.assigned.borrow_mut().remove(&machine).expect("a node");
        self.sim.crash(format!("m{machine}"));
        run.disk.process_crash();
        self.exits.borrow_mut().remove(&machine).expect("an exit")
    }

    fn assert_no_exit(&self) {
        assert!(self.exits.borrow().is_empty(), "unexpected exits: {:?}", self.exits.borrow());
    }

    /// Runs the simulation until `work` is done. It gets a node's gateway, and a client with the cluster's secret.
    pub(crate) fn as_user<T: 'static>(
        &mut self,
        node: usize,
        work: impl AsyncFnOnce(Gateway, Peers) -> T + 'static,
    ) -> T {
        self.users += 1;
        let host = format!("user-{}", self.users);
        let runtime = self.world.runtime(&host);
        let address = format!("m{}:4000", self.machine_of(node).expect("a running node"));
        let sender =
            Sender { service: "gateway-99@operator".parse().ok(), secrets: self.secrets.clone() };

        let result = Rc::new(Cell::new(None));
        let slot = Rc::clone(&result);
        self.sim.client(host, async move {
            let (scope, _guard) = Scope::new();
            let peers = Peers::new(Transport::new(runtime.clone(), scope.clone(), &sender));
            slot.set(Some(work(User::new(runtime, scope).gateway(&address), peers).await));
            Ok(())
        });
        self.sim.run().expect("the user finishes");
        self.assert_no_exit();
        result.take().expect("a result")
    }
}

fn directory(node: usize) -> PathBuf {
    format!("/data/n{node}").into()
}

fn cluster_file(disk: &SimulatedDisk, node: usize) -> Option<ClusterFile> {
    let bytes = disk
        .process()
        .read_file(&discovery::cluster_file_path(&directory(node)))
        .expect("readable")?;
    Some(serde_json::from_slice(&bytes).expect("a cluster file"))
}

/// One life of a node.
#[derive(Clone)]
struct NodeRun {
    node: usize,
    list: Vec<String>,
    /// The id in the cluster file, or `None` with `--join`.
    file_id: Option<ClusterId>,
    runs_services: bool,
    has_users: bool,
    has_backup: bool,
    parameters: BTreeMap<String, u64>,
    advertise: Option<&'static str>,
    world: Simulation,
    disk: SimulatedDisk,
    dns: Dns,
    secrets: Secrets,
}

impl NodeRun {
    fn service(&self, kind: &str) -> ServiceRef {
        format!("{kind}-1@n{}", self.node).parse().expect("a service")
    }

    fn with_dns(&self, runtime: Runtime) -> Runtime {
        runtime.with_network(|inner| Arc::new(DnsNetwork(inner, Arc::clone(&self.dns))))
    }

    /// Returns the file that an operator would write for the listed nodes, or else the one from discovery.
    fn cluster_file(&self) -> ClusterFile {
        let Some(id) = self.file_id else {
            return cluster_file(&self.disk, self.node).expect("a cluster");
        };

        let nodes = self.list.iter().map(|host| host.trim_end_matches(".example"));
        let coordinator = |node| json!({"service": format!("coordinator-1@{node}"), "url": format!("http://{node}.example:4400")});
        let coordinators: Vec<_> = nodes.clone().map(coordinator).collect();
        let nodes: Vec<_> = nodes.collect();
        let file = json!({"cluster": id, "coordinators": coordinators, "initial_nodes": nodes});
        serde_json::from_value(file).expect("a cluster file")
    }

    async fn run(self, machine: String) -> Exit {
        let (stop, stopped) = watch::channel(false);
        if self.file_id.is_some() {
            return self.run_services(machine, stopped).await;
        }

        let runtime = self.with_dns(self.world.runtime(&machine));
        let options = HostOptions {
            service: self.service("foreman"),
            bind: format!("{machine}:4401"),
            advertise: self.advertise.map(str::to_owned),
            cluster: None,
            secrets: self.secrets.clone(),
        };
        let config = discovery::Config {
            directory: directory(self.node),
            lock_patience: Duration::ZERO,
            seeds: self.list.iter().map(|entry| entry.parse().expect("a seed")).collect(),
            lists_only_itself: false,
            coordinator_port: 4400,
            founding_wait: Duration::from_secs(3),
            has_users: self.has_users,
            has_backup: self.has_backup,
            parameters: self.parameters.clone(),
            new_cluster: new_cluster(runtime.clone()),
            secrets: self.secrets.clone(),
            stop,
        };
        let host = Host::bind(runtime, options).await.expect("a free port");
        discovery::serve(
            host,
            config,
            Arc::new(self.disk.process()),
            Box::pin(self.run_services(machine, stopped)),
        )
        .await
    }

    async fn run_services(self, machine: String, mut stopped: watch::Receiver<bool>) -> Exit {
        if !self.runs_services {
            drop(stopped.wait_for(|stop| *stop).await);
            return Exit::clean();
        }

        let id = self.service("foreman").node;
        let binds = [("gateway", 4000), ("coordinator", 4400)];
        let node = InProcess {
            cluster: Arc::new(self.cluster_file()),
            secrets: self.secrets.clone(),
            state_reads: StateReads::Anyone,
            bind: format!("{machine}:0"),
            binds: binds
                .map(|(kind, port)| (self.service(kind), format!("{machine}:{port}")))
                .into(),
            etcd_ports: BTreeMap::new(),
            zones: BTreeMap::new(),
            traces: None,
            running: Running::default(),
            worlds: Arc::new(move |service| World {
                runtime: self.with_dns(self.world.runtime_of(&machine, &service.to_string())),
                disk: Arc::new(self.disk.process()),
                tuning: Tuning { cold_start_wait: COLD_START_WAIT, ..Tuning::default() },
            }),
        };
        let mut foreman = node.start_node(&id, Path::new("/data"));
        tokio::select! {
            biased;
            exit = foreman.exit() => return exit.expect("the foreman does not panic"),
            true = async { stopped.wait_for(|stop| *stop).await.is_ok() } => {}
        }
        foreman.stop();
        foreman.exit().await.expect("the foreman does not panic")
    }
}

/// Founds a cluster as `plinth node --join` does without further flags.
fn new_cluster(runtime: Runtime) -> discovery::NewCluster {
    Box::new(move |nodes| {
        let file = ClusterFile::of_joining_nodes(ClusterId(runtime.random_u128()), nodes);
        Box::pin(std::future::ready(serde_json::to_value(file).map_err(|error| error.to_string())))
    })
}
