//! Saves what a restore replaces, and puts it back.
//!
//! | key below `\xff/idempotency/undo/` | value |
//! |---|---|
//! | `batch/` number, row | the packed [`Step`]s that reverse one commit |
//! | `target` | a [`Marker`] in JSON |
//!
//! A batch is written in the commit that it reverses, and removed in the commit that applies it. The rows lie among the
//! system keys that every release backs up, so each version in a backup has the steps that reverse its part of a restore.
//! Their format is therefore part of the backup format.
//!
//! A gateway's import of a prefix uses the same rows. It has the fence of a restore, so the two run together only if that
//! fence is lost.

use std::time::Duration;

use futures::TryStreamExt as _;
use plinth_client::{ClientError, Database, LeaseId, RawCommit};
use plinth_data::undo::{Marker, key};
use plinth_system_config::backup::Restore;
use plinth_types::{ClusterId, Key, KeyRange, Mutation, Value, Version};
use serde::{Deserialize, Serialize};

use super::difference::Change;
use super::state::Restoring;
use super::{leases, packed};
use crate::jobs::claim::{Claim, Job};
use crate::jobs::env::{Env, WITHIN};
use crate::{Error, Store, faults, original_config};

/// The packed rows that are read at a time.
const READ_ROWS: usize = 32;

/// The key of the row that describes the latest import of etcd, and the prefix of that import's other rows.
pub const IMPORT_KEY: &[u8] = b"\xff/etcd/import";

/// Decodes the marker in a backup, unless it is stale.
pub(super) async fn marker_in_backup(
    value: Option<Value>,
    store: &Store,
    restore: &Restore,
) -> Result<Option<Marker>, Error> {
    let Some(value) = value else { return Ok(None) };
    marker_of_cluster(&value, original_config(store, restore).await?.cluster_id)
}

