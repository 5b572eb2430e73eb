//! The director's neighbours, faked over HTTP on loopback: coordinators, foremen that make workers,
//! and workers that do what they are told and keep a journal of it.

mod answers;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Method, StatusCode, Uri};
use parking_lot::{Mutex, MutexGuard};
use plinth_api::common::MonitorLine;
use plinth_api::coordinator::{Appointed, EpochEnded};
use plinth_api::foreman::{CreateWorker, NodeReport, Worker, WorkerState};
use plinth_api::log::Generation;
use plinth_api::{ErrorCode, Problem, Target};
use plinth_system_config::{Coordinator, FORMAT_LEVEL, Recorded};
use plinth_types::{
    ClusterId, ConfigVersion, Epoch, Incarnation, Key, Pid, ServiceKind, ServiceName, ServiceRef,
    StoreId, Tag, Value, Version,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) fn service(text: &str) -> ServiceRef {
    text.parse().unwrap()
}

/// A fake process.
struct Process {
    pid: Pid,
    dead: Arc<AtomicBool>,
    server: tokio::task::JoinHandle<()>,
}

/// What a fake log holds.
#[derive(Default)]
pub(crate) struct Log {
    pub(crate) end: Version,
    pub(crate) known_committed: Version,
    pub(crate) generation: Option<Generation>,
    pub(crate) config: Option<Recorded>,
    /// Whether the configuration that it keeps can't be read.
    pub(crate) config_damaged: bool,
    /// Whether it dropped a damaged end when it opened its store.
    pub(crate) torn_end: bool,
    /// Whether its records can't be read.
    pub(crate) damaged: bool,
    /// Whether its disk is full.
    pub(crate) disk_full: bool,
    /// Whether its disk has room for a lock, but not for an assignment.
    pub(crate) nearly_full: bool,
    locked: Epoch,
    tags: Vec<Tag>,
    pub(crate) copied: Vec<Tag>,
}

/// What the world is like, and what has happened in it.
#[derive(Default)]
pub(crate) struct World {
    processes: BTreeMap<ServiceRef, Process>,
    stores: BTreeMap<ServiceRef, StoreId>,
    /// Storages that have another directory than their foremen tell.
    pub(crate) found: BTreeMap<ServiceRef, StoreId>,
    epochs: BTreeMap<ServiceRef, Epoch>,
    pub(crate) logs: BTreeMap<ServiceRef, Log>,
    pub(crate) recorded: Option<Recorded>,
    pub(crate) ready: Option<Recorded>,
    appointed: Option<Appointed>,
    pub(crate) refuse_record: bool,
    /// What the commit proxy answers to the system transaction, where it is not taken.
    pub(crate) refuse_commit: Option<ErrorCode>,
    /// The epoch that the coordinators show in their status.
    pub(crate) shown_epoch: Epoch,
    /// How often each of these is still answered `not_ready`, as in the journal.
    pub(crate) not_ready: BTreeMap<String, usize>,
    /// How often each of these is still not done in time.
    pub(crate) late: BTreeMap<String, usize>,
    /// The request, named as in the journal, that freezes its receiver.
    pub(crate) freezing: Option<String>,
    /// Whether the storages report full disks.
    pub(crate) storages_are_full: bool,
    /// The storages finish no write while this configuration is the recorded one.
    pub(crate) flushes_wait_at: Option<ConfigVersion>,
    /// What the storages return instead of what was committed.
    pub(crate) forget_commits: bool,
    system: BTreeMap<Key, Value>,
    committed: Version,
    first_version: Version,
    /// Each request and its target, in order: `log-1@node-1 PUT /v1/assignment`.
    pub(crate) journal: Vec<String>,
    pub(crate) epoch_ends: Vec<EpochEnded>,
    /// What these nodes' foremen read, where it is not what this release does.
    pub(crate) reads: BTreeMap<String, Option<u32>>,
    /// A node whose foreman hangs, so that the coordinators list it no more.
    pub(crate) unreported: Option<&'static str>,
    next: u64,
}

/// Handle to the world.
#[derive(Clone, Default)]
pub(crate) struct Neighbours(Arc<Mutex<World>>);

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];

impl Neighbours {
    /// Three nodes with a coordinator and a foreman each.
    pub(crate) async fn new() -> Neighbours {
        let world = Neighbours::default();
        for node in NODES {
            world.start(service(&format!("coordinator-1@{node}"))).await;
            world.start(service(&format!("foreman-1@{node}"))).await;
        }
        world
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock()
    }

