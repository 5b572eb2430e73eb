//! The public handle of a cluster. It connects the owners of the client's state, and delegates each operation to one of them.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::Target;
use plinth_api::leases::LeaseId;
use plinth_api::space::{FolderQuery, SpaceUsage};
use plinth_api::storage::{ChangeFilter, ChangesAnswer, PastRows, RowChange, RowChanges};
use plinth_expiry::leases::StoredClock;
use plinth_expiry::leases::inspection::{self, LeaseDetails};
use plinth_expiry::leases::rows::Lease;
use plinth_runtime::{Runtime, Scope, ScopeGuard};
use plinth_service::{KnownCoordinators, Peers, Secret, Transport};
use plinth_system_config::Feature;
use plinth_types::{Key, KeyRange, LARGE_VALUE_LIMIT, Mutation, NodeId, Row, Value, Version};
use tokio::sync::watch;

use crate::attempts::Deadline;
use crate::commits::groups::Groups;
use crate::commits::raw::RawCommit;
use crate::commits::{Commit, Commits};
use crate::connection::{self, ConnectError};
use crate::env::Env;
use crate::error::ClientError;
use crate::faults;
use crate::leases::leased_keys::{self, LeasedKeys};
use crate::leases::{Leases, revocation};
use crate::reads::Reads;
use crate::reads::freshness::{Freshness, Read, VersionedRead};
use crate::reads::last_change::LatestChange;
use crate::reads::options::{RangeOptions, RowOptions, RowPage, RowRead};
use crate::reads::space::SizedPart;
use crate::replicas::Replicas;
use crate::topology::{Followed, Topology, follow};
use crate::versions::ReadVersions;
use crate::watches::feed::FeedOptions;
use crate::watches::{Watches, previous};

/// A cluster, as a client sees it. Cheap to clone.
#[derive(Clone)]
pub struct Database {
    owners: Arc<Owners>,
    /// Set by [`Database::obeying_fences`].
    pub(crate) obeys_fences: bool,
}

/// The state that the clones of a database share. Each owner uses only those before it.
struct Owners {
    env: Env,
    scope: Scope,
    versions: ReadVersions,
    replicas: Arc<Replicas>,
    reads: Arc<Reads>,
    commits: Commits,
    /// The lanes of the handles that ignore fences, and of those that obey them.
    groups: [Groups; 2],
    watches: Watches,
    leases: Leases,
    /// Keeps the tasks of a connection from outside; a service's live in its own scope.
    _connection: Option<ScopeGuard>,
}

/// # Connecting
impl Database {
    /// Connects to a cluster from a program that is no part of it. `urls` point to any gateways or
    /// coordinators, `http://host:port`; they tell who the coordinators are, and are not needed
    /// after that: the layout reports later changes. The program talks to proxies and
    /// storages itself, so it must reach them, and prove itself by the cluster's `secret`; one
    /// without it goes through a gateway's HTTP.
    ///
    /// The connection lasts as long as the database or one of its clones.
    ///
    /// # Errors
    /// [`ConnectError::Refused`] where the secret is missing or not the cluster's;
    /// [`ConnectError::Unreachable`] after `within`.
    pub async fn connect(
        runtime: &Runtime,
        urls: &[impl AsRef<str>],
        secret: Option<Secret>,
        within: Duration,
    ) -> Result<Database, ConnectError> {
        let (scope, guard) = Scope::new();
        let peers = connection::outside_peers(runtime, &scope, secret);
        let contacts: Vec<Target> = urls.iter().map(|url| Target::address(url.as_ref())).collect();
        let coordinators = connection::enter(&peers, &contacts, within).await?;
        Ok(Database::kept_by(Some(guard), runtime, &scope, peers, coordinators.into()))
    }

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

    /// Returns a client that is also served while the whole cluster is being restored. Its tasks live in `scope`.
    #[must_use]
    pub fn for_restore(&self, scope: &Scope) -> Database {
        let env = self.env();
        let mut followed = env.followed.clone();
        followed.is_restorer = true;
        Database::following(followed, None, &env.runtime, scope, env.peers.clone())
    }

