//! A cluster, as a client sees it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::maybe_done;
use plinth_api::commit_proxy::Committed;
use plinth_api::{CallError, ErrorCode};
use plinth_runtime::{Runtime, Scope, ScopeGuard};
use plinth_service::{KnownCoordinators, Peers};
use plinth_system_config::Feature;
use plinth_types::{Key, KeyRange, LARGE_VALUE_LIMIT, Mutation, VALUE_LIMIT, Value, Version};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::attempts::{Attempt, Attempts, Deadline};
use crate::commit::Commit;
use crate::key_reads::KeyReads;
use crate::point_reads::At;
use crate::read_versions::ReadVersions;
use crate::replica_health::ReplicaHealth;
use crate::replicas::PEER;
use crate::rows::Projection;
use crate::{ClientError, Followed, RowRead, Topology, Transaction, TransactionError, follow};

/// The longest that a transaction waits before it is run again for the second time; it doubles each
/// time.
const BACKOFF: Duration = Duration::from_millis(4);
/// The longest wait of all.
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// How old a version may be that a snapshot is read at.
const SNAPSHOT_AGE: Duration = Duration::from_secs(1);

/// How old a version may be for [`FirstRead::Cached`]. The older it is, the likelier is a conflict.
const CACHED_AGE: Duration = Duration::from_millis(20);

/// At which version the first attempt of [`Database::run_from`] reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstRead {
    /// One that it asks for.
    Latest,
    /// One that this client has just learnt, if there is one: that saves two round trips. The attempt counts only if it
    /// commits, which proves that what it read was still current. Otherwise it is run again at the latest version. Not
    /// for a body that reads with [`Isolation::Snapshot`](crate::Isolation::Snapshot), which no commit checks.
    Cached,
}

/// What was read, and when in the order of commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The version it was read at.
    pub version: Version,
    /// The value; none where the key has none.
    pub value: Option<Value>,
}

impl From<RowRead> for Read {
    fn from(RowRead { version, row }: RowRead) -> Read {
        Read { version, value: row.map(|row| row.value) }
    }
}

/// A key's value, and when it was last changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedRead {
    /// The value, and the version it was read at.
    pub read: Read,
    /// The version of the key's last change. None where the key has no value, and where it was last changed before the
    /// cluster had format level 7.
    pub mod_version: Option<Version>,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// As [`Database::get`] reads.
    Strict,
    /// As [`Database::get_snapshot`] reads.
    Snapshot,
    /// As [`Database::get_stale`] reads.
    Stale,
}

/// A cluster, as a client sees it. Cheap to clone.
#[derive(Clone)]
pub struct Database {
    pub(crate) shared: Arc<Shared>,
}

/// What the clones of a database have in common.
pub(crate) struct Shared {
    pub(crate) runtime: Runtime,
    pub(crate) peers: Peers,
    pub(crate) followed: Followed,
    pub(crate) read_versions: ReadVersions,
    pub(crate) key_reads: KeyReads,
    pub(crate) replica_health: ReplicaHealth,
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

    /// The same, with what ends its scope after the last clone.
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
        let runtime = runtime.clone();
        let shared = Shared {
            replica_health: ReplicaHealth::start(scope, &followed),
            runtime,
            peers,
            followed,
            read_versions,
            key_reads,
            expiry: plinth_expiry::LeaseExpiry::default(),
            lot,
            _connection: connection,
        };
        Database { shared: Arc::new(shared) }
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

    /// A transaction, which must have been committed after `within`.
    #[must_use]
    pub fn begin(&self, within: Duration) -> Transaction {
        Transaction::new(self.clone(), Deadline::after(within))
    }

    /// Begins a transaction at a version that this client has just learnt, if there is one. As with
    /// [`FirstRead::Cached`], its reads are valid only if it commits.
    #[must_use]
    pub fn begin_cached(&self, within: Duration) -> Option<Transaction> {
        let version = self.shared.read_versions.recent(self.topology()?.epoch(), CACHED_AGE)?;
        let transaction = self.begin(within);
        transaction.use_cached(version);
        Some(transaction)
    }

