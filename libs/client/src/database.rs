//! The handle of a cluster, and the state that its clones share. Other modules add the operations.

use std::sync::Arc;
use std::time::Duration;

use plinth_runtime::{Runtime, Scope, ScopeGuard};
use plinth_service::{KnownCoordinators, Peers};
use plinth_system_config::Feature;
use plinth_types::{KeyRange, LARGE_VALUE_LIMIT, NodeId, VALUE_LIMIT};
use tokio::sync::watch;

use crate::error::ClientError;
use crate::replicas::Replicas;
use crate::replicas::key_batches::KeyReads;
use crate::topology::{Followed, Topology, follow};
use crate::versions::ReadVersions;

/// A cluster, as a client sees it. Cheap to clone.
#[derive(Clone)]
pub struct Database {
    pub(crate) shared: Arc<Shared>,
    /// Set by [`Database::obeying_fences`].
    pub(crate) obeys_fences: bool,
}

/// What the clones of a database have in common.
pub(crate) struct Shared {
    pub(crate) runtime: Runtime,
    pub(crate) peers: Peers,
    pub(crate) followed: Followed,
    pub(crate) read_versions: ReadVersions,
    pub(crate) key_reads: KeyReads,
    pub(crate) replicas: Replicas,
    pub(crate) expiry: plinth_expiry::LeaseExpiry,
    /// Which commit proxy it keeps to.
    pub(crate) lot: u64,
    /// Keeps the tasks of a connection from outside; a service's live in its own scope.
    _connection: Option<ScopeGuard>,
}

impl Database {
    /// A client that finds the cluster by these coordinators. Its tasks live in `scope`.
    #[must_use]
    pub fn new(
        runtime: &Runtime,
        scope: &Scope,
        peers: Peers,
        coordinators: impl Into<KnownCoordinators>,
    ) -> Database {
        Database::kept_by(None, runtime, scope, peers, coordinators.into())
    }

    /// Names the cluster's node on which this client runs. Watches then prefer that node's replicas while they are healthy.
    pub fn set_node(&self, node: NodeId) {
        self.shared.replicas.set_node(node);
    }

    /// As [`Database::new`], with what ends its scope after the last clone.
    pub(crate) fn kept_by(
        connection: Option<ScopeGuard>,
        runtime: &Runtime,
        scope: &Scope,
        peers: Peers,
        coordinators: KnownCoordinators,
    ) -> Database {
        let mut followed = follow(scope, peers.clone(), coordinators);
        followed.is_restorer = runtime.fault("client.served_while_restoring");
        Database::following(followed, connection, runtime, scope, peers)
    }

    pub(crate) fn following(
        followed: Followed,
        connection: Option<ScopeGuard>,
        runtime: &Runtime,
        scope: &Scope,
        peers: Peers,
    ) -> Database {
        let lot = runtime.random_u64();
        let read_versions = ReadVersions::new(scope, peers.clone(), followed.clone(), lot);
        let key_reads = KeyReads::new(scope, peers.clone());
        let replicas = Replicas::start(runtime, scope, &followed, &read_versions, &key_reads, lot);
        let runtime = runtime.clone();
        let shared = Shared {
            runtime,
            peers,
            followed,
            read_versions,
            key_reads,
            replicas,
            expiry: plinth_expiry::LeaseExpiry::default(),
            lot,
            _connection: connection,
        };
        Database { shared: Arc::new(shared), obeys_fences: false }
    }

    /// The current topology, as far as it is known.
    #[must_use]
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.shared.followed.newest()
    }

    /// Returns true if the cluster is known to have a feature. That is not known before the first layout has arrived.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.shared.followed.look(|it| it.supports(feature)).unwrap_or(false)
    }

    /// Refuses a feature that the cluster is known to lack.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `unsatisfiable`, which names the command that raises the format level.
    pub fn require(&self, feature: Feature) -> Result<(), ClientError> {
        let verdict = self.shared.followed.look(|it| it.live.require(feature));
        verdict.unwrap_or(Ok(())).map_err(|error| ClientError::Refused(Box::new(error.into())))
    }

    /// Returns the longest value that may be written, in bytes. Before the first layout has arrived this is the limit of
    /// the newest format level, and the commit is refused if the cluster has a lower one.
    #[must_use]
    pub fn value_limit(&self) -> usize {
        let is_large = self.shared.followed.look(|it| it.supports(Feature::LargeValues));
        if is_large.unwrap_or(true) { LARGE_VALUE_LIMIT } else { VALUE_LIMIT }
    }

    /// A view of the topology that changes with each newer layout.
    #[must_use]
    pub fn layouts(&self) -> watch::Receiver<Option<Arc<Topology>>> {
        self.shared.followed.watch()
    }

    /// Waits until this client has lost or doubted the director since the last call. Only one task may wait.
    pub async fn until_director_in_doubt(&self) {
        self.shared.followed.searching.notified().await;
    }

    /// Waits, without a time limit, while the layout shows a shard of `range` that has no running storage. Unlike
    /// retrying a read, this sends no requests.
    pub async fn until_served(&self, range: &KeyRange) {
        let mut layouts = self.layouts();
        // An error means that the client is stopping, which the caller's next request reports.
        let _ = layouts.wait_for(|now| now.as_ref().is_none_or(|now| now.serves(range))).await;
    }

    /// Wall time in milliseconds since 1970, as this program sees it.
    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        self.shared.runtime.unix_ms()
    }

    /// Anything up to `most`.
    pub(crate) fn jitter(&self, most: Duration) -> Duration {
        let most = u64::try_from(most.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.shared.runtime.random_u64() % most.saturating_add(1))
    }
}