    /// Returns true if the cluster is known to be a standby. It then refuses every client but [that](Database::for_restore).
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.env().followed.look(|topology| topology.is_standby()) == Some(true)
    }

    /// Returns a handle whose transactions fail to commit with `not_ready` during an import of etcd, or if they write the
    /// target of a restore in progress.
    #[must_use]
    pub fn obeying_fences(self) -> Database {
        Database { obeys_fences: true, ..self }
    }

    /// As [`Database::new`], with what ends its scope after the last clone.
    fn kept_by(
        connection: Option<ScopeGuard>,
        runtime: &Runtime,
        scope: &Scope,
        peers: Peers,
        coordinators: KnownCoordinators,
    ) -> Database {
        let mut followed = follow(scope, peers.clone(), coordinators);
        faults::on_followed(runtime, &mut followed);
        Database::following(followed, connection, runtime, scope, peers)
    }

    /// Creates the owners, and starts their tasks in `scope`.
    fn following(
        followed: Followed,
        connection: Option<ScopeGuard>,
        runtime: &Runtime,
        scope: &Scope,
        peers: Peers,
    ) -> Database {
        let env = Env { runtime: runtime.clone(), peers, followed, affinity: runtime.random_u64() };
        let versions = ReadVersions::start(&env, scope);
        let replicas = Arc::new(Replicas::start(&env, scope, &versions));
        let reads = Arc::new(Reads::new(&env, &versions, &replicas));

        let commits = Commits::new(&env, &versions, &reads);
        let watches = Watches::new(&env, &versions, &replicas, &reads);
        let leases = Leases::new(&reads);

        let owners = Owners {
            env,
            scope: scope.clone(),
            versions,
            replicas,
            reads,
            commits,
            groups: Default::default(),
            watches,
            leases,
            _connection: connection,
        };
        Database { owners: Arc::new(owners), obeys_fences: false }
    }

    pub(crate) fn env(&self) -> &Env {
        &self.owners.env
    }

    pub(crate) fn versions(&self) -> &ReadVersions {
        &self.owners.versions
    }

    pub(crate) fn reads(&self) -> &Reads {
        &self.owners.reads
    }

    pub(crate) fn commits(&self) -> &Commits {
        &self.owners.commits
    }

    pub(crate) fn groups(&self) -> &Groups {
        &self.owners.groups[usize::from(self.obeys_fences)]
    }

    pub(crate) fn scope(&self) -> &Scope {
        &self.owners.scope
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.owners.leases
    }
}

/// # The cluster
impl Database {
    /// Names the cluster's node on which this client runs. Watches then prefer that node's replicas while they are healthy,
    /// and that node's log helps to confirm read versions.
    pub fn set_node(&self, node: NodeId) {
        self.owners.versions.set_node(node.clone());
        self.owners.replicas.set_node(node);
    }

    /// Lets this client call the director and the commit proxies through a coordinator while it cannot reach them directly.
    /// `transport` must be that of the client's peers. The task that chooses the routes lives in `scope`.
    pub fn use_relays(&self, scope: &Scope, transport: Transport, coordinators: KnownCoordinators) {
        let task = crate::routes::keep(self.env().clone(), transport, coordinators);
        drop(scope.spawn("keeping routes", task));
    }

