//! Stores the keys of an etcd with their own revisions and leases.
//!
//! Such rows are restored rather than written: they have no history, so watchers and backups do not see them. They are
//! therefore accepted only between the beginning of an import, which needs an empty cluster, and its end. One row
//! records that state. Every commit of an import conflicts with it, so a delayed batch cannot overwrite later writes.

use std::time::Duration;

use futures::future::try_join_all;
use plinth_api::ErrorCode;
use plinth_api::import::{BATCH_LIMIT, ImportedKey, ImportedLease, REVISION_LIMIT};
use plinth_client::{LEASED_KEY_LIMIT, Lease, RawCommit};
use plinth_service::Failure;
use plinth_system_config::{Feature, Permission};
use plinth_types::{COMPACTED_KEY, Key, KeyRange, Mutation, Row, Value, Version};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::engine::Scoped;
use super::lease_ids::stored_lease_id;
use crate::errors::{failed, invalid};

const STATE_KEY: &[u8] = b"\xff/etcd/import";
const ID_LIMIT: usize = 64;
/// The revisions that etcd may still reach after the import without meeting the cluster's.
const REVISION_MARGIN: u64 = 10_000_000;
const CONCURRENT_REVOCATIONS: usize = 100;
const VERSION_POLL: Duration = Duration::from_millis(50);
/// How long a status call waits for the state, whose shard may be unavailable.
const STATE_PATIENCE: Duration = Duration::from_secs(1);

/// The latest import.
#[derive(Debug, Serialize, Deserialize)]
struct State {
    id: String,
    /// No imported key is newer.
    revision: Version,
    is_finished: bool,
}

/// Returns the version that the cluster must exceed to continue an etcd at `revision`.
pub(crate) fn version_floor(revision: Version) -> Result<Version, Failure> {
    let limit = REVISION_LIMIT.minus(REVISION_MARGIN);
    if revision > limit {
        return Err(invalid("revision", format!("must be at most {limit}, but is {revision}")));
    }
    Ok(revision.plus(REVISION_MARGIN))
}

fn refused(detail: &str) -> Failure {
    Failure::new(ErrorCode::Unsatisfiable, detail)
}

/// Returns the steps of the import with this name. The routes admit only administrators.
pub(crate) async fn importer<'a>(
    scoped: &'a Scoped<'a>,
    id: &'a str,
) -> Result<Importer<'a>, Failure> {
    let importer = unchecked_importer(scoped, id).await?;
    importer.check_backup_is_off()?;
    Ok(importer)
}

/// Checks that an import could begin, and returns the cluster's version. A refusal has one line for each obstacle.
pub(crate) async fn check_import(scoped: &Scoped<'_>, id: &str) -> Result<Version, Failure> {
    let importer = unchecked_importer(scoped, id).await?;
    match (importer.check_backup_is_off(), importer.check_empty().await) {
        (Err(backup), Err(keys)) if keys.0.code == ErrorCode::Unsatisfiable => {
            Err(refused(&format!("{}\n{}", backup.0.detail, keys.0.detail)))
        }
        (backup, keys) => backup.and(keys),
    }
}

/// Returns true if the latest import is known to be unfinished at `version`. A failed read counts as false.
pub(crate) async fn has_unfinished_import(scoped: &Scoped<'_>, version: Version) -> bool {
    matches!(timeout(STATE_PATIENCE, unfinished_import(scoped, version)).await, Ok(Ok(Some(_))))
}

/// Returns the id of the latest import if it is unfinished at a recent version.
pub(crate) async fn unfinished_import(
    scoped: &Scoped<'_>,
    version: Version,
) -> Result<Option<String>, Failure> {
    let state = Importer { scoped, id: "" }.state(version).await?;
    Ok(state.filter(|state| !state.is_finished).map(|state| state.id))
}

async fn unchecked_importer<'a>(
    scoped: &'a Scoped<'a>,
    id: &'a str,
) -> Result<Importer<'a>, Failure> {
    if !(1..=ID_LIMIT).contains(&id.len()) {
        return Err(invalid("id", format!("must have 1 to {ID_LIMIT} bytes")));
    }
    scoped.principal().may(Permission::Write, &KeyRange::user_keys())?;
    let importer = Importer { scoped, id };
    // A version is returned only once the topology is known.
    importer.version().await?;
    scoped.database().require(Feature::RowFields).map_err(failed)?;
    Ok(importer)
}

