//! Simulated nodes with `--join`. A node's disk can be started on any machine, and DNS changes only when the test says so.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_foreman::discovery;
use plinth_node::cluster_file::ClusterFile;
use plinth_node::in_process::{InProcess, Running};
use plinth_node::limits::Tuning;
use plinth_node::roster::World;
use plinth_runtime::{Listener, Network, Runtime, Scope, Stream};
use plinth_service::{
    Exit, Host, HostOptions, Peers, Secret, Secrets, Sender, StateReads, Transport,
};
use plinth_simulation::{Options, Simulation};
use plinth_store::{Disk as _, DiskDelays, SimulatedDisk};
use plinth_test_simulation::{Gateway, User, log_if_asked};
use plinth_types::{ClusterId, ServiceRef};
use tokio::sync::watch;

const MACHINES: usize = 8;
const NODES: usize = 5;

/// Maps `nN.example` to a machine.
type Dns = Arc<Mutex<BTreeMap<String, String>>>;

struct DnsNetwork(Arc<dyn Network>, Dns);

impl Network for DnsNetwork {
    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        self.0.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        let Some((node, port)) = address.split_once(".example") else {
            return self.0.connect(address);
        };
        let machine = self.1.lock().expect("not poisoned").get(node).cloned();
        Box::pin(async move {
            let address = machine.ok_or(io::ErrorKind::NotFound)? + port;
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
        for machine in 0..MACHINES {
            let assigned = Rc::clone(&assigned);
            sim.host(format!("m{machine}"), move || {
                let node = assigned.borrow().get(&machine).cloned();
                async move {
                    let Some(node) = node else { return Ok(()) };
                    Err(node.run(format!("m{machine}")).await.reason.into())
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
            disks,
            assigned,
            dns: Dns::default(),
            secrets,
            users: 0,
        }
    }

    /// Restarts a node on a machine, with the first `listed` nodes as its `--join`.
    pub(crate) fn start(&mut self, node: usize, machine: usize, listed: usize) {
        self.crash(node);
        let run = NodeRun {
            node,
            listed,
            runs_services: self.runs_services,
            world: self.world.clone(),
            disk: self.disks[node].clone(),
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
            self.dns
                .lock()
                .expect("not poisoned")
                .insert(format!("n{}", run.node), format!("m{machine}"));
        }
    }

    /// Returns the cluster on each node's disk.
    pub(crate) fn clusters(&self) -> [Option<ClusterId>; NODES] {
        std::array::from_fn(|node| cluster_file(&self.disks[node], node).map(|file| file.cluster))
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        let end = self.sim.elapsed() + Duration::from_millis(ms);
        while self.sim.elapsed() < end {
            self.sim.step().expect("no node exits");
        }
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
    listed: usize,
    runs_services: bool,
    world: Simulation,
    disk: SimulatedDisk,
    dns: Dns,
    secrets: Secrets,
}

impl NodeRun {
    fn service(&self, kind: &str) -> ServiceRef {
        format!("{kind}-1@n{}", self.node).parse().expect("a service")
    }

    async fn run(self, machine: String) -> Exit {
        let runtime = self.world.runtime(&machine);
        let runtime =
            runtime.with_network(|inner| Arc::new(DnsNetwork(inner, Arc::clone(&self.dns))));
        let options = HostOptions {
            service: self.service("foreman"),
            bind: format!("{machine}:4401"),
            advertise: None,
            cluster: None,
            secrets: self.secrets.clone(),
        };
        let config = discovery::Config {
            directory: directory(self.node),
            lock_patience: Duration::ZERO,
            seeds: (0..self.listed)
                .map(|node| format!("n{node}.example").parse().expect("a seed"))
                .collect(),
            founding_wait: Duration::from_secs(3),
            new_cluster: new_cluster(runtime.clone()),
            secrets: self.secrets.clone(),
            stop: watch::channel(false).1,
        };
        let host = Host::bind(runtime, options).await.expect("a free port");
        discovery::serve(
            host,
            config,
            Arc::new(self.disk.process()),
            Box::pin(self.run_services(machine)),
        )
        .await
    }

    async fn run_services(self, machine: String) -> Exit {
        if !self.runs_services {
            std::future::pending::<()>().await;
        }

        let id = self.service("foreman").node;
        let binds = [("gateway", 4000), ("coordinator", 4400)];
        let node = InProcess {
            cluster: Arc::new(cluster_file(&self.disk, self.node).expect("a cluster")),
            secrets: self.secrets.clone(),
            state_reads: StateReads::Anyone,
            bind: format!("{machine}:0"),
            binds: binds
                .map(|(kind, port)| (self.service(kind), format!("{machine}:{port}")))
                .into(),
            etcd_binds: BTreeMap::new(),
            zones: BTreeMap::new(),
            running: Running::default(),
            worlds: Arc::new(move |service| World {
                runtime: self.world.runtime_of(&machine, &service.to_string()),
                disk: Arc::new(self.disk.process()),
                tuning: Tuning::default(),
            }),
        };
        node.start_node(&id, Path::new("/data")).exit().await.expect("the foreman does not panic")
    }
}

/// Founds a cluster as `plinth node --join` does without further flags.
fn new_cluster(runtime: Runtime) -> discovery::NewCluster {
    Box::new(move |nodes| {
        let file = ClusterFile::of_joining_nodes(ClusterId(runtime.random_u128()), nodes);
        Box::pin(std::future::ready(serde_json::to_value(file).map_err(|error| error.to_string())))
    })
}