    /// The current topology, as far as it is known.
    #[must_use]
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.env().topology()
    }

    /// Returns true if the cluster is known to have a feature. That is not known before the first layout has arrived.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.env().followed.look(|it| it.supports(feature)).unwrap_or(false)
    }

    /// Refuses a feature that the cluster is known to lack.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `unsatisfiable`, which names the command that raises the format level.
    pub fn require(&self, feature: Feature) -> Result<(), ClientError> {
        let verdict = self.env().followed.look(|it| it.live.recorded.config.require(feature));
        verdict.unwrap_or(Ok(())).map_err(|error| ClientError::Refused(Box::new(error.into())))
    }

    /// Returns the longest value that may be written, in bytes.
    #[must_use]
    pub fn value_limit(&self) -> usize {
        LARGE_VALUE_LIMIT
    }

    /// A view of the topology that changes with each newer layout.
    #[must_use]
    pub fn layouts(&self) -> watch::Receiver<Option<Arc<Topology>>> {
        self.env().followed.watch()
    }

    /// Waits until this client has lost or doubted the director since the last call. Only one task may wait.
    pub async fn until_director_in_doubt(&self) {
        self.env().followed.searching.notified().await;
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
        self.env().runtime.unix_ms()
    }
}

/// # Reading the present
impl Database {
    /// The key's value, strictly serializable: no commit acknowledged before the call is missed.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] at the deadline, [`ClientError::Refused`] where the cluster
    /// will never serve it.
    pub async fn get(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        let deadline = Deadline::after(within);
        self.reads().fresh.strict(key, u32::MAX, deadline).await.map(Read::from)
    }

    /// The key's value at a version that this client knows to be committed and that is at most a
    /// second old: commits of the last second may be missed, but it costs no question for a version.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_snapshot(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        self.reads().fresh.snapshot(key, u32::MAX, within).await.map(Read::from)
    }

    /// The key's value as some storage has it: the newest version that the storage knows to be
    /// committed, however old that is. Served without quorum, and while the cluster recovers.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn get_stale(&self, key: &Key, within: Duration) -> Result<Read, ClientError> {
        self.reads().fresh.stale(key, u32::MAX, within).await.map(Read::from)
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
        match freshness {
            Freshness::Strict => {
                self.reads().fresh.strict(key, value_limit, Deadline::after(within)).await
            }
            Freshness::Snapshot => self.reads().fresh.snapshot(key, value_limit, within).await,
            Freshness::Stale => self.reads().fresh.stale(key, value_limit, within).await,
        }
    }

    /// A version to read at: no commit acknowledged before the call is above it.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn read_version(&self, within: Duration) -> Result<Version, ClientError> {
        self.versions().latest(Deadline::after(within)).await
    }

    /// Makes the read version pass the last change soon, even if nobody writes. That otherwise takes about 100 ms.
    pub async fn hasten_next_version(&self) {
        self.owners.watches.feed.hasten_empty_batch().boxed().await;
    }

    /// Returns the newest read or commit version that this client has got in the current epoch. It may be of any age.
    #[must_use]
    pub fn last_seen_version(&self) -> Option<Version> {
        self.versions().cached(Duration::MAX)
    }
}

/// # Reading at a recent version
impl Database {
    /// Returns the rows of keys at a recent version, in order. Values of more than `value_limit` bytes are left out.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn rows_at(
        &self,
        keys: &[Key],
        version: Version,
        value_limit: u32,
        within: Duration,
    ) -> Result<Vec<Option<Row>>, ClientError> {
        let deadline = Deadline::after(within);
        self.reads().keys.rows(version, keys, value_limit, deadline).await
    }

    /// Returns the value of any key at a recent version.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn get_raw(
        &self,
        key: &Key,
        version: Version,
        within: Duration,
    ) -> Result<Option<Value>, ClientError> {
        self.reads().keys.value(version, key, Deadline::after(within)).await
    }

    /// Returns the values of any keys at a recent version.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn get_many_raw(
        &self,
        keys: &[Key],
        version: Version,
        within: Duration,
    ) -> Result<Vec<Option<Value>>, ClientError> {
        self.reads().keys.values(version, keys, Deadline::after(within)).await
    }

    /// Returns the first rows of a range at a recent version. `rest` is `None` unless a limit was reached.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn range_rows_at(
        &self,
        range: &KeyRange,
        version: Version,
        options: RowOptions,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        self.reads().ranges.at(version, Deadline::after(within)).page(range, options).await
    }

    /// Returns the number of keys in a range at a recent version. The storages count them.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn count_at(
        &self,
        range: &KeyRange,
        version: Version,
        within: Duration,
    ) -> Result<u64, ClientError> {
        self.reads().ranges.at(version, Deadline::after(within)).count(range).await
    }
}

