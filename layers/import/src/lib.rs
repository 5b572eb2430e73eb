//! Stores the keys of an etcd with their own revisions and leases.
//!
//! Such rows are restored rather than written: they have no history, so watchers and backups do not see them. They are
//! therefore accepted only between the beginning of an import, which needs an empty cluster, and its end. One row
//! records that state. Every commit of an import conflicts with it, so a delayed batch cannot overwrite later writes.
//!
//! A *fence* in the configuration refuses all other requests meanwhile. The row and the configuration cannot change
//! together, so the row names its fence, and the pair has these [`Phase`]s:
//!
//! | phase | the row | the cluster's keys | a new import, or `--abandon` |
//! |---|---|---|---|
//! | `Unfenced` | any | users' | keeps them |
//! | `Raised` | names another fence, or none | users', if one wrote just in time | keeps them |
//! | `Filling` | names the fence, and is unfinished | the import's | deletes them |
//! | `Closed` | names the fence, and is finished | complete | keeps them, and lifts the fence |
//!
//! A fence is lifted only when it is closed, and no import begins behind a closed one. So a late order to lift a fence
//! cannot expose a later import. An import that replaces an interrupted one takes its fence over without a gap.
//!
//! A manual recovery can lose the fence, and an import that release 0.3.0 began has none. An import that
//! has lost its fence fails, because clients may have read or written its keys. For the same reason the fence is not raised
//! again. Status reports such an import until the operator has deleted its keys, or has chosen to keep them.
//!
//! The import of one prefix has the same phases, and "the cluster's keys" are then those with the prefix. It differs in these:
//!
//! - Its keys are ordinary writes with new revisions, so a backup and a standby may be running. They keep the revisions that
//!   created them, by which the queues of locks and elections are ordered.
//! - Its fence covers only the prefix, and no lease. It takes no recovery unless etcd's revision is too high.
//! - When it ends, only the prefix's earlier history becomes unreadable.
//! - Only an import of the same prefix takes it over.
//!
//! # Watches that have missed nothing
//!
//! Whoever moves a whole etcd into the cluster can let its quiet watches continue, in three steps. [`etcd_history`] has the rules.
//!
//! 1. Before the cluster's version is raised, keep the result of [`etcd_history::own_revisions`].
//! 2. Start an [`EtcdChanges`] at a revision, and [add](EtcdChanges::add) every later event of etcd, up to the revision that the
//!    cluster has. Its size is bounded, and it can be stored as JSON meanwhile. After a gap in the events, start it anew.
//! 3. Commit [`EtcdHistory::store`](etcd_history::EtcdHistory::store) before the fence is lifted, as [`Importer::finish`] does. If leases could expire behind
//!    the fence, call [`add_expired_keys`](etcd_history::EtcdHistory::add_expired_keys) first.
//!
//! # Modules, keys and findings
//!
//! | module | job |
//! |---|---|
//! | the crate's root | the steps of an import: [`Imports`] and [`Importer`] |
//! | [`row`] | the row that describes the latest import |
//! | [`accounts`] | decides how etcd's users and roles join the cluster's |
//! | `tenant` | the checks and rows that only the import of a prefix needs |
//! | `refusals` | the limits of a request, and the refusals that the steps share |
//!
//! | key below `\xff/` | value |
//! |---|---|
//! | `etcd/import` | the row |
//! | `etcd/import/batch` | none: batches clear it, so that the import's other steps conflict with them |
//! | `etcd/import/lease/` | marks the leases that the import of a prefix has granted |
//! | `etcd/compacted` | the oldest usable revision, which the end of a whole import raises |
//! | `backup/changed/etcd` | the summary of etcd's last changes |
//! | `idempotency/undo/` | the steps that reverse the unfinished import of a prefix |
//!
//! This layer has no job: `plinth import` or the job of `plinth_follow` drives every step. `plinth_status` raises and lifts the
//! fence, and derives the findings `import_unfinished` and `import_unfenced` from the row.
//!
//! # A batch of keys
//!
//! 1. The route admits a caller who may write all keys, and calls [`Imports::importer`].
//! 2. [`Importer::write`] reads the row, and refuses the batch unless the row names this import.
//! 3. One commit stores the keys and leases. It conflicts if the row has changed since the read. Batches that have only
//!    keys of a whole etcd do not write the row, so they do not conflict with each other.

