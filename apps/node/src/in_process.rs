//! Workers as tasks of this process: those of a node, or the whole cluster of `plinth dev` or of a simulation. Each has a
//! task tree of its own: its exit or panic drops that and nothing else.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use plinth_api::Target;
use plinth_foreman::{Ending, Process, ProcessId, Spawner, WorkerOrder};
use plinth_runtime::{Scope, ScopeGuard};
use plinth_service::{Exit, Secrets, StateReads};
use plinth_types::{NodeId, ServiceKind, ServiceRef, Zone};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::cluster_file::ClusterFile;
use crate::etcd::EtcdLaunch;
use crate::launch::Launch;
use crate::roster::{self, ForemanLaunch, World, default_statics};

/// The directory of a node below that of a cluster on one machine.
#[must_use]
pub fn node_directory(data_dir: &Path, node: &NodeId) -> PathBuf {
    data_dir.join(node.as_str())
}

/// Gives each service that is started the world that it runs in.
pub type Worlds = Arc<dyn Fn(&ServiceRef) -> World + Send + Sync>;

/// A cluster in one process.
#[derive(Clone)]
pub struct InProcess {
    /// Where its services run.
    pub worlds: Worlds,
    /// Which cluster.
    pub cluster: Arc<ClusterFile>,
    /// What proves who calls.
    pub secrets: Secrets,
    /// Who may read the cluster's state.
    pub state_reads: StateReads,
    /// Where the services listen that are not told otherwise, `host:0`.
    pub bind: String,
    /// Where certain services listen.
    pub binds: BTreeMap<ServiceRef, String>,
    /// How the gateways of certain nodes serve etcd's API.
    pub etcd_ports: BTreeMap<NodeId, EtcdLaunch>,
    /// The zones of certain nodes. Every other node is its own zone.
    pub zones: BTreeMap<NodeId, Zone>,
    /// The base URL of the Jaeger UI, for links to traces.
    pub traces: Option<String>,
    /// The services that run.
    pub running: Running,
}

/// The tree of a task; gone once it was killed.
type Tree = Mutex<Option<ScopeGuard>>;

/// The services that run as tasks. A clone is the same list.
#[derive(Clone, Default)]
pub struct Running(Arc<Mutex<BTreeMap<ServiceRef, Handles>>>);

/// By what a task is ended from outside.
struct Handles {
    tree: Weak<Tree>,
    stop: watch::Sender<bool>,
}

impl Running {
    /// Those that run now, in their order.
    #[must_use]
    pub fn services(&self) -> Vec<ServiceRef> {
        let trees = self.0.lock();
        trees.iter().filter(|(_, task)| task.runs()).map(|(who, _)| who.clone()).collect()
    }

    /// Asks a service to stop, as `SIGTERM` does a process. Answers whether it ran.
    pub fn stop(&self, service: &ServiceRef) -> bool {
        let trees = self.0.lock();
        let task = trees.get(service).filter(|task| task.runs());
        task.map(|task| task.stop.send_replace(true)).is_some()
    }

    /// Returns true if a service has been asked to stop, and is still running.
    #[must_use]
    pub fn is_stopping(&self, service: &ServiceRef) -> bool {
        let trees = self.0.lock();
        trees.get(service).is_some_and(|task| task.runs() && *task.stop.borrow())
    }

    /// Kills a service, as `kill -9` does a process. Answers whether it ran.
    pub fn kill(&self, service: &ServiceRef) -> bool {
        let tree = self.0.lock().remove(service);
        tree.and_then(|task| task.tree.upgrade()).is_some_and(|tree| cut(&tree))
    }

    fn note(&self, service: ServiceRef, tree: &Arc<Tree>, stop: &watch::Sender<bool>) {
        let mut trees = self.0.lock();
        trees.insert(service, Handles { tree: Arc::downgrade(tree), stop: stop.clone() });
    }
}

impl Handles {
    fn runs(&self) -> bool {
        let Some(tree) = self.tree.upgrade() else { return false };
        tree.lock().is_some()
    }
}

/// Ends the tree of a task. Answers whether it was whole.
fn cut(tree: &Tree) -> bool {
    tree.lock().take().is_some()
}