/// # Reading the history
impl Database {
    /// Returns a key as it was at `version`, which may be minutes old and of an earlier epoch.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use plinth_client::{ClientError, Database};
    /// # async fn example(database: Database) -> Result<(), ClientError> {
    /// let within = Duration::from_secs(5);
    /// let before = database.read_version(within).await?;
    /// // Whatever is committed from here on:
    /// let then = database.get_as_of(&"hello".into(), before, within).await?;
    /// println!("{:?}", then.read.value);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Database::range_as_of`].
    pub async fn get_as_of(
        &self,
        key: &Key,
        version: Version,
        within: Duration,
    ) -> Result<VersionedRead, ClientError> {
        let options = RangeOptions { limit: 1, ..RangeOptions::default() };
        let row =
            self.range_as_of(&KeyRange::single(key), version, options, within).await?.rows.pop();
        let mod_version = row.as_ref().and_then(|row| row.mod_version);
        Ok(VersionedRead { read: Read { version, value: row.map(|row| row.value) }, mod_version })
    }

    /// Returns the first keys of a range as they were at `version`. Continue with `rest` until it is `None`; a result may
    /// be short or empty before that.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `history_gone` if no storage keeps the version any more, and with `invalid_request`
    /// if it is newer than the latest commit or the range has system keys; [`ClientError::Unavailable`] at the deadline.
    pub async fn range_as_of(
        &self,
        range: &KeyRange,
        version: Version,
        options: RangeOptions,
        within: Duration,
    ) -> Result<PastRows, ClientError> {
        self.rows_as_of(range, version, options.into(), within).await.map(PastRows::from)
    }

    /// As [`Database::range_as_of`], with whole rows.
    ///
    /// # Errors
    /// As [`Database::range_as_of`].
    pub async fn rows_as_of(
        &self,
        range: &KeyRange,
        version: Version,
        options: RowOptions,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        self.reads().ranges.past_page(range, version, options, within).await
    }

    /// Returns the number of keys that a range had at `version`.
    ///
    /// # Errors
    /// As [`Database::range_as_of`].
    pub async fn count_as_of(
        &self,
        range: &KeyRange,
        version: Version,
        within: Duration,
    ) -> Result<u64, ClientError> {
        self.reads().ranges.past(range, version, within).await?.count(range).await
    }

    /// Returns up to `limit` of the first rows of a range at a recent version, with the versions that wrote them. The range
    /// must have either only users' keys or only system keys.
    ///
    /// # Errors
    /// As [`Database::range_as_of`] and [`Transaction::get_range`](crate::Transaction::get_range).
    pub async fn scan(
        &self,
        range: &KeyRange,
        version: Version,
        limit: usize,
        within: Duration,
    ) -> Result<PastRows, ClientError> {
        self.scan_rows(range, version, limit, within).await.map(PastRows::from)
    }

    /// As [`Database::scan`], with whole rows. The result has at most about 4 MiB.
    ///
    /// # Errors
    /// As [`Database::scan`].
    pub async fn scan_rows(
        &self,
        range: &KeyRange,
        version: Version,
        limit: usize,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        self.reads().ranges.scan(range, version, limit, within).await
    }
}

/// # Last changes
impl Database {
    /// Returns a read version with its last change. That usually takes no more requests than [`Database::read_version`].
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn latest_change(&self, within: Duration) -> Result<LatestChange, ClientError> {
        self.reads().last_change.latest(within).await
    }