    pub(crate) fn coordinators(&self) -> Vec<Target> {
        let world = self.world();
        // A coordinator that is not there must not matter.
        let nobody = Target::address("127.0.0.1:1");
        let pids =
            NODES.map(|node| &world.processes[&service(&format!("coordinator-1@{node}"))].pid);
        std::iter::once(nobody).chain(pids.map(|pid| Target::address(&pid.address))).collect()
    }

    /// The next epoch, durable before the director hears of it.
    pub(crate) fn appoint(&self, director: &ServiceRef, pid: &Pid) -> Epoch {
        let mut world = self.world();
        let epoch = world.appointed.as_ref().map_or(Epoch(1), |before| before.epoch.next());
        world.appointed = Some(Appointed {
            epoch,
            service: director.clone(),
            pid: pid.clone(),
            cause: "a test".to_owned(),
        });
        epoch
    }

    /// Starts a process under this name, with the directory that the name had, if it had one.
    pub(crate) fn start(&self, service: ServiceRef) -> BoxFuture<'static, Pid> {
        self.clone().run(service).boxed()
    }

    async fn run(self, service: ServiceRef) -> Pid {
        #[expect(clippy::disallowed_methods, reason = "fakes live outside of the runtime")]
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pid = {
            let mut world = self.world();
            world.next += 1;
            if service.kind().is_durable() && !world.stores.contains_key(&service) {
                let store = StoreId(u128::from(world.next));
                world.stores.insert(service.clone(), store);
            }
            world.epochs.insert(service.clone(), Epoch::ZERO);
            Pid {
                node: service.node.clone(),
                os_pid: 1,
                incarnation: Incarnation(world.next),
                address: listener.local_addr().unwrap().to_string(),
            }
        };
        let dead = Arc::new(AtomicBool::new(false));
        let fake = Fake { neighbours: self.clone(), service: service.clone(), dead: dead.clone() };
        let router = Router::new().fallback(answer).with_state(fake);
        #[expect(clippy::disallowed_methods, reason = "fakes live outside of any scope")]
        let server = tokio::spawn(async move {
            let _ = axum::serve(listener, router).await;
        });
        self.world().processes.insert(service, Process { pid: pid.clone(), dead, server });
        pid
    }

    /// Ends a process; its directory stays.
    pub(crate) fn kill(&self, service: &ServiceRef) {
        if let Some(process) = self.world().processes.remove(service) {
            process.dead.store(true, Ordering::SeqCst);
            process.server.abort();
        }
    }

    /// Freezes a process: it accepts connections and answers nothing, while its foreman still takes
    /// it for running.
    pub(crate) fn freeze(&self, service: &ServiceRef) {
        self.world().processes[service].dead.store(true, Ordering::SeqCst);
    }

    /// Ends a process and removes its directory.
    pub(crate) fn wipe(&self, service: &ServiceRef) {
        self.kill(service);
        let mut world = self.world();
        world.stores.remove(service);
        world.logs.remove(service);
    }

    /// Where the journal has an entry first.
    pub(crate) fn position(&self, entry: &str) -> Option<usize> {
        self.world().journal.iter().position(|found| found == entry)
    }

    pub(crate) fn count(&self, entry: &str) -> usize {
        self.world().journal.iter().filter(|found| *found == entry).count()
    }
}

#[derive(Clone)]
struct Fake {
    neighbours: Neighbours,
    service: ServiceRef,
    dead: Arc<AtomicBool>,
}