pub mod accounts;
mod refusals;
pub mod row;
mod tenant;

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::try_join_all;
use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::import::{
    BATCH_LIMIT, BeginImport, EtcdChanges, ImportedKey, ImportedLease, check_tenant_key,
};
use plinth_client::{Database, Lease, LeaseId, RawCommit, check_imported_key};
use plinth_data::engine::Scoped;
use plinth_data::errors::invalid;
use plinth_data::etcd_history;
use plinth_data::lease_ids::stored_lease_id;
use plinth_service::Failure;
use plinth_system_config::backup::Import;
use plinth_types::{Key, KeyRange, Mutation, Row, Value, Version};
use tokio::time::{Instant, sleep, timeout};

pub use self::refusals::{check_prefix, version_floor};
use self::refusals::{fence_lost, refused};
use self::row::{ImportRow, delete_command, imported_keys};
use self::tenant::{CONCURRENT_REVOCATIONS, Marks};

const ID_LIMIT: usize = 64;
const VERSION_POLL: Duration = Duration::from_millis(50);
/// How long a status call waits for the state, whose shard may be unavailable.
const STATE_PATIENCE: Duration = Duration::from_secs(1);

/// How the fence relates to the row. The module's table describes each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// No import's fence is up.
    Unfenced,
    /// A fence is up, but no import has begun behind it.
    Raised,
    /// An import is writing behind the fence.
    Filling,
    /// The import has ended, and its fence is yet to be lifted.
    Closed,
}

/// The row at a version, and the fence that was up afterwards. A commit that is based on it conflicts if the row changes.
pub struct Position {
    /// The version at which the row was read.
    pub version: Version,
    /// The id of the fence, if one was up.
    pub fence: Option<String>,
    /// Present if the fence covers only this prefix.
    fenced_prefix: Option<Key>,
    state: Option<ImportRow>,
}

impl Position {
    /// Returns how the fence relates to the row.
    pub fn phase(&self) -> Phase {
        match self.state.as_ref().filter(|state| state.fence == self.fence) {
            _ if self.fence.is_none() => Phase::Unfenced,
            None => Phase::Raised,
            Some(ImportRow { is_finished: false, .. }) => Phase::Filling,
            Some(ImportRow { is_finished: true, .. }) => Phase::Closed,
        }
    }

    /// Returns the id of the latest import, if it is unfinished.
    pub fn unfinished(&self) -> Option<&str> {
        self.state.as_ref().filter(|state| !state.is_finished).map(|state| state.id.as_str())
    }

    /// Returns the version before which a closed fence leaves no history. An unused one must not cost users theirs.
    pub fn completed(&self) -> Version {
        match &self.state {
            Some(ImportRow { is_unused: true, .. }) => Version::ZERO,
            Some(ImportRow { history_start: Some(start), .. }) => *start,
            _ => self.version,
        }
    }

    /// Returns the prefix of the fence, or else that of an unfinished import.
    pub fn prefix(&self) -> Option<&Key> {
        match &self.state {
            Some(state) if self.fence.is_none() && !state.is_finished => state.prefix.as_ref(),
            _ => self.fenced_prefix.as_ref(),
        }
    }

    /// Returns `state` as the row that closes the fence.
    fn closed(&self, state: ImportRow) -> ImportRow {
        let prefix = self.prefix().cloned();
        let history_start = prefix.is_some().then_some(self.version);
        ImportRow { is_finished: true, fence: self.fence.clone(), prefix, history_start, ..state }
    }
}

/// A gateway's access to imports. They write rows that no grant or quota covers, and that a fence
/// refuses to all others, so they do not go through `plinth_data`.
pub struct Imports {
    database: Database,
}