    /// Returns the version of the last commit up to a recent version that has set or cleared a user's key, whether or not the
    /// key existed. A restore or a loss counts as a change just after [`Topology::history_start`], where a watch can begin.
    /// The result is never lower for a later version.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn last_change(
        &self,
        version: Version,
        within: Duration,
    ) -> Result<Version, ClientError> {
        self.reads().last_change.up_to(version, within).await
    }

    /// Returns the versions that are known to have the same users' keys as `version`, if its last change is known. That change
    /// is the first of them. This sends no request.
    #[must_use]
    pub fn unchanged_span(&self, version: Version) -> Option<RangeInclusive<Version>> {
        self.versions().unchanged_span(version)
    }

    /// Returns the last change up to a version that this client has heard of. There may be later ones. This sends no request.
    #[must_use]
    pub fn known_last_change(&self, version: Version) -> Option<Version> {
        self.versions().nearest_span(version).map(|span| *span.start())
    }
}

/// # Sizes
impl Database {
    /// Counts a range from its beginning on, as far as a storage does that at a time. Parts have different versions.
    ///
    /// # Errors
    /// No storage has answered in time.
    pub async fn size_from(
        &self,
        range: &KeyRange,
        within: Duration,
    ) -> Result<SizedPart, ClientError> {
        self.reads().space.size_from(range, within).await
    }

    /// Estimates the bytes of a range of users' keys, with about two small requests for each shard. A range of a few keys
    /// is exact. Returns `None` if a shard does not respond.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn estimate_size(
        &self,
        range: &KeyRange,
        within: Duration,
    ) -> Result<Option<u64>, ClientError> {
        self.reads().space.estimate_size(range, within).await
    }

    /// Returns the size of a prefix of users' keys, and of its largest folders. Shards are read at different versions.
    /// A shard that does not respond is reported in the result.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn space_usage(
        &self,
        query: &FolderQuery,
        within: Duration,
    ) -> Result<SpaceUsage, ClientError> {
        self.reads().space.usage(query, within).await
    }
}

/// # Raw commits
impl Database {
    /// Commits `mutations` unless one of `reads` was written after `version`. The mutations must write one of these keys,
    /// so that a repeated attempt conflicts with the first.
    ///
    /// # Errors
    /// As [`Transaction::commit`](crate::Transaction::commit). After [`ClientError::CommitInDoubt`], read that key.
    pub async fn commit_raw(
        &self,
        version: Version,
        reads: Vec<KeyRange>,
        mutations: Vec<Mutation>,
        within: Duration,
    ) -> Result<Version, ClientError> {
        self.commit_rows(version, RawCommit { reads, mutations, stamps: Vec::new() }, within).await
    }

    /// As [`Database::commit_raw`], for a commit that may also grant leases.
    ///
    /// # Errors
    /// As [`Database::commit_raw`].
    pub async fn commit_rows(
        &self,
        version: Version,
        RawCommit { reads, mutations, stamps }: RawCommit,
        within: Duration,
    ) -> Result<Version, ClientError> {
        let read_version = Some(version);
        let commit =
            Commit { read_version, reads, mutations, stamps, is_marked: true, ..Commit::default() };
        Ok(self.commits().commit(commit, Deadline::after(within)).await?.version)
    }
}

/// # Watching
impl Database {
    /// Waits until a key has another value than was seen, and that value is committed. A value that
    /// changes and changes back may go by unseen. Answers what the key has then; none if nothing
    /// has changed in time.
    ///
    /// A watch survives epochs: it begins again at the new one's storages.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use plinth_client::{ClientError, Database, Key};
    /// # async fn example(database: Database) -> Result<(), ClientError> {
    /// let (key, within) = (Key::from("leader"), Duration::from_secs(30));
    /// let mut seen = database.get(&key, within).await?;
    /// while seen.value.is_some() {
    ///     seen = database.watch(&key, &seen, within).await?.unwrap_or(seen);
    /// }
    /// println!("there is no leader");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Refused`] where the cluster will never serve it. [`ClientError::Unavailable`] if the key could not
    /// be read during the last 10 s of the wait, so that it may have changed. A shorter wait does not detect that.
    pub async fn watch(
        &self,
        key: &Key,
        seen: &Read,
        within: Duration,
    ) -> Result<Option<Read>, ClientError> {
        let row = seen.value.clone().map(|value| Row::new(value, None));
        let seen = RowRead { version: seen.version, row };
        let next = self.watch_row(key, &seen, u32::MAX, within).await?;
        Ok(next.map(|RowRead { version, row }| Read { version, value: row.map(|row| row.value) }))
    }

