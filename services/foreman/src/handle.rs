//! The driver's interface: the messages that it takes, and the snapshots that it publishes.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::common::INFO;
use plinth_api::foreman::{
    AnnounceResponse, Announcement, CreateWorker, Health, NodeOrders, NodeReport, Worker,
    WorkerState,
};
use plinth_api::{Nothing, Problem, Target};
use plinth_service::{Context, Failure};
use plinth_types::{Pid, ServiceName, StoreId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::cleaner::Cleaner;
use crate::config::ALIVE_LIMIT;
use crate::coordinators::Targets;
use crate::node_metrics::NodeMetrics;
use crate::workers::Refusal;

/// What the driver is asked and told.
pub(crate) enum Message {
    /// A worker makes itself known.
    Announce(Announcement, oneshot::Sender<Result<AnnounceResponse, Refusal>>),
    /// A director asks for a worker.
    Create(CreateWorker, oneshot::Sender<Result<(), Refusal>>),
    /// A stateless worker is to go.
    Remove(ServiceName, oneshot::Sender<Result<(), Refusal>>),
    /// A durable worker is to end, and to stay so.
    Retire(ServiceName, StoreId, oneshot::Sender<Result<(), Refusal>>),
    /// The directory of a durable worker that has ended is to go.
    Discard(ServiceName, StoreId, oneshot::Sender<Result<(), Refusal>>),
    /// A durable worker is to run again after all.
    Resume(ServiceName, oneshot::Sender<Result<(), Refusal>>),
    /// A coordinator's answer to a report.
    Orders(NodeOrders),
    /// The signal to stop has arrived, and `stop_wait` delays it.
    WaitsToStop,
    /// The coordinators refuse the node: another living foreman has its name.
    Refused {
        /// What they say.
        reason: String,
        /// Whether this one gives up.
        is_final: bool,
    },
    /// A process has ended.
    Ended {
        /// Of which worker.
        name: ServiceName,
        /// Its number.
        number: u64,
        /// How, and its last words.
        last_words: String,
    },
}

/// What is known, as of one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// What the coordinators are told.
    pub(crate) report: NodeReport,
    /// The workers that are missing.
    pub(crate) missing: Vec<ServiceName>,
    /// The response to an announcement that may wait.
    pub(crate) news: AnnounceResponse,
}

impl Snapshot {
    pub(crate) fn health(&self) -> Health {
        Health { healthy: self.missing.is_empty(), missing: self.missing.clone() }
    }
}

/// How the handlers reach the driver.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(crate) context: Context,
    pub(crate) coordinators: Targets,
    driver: mpsc::Sender<Message>,
    pub(crate) snapshot: watch::Receiver<Arc<Snapshot>>,
    pub(crate) metrics: Arc<NodeMetrics>,
    pub(crate) cleaner: Arc<Cleaner>,
}

impl Handle {
    pub(crate) fn new(
        context: Context,
        coordinators: Targets,
        driver: mpsc::Sender<Message>,
        snapshot: watch::Receiver<Arc<Snapshot>>,
        cleaner: Arc<Cleaner>,
    ) -> Self {
        Handle { context, coordinators, driver, snapshot, metrics: Arc::default(), cleaner }
    }

    pub(crate) fn worker(&self, name: ServiceName) -> Option<Worker> {
        self.snapshot.borrow().report.workers.iter().find(|worker| worker.name == name).cloned()
    }

    /// Returns another process that has announced itself under the same name.
    pub(crate) fn other_announced(&self, given: &Announcement) -> Option<Pid> {
        let known = self.worker(given.name)?.pid?;
        (known.incarnation != given.pid.incarnation).then_some(known)
    }

    /// Whether this very process answers. Another one at its address refuses what is meant for it.
    pub(crate) async fn is_alive(&self, process: &Pid) -> bool {
        let (peers, target) = (self.context.peers(), Target::from(process));
        peers.call(&target, &INFO, &Nothing {}, None, ALIVE_LIMIT).await.is_ok()
    }

    pub(crate) async fn ask<T>(
        &self,
        message: impl FnOnce(oneshot::Sender<Result<T, Refusal>>) -> Message,
    ) -> Result<T, Failure> {
        let (answer, result) = oneshot::channel();
        let stopping = || Failure::from(Refusal::Stopping);
        self.driver.send(message(answer)).await.map_err(|_| stopping())?;
        Ok(result.await.map_err(|_| stopping())??)
    }

    /// Waits until what is known meets a condition, for at most `limit`.
    pub(crate) async fn wait(&self, limit: Duration, mut met: impl FnMut(&Snapshot) -> bool) {
        let mut snapshot = self.snapshot.clone();
        // Neither a passed limit nor a driver that has ended is an error: the answer shows the state.
        let _ = timeout(limit, snapshot.wait_for(|snapshot| met(snapshot))).await;
    }

    /// Waits until a worker does not run, for at most `limit`. Whether it does not.
    pub(crate) async fn ended(&self, name: ServiceName, limit: Duration) -> bool {
        let is_down =
            |worker: Option<Worker>| worker.is_none_or(|worker| worker.state == WorkerState::Down);
        self.wait(limit, |snapshot| {
            let mut workers = snapshot.report.workers.iter();
            is_down(workers.find(|worker| worker.name == name).cloned())
        })
        .await;
        is_down(self.worker(name))
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        let problem = Problem::new(refusal.code(), refusal.to_string());
        Failure::from(match refusal {
            Refusal::StaleEpoch { latest, .. } => problem.with_latest_epoch(latest),
            _ => problem,
        })
    }
}