impl Imports {
    /// Takes the gateway's client. Starts no task.
    pub fn new(database: Database) -> Imports {
        // The revocation of a leftover lease is an ordinary transaction.
        Imports { database: database.obeying_fences() }
    }

    fn steps<'a>(&'a self, scoped: &'a Scoped<'a>) -> Importer<'a> {
        Importer { database: &self.database, scoped, id: "", prefix: None }
    }

    /// Returns the steps of the import with this name. The routes admit only administrators.
    pub async fn importer<'a>(
        &'a self,
        scoped: &'a Scoped<'a>,
        id: &'a str,
    ) -> Result<Importer<'a>, Failure> {
        if !(1..=ID_LIMIT).contains(&id.len()) {
            return Err(invalid("id", format!("must have 1 to {ID_LIMIT} bytes")));
        }
        Ok(Importer { id, ..self.abandoner(scoped).await? })
    }

    /// Returns the steps for a caller that has no import of its own.
    pub async fn abandoner<'a>(&'a self, scoped: &'a Scoped<'a>) -> Result<Importer<'a>, Failure> {
        // `may_import` does not pass the fence of a prefix, which the principal cannot tell from
        // that of a restore.
        if self.is_prefix_fenced() {
            scoped.principal().require_root()?;
        } else {
            scoped.principal().may_import()?;
        }
        let importer = self.steps(scoped);

        // The steps need the topology, and a version is returned only once that is known.
        importer.version().await?;
        Ok(importer)
    }

    /// Returns true if this gateway knows of the fence of a prefix's import.
    pub fn is_prefix_fenced(&self) -> bool {
        self.database.topology().is_some_and(|now| now.backups().prefix_import().is_some())
    }

    /// Returns true if the import of a whole etcd is known to be unfinished at `version`. A failed
    /// read counts as false.
    pub async fn is_whole_unfinished(&self, scoped: &Scoped<'_>, version: Version) -> bool {
        let read = self.unfinished(scoped, version);
        scoped.principal().check_no_import().is_err()
            || matches!(
                timeout(STATE_PATIENCE, read).await,
                Ok(Ok(Some(ImportRow { prefix: None, .. })))
            )
    }

    /// Returns the latest import if it is unfinished at a recent version.
    pub async fn unfinished(
        &self,
        scoped: &Scoped<'_>,
        version: Version,
    ) -> Result<Option<ImportRow>, Failure> {
        let state = self.steps(scoped).state(version).await?;
        Ok(state.filter(|state| !state.is_finished))
    }
}

/// The steps of one import. Each returns the cluster's version, and may be repeated.
pub struct Importer<'a> {
    database: &'a Database,
    scoped: &'a Scoped<'a>,
    id: &'a str,
    /// The prefix that is checked, discarded or begun, or `None` for all keys. Later steps take it from the row.
    pub prefix: Option<Key>,
}