    /// As [`Database::watch`], but returns the key's row. A value of more than `value_limit`
    /// bytes is left out. If that of `seen` is, any later write ends the watch; this needs a user's key.
    ///
    /// # Errors
    /// As [`Database::watch`].
    pub async fn watch_row(
        &self,
        key: &Key,
        seen: &RowRead,
        value_limit: u32,
        within: Duration,
    ) -> Result<Option<RowRead>, ClientError> {
        self.owners.watches.key.watch(key, seen, value_limit, within).await
    }

    /// The committed changes of ranges after a version, in order, once there are some. Where nothing changes within
    /// `wait` there are none in the answer, and its version says how far that is known. With no time to wait, what is
    /// there is answered at once. On a quiet cluster that version reaches the read version.
    ///
    /// It goes on across epochs, and may be asked of any storage: each keeps the changes of the last `history_ms` on disk.
    /// `after` may be older than that if the ranges have had no change that has expired. The changes of one version are in
    /// the order of their keys. A key has at most one, from its value before the transaction to its value after it. If the next
    /// transaction has left the ranges as they were, the answer may be empty before `wait` is over.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use plinth_client::{ClientError, Database, KeyRange};
    /// # async fn example(database: Database) -> Result<(), ClientError> {
    /// let (wait, within) = (Duration::from_secs(30), Duration::from_secs(5));
    /// let ranges = [KeyRange::of_prefix(&"jobs/".into())];
    /// let mut position = database.read_version(within).await?;
    /// loop {
    ///     let answer = database.changes(&ranges, position, wait, within).await?;
    ///     for change in answer.changes {
    ///         println!("{} = {:?}", change.key, change.value);
    ///     }
    ///     position = answer.version;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `history_gone` if no storage keeps all of the changes any more, or if `after` is
    /// newer than the cluster's latest version; also if the history lacks the keys or the previous values of the next
    /// transaction, as after a very large deletion; with `limit_exceeded` if that has replaced more than 256 MiB;
    /// [`ClientError::Unavailable`] where none that is current has answered within `within`, or if the one that may
    /// have the changes is down.
    pub async fn changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
        wait: Duration,
        within: Duration,
    ) -> Result<ChangesAnswer, ClientError> {
        let answer = self.row_changes(ranges, after, wait, within).await?;
        previous::complete(&self.reads().ranges, answer, within)
            .boxed()
            .await
            .map(ChangesAnswer::from)
    }

    /// As [`Database::changes`], with whole rows, for a caller that handles very large transactions itself. A change with
    /// `to` removes a whole range. A change with `is_previous_lost` lacks the row that [`Database::read_previous`] may supply.
    ///
    /// # Errors
    /// As [`Database::changes`], but none because of the size of a transaction.
    pub async fn row_changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
        wait: Duration,
        within: Duration,
    ) -> Result<RowChanges, ClientError> {
        self.recorded_changes(ranges, after, wait, within).await.map(RowChanges::net)
    }

    /// As [`Database::row_changes`], with each write that the storages have recorded. That suits a copy of the data, which
    /// applies whole versions. Only a key's last change in a version was ever readable.
    ///
    /// # Errors
    /// As [`Database::row_changes`].
    pub async fn recorded_changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
        wait: Duration,
        within: Duration,
    ) -> Result<RowChanges, ClientError> {
        self.owners.watches.feed.changes(ranges, after, wait, within, FeedOptions::default()).await
    }

    /// Adds the previous rows and values that some results of [`Database::row_changes`] lack. Values of more than `value_limit`
    /// bytes are left out, and a later call can add them. `within` limits each of the reads.
    ///
    /// # Errors
    /// As [`Database::rows_as_of`]. The changes before the one that failed are complete.
    pub async fn read_previous(
        &self,
        changes: &mut [RowChange],
        value_limit: u32,
        within: Duration,
    ) -> Result<(), ClientError> {
        previous::read(&self.reads().ranges, changes, value_limit, within).boxed().await
    }

    /// As [`Database::row_changes`], but returns early while a large deletion in the ranges is being applied, without changes
    /// and with `more` set.
    ///
    /// # Errors
    /// As [`Database::row_changes`].
    pub async fn prompt_row_changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
        wait: Duration,
        within: Duration,
    ) -> Result<RowChanges, ClientError> {
        let options = FeedOptions { is_prompt: true, ..FeedOptions::default() };
        let response =
            self.owners.watches.feed.changes(ranges, after, wait, within, options).await?;

        // A conditional write can read at this version. `after` itself is only the caller's claim.
        if response.version > after && !response.more {
            self.versions().learn_watched(response.version);
        }
        Ok(response.net())
    }

    /// As [`Database::prompt_row_changes`] without a wait. With a filter, the result may lack the changes that it omits, so
    /// their expiry is no error. Changes at the version after `after` may then also have lost their previous rows.
    ///
    /// # Errors
    /// As [`Database::row_changes`].
    pub async fn filtered_row_changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
        filter: Option<ChangeFilter>,
        within: Duration,
    ) -> Result<RowChanges, ClientError> {
        self.row_changes_towards(ranges, after, None, filter, within).await
    }

    /// As [`Database::filtered_row_changes`]. With a `goal`, which must be a committed version, a result without changes is
    /// only sure to reach that version instead of the latest. That saves the request for a read version.
    ///
    /// # Errors
    /// As [`Database::row_changes`].
    pub async fn row_changes_towards(
        &self,
        ranges: &[KeyRange],
        after: Version,
        goal: Option<Version>,
        filter: Option<ChangeFilter>,
        within: Duration,
    ) -> Result<RowChanges, ClientError> {
        let options = FeedOptions { is_prompt: true, filter, goal };
        let recorded =
            self.owners.watches.feed.changes(ranges, after, Duration::ZERO, within, options);
        recorded.await.map(RowChanges::net)
    }
}

