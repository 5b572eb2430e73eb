//! The state that a coordinator's tasks and handlers share. Each submodule implements one job on it.

mod activation;
mod consensus;
mod member_orders;
mod startup;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use plinth_api::coordinator::{Bootstrap, EpochEnded, FoundingMember};
use plinth_api::members::OrderMember;
use plinth_api::{ErrorCode, Target};
use plinth_service::{Context, Failure};
use plinth_types::{ConfigVersion, Epoch, Incarnation, Version};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::config::ClusterFile;
use crate::contacts::Contacts;
use crate::group::Group;
use crate::meters::Meters;
use crate::records::{RecordError, Records};
use crate::registry::Registry;
use crate::state::Command;

pub(crate) use consensus::{Place, no_quorum};

/// How far the bootstrap is.
#[derive(Clone, Debug)]
pub(crate) enum Start {
    /// Not decided: nobody is appointed.
    Deciding,
    /// Decided. A configuration above the group's, where one was found.
    Decided(Option<Arc<Command>>),
}

/// What the leader sees of the current epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct View {
    /// The director's phase, as its monitor stream tells it.
    pub(crate) phase: Option<String>,
    /// The director that is watched.
    pub(crate) watched: Option<Incarnation>,
    /// Why nothing goes on.
    pub(crate) problem: Option<String>,
}

/// What the leader's task is told.
#[derive(Debug)]
pub(crate) enum Event {
    /// A director says why it exits.
    EpochEnded(EpochEnded),
    /// A new epoch is asked for.
    Begin {
        /// In place of this one; nothing, where that is not the latest any more.
        over: Epoch,
        /// Why.
        reason: String,
    },
}

/// A coordinator.
pub(crate) struct Node {
    /// Its surroundings.
    pub(crate) context: Context,
    /// The cluster file.
    pub(crate) cluster: ClusterFile,
    /// Its node's foreman.
    pub(crate) foreman: Option<Target>,
    /// How it started.
    pub(crate) bootstrap: watch::Sender<Bootstrap>,
    /// How far the bootstrap is.
    pub(crate) start: watch::Sender<Start>,
    /// What it sees as a leader.
    pub(crate) view: watch::Sender<View>,
    /// The leader's task.
    pub(crate) events: mpsc::Sender<Event>,
    /// Told when a node reports something new.
    pub(crate) reported: Notify,
    pub(crate) records: tokio::sync::Mutex<Records>,
    pub(crate) group: watch::Sender<Option<Group>>,
    /// The version that new epochs must begin above, at an import's request. It is not replicated, because the importer
    /// checks the result and the recorded layout then keeps later epochs above it.
    pub(crate) requested_floor: watch::Sender<Version>,
    /// When it started.
    pub(crate) since: Instant,
    /// When the last ready epoch ended, or this process started; none while an epoch is ready.
    pub(crate) recovering_since: watch::Sender<Option<Instant>>,
    /// What it shows at `/metrics`.
    pub(crate) meters: Meters,
    /// Where coordinators answer, as far as it has heard.
    pub(crate) contacts: Contacts,
    /// One change of Raft's membership at a time: it takes two steps.
    pub(crate) voting: tokio::sync::Mutex<()>,
    /// Told when an order about the membership has begun something.
    pub(crate) ordered: Notify,
    ordering: Arc<tokio::sync::Mutex<()>>,
    /// The order about the membership that is carried out here.
    under_way: Mutex<Option<OrderMember>>,
    /// A learner that is being prepared.
    wanted: Mutex<Option<u64>>,
    registry: Mutex<Registry>,
    broken: watch::Sender<Option<String>>,
}

/// The source that is shown before a coordinator knows how it starts.
pub(crate) const DECIDING: &str = "deciding";

/// The status before a coordinator knows how it starts.
#[must_use]
pub(crate) fn deciding() -> Bootstrap {
    Bootstrap {
        source: DECIDING.to_owned(),
        storage: None,
        epoch: Epoch::ZERO,
        config_version: ConfigVersion(0),
        rejected: Vec::new(),
        waiting_for: None,
    }
}

impl Node {
    /// A coordinator that is not active yet.
    #[must_use]
    pub(crate) fn new(
        context: Context,
        cluster: ClusterFile,
        foreman: Option<Target>,
        records: Records,
        events: mpsc::Sender<Event>,
    ) -> Arc<Node> {
        let meters = Meters::new(context.metrics());
        let contacts = Contacts::new(&cluster);
        Arc::new(Node {
            meters,
            contacts,
            voting: tokio::sync::Mutex::default(),
            ordered: Notify::new(),
            ordering: Arc::default(),
            under_way: Mutex::default(),
            wanted: Mutex::default(),
            context,
            cluster,
            foreman,
            bootstrap: watch::Sender::new(deciding()),
            start: watch::Sender::new(Start::Deciding),
            view: watch::Sender::new(View::default()),
            events,
            reported: Notify::new(),
            records: tokio::sync::Mutex::new(records),
            group: watch::Sender::new(None),
            requested_floor: watch::Sender::new(Version::ZERO),
            since: Instant::now(),
            recovering_since: watch::Sender::new(Some(Instant::now())),
            registry: Mutex::new(Registry::default()),
            broken: watch::Sender::new(None),
        })
    }

    /// The nodes that have reported.
    pub(crate) fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The group that it is active in.
    #[must_use]
    pub(crate) fn active(&self) -> Option<Group> {
        self.group.borrow().clone()
    }

    /// Runs to its end whatever happens to who asked for it.
    ///
    /// # Errors
    /// The service is ending.
    pub(crate) async fn finish<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<T, Failure> {
        match self.context.scope().spawn(name, work.in_current_span()).await {
            Ok(Some(result)) => result,
            Ok(None) | Err(_) => {
                Err(Failure::new(ErrorCode::NotReady, "the coordinator is stopping"))
            }
        }
    }

    /// Notes that nothing more can be done here: the process must end.
    pub(crate) fn set_broken(&self, reason: impl Into<String>) {
        let reason = reason.into();
        self.broken.send_if_modified(|broken| {
            let first = broken.is_none();
            broken.get_or_insert(reason);
            first
        });
    }

    /// A disk's refusal as an answer. A full disk clears by itself; anything else ends the process.
    pub(crate) fn disk_failure(&self, error: &RecordError) -> Failure {
        if let RecordError::Store(plinth_store::StoreError::Full { .. }) = error {
            return Failure::new(ErrorCode::DiskFull, error.to_string());
        }
        self.set_broken(error.to_string());
        Failure::new(ErrorCode::Damaged, error.to_string())
    }

    /// Waits until nothing more can be done here, and says why.
    pub(crate) async fn broken(&self) -> String {
        let mut broken = self.broken.subscribe();
        loop {
            if let Some(reason) = broken.borrow_and_update().clone() {
                return reason;
            }
            if broken.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// This coordinator as a member of a founding.
    #[must_use]
    pub(crate) fn as_member(&self, raft_id: u64) -> FoundingMember {
        let service = self.context.service().clone();
        let address = self.cluster.address(&service).unwrap_or(&self.context.pid().address);
        FoundingMember { raft_id, address: address.to_owned(), service }
    }
}

#[cfg(test)]
pub(crate) mod tests;