impl Importer<'_> {
    fn marks(&self) -> Marks<'_> {
        Marks { database: self.database, within: self.scoped.deadline() }
    }

    /// Returns the latest committed version.
    pub async fn version(&self) -> Result<Version, Failure> {
        self.database.read_version(self.scoped.deadline()).await.map_err(failed)
    }

    /// Waits for the recovery that raises the cluster's version above `floor`.
    pub async fn wait_for_version(&self, floor: Version) -> Result<(), Failure> {
        let began = Instant::now();
        while self.version().await? <= floor {
            if began.elapsed() > self.scoped.deadline() {
                let detail = format!("the cluster's version is not yet above {floor}");
                return Err(Failure::new(ErrorCode::NotReady, detail));
            }
            sleep(VERSION_POLL).await;
        }
        Ok(())
    }

    /// Refuses a continuous backup, unless the import has a prefix.
    fn check_backup(&self, prefix: Option<&Key>) -> Result<(), Failure> {
        let topology = self.database.topology();
        if prefix.is_none() && topology.is_some_and(|now| now.backups().continuous.is_some()) {
            return Err(refused(
                "the continuous backup would miss the imported keys; run `plinth backup stop`, and start it again \
                 after the import",
            ));
        }
        Ok(())
    }

    /// Reads the row, and then awaits the current fence.
    pub async fn position(
        &self,
        fence: impl Future<Output = Result<Option<Import>, Failure>>,
    ) -> Result<Position, Failure> {
        let version = self.version().await?;
        let state = self.state(version).await?;
        let fence = fence.await?;
        let name = fence.as_ref().map(|import| import.id().to_owned());
        let fenced_prefix = fence.and_then(|import| import.prefix);
        Ok(Position { version, state, fence: name, fenced_prefix })
    }

    /// Refuses to touch an unfinished import of other keys.
    fn check_scope(&self, position: &Position) -> Result<(), Failure> {
        if position.fence.is_some() && position.state.as_ref().is_some_and(|it| it.is_followed) {
            return Err(refused(
                "the cluster follows an etcd; end that with `plinth follow --stop`",
            ));
        }

        let is_busy = position.fence.is_some() || position.unfinished().is_some();
        if !is_busy || position.prefix() == self.prefix.as_ref() {
            return Ok(());
        }

        let keys = match position.prefix() {
            Some(prefix) => format!("the prefix '{prefix}'"),
            None => "a whole etcd".to_owned(),
        };
        Err(refused(&format!(
            "the import of {keys} has not finished; wait for it, run it again, or remove its keys with `plinth import --abandon`"
        )))
    }

    /// Checks that an import could begin. A refusal has one line for each obstacle.
    pub async fn check(&self, position: &Position, request: &BeginImport) -> Result<(), Failure> {
        self.check_scope(position)?;
        if self.prefix.is_some() {
            self.marks().check(position.version, request.revision, &request.leases).await?;
        }

        let keys = match position.phase() {
            Phase::Filling => Ok(()),
            _ => self.check_empty(position).await,
        };
        match (self.check_backup(self.prefix.as_ref()), keys) {
            (Err(backup), Err(keys)) if keys.0.code == ErrorCode::Unsatisfiable => {
                Err(refused(&format!("{}\n{}", backup.0.detail, keys.0.detail)))
            }
            (backup, keys) => backup.and(keys),
        }
    }

    /// Returns true if any key that the import covers exists at a recent version.
    pub async fn has_keys(&self, version: Version) -> Result<bool, Failure> {
        let mut rest = Some(imported_keys(self.prefix.as_ref()));
        while let Some(range) = rest {
            let page = self.database.scan(&range, version, 1, self.scoped.deadline()).await;
            let page = page.map_err(failed)?;
            if !page.rows.is_empty() {
                return Ok(true);
            }
            rest = page.rest;
        }
        Ok(false)
    }

    async fn check_empty(&self, position: &Position) -> Result<(), Failure> {
        if !self.has_keys(position.version).await? {
            return Ok(());
        }
        let prefix = self.prefix.as_ref();
        let detail = match (position.phase(), position.unfinished(), prefix) {
            (Phase::Filling, ..) => "another import has begun meanwhile".to_owned(),
            (_, Some(_), _) => format!(
                "the cluster has keys, and an earlier import has not finished; clients may have written since, so if the \
                 keys are only that import's, remove them with `{}`",
                delete_command(prefix)
            ),
            (_, None, Some(prefix)) => {
                format!("the cluster already has keys with the prefix '{prefix}', which must be empty")
            }
            (_, None, None) => {
                "the cluster already has keys; import etcd into an empty cluster, or one tenant with --prefix".to_owned()
            }
        };
        Err(refused(&detail))
    }

    /// Removes whatever an earlier import has left. Fails if the cluster has keys that may be users'.
    pub async fn discard(&self, position: &Position) -> Result<(), Failure> {
        self.check_scope(position)?;
        if position.phase() == Phase::Filling {
            // The new row refuses the further batches of that import, if it is still running.
            let state = ImportRow {
                fence: position.fence.clone(),
                prefix: self.prefix.clone(),
                own_revisions: position.state.as_ref().and_then(|it| it.own_revisions.clone()),
                ..ImportRow::default()
            };
            let mut commit = RawCommit::default();
            commit.mutations.push(Mutation::ClearRange(imported_keys(self.prefix.as_ref())));
            self.commit(position.version, commit, &state).await?;
            return self.revoke_leftover_leases(Some(state.id)).await;
        }

        self.check_empty(position).await?;
        self.revoke_leftover_leases(position.state.as_ref().map(|state| state.id.clone())).await
    }

    /// Returns the revisions that the cluster has reported as its own. It reports none behind the fence of an earlier import.
    pub async fn own_revisions(
        &self,
        position: &Position,
    ) -> Result<RangeInclusive<Version>, Failure> {
        if position.phase() == Phase::Filling
            && let Some(ImportRow { own_revisions: Some(revisions), .. }) = &position.state
        {
            return Ok(revisions.clone());
        }
        etcd_history::own_revisions(self.database, self.scoped.deadline()).await.map_err(failed)
    }

    /// Begins the import in an empty cluster, whose version must be above `revision` already. `fence` is the one that the
    /// caller has raised or taken over.
    pub async fn begin(
        &self,
        position: &Position,
        fence: &str,
        revision: Version,
        own_revisions: RangeInclusive<Version>,
    ) -> Result<Version, Failure> {
        let is_closed =
            |state: &ImportRow| state.is_finished && state.fence.as_deref() == Some(fence);
        if position.phase() == Phase::Closed || position.state.as_ref().is_some_and(is_closed) {
            return Err(refused("the import was abandoned before it began"));
        }
        if position.fence.is_none() {
            return Err(fence_lost(self.prefix.as_ref()));
        }
        // Otherwise a later write could give a key a lower revision than it has.
        debug_assert!(position.version > revision, "the version is not above {revision}");

        let mut commit = RawCommit::default();
        if let Some(prefix) = &self.prefix {
            let cluster = self.scoped.topology().await?.live.recorded.config.cluster_id;
            commit.mutations = tenant::opening(cluster, prefix, position.version)?;
        }
        let state = ImportRow {
            id: self.id.to_owned(),
            revision,
            fence: position.fence.clone(),
            prefix: self.prefix.clone(),
            own_revisions: Some(own_revisions),
            ..ImportRow::default()
        };
        self.commit_if_empty(position, commit, &state).await
    }

    /// Fails if this import is unfinished, and the fence behind which it began is gone.
    pub fn check_fence(&self, position: &Position) -> Result<(), Failure> {
        let own = position.state.as_ref().filter(|state| state.id == self.id && !state.is_finished);
        match own {
            Some(state) if state.fence.is_some() && state.fence != position.fence => {
                Err(fence_lost(state.prefix.as_ref()))
            }
            _ => Ok(()),
        }
    }

    /// Closes the fence of a cluster whose import was discarded.
    pub async fn close_empty(&self, position: &Position) -> Result<(), Failure> {
        let state = position.closed(ImportRow::default());
        self.commit_if_empty(position, RawCommit::default(), &state).await.map(drop)
    }

    /// Closes a fence behind which no import has begun.
    pub async fn close_unused(&self, position: &Position) -> Result<(), Failure> {
        debug_assert_eq!(position.phase(), Phase::Raised);
        let state = position.closed(ImportRow { is_unused: true, ..ImportRow::default() });
        self.commit(position.version, RawCommit::default(), &state).await.map(drop)
    }

    /// Ends an import that has lost its fence, and leaves its keys as they are.
    pub async fn close_unfenced(&self, position: &Position) -> Result<(), Failure> {
        if position.fence.is_some() {
            return Err(refused(
                "the import still has its fence, so no client has seen its keys; run it again, or abandon it without \
                 keeping them",
            ));
        }
        if position.unfinished().is_none() {
            return Ok(());
        }

        let state = position.closed(ImportRow::default());
        self.commit(position.version, RawCommit::default(), &state).await.map(drop)
    }

    async fn commit_if_empty(
        &self,
        position: &Position,
        mut commit: RawCommit,
        state: &ImportRow,
    ) -> Result<Version, Failure> {
        self.check_scope(position)?;
        self.check_empty(position).await?;
        commit.reads.push(imported_keys(self.prefix.as_ref()));
        self.commit(position.version, commit, state).await
    }

    /// Revokes the etcd leases without an owner, which have no keys in an empty cluster. One that an earlier import has
    /// left could otherwise expire during this one, and remove the keys that were just imported under its id. `first_id` is
    /// the id in the row when the cluster was empty. Beside other keys, only the leases that such an import has marked are revoked.
    async fn revoke_leftover_leases(&self, first_id: Option<String>) -> Result<(), Failure> {
        let (database, within) = (self.database, self.scoped.deadline());
        let unfinished =
            || Failure::new(ErrorCode::NotReady, "earlier leases are still being revoked");
        // Ids are ordered as unsigned numbers.
        let (began, all) = (Instant::now(), stored_lease_id(None, 0)..=stored_lease_id(None, -1));
        loop {
            let version = self.version().await?;
            let (ids, foreign) = if self.prefix.is_some() {
                let ids = self.marks().marked_leases(version).await?;
                let foreign = self.marks().foreign_leases(version, &ids).await?;
                (ids, foreign)
            } else {
                (
                    database.lease_ids(all.clone(), version, within).await.map_err(failed)?,
                    Vec::new(),
                )
            };

            // If this request is late, the leases may be those of an import that has begun meanwhile.
            if ids.is_empty() || self.state(version).await?.map(|state| state.id) != first_id {
                return Ok(());
            }
            let own: Vec<LeaseId> =
                ids.iter().copied().filter(|id| !foreign.contains(id)).collect();
            for ids in own.chunks(CONCURRENT_REVOCATIONS) {
                if began.elapsed() > within {
                    return Err(unfinished());
                }
                let revocations = ids.iter().map(|id| database.revoke_lease(*id, within));
                try_join_all(revocations).await.map_err(|error| match failed(error) {
                    failure if failure.0.code == ErrorCode::DeadlineExceeded => unfinished(),
                    failure => failure,
                })?;
            }
            if self.prefix.is_some() {
                self.marks().unmark(version, &ids).await?;
            }
        }
    }

    /// Stores one batch of keys and leases, and returns the version of its commit.
    pub async fn write(
        &self,
        keys: &[ImportedKey],
        leases: &[ImportedLease],
    ) -> Result<Version, Failure> {
        if keys.len() + leases.len() > BATCH_LIMIT {
            let detail = format!("a batch has at most {BATCH_LIMIT} keys and leases");
            return Err(Failure::new(ErrorCode::LimitExceeded, detail));
        }
        let version = self.version().await?;
        let mut state = self.own_state(self.state(version).await?)?;
        self.check_backup(state.prefix.as_ref())?;
        if state.is_finished {
            return Err(refused("the import has finished, and takes no more batches"));
        }

        let mut commit = RawCommit::default();
        for key in keys {
            add_key(&mut commit, key, &state)?;
        }

        if leases.is_empty() && state.prefix.is_none() {
            ImportRow::guard_batch(&mut commit);
            let committed = self.database.commit_rows(version, commit, self.scoped.deadline());
            return committed.await.map_err(failed);
        }

        // etcd's leases have no owner, so whoever held one can go on renewing it.
        let ids: Vec<LeaseId> =
            leases.iter().map(|lease| stored_lease_id(None, lease.id)).collect();
        if state.prefix.is_some() {
            self.marks().check_leases(version, &ids).await?;
        }
        let records: Vec<Key> = ids.iter().copied().map(Lease::record_key).collect();
        let stored = self.database.get_many_raw(&records, version, self.scoped.deadline()).await;
        for ((id, lease), stored) in ids.into_iter().zip(leases).zip(stored.map_err(failed)?) {
            // A repeated batch finds its leases granted.
            if stored.is_none() {
                commit.resume_lease(id, lease.ttl, lease.remaining);
                if state.prefix.is_some() {
                    tenant::mark(&mut commit, id);
                }
            }
        }
        commit.reads.extend(records.iter().map(KeyRange::single));
        if !leases.is_empty() {
            state.leases_since.get_or_insert(version);
        }
        let version = self.commit(version, commit, &state).await?;
        if !leases.is_empty() {
            self.scoped.expiry().granted();
        }
        Ok(version)
    }

    /// Fails unless this is the latest import, and may finish above `revision`.
    pub async fn check_latest(&self, revision: Version) -> Result<(), Failure> {
        let version = self.version().await?;
        let state = self.own_state(self.state(version).await?)?;
        if state.prefix.is_some() {
            tenant::check_era(version, revision)?;
        }
        if state.is_finished { Ok(()) } else { self.check_backup(state.prefix.as_ref()) }
    }

    /// Ends the import, closes its fence, and compacts all earlier revisions: the cluster has neither etcd's history nor the
    /// import's. The history of a prefix is cut off when its fence is lifted instead.
    pub async fn finish(
        &self,
        position: &Position,
        changes: Option<EtcdChanges>,
    ) -> Result<(), Failure> {
        let state = self.own_state(position.state.clone())?;
        if state.is_finished {
            return Ok(());
        }
        self.check_fence(position)?;

        let mut commit = RawCommit::default();
        let mut closed = position.closed(state);
        if closed.prefix.is_none() {
            let mut history = changes.and_then(|changes| closed.history(changes, position.version));
            if let (Some(history), Some(since)) = (&mut history, closed.leases_since) {
                let within = self.scoped.deadline();
                history.add_expired_keys(self.database, since, within).await.map_err(failed)?;
            }
            closed = closed.finish(&mut commit, position.version, history);
        }
        self.commit(position.version, commit, &closed).await.map(drop)
    }

    async fn state(&self, version: Version) -> Result<Option<ImportRow>, Failure> {
        ImportRow::read(self.database, version, self.scoped.deadline()).await.map_err(failed)
    }

    fn own_state(&self, state: Option<ImportRow>) -> Result<ImportRow, Failure> {
        let gone = "this import has not begun, was abandoned, or another has begun since";
        state.filter(|state| state.id == self.id).ok_or_else(|| refused(gone))
    }

    /// Commits together with the state, which must have been read at `version`. Conflicts with every batch since.
    async fn commit(
        &self,
        version: Version,
        mut commit: RawCommit,
        state: &ImportRow,
    ) -> Result<Version, Failure> {
        if state.is_finished && state.prefix.is_some() {
            self.marks().close(version, &mut commit).await?;
        }

        state.store(&mut commit);
        self.database.commit_rows(version, commit, self.scoped.deadline()).await.map_err(failed)
    }
}