/// Decodes the marker from the backup of `cluster`, unless it is [stale](Marker::of_cluster).
///
/// # Errors
/// The row is malformed.
pub fn marker_of_cluster(value: &Value, cluster: ClusterId) -> Result<Option<Marker>, Error> {
    Marker::of_cluster(value, cluster).map_err(|error| {
        Error::Refused(format!("cannot read the backup's row {}: {error}", Marker::key()))
    })
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Step {
    Set { key: Key, value: Value, lease: Option<u128> },
    Clear(Key),
    ClearRange(Key, Key),
}

fn batch_key(number: u64) -> Key {
    key(&[b"batch/", &number.to_be_bytes()])
}

/// Returns the mutation that makes a restore final.
pub(super) fn clear() -> Mutation {
    Mutation::ClearRange(KeyRange::of_prefix(&key(&[])))
}

/// Returns the mutations that save the job's next batch, whose `changes` were computed at `version`. `was_empty` means
/// that the target had no key between them.
pub(super) fn save(
    env: &Env,
    job: &Restoring,
    changes: &[Change<'_>],
    was_empty: bool,
    version: Version,
) -> Result<Vec<Mutation>, Error> {
    let mut mutations = packed::pack(&batch_key(job.batches), steps(changes, was_empty))?;
    if job.batches == 0 {
        let cluster = env.topology()?.live.recorded.config.cluster_id;
        let marker =
            Marker { cluster, target: job.restore.range(), before: version, is_import: false };
        mutations.splice(..0, begin(&marker));
    }
    Ok(mutations)
}

/// Returns the mutations that replace any earlier rows with a marker.
fn begin(marker: &Marker) -> [Mutation; 2] {
    [clear(), Mutation::Set { key: Marker::key(), value: marker.encode() }]
}

/// Returns the mutations that make a restored cluster or a promoted standby delete `target`, which is empty at the version
/// `before`. An import commits them before its first key, and [`clear_import_undo`] after its last.
///
/// # Errors
/// The range cannot be encoded.
pub fn import_undo(
    cluster: ClusterId,
    target: KeyRange,
    before: Version,
) -> Result<Vec<Mutation>, Error> {
    let step = Step::ClearRange(target.from.clone(), target.to.clone().unwrap_or_default());
    let mut mutations = Vec::from(begin(&Marker { cluster, target, before, is_import: true }));
    mutations.extend(packed::pack(&batch_key(0), [step])?);
    Ok(mutations)
}

/// Makes a commit that is based on `version` remove the rows of [`import_undo`]. If the import has lost its fence, a restore
/// may have replaced them with its own, which stay.
///
/// # Errors
/// The rows cannot be read.
pub async fn clear_import_undo(
    database: &Database,
    version: Version,
    commit: &mut RawCommit,
    within: Duration,
) -> Result<(), ClientError> {
    let key = Marker::key();
    let marker = database.get_raw(&key, version, within).await?;
    if marker.as_ref().is_some_and(Marker::is_of_import) {
        commit.reads.push(KeyRange::single(&key));
        commit.mutations.push(clear());
    }
    Ok(())
}

fn steps(changes: &[Change<'_>], was_empty: bool) -> Vec<Step> {
    let step = |change: &Change<'_>| match change.before {
        None => Step::Clear(change.key.clone()),
        Some(row) => {
            let (key, value) = (row.key.clone(), row.value.clone());
            Step::Set { key, value, lease: row.lease.map(|id| id.0) }
        }
    };
    match changes.first().zip(changes.last()).filter(|_| was_empty) {
        Some((first, last)) => vec![Step::ClearRange(first.key.clone(), last.key.successor())],
        None => changes.iter().map(step).collect(),
    }
}

/// A job that may reverse a restore.
pub trait Undoing: Job {
    /// Counts steps that have been reversed.
    fn count_reversed(&mut self, _steps: u64) {}
}

impl Undoing for Restoring {
    fn count_reversed(&mut self, steps: u64) {
        self.rows += steps;
    }
}

/// Reverses all saved batches. They cover disjoint ranges, so their order does not matter. Needs no bucket.
///
/// # Errors
/// The claim is lost, or the cluster is unavailable.
pub async fn run<J: Undoing>(env: &Env, claim: &Claim<'_, J>) -> Result<(), Error> {
    let batches = key(&[b"batch/"]);
    let mut rest = Some(KeyRange::of_prefix(&batches));
    while let Some(range) = rest {
        let version = env.database.read_version(WITHIN).await?;
        let page = env.database.scan(&range, version, 1, WITHIN).await?;
        let number = |key: &Key| key.0.get(batches.0.len()..)?.first_chunk().copied();
        rest = match page.rows.first().and_then(|row| number(&row.key)).map(u64::from_be_bytes) {
            Some(number) => {
                reverse(env, claim, &batch_key(number)).await?;
                Some(KeyRange { from: batch_key(number + 1), ..range })
            }
            None => page.rest.filter(|rest| !rest.is_empty()),
        };
    }
    claim.commit(vec![clear()], |_| {}).await.map(drop)
}

async fn reverse<J: Undoing>(env: &Env, claim: &Claim<'_, J>, batch: &Key) -> Result<(), Error> {
    let mut steps: Vec<Step> = packed::unpack(env, batch, READ_ROWS).try_collect().await?;
    faults::on_undo_steps(&env.runtime, &mut steps);
    let lease = |step: &Step| match step {
        Step::Set { lease, .. } => lease.map(LeaseId),
        Step::Clear(_) | Step::ClearRange(..) => None,
    };
    loop {
        let (update, mut commit) = (claim.begin().await?, RawCommit::default());
        let leases = steps.iter().filter_map(lease).collect();
        let running = leases::running(env, leases, update.version, &mut commit).await?;
        for step in &steps {
            match step {
                Step::Set { key, value, .. }
                    if lease(step).is_none_or(|id| running.contains(&id)) =>
                {
                    commit.set(key.clone(), value.clone(), lease(step));
                }
                // A key whose lease has ended meanwhile would have expired.
                Step::Set { key, .. } | Step::Clear(key) => {
                    commit.mutations.push(Mutation::Clear { key: key.clone() });
                }
                Step::ClearRange(from, to) => {
                    commit
                        .mutations
                        .push(Mutation::ClearRange(KeyRange::new(from.clone(), to.clone())));
                }
            }
        }
        commit.mutations.push(Mutation::ClearRange(KeyRange::of_prefix(batch)));
        if update.commit(commit, |job| job.count_reversed(steps.len() as u64)).await? {
            env.runtime.mark("backup.restore_undone");
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_import_writes_the_marker_of_one() {
        let (cluster, target) = (ClusterId(1), KeyRange::of_prefix(&"a/".into()));
        let is_marked = |mutations: &[Mutation]| {
            mutations
                .iter()
                .any(|it| matches!(it, Mutation::Set { value, .. } if Marker::is_of_import(value)))
        };
        let import = import_undo(cluster, target.clone(), Version(1)).unwrap();
        assert!(is_marked(&import));
        let Mutation::Set { value, .. } = &import[1] else { panic!("no marker") };
        assert_eq!(Marker::imported_keys(value), Some(target.clone()));

        let restore = Marker { cluster, target, before: Version(1), is_import: false };
        assert!(!is_marked(&begin(&restore)));
    }

    #[test]
    fn the_stored_form_is_backed_up_and_never_changes() {
        assert!(KeyRange::backed_up_system_keys().covers(&clear().range()));
        let steps = [
            Step::Set { key: "a".into(), value: "v".into(), lease: Some(7) },
            Step::Clear("b".into()),
            Step::ClearRange("c".into(), "d".into()),
        ];
        let key = b"\xff/idempotency/undo/batch/\0\0\0\0\0\0\0\x05\0\0\0\0"[..].into();
        let value = b"\x00\x01a\x01v\x01\x07\x01\x01b\x02\x01c\x01d"[..].into();
        assert_eq!(packed::pack(&batch_key(5), steps).unwrap(), [Mutation::Set { key, value }]);
    }
}