/// # Leases
impl Database {
    /// Returns the leases with these ids at a recent version, in order. Unlike
    /// [`Transaction::lease`](crate::Transaction::lease), this returns `None` while a lease's keys are being removed.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn leases_at(
        &self,
        ids: &[LeaseId],
        version: Version,
        within: Duration,
    ) -> Result<Vec<Option<Lease>>, ClientError> {
        self.leases().records(ids, version, within).await
    }

    /// Returns the ids of the first leases in `ids` at a recent version. The list is empty only if there is none.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn lease_ids(
        &self,
        ids: RangeInclusive<LeaseId>,
        version: Version,
        within: Duration,
    ) -> Result<Vec<LeaseId>, ClientError> {
        self.leases().page_of_ids(ids, version, within).await
    }

    /// Returns the first `limit` open leases in `ids` at a recent version, or all if there are fewer.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn first_lease_ids(
        &self,
        ids: RangeInclusive<LeaseId>,
        limit: usize,
        version: Version,
        within: Duration,
    ) -> Result<Vec<LeaseId>, ClientError> {
        self.leases().first_ids(ids, limit, version, within).await
    }

    /// Builds the current lease clock from its rows at a recent version.
    #[must_use]
    pub fn lease_clock(&self, rows: &[(Key, Value)]) -> StoredClock {
        StoredClock::with_reading(rows, self.leases().expiry().reading())
    }

    /// Takes leases as their records have them at a recent version, and returns each with its last renewal. A record
    /// lacks the renewals that [`Transaction::renew_open_leases`](crate::Transaction::renew_open_leases) has batched.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn last_renewals(
        &self,
        leases: &[(LeaseId, Lease)],
        version: Version,
        within: Duration,
    ) -> Result<Vec<Lease>, ClientError> {
        let deadline = Deadline::after(within).at;
        plinth_expiry::leases::last_renewals(self, leases, version, deadline).boxed().await
    }

    /// Returns one lease with its last renewal, as [`Database::last_renewals`] does.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn last_renewal(
        &self,
        id: LeaseId,
        record: Lease,
        version: Version,
        within: Duration,
    ) -> Result<Lease, ClientError> {
        Ok(self.last_renewals(&[(id, record)], version, within).await?.pop().unwrap_or(record))
    }

    /// Returns the time until a lease is due, given its [last renewal](Database::last_renewal) and a recent version.
    /// In a gateway, the result is too high by up
    /// to a thousandth of the shortest TTL, within 0.4 to 5 s. Other programs see only the saved clock, which in an idle
    /// cluster is behind by up to 1/32 of the shortest TTL, and at most five minutes.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn lease_remaining(
        &self,
        lease: Lease,
        version: Version,
        within: Duration,
    ) -> Result<Duration, ClientError> {
        plinth_expiry::leases::remaining(
            self,
            self.leases().expiry().reading(),
            lease,
            version,
            Deadline::after(within).at,
        )
        .await
    }

    /// Returns the state of each lease at a recent version, or `None` for one that can no longer be used.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn lease_details(
        &self,
        ids: &[LeaseId],
        version: Version,
        within: Duration,
    ) -> Result<Vec<Option<LeaseDetails>>, ClientError> {
        let (reading, deadline) = (self.leases().expiry().reading(), Deadline::after(within).at);
        inspection::details(self, reading, ids, version, deadline).boxed().await
    }

    /// Returns the first keys of each of at most 256 leases, and whether it may have more. Keys of lost shards are left
    /// out. Pass the same `lost` to each call of a listing, so that only one waits for such a shard.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn first_keys_of_leases(
        &self,
        ids: &[LeaseId],
        lost: &mut Vec<KeyRange>,
        version: Version,
        within: Duration,
    ) -> Result<Vec<(Vec<Key>, bool)>, ClientError> {
        inspection::first_keys(self, ids, lost, version, Deadline::after(within).at).boxed().await
    }

    /// Returns the first keys of a range that have a lease at `version`. In a cluster with many leased keys this reads the
    /// headers of all keys in the range, and returns what it has found after about a second.
    ///
    /// # Errors
    /// [`ClientError::TooOld`] if the history no longer has the version. Otherwise as
    /// [`Transaction::get`](crate::Transaction::get).
    pub async fn leased_keys(
        &self,
        range: &KeyRange,
        version: Version,
        options: RangeOptions,
        within: Duration,
    ) -> Result<LeasedKeys, ClientError> {
        let deadline = Deadline::after(within);
        leased_keys::find(self.reads(), range, version, options, deadline).boxed().await
    }

    /// Ends a lease before its time, and returns once its keys are removed. Returns false if the lease and its keys
    /// were gone already, or if a concurrent expiry or revocation came first.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `deadline_exceeded` if the lease has ended but some keys remain after `within`.
    /// The gateways then remove them, and another call waits for that. Otherwise as [`Database::run`].
    pub async fn revoke_lease(&self, id: LeaseId, within: Duration) -> Result<bool, ClientError> {
        revocation::revoke_lease(self, id, within).await
    }

    /// Saves the lease clock if the cluster is idle. A process that runs [`expire_leases`](crate::expire_leases) calls this
    /// before it exits.
    pub async fn save_lease_clock_before_exit(&self) {
        self.leases().expiry().save_before_exit().await;
    }
}
