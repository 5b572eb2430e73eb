//! Runs a test against a simulated cluster, with HTTP clients for its users.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use plinth_api::TimeLimit;
use plinth_client::Database;
use plinth_runtime::{Random, Scope};
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::{Options, Simulation, When};
use plinth_store::{Disk as _, DiskDelays, SimulatedDisk};
use plinth_types::NodeId;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::{Cluster, Shape};
use crate::log::log_if_asked;
use crate::recording::Recording;

const PATIENCE: Duration = Duration::from_secs(60);
/// The fault point that lets strangers reach the gateways. Without it they count as listening on loopback.
pub const PUBLIC: &str = "network.public";
/// How long a response body is read, which ends event streams.
const BODY_TIME: Duration = Duration::from_secs(1);

/// A response, with status 0 if there was none.
#[derive(Debug, Default, PartialEq)]
pub struct Reply {
    /// The HTTP status.
    pub status: u16,
    /// The body, or as much of a stream as arrived in time.
    pub body: String,
}

impl Reply {
    /// Returns the body of a response that must have succeeded.
    #[track_caller]
    pub fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).expect("JSON")
    }

    /// Returns a text field of a response that must have succeeded.
    #[track_caller]
    pub fn field(&self, name: &str) -> String {
        self.json()[name].as_str().expect(name).to_owned()
    }
}

/// One caller at one gateway.
#[derive(Clone)]
pub struct Client {
    transport: Transport,
    gateways: Vec<String>,
    gateway: usize,
    headers: Vec<(String, String)>,
    body_time: Duration,
}

impl Client {
    /// Returns the same caller at the gateway with this index.
    pub fn at(&self, gateway: usize) -> Client {
        Client { gateway, ..self.clone() }
    }

    /// Returns a client that also sends this header.
    pub fn with(&self, name: &str, value: &str) -> Client {
        let mut client = self.clone();
        client.headers.push((name.to_owned(), value.to_owned()));
        client
    }

    /// Returns a client of the gateways' etcd ports.
    pub fn etcd(&self) -> Client {
        let gateways = self.gateways.iter().map(|address| address.replace(":4000", ":2379"));
        Client { gateways: gateways.collect(), ..self.clone() }
    }

    /// Returns a client of the coordinators on the gateways' nodes.
    pub fn coordinator(&self) -> Client {
        let gateways = self.gateways.iter().map(|address| address.replace(":4000", ":4500"));
        Client { gateways: gateways.collect(), ..self.clone() }
    }

    /// Returns a client that asks for event streams and reads each for so long.
    pub fn listening(&self, body_time: Duration) -> Client {
        Client { body_time, ..self.with("accept", "text/event-stream") }
    }

    /// Sends a request such as `PUT /v1/keys/a body`.
    pub async fn send(&self, request: &str) -> Reply {
        let (method, rest) = request.split_once(' ').expect("a method");
        let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
        let uri = format!("http://{}{path}", self.gateways[self.gateway]);
        let request =
            http::Request::builder().method(method).uri(uri).extension(TimeLimit(PATIENCE));
        let request =
            self.headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        let request = request.body(Bytes::from(body.to_owned())).expect("a request");
        let Ok(mut response) = self.transport.open(request).await else { return Reply::default() };
        let (mut body, deadline) = (Vec::new(), Instant::now() + self.body_time);
        while let Ok(Some(Ok(frame))) = timeout_at(deadline, response.frame()).await {
            body.extend(frame.into_data().unwrap_or_default());
        }
        Reply {
            status: response.status().as_u16(),
            body: String::from_utf8_lossy(&body).into_owned(),
        }
    }