async fn answer(
    State(fake): State<Fake>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Result<Response, Response> {
    let path = uri.path().to_owned();
    let entry = format!("{} {method} {path}", fake.service);
    if fake.neighbours.world().freezing.take_if(|freezing| *freezing == entry).is_some() {
        fake.dead.store(true, Ordering::SeqCst);
    }
    if fake.dead.load(Ordering::SeqCst) {
        std::future::pending::<()>().await;
    }

    {
        let mut world = fake.neighbours.world();
        let World { not_ready, late, .. } = &mut *world;
        for (refused, code) in
            [(not_ready, ErrorCode::NotReady), (late, ErrorCode::DeadlineExceeded)]
        {
            if let Some(left) = refused.get_mut(&entry).filter(|left| **left > 0) {
                *left -= 1;
                let problem = serde_json::to_vec(&Problem::new(code, "not yet")).unwrap();
                return Err((StatusCode::SERVICE_UNAVAILABLE, problem).into_response());
            }
        }
    }
    let is_poll = ["/v1/nodes", "/v1/info", "/v1/status"].contains(&path.as_str());
    if !is_poll {
        fake.neighbours.world().journal.push(entry);
    }
    if path == "/v1/monitor" {
        return Ok(monitor(fake));
    }
    if fake.service.kind() == ServiceKind::Foreman && path == "/v1/workers" {
        let order: CreateWorker = serde_json::from_slice(&body).unwrap();
        let service = ServiceRef::new(order.name, fake.service.node.clone());
        fake.neighbours.start(service.clone()).await;
        let made = fake.neighbours.world().worker(&service);
        return Ok(json(&made));
    }
    fake.neighbours.world().answer(&fake.service, &method, &path, &body).map_err(|problem| {
        let status = StatusCode::from_u16(problem.status).unwrap();
        (status, serde_json::to_vec(&problem).unwrap()).into_response()
    })
}

fn monitor(fake: Fake) -> Response {
    let lines = futures::stream::unfold(fake, |fake| async move {
        tokio::time::sleep(Duration::from_millis(20)).await;
        if fake.dead.load(Ordering::SeqCst) {
            return None;
        }
        let epoch = fake.neighbours.world().epochs[&fake.service];
        let line = MonitorLine::new(epoch, "serving");
        let text = serde_json::to_string(&line).unwrap() + "\n";
        Some((Ok::<_, Infallible>(Bytes::from(text)), fake))
    });
    Body::from_stream(lines).into_response()
}

fn json(value: &impl Serialize) -> Response {
    serde_json::to_vec(value).unwrap().into_response()
}

fn read<T: DeserializeOwned>(body: &[u8]) -> T {
    serde_json::from_slice(body).unwrap()
}

type Answer = Result<Response, Box<Problem>>;

fn problem(code: ErrorCode, detail: impl Into<String>) -> Answer {
    Err(Box::new(Problem::new(code, detail)))
}

impl World {
    fn worker(&self, service: &ServiceRef) -> Worker {
        let pid = self.processes.get(service).map(|process| process.pid.clone());
        Worker {
            name: service.name,
            state: if pid.is_some() { WorkerState::Up } else { WorkerState::Down },
            pid,
            store: self.stores.get(service).copied(),
            announced: false,
            exits: 0,
            last_exit: None,
            restarts: None,
            format_level: Some(FORMAT_LEVEL),
        }
    }

    pub(crate) fn report(&self, node: &str) -> NodeReport {
        let is_worker = |service: &&ServiceRef| {
            service.node.as_str() == node
                && !matches!(service.kind(), ServiceKind::Coordinator | ServiceKind::Foreman)
        };
        let services: std::collections::BTreeSet<&ServiceRef> =
            self.processes.keys().chain(self.stores.keys()).filter(is_worker).collect();
        NodeReport {
            node: node.parse().unwrap(),
            zone: node.parse().unwrap(),
            foreman: self.processes[&service(&format!("foreman-1@{node}"))].pid.clone(),
            cluster: Some(ClusterId(7)),
            kinds: vec![
                ServiceKind::Log,
                ServiceKind::Storage,
                ServiceKind::Sequencer,
                ServiceKind::CommitProxy,
                ServiceKind::Resolver,
            ],
            workers: services.into_iter().map(|service| self.worker(service)).collect(),
            settled: true,
            format_level: self.reads.get(node).copied().unwrap_or(Some(FORMAT_LEVEL)),
            requires_credentials: None,
            certificate: None,
            stopping: false,
            waits_to_stop: false,
            is_prepared: false,
            resources: None,
        }
    }

    fn members(&self) -> Vec<Coordinator> {
        let of = |(raft_id, node): (u64, &str)| Coordinator {
            service: service(&format!("coordinator-1@{node}")),
            raft_id,
            address: Some(format!("{node}:4400")),
        };
        (1..).zip(NODES).map(of).collect()
    }

    /// The directory that a name has.
    pub(crate) fn store(&self, service: &ServiceRef) -> StoreId {
        self.stores[service]
    }

    /// The value of a row of `\xff/system`.
    pub(crate) fn row(&self, key: &[u8]) -> Option<&Value> {
        self.system.get(key)
    }

    /// The name of the only running worker of a kind.
    pub(crate) fn only(&self, kind: ServiceKind) -> ServiceRef {
        let mut found = self.processes.keys().filter(|service| service.kind() == kind);
        let (first, second) = (found.next().unwrap().clone(), found.next());
        assert_eq!(second, None);
        first
    }

    pub(crate) fn is_running(&self, name: ServiceName, node: &str) -> bool {
        self.processes.contains_key(&ServiceRef::new(name, node.parse().unwrap()))
    }
}