impl InProcess {
    /// Starts a node's foreman, which starts the rest. The task ends when it does.
    #[must_use]
    pub fn start_node(&self, node: &NodeId, data_dir: &Path) -> Task {
        let service =
            ServiceRef::new(plinth_types::ServiceName::new(ServiceKind::Foreman, 1), node.clone());
        // One that the cluster file does not name runs where it is told where to listen.
        let name = plinth_types::ServiceName::new(ServiceKind::Coordinator, 1);
        let coordinator = ServiceRef::new(name, node.clone());
        let foreman = ForemanLaunch {
            spawner: Arc::new(self.clone()),
            statics: default_statics(
                &self.cluster,
                &service,
                self.binds.contains_key(&coordinator),
            ),
            kinds: plinth_foreman::Config::KINDS.to_vec(),
            lock_patience: std::time::Duration::ZERO,
            stop_wait: std::time::Duration::ZERO,
        };
        let directory = node_directory(data_dir, node);
        let world = (self.worlds)(&service);
        self.task(service, directory, None, |launch| roster::run_foreman(world, launch, foreman))
    }

    fn task(
        &self,
        service: ServiceRef,
        directory: PathBuf,
        foreman: Option<Target>,
        run: impl FnOnce(Launch) -> BoxFuture<'static, Exit>,
    ) -> Task {
        let (stop, stopped) = watch::channel(false);
        let coordinator = self.cluster.address_of(&service);
        let named = self.binds.get(&service).cloned().or(coordinator);
        let zone = self.zones.get(&service.node).cloned();
        let launch = Launch {
            zone: zone.unwrap_or_else(|| Zone::of_node(&service.node)),
            bind: named.unwrap_or_else(|| self.bind.clone()),
            service: service.clone(),
            ports: None,
            advertise: None,
            directory,
            foreman,
            cluster: Arc::clone(&self.cluster),
            secrets: self.secrets.clone(),
            state_reads: self.state_reads,
            insecure: true,
            tls: None,
            etcd: self.etcd_ports.get(&service.node).cloned(),
            no_links: false,
            traces: self.traces.clone(),
            stop: stopped,
        };
        let task = Task::start(Scope::new(), stop, run(launch));
        self.running.note(service, &task.tree, &task.stop);
        task
    }
}

impl Spawner for InProcess {
    fn start(&self, order: &WorkerOrder) -> io::Result<Box<dyn Process>> {
        let foreman = Some(Target::address(&order.foreman));
        let world = (self.worlds)(&order.service);
        let task = self.task(order.service.clone(), order.directory.clone(), foreman, |launch| {
            roster::run(world, launch)
        });
        Ok(Box::new(task))
    }

    fn adopt(&self, _process: ProcessId, _log: &Path) -> Option<Box<dyn Process>> {
        // A task does not outlive the process.
        None
    }
}

/// A service that runs as a task.
pub struct Task {
    scope: Scope,
    tree: Arc<Tree>,
    handle: JoinHandle<Option<Exit>>,
    stop: watch::Sender<bool>,
}

impl Task {
    /// Starts a service in a new scope. `stop` is the other end of its launch's.
    #[must_use]
    pub fn start(
        (scope, guard): (Scope, ScopeGuard),
        stop: watch::Sender<bool>,
        service: BoxFuture<'static, Exit>,
    ) -> Task {
        let handle = scope.spawn("service", service);
        Task { scope, tree: Arc::new(Mutex::new(Some(guard))), handle, stop }
    }

    /// Waits for its exit; none where it was killed or panicked. Cancel-safe, but not to be called
    /// again after it has returned.
    pub async fn exit(&mut self) -> Option<Exit> {
        (&mut self.handle).await.ok().flatten()
    }

    /// Asks it to stop.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }
}

impl Process for Task {
    fn id(&self) -> Option<ProcessId> {
        None
    }

    fn ended(&mut self) -> BoxFuture<'_, String> {
        async move {
            match self.exit().await {
                Some(exit) => format!("exited with status {}: {}", exit.status, exit.reason),
                None => match self.scope.failed().now_or_never() {
                    Some(failure) => failure.to_string(),
                    None => "killed".to_owned(),
                },
            }
        }
        .boxed()
    }

    fn end(&mut self, how: Ending) {
        match how {
            Ending::Asked => self.stop(),
            Ending::Killed => _ = cut(&self.tree),
        }
    }
}