    /// Repeats a request until it returns `status`.
    pub async fn until(&self, status: u16, request: &str) -> Reply {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let reply = self.send(request).await;
            if reply.status == status {
                return reply;
            }
            assert!(Instant::now() < deadline, "{request}: {reply:?}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Repeats a request until its response, of any status, meets the condition.
    pub async fn until_json(&self, request: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + Duration::from_secs(90);
        loop {
            let reply = self.send(request).await;
            if let Some(body) = serde_json::from_str(&reply.body).ok().filter(&condition) {
                return body;
            }
            assert!(Instant::now() < deadline, "{request}: {reply:?}");
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Waits until every gateway serves this caller.
    pub async fn until_served(&self) {
        for gateway in 0..self.gateways.len() {
            self.at(gateway).until(200, "GET /v1/read_version").await;
        }
    }
}

/// A running cluster, as a test sees it.
pub struct Testbed {
    /// Has no credentials.
    pub anonymous: Client,
    /// Has the cluster secret, like a gateway that forwards a request.
    pub service: Client,
    /// Also has the administrator's token, which is the one that counts at etcd's port.
    pub administrator: Client,
    /// Holds the fault points, the marks and the clocks.
    pub world: Simulation,
    random: Arc<dyn Random>,
    /// One bit for each node that has power.
    powered: Rc<Cell<usize>>,
    /// Asks the simulation to send SIGTERM to every foreman.
    terminate: Rc<Cell<bool>>,
    connect: Box<dyn Fn() -> Database>,
    disks: BTreeMap<NodeId, SimulatedDisk>,
}

impl Testbed {
    /// Returns a random number below `bound`.
    pub fn below(&self, bound: usize) -> usize {
        usize::try_from(self.random.next_u64() % bound as u64).expect("a small number")
    }

    /// Gives power to the first `nodes` nodes and takes it from the others.
    pub async fn power(&self, nodes: usize) {
        self.switch((1 << nodes) - 1).await;
    }

    /// Gives power to the node with this index.
    pub async fn power_on(&self, node: usize) {
        self.switch(self.powered.get() | (1 << node)).await;
    }

    /// Takes power from the node with this index.
    pub async fn power_off(&self, node: usize) {
        self.switch(self.powered.get() & !(1 << node)).await;
    }

    /// Stops all nodes in an orderly way, and then takes their power.
    pub async fn shut_down(&self) {
        self.terminate.set(true);
        sleep(Duration::from_secs(3)).await;
        self.power(0).await;
    }

    /// Returns a client that bypasses the gateways.
    pub fn database(&self) -> Database {
        (self.connect)()
    }

    /// Returns the disk of the node with this name.
    pub fn disk(&self, node: &str) -> &SimulatedDisk {
        &self.disks[&node.parse::<NodeId>().expect("a node")]
    }

    /// Returns a new disk with what is durable in a directory of a node.
    pub fn copy_of_disk(&self, node: &NodeId, directory: &Path) -> SimulatedDisk {
        let copy = SimulatedDisk::new("copy", Arc::clone(&self.random), DiskDelays::none(), None);
        copy.put_back(&self.disks[node].image(directory)).expect("an empty disk");
        copy
    }

    /// Deletes the files and directories of a node without power whose names begin with `prefix`.
    pub fn wipe(&self, node: &str, prefix: &str) {
        let disk = self.disk(node);
        let directory = Path::new("/data").join(node);
        for name in disk.list(&directory).expect("a directory") {
            if name.starts_with(prefix) {
                disk.remove(&directory.join(name)).expect("a removal");
            }
        }
    }

    /// Gives power to the nodes whose bits are set, and takes it from the others.
    pub async fn switch(&self, powered: usize) {
        self.powered.set(powered);
        // Let the simulation take a step.
        sleep(Duration::from_millis(10)).await;
    }

    /// Adds a user with grants on one prefix, and waits until every gateway serves it.
    pub async fn add_user(&self, name: &str, prefix: &str, permissions: &[&str]) -> Client {
        let grants: Vec<Value> = permissions
            .iter()
            .map(|permission| json!({"permission": permission, "prefix": prefix}))
            .collect();
        let added = self
            .service
            .until(200, &format!("POST /v1/users {}", json!({"name": name, "grants": grants})))
            .await;
        let client =
            self.anonymous.with("authorization", &format!("Bearer {}", added.field("token")));
        client.until_served().await;
        client
    }
}

/// Runs `test` on three nodes, with the fault `POINT` or `POINT@SERVICE` switched on if one is given.
pub fn simulate(
    seed: u64,
    fault: Option<&str>,
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + 'static,
) -> Result<(), String> {
    simulate_on(&Shape::default(), seed, fault, test)
}

/// Runs `test` on a cluster of any shape.
pub fn simulate_on(
    shape: &Shape,
    seed: u64,
    fault: Option<&str>,
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + 'static,
) -> Result<(), String> {
    simulate_with(Options::default(), shape, seed, fault, test)
}

fn switch_on(world: &Simulation, fault: &str) {
    match fault.split_once('@') {
        Some((point, service)) => world.faults().switch_on_at(service, point, When::Always),
        None => world.faults().switch_on(fault, When::Always),
    }
}

/// Returns true if the new cluster's gateways refuse anonymous callers.
fn is_protected(shape: &Shape, fault: Option<&str>) -> bool {
    !shape.protected.is_empty() || shape.tuning.expects_users || fault == Some(PUBLIC)
}

/// Returns a cluster without power, whose disks are empty or recorded.
fn new_cluster(world: &Simulation, shape: &Shape) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::new(world, shape)?;
    if let Some(level) = shape.recorded_level {
        cluster.start_from(&Recording::load(level)?, &shape.disks)?;
    }
    Ok(cluster)
}

/// Runs `test` in a simulation with other options.
pub fn simulate_with(
    options: Options,
    shape: &Shape,
    seed: u64,
    fault: Option<&str>,
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + 'static,
) -> Result<(), String> {
    log_if_asked();
    let world = Simulation::new(seed, Options { duration: Duration::from_secs(600), ..options });
    if let Some(fault) = fault {
        switch_on(&world, fault);
    }
    let mut sim = world.sim();
    let mut cluster = new_cluster(&world, shape).expect("a cluster");
    cluster.power_on(&mut sim);
    let (nodes, gateways): (Vec<_>, Vec<_>) =
        cluster.nodes().iter().map(|node| (node.id.clone(), node.gateway())).unzip();
    let disks = cluster.nodes().iter().map(|node| (node.id.clone(), node.disk.clone())).collect();
    let service =
        Sender { service: "gateway-99@user".parse().ok(), secrets: cluster.secrets().clone() };
    let administrator = Sender { service: None, ..service.clone() };
    let (runtime, random) = (world.runtime("user"), world.random("requests"));
    let initial_nodes = (shape.nodes - shape.joining) as usize;
    let powered = Rc::new(Cell::new(!(usize::MAX << initial_nodes)));
    let coordinators: Vec<_> = cluster.coordinators().into_iter().map(|(_, at)| at).collect();
    let switch = Rc::clone(&powered);
    let terminate = Rc::new(Cell::new(false));
    let is_terminated = Rc::clone(&terminate);
    let is_protected = is_protected(shape, fault);
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let senders = [Sender::default(), service, administrator];
        let [anonymous, service, administrator] = senders.map(|sender| Client {
            transport: Transport::new(runtime.clone(), scope.clone(), &sender),
            gateways: gateways.clone(),
            gateway: 0,
            headers: Vec::new(),
            body_time: BODY_TIME,
        });
        let admitted = if is_protected { &service } else { &anonymous };
        for gateway in 0..initial_nodes {
            admitted.at(gateway).until(200, "GET /v1/read_version").await;
        }
        let peers = Peers::new(service.transport.clone());
        let connect =
            Box::new(move || Database::new(&runtime, &scope, peers.clone(), coordinators.clone()));
        let testbed = Testbed {
            anonymous,
            service,
            administrator,
            world,
            random,
            powered: switch,
            terminate,
            connect,
            disks,
        };
        Ok(test(&testbed).await?)
    });
    while !sim.step().map_err(|error| format!("seed {seed}: {error}"))? {
        if is_terminated.take() {
            for node in &nodes {
                assert!(cluster.stop(&format!("foreman-1@{node}").parse().expect("a service")));
            }
        }
        for (index, node) in nodes.iter().enumerate() {
            if powered.get() & (1 << index) == 0 {
                cluster.power_loss(&mut sim, node, false);
            } else if !cluster.nodes()[index].is_on() {
                // This also repairs the node's links, so a test's partition would not last if it ran at every step.
                cluster.power_back(&mut sim, node);
            }
        }
    }
    Ok(())
}