/// The steps of one import. Each returns the cluster's version, and may be repeated.
pub(crate) struct Importer<'a> {
    scoped: &'a Scoped<'a>,
    id: &'a str,
}

impl Importer<'_> {
    pub(crate) async fn version(&self) -> Result<Version, Failure> {
        self.scoped.database().read_version(self.scoped.deadline()).await.map_err(failed)
    }

    /// Waits for the recovery that raises the cluster's version above `floor`.
    pub(crate) async fn wait_for_version(&self, floor: Version) -> Result<(), Failure> {
        let began = Instant::now();
        while self.version().await? <= floor {
            if began.elapsed() > self.scoped.deadline() {
                let detail = format!("the cluster's version is not yet above {floor}; retry");
                return Err(Failure::new(ErrorCode::NotReady, detail));
            }
            sleep(VERSION_POLL).await;
        }
        Ok(())
    }

    fn check_backup_is_off(&self) -> Result<(), Failure> {
        if self.scoped.database().topology().is_some_and(|now| now.backups().continuous.is_some()) {
            return Err(refused(
                "the continuous backup would miss the imported keys; run `plinth backup stop`, and start it again \
                 after the import",
            ));
        }
        Ok(())
    }

    /// Fails if the cluster has keys.
    async fn check_empty(&self) -> Result<Version, Failure> {
        let (version, mut rest) = (self.version().await?, Some(KeyRange::user_keys()));
        while let Some(range) = rest {
            let page =
                self.scoped.database().scan(&range, version, 1, self.scoped.deadline()).await;
            let page = page.map_err(failed)?;
            if !page.rows.is_empty() {
                return Err(refused(match self.state(version).await? {
                    Some(State { is_finished: false, .. }) => {
                        "the cluster has keys, and an earlier import has not finished; if they are only that import's, \
                         remove them with `plinth delete --prefix ''`"
                    }
                    _ => "the cluster already has keys; import etcd into an empty cluster",
                }));
            }
            rest = page.rest;
        }
        Ok(version)
    }

    /// Begins the import. The cluster's version must be above `revision` already.
    pub(crate) async fn begin(&self, revision: Version) -> Result<Version, Failure> {
        self.check_empty().await?;
        self.revoke_leftover_leases().await?;
        let version = self.check_empty().await?;
        // Otherwise a later write could give a key a lower revision than it has.
        debug_assert!(version > revision, "version {version} is not above revision {revision}");
        let mut commit = RawCommit::default();
        commit.reads.push(KeyRange::user_keys());
        self.commit(
            version,
            commit,
            &State { id: self.id.to_owned(), revision, is_finished: false },
        )
        .await
    }

    /// Revokes the etcd leases without an owner, which have no keys in an empty cluster. One that an earlier import has
    /// left could otherwise expire during this one, and remove the keys that were just imported under its id.
    async fn revoke_leftover_leases(&self) -> Result<(), Failure> {
        let (database, within) = (self.scoped.database(), self.scoped.deadline());
        let unfinished =
            || Failure::new(ErrorCode::NotReady, "earlier leases are still being revoked; retry");
        // Ids are ordered as unsigned numbers.
        let (began, all) = (Instant::now(), stored_lease_id(None, 0)..=stored_lease_id(None, -1));
        loop {
            let ids = database.lease_ids(all.clone(), self.version().await?, within).await;
            let ids = ids.map_err(failed)?;
            if ids.is_empty() {
                return Ok(());
            }
            for ids in ids.chunks(CONCURRENT_REVOCATIONS) {
                if began.elapsed() > within {
                    return Err(unfinished());
                }
                let revocations = ids.iter().map(|id| database.revoke_lease(*id, within));
                try_join_all(revocations).await.map_err(|error| match failed(error) {
                    failure if failure.0.code == ErrorCode::DeadlineExceeded => unfinished(),
                    failure => failure,
                })?;
            }
        }
    }

    pub(crate) async fn write(
        &self,
        keys: &[ImportedKey],
        leases: &[ImportedLease],
    ) -> Result<Version, Failure> {
        if keys.len() + leases.len() > BATCH_LIMIT {
            let detail = format!("a batch has at most {BATCH_LIMIT} keys and leases");
            return Err(Failure::new(ErrorCode::LimitExceeded, detail));
        }
        let version = self.version().await?;
        let state = self.own_state(version).await?;
        if state.is_finished {
            return Err(refused("the import has finished, and takes no more batches"));
        }
        let mut commit = RawCommit::default();
        for key in keys {
            commit.restore_row(key.key.clone(), row(key, state.revision)?);
        }
        // etcd's leases have no owner, so whoever held one can go on renewing it.
        let ids = leases.iter().map(|lease| stored_lease_id(None, lease.id));
        let records: Vec<Key> = ids.clone().map(Lease::record_key).collect();
        let stored =
            self.scoped.database().get_many_raw(&records, version, self.scoped.deadline()).await;
        for ((id, lease), stored) in ids.zip(leases).zip(stored.map_err(failed)?) {
            // A repeated batch finds its leases granted.
            if stored.is_none() {
                commit.resume_lease(id, lease.ttl, lease.remaining);
            }
        }
        commit.reads.extend(records.iter().map(KeyRange::single));
        let version = self.commit(version, commit, &state).await?;
        if !leases.is_empty() {
            self.scoped.expiry().granted();
        }
        Ok(version)
    }

    /// Fails unless this is the latest import.
    pub(crate) async fn check_latest(&self) -> Result<(), Failure> {
        self.own_state(self.version().await?).await.map(drop)
    }

    /// Ends the import, and compacts all earlier revisions: the cluster has neither etcd's history nor the import's.
    pub(crate) async fn finish(&self) -> Result<Version, Failure> {
        let version = self.version().await?;
        let state = self.own_state(version).await?;
        if state.is_finished {
            return Ok(version);
        }
        let (mut commit, key) = (RawCommit::default(), Key::from_static(COMPACTED_KEY));
        commit.reads.push(KeyRange::single(&key));
        commit.mutations.push(Mutation::Set { key, value: version.to_value() });
        self.commit(version, commit, &State { is_finished: true, ..state }).await
    }

    async fn state(&self, version: Version) -> Result<Option<State>, Failure> {
        let key = Key::from_static(STATE_KEY);
        let stored = self.scoped.database().get_raw(&key, version, self.scoped.deadline()).await;
        Ok(stored.map_err(failed)?.and_then(|value| serde_json::from_slice(value.as_bytes()).ok()))
    }

    async fn own_state(&self, version: Version) -> Result<State, Failure> {
        let state = self.state(version).await?.filter(|state| state.id == self.id);
        state.ok_or_else(|| refused("this import has not begun, or another has begun since"))
    }

    /// Commits together with the state, which must have been read at `version`.
    async fn commit(
        &self,
        version: Version,
        mut commit: RawCommit,
        state: &State,
    ) -> Result<Version, Failure> {
        let key = Key::from_static(STATE_KEY);
        commit.reads.push(KeyRange::single(&key));
        let value = Value::from(serde_json::json!(state).to_string().into_bytes());
        commit.mutations.push(Mutation::Set { key, value });
        self.scoped
            .database()
            .commit_rows(version, commit, self.scoped.deadline())
            .await
            .map_err(failed)
    }
}

/// Checks what the commit proxy does not: it admits some system keys, and takes a restored header as it is.
fn row(imported: &ImportedKey, revision: Version) -> Result<Row, Failure> {
    let ImportedKey { key, value, created, changed, count, lease } = imported.clone();
    let is_ordered = Version::ZERO < created && created <= changed && changed <= revision;
    let refuse = |problem: &str| Err(invalid("keys", format!("the key '{key}' {problem}")));
    if key.is_system() {
        return refuse(r"begins with \xff, which is reserved");
    }
    if !is_ordered || !(1..=REVISION_LIMIT.0).contains(&count) {
        return refuse(&format!(
            "needs 0 < created <= changed <= {revision}, and a positive count"
        ));
    }
    let lease = (lease != 0).then(|| stored_lease_id(None, lease));
    if lease.is_some() && key.0.len() > LEASED_KEY_LIMIT {
        return refuse(&format!("has a lease and more than {LEASED_KEY_LIMIT} bytes"));
    }
    Ok(Row { created: Some(created), count, lease, ..Row::new(value, Some(changed)) })
}