/// Returns the row that has a key's value, revisions and lease.
#[must_use]
pub fn stored_row(imported: &ImportedKey) -> Row {
    let ImportedKey { ref value, created, changed, count, lease, .. } = *imported;
    let lease = (lease != 0).then(|| stored_lease_id(None, lease));
    Row { created: Some(created), count, lease, ..Row::new(value.clone(), Some(changed)) }
}

/// The commit proxy admits some system keys, and takes a restored header as it is, so the key is checked here.
fn add_key(
    commit: &mut RawCommit,
    imported: &ImportedKey,
    state: &ImportRow,
) -> Result<(), Failure> {
    check_imported_key(imported, state.revision).map_err(|fault| invalid("keys", fault))?;

    let (key, row) = (imported.key.clone(), stored_row(imported));
    match &state.prefix {
        None => commit.restore_row(key, row),
        Some(prefix) if key.as_bytes().starts_with(prefix.as_bytes()) => {
            check_tenant_key(prefix, &key).map_err(|fault| invalid("keys", fault))?;

            // A write keeps the header of the row that it replaces, and backups record its result. No read sees the row
            // without a value: it never outlasts the commit, and the prefix's history begins after the import.
            let header = Row { value: Value::default(), lease: None, ..row };
            commit.mutations.push(Mutation::restore(key.clone(), header));
            commit.set(key, row.value, row.lease);
        }
        Some(prefix) => {
            return Err(invalid("keys", format!("every key must have the prefix '{prefix}'")));
        }
    }
    Ok(())
}