    /// Runs `body` in a transaction and commits it. Where that conflicts, or took longer than the
    /// window, both are done again, after a random wait that grows with each attempt.
    /// The transaction takes effect once, whatever fails on the way, so `body` itself should change
    /// nothing else.
    ///
    /// # Errors
    /// What `body` answers, or the last [`ClientError`] at the deadline;
    /// [`ClientError::CommitUnknownResult`] where an earlier attempt may have taken effect, and
    /// `body` has not looked its idempotency id up since.
    pub async fn run<T, E, F, Fut>(&self, within: Duration, body: F) -> Result<T, E>
    where
        E: TransactionError,
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        self.run_from(FirstRead::Latest, within, body).await
    }

    /// The same, with a choice of the first attempt's read version.
    ///
    /// # Errors
    /// As [`Database::run`].
    pub async fn run_from<T, E, F, Fut>(
        &self,
        first_read: FirstRead,
        within: Duration,
        mut body: F,
    ) -> Result<T, E>
    where
        E: TransactionError,
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let deadline = Deadline::after(within);
        let mut backoff = BACKOFF;
        let mut doubt: Option<String> = None;
        // True once conflicts have used up most of the time.
        let mut is_starved = false;
        let mut cached = match first_read {
            FirstRead::Latest => None,
            FirstRead::Cached => self.topology().and_then(|topology| {
                self.shared.read_versions.recent(topology.epoch(), CACHED_AGE)
            }),
        };
        loop {
            let transaction = Transaction::new(self.clone(), deadline);
            let is_cached = cached.take().map(|version| transaction.use_cached(version)).is_some();
            let error = match body(transaction.clone()).await {
                Ok(value) => match transaction.commit().await {
                    // Without a commit nothing proves that it read what is current (invariant 8, reads follow real time).
                    Ok(()) if is_cached && transaction.versionstamp().is_none() => continue,
                    Ok(()) => return Ok(value),
                    Err(error) => E::from(error),
                },
                Err(_) if is_cached => continue,
                Err(error) => error,
            };
            // Looking up the id settles the outcome of the earlier rounds.
            if transaction.has_looked_up() {
                doubt = None;
            }
            if let Some(ClientError::CommitInDoubt(why)) = error.client_error() {
                doubt = Some(why.clone());
            }
            // The cluster is not to blame if the little time that conflicts have left was too short.
            let error = match error.client_error() {
                Some(ClientError::Unavailable { .. }) if is_starved => {
                    E::from(ClientError::Conflict)
                }
                _ => error,
            };
            is_starved = matches!(error.client_error(), Some(ClientError::Conflict))
                && deadline.left() < within / 2;
            let again = error.client_error().is_some_and(ClientError::is_retryable);
            let wait = self.jitter(backoff);
            if !again || wait >= deadline.left() {
                let unknown = |why| E::from(ClientError::CommitUnknownResult(why));
                return Err(doubt.map_or(error, unknown));
            }
            sleep(wait).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Anything up to `most`.
    pub(crate) fn jitter(&self, most: Duration) -> Duration {
        let most = u64::try_from(most.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.shared.runtime.random_u64() % most.saturating_add(1))
    }

    /// The key's value, strictly serializable: no commit acknowledged before the call is missed.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] at the deadline, [`ClientError::Refused`] where the cluster
    /// will never serve it.
    pub async fn get(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        self.read_strict(key, Projection::VALUE, Deadline::after(within)).await.map(Read::from)
    }

    /// The key's value at a version that this client knows to be committed and that is at most a
    /// second old: commits of the last second may be missed, but it costs no question for a version.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_snapshot(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        self.read_snapshot(key, Projection::VALUE, within).await.map(Read::from)
    }

    /// The key's value as some storage has it: the newest version that the storage knows to be
    /// committed, however old that is. Served without quorum, and while the cluster recovers.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_stale(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        self.read_stale(key, Projection::VALUE, within).await.map(Read::from)
    }

    /// The key's value with the version of its last change.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_versioned(
        &self,
        key: &Key,
        freshness: Freshness,
        within: Duration,
    ) -> Result<VersionedRead, ClientError> {
        let read = self.get_row(key, freshness, u32::MAX, within).await?;
        let mod_version = read.row.as_ref().and_then(|row| row.changed);
        Ok(VersionedRead { read: read.into(), mod_version })
    }

    /// Returns a key's row. A value of more than `value_limit` bytes is left out.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_row(
        &self,
        key: &Key,
        freshness: Freshness,
        value_limit: u32,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let projection = Projection::row(value_limit);
        match freshness {
            Freshness::Strict => self.read_strict(key, projection, Deadline::after(within)).await,
            Freshness::Snapshot => self.read_snapshot(key, projection, within).await,
            Freshness::Stale => self.read_stale(key, projection, within).await,
        }
    }

    async fn read_strict(
        &self,
        key: &Key,
        projection: Projection,
        deadline: Deadline,
    ) -> Result<RowRead, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await?;
            match self.try_read_strict(&topology, key, projection, left, deadline).await {
                Ok(Attempt::Done(read)) => return Ok(read),
                Ok(Attempt::Again(why)) => attempts.failed(why),
                Err(ClientError::TooOld) => attempts.failed(ClientError::TooOld.to_string()),
                Err(error) => return Err(error),
            }
        }
    }

    /// While nothing is committed, the key is read at the expected version while the version is asked for. That read
    /// counts only if the answer is that very version.
    async fn try_read_strict(
        &self,
        topology: &Arc<Topology>,
        key: &Key,
        projection: Projection,
        left: Duration,
        deadline: Deadline,
    ) -> Result<Attempt<RowRead>, ClientError> {
        let read_at = |version, left| {
            maybe_done(self.try_key(topology, key, projection, At::Version(version), left))
        };
        let expected = self.shared.read_versions.expected(topology.epoch());
        let mut read = pin!(read_at(expected.unwrap_or_default(), left));
        let mut asked = pin!(self.try_read_version(topology, left));
        let mut is_to_send = expected.is_some();
        let answer = poll_fn(|task| {
            let answer = asked.as_mut().poll(task);
            if answer.is_pending() && std::mem::take(&mut is_to_send) {
                // The value is of no use before the version comes, so it need not wake this task.
                let _ = read.as_mut().now_or_never();
            }
            answer
        });
        match answer.await? {
            Attempt::Done(version) if expected == Some(version) => {}
            Attempt::Done(version) => read.set(read_at(version, deadline.left())),
            Attempt::Again(why) => return Ok(Attempt::Again(why)),
        }
        read.as_mut().await;
        read.take_output().unwrap_or(Err(ClientError::Ended))
    }

    async fn read_snapshot(
        &self,
        key: &Key,
        projection: Projection,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let deadline = Deadline::after(within);
        let known = self.topology().and_then(|topology| {
            let version =
                self.shared.read_versions.no_staler_than(topology.epoch(), SNAPSHOT_AGE)?;
            Some((topology, version))
        });
        if let Some((topology, version)) = known
            && let Ok(Attempt::Done(read)) = self
                .try_key(&topology, key, projection, At::Version(version), PEER.min(within))
                .await
        {
            return Ok(read);
        }
        self.read_strict(key, projection, deadline).await
    }

    async fn read_stale(
        &self,
        key: &Key,
        projection: Projection,
        within: Duration,
    ) -> Result<RowRead, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, Deadline::after(within));
        loop {
            let (topology, left) = attempts.next_in_any_state().await?;
            match self.try_key(&topology, key, projection, At::Newest, left).await {
                Ok(Attempt::Done(read)) => return Ok(read),
                Ok(Attempt::Again(why)) => attempts.failed(why),
                Err(ClientError::TooOld) => attempts.failed(ClientError::TooOld.to_string()),
                Err(error) => return Err(error),
            }
        }
    }

    /// A version to read at: no commit acknowledged before the call is above it.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn read_version(&self, within: Duration) -> Result<Version, ClientError> {
        self.read_version_by(Deadline::after(within)).await
    }

    pub(crate) async fn read_version_by(&self, deadline: Deadline) -> Result<Version, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await?;
            match self.try_read_version(&topology, left).await? {
                Attempt::Done(version) => return Ok(version),
                Attempt::Again(why) => attempts.failed(why),
            }
        }
    }

    pub(crate) async fn try_read_version(
        &self,
        topology: &Arc<Topology>,
        left: Duration,
    ) -> Result<Attempt<Version>, ClientError> {
        if self.shared.runtime.fault("client.old_read_version")
            && let Some(version) = self.shared.read_versions.recent(topology.epoch(), SNAPSHOT_AGE)
        {
            return Ok(Attempt::Done(version));
        }
        match self.shared.read_versions.get(topology, left.min(PEER)).await {
            Some(Ok(version)) => Ok(Attempt::Done(version)),
            Some(Err(error)) => retry_read(error),
            None => Ok(Attempt::Again("no commit proxy runs".to_owned())),
        }
    }

    /// Commits blind writes, once: mutations that depend on nothing read. A commit whose fate is
    /// not known is settled by another attempt.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] at the deadline; [`ClientError::CommitUnknownResult`] if an
    /// attempt's fate is not known even then.
    pub async fn write(
        &self,
        mutations: Vec<Mutation>,
        within: Duration,
    ) -> Result<Committed, ClientError> {
        let commit = Commit { mutations, ..Commit::default() };
        self.commit_once(commit, Deadline::after(within)).await
    }
}

/// An attempt that had no effect is worth another one, unless the cluster will always refuse it, or until
/// somebody makes room.
pub(crate) fn retry<T>(error: CallError) -> Result<Attempt<T>, ClientError> {
    match error {
        CallError::Problem(problem)
            if !problem.retryable || problem.code == ErrorCode::DiskFull =>
        {
            Err(ClientError::Refused(problem))
        }
        other => Ok(Attempt::Again(other.to_string())),
    }
}

/// Reads have no effect, so whatever happened they are worth another attempt.
pub(crate) fn retry_read<T>(error: CallError) -> Result<Attempt<T>, ClientError> {
    match error {
        CallError::Problem(problem)
            if !problem.retryable && problem.code != ErrorCode::DeadlineExceeded =>
        {
            Err(ClientError::Refused(problem))
        }
        other => Ok(Attempt::Again(other.to_string())),
    }
}
