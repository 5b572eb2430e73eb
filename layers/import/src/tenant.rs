//! The checks and rows that only the import of a prefix needs, because it shares the cluster with others.
//!
//! Two kinds of rows exist from its beginning to its end:
//!
//! | rows | purpose |
//! |---|---|
//! | a *mark* for each lease that it has granted, with the grant's versionstamp | tells its leases from those of other tenants |
//! | the undo rows of a restore, which backups contain | make a restored cluster or a promoted standby delete its partial keys |

use std::time::Duration;

use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::import::BATCH_LIMIT;
use plinth_backup::{IMPORT_KEY, clear_import_undo, import_undo};
use plinth_client::{Database, Lease, LeaseId, RawCommit};
use plinth_data::errors::invalid;
use plinth_data::lease_ids::{etcd_lease_id, stored_lease_id};
use plinth_service::Failure;
use plinth_types::{
    ClusterId, Key, KeyRange, LAST_CHANGE_KEY, Mutation, VERSION_GAP, Version, Versionstamp,
};

use super::refusals::{refused, version_floor};
use super::row::ImportRow;

/// The most leases that are listed and revoked at a time.
pub(super) const CONCURRENT_REVOCATIONS: usize = 100;

fn mark_key(suffix: &[u8]) -> Key {
    Key::from([IMPORT_KEY, b"/lease/".as_slice(), suffix].concat())
}

fn marks() -> KeyRange {
    KeyRange::of_prefix(&mark_key(&[]))
}

/// Marks a lease that `commit` grants.
pub(super) fn mark(commit: &mut RawCommit, id: LeaseId) {
    commit.set_to_versionstamp(mark_key(&id.0.to_be_bytes()));
}

/// Refuses a leap from `version` into a new era. Smaller ones are harmless: history, leases and idempotency keys expire by time.
pub(super) fn check_era(version: Version, revision: Version) -> Result<(), Failure> {
    if version_floor(revision)?.plus(VERSION_GAP).era_start() > version.era_start() {
        return Err(refused(&format!(
            "continuing above revision {revision} would end the history and the watches of all other keys; copy the keys \
             with `plinth export` instead, and restart their clients"
        )));
    }
    Ok(())
}

/// Returns the mutations with which the import begins. The prefix must be empty at `version`.
pub(super) fn opening(
    cluster: ClusterId,
    prefix: &Key,
    version: Version,
) -> Result<Vec<Mutation>, Failure> {
    import_undo(cluster, KeyRange::of_prefix(prefix), version)
        .map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))
}

/// Reads and removes the marks and the undo rows.
pub(super) struct Marks<'a> {
    pub(super) database: &'a Database,
    /// The time limit of one request to the cluster.
    pub(super) within: Duration,
}

impl Marks<'_> {
    /// Checks that the cluster can take a prefix of an etcd at `revision`, with these leases. `version` is a recent one.
    pub(super) async fn check(
        &self,
        version: Version,
        revision: Version,
        leases: &[i64],
    ) -> Result<(), Failure> {
        check_era(version, revision)?;

        if leases.len() > BATCH_LIMIT {
            return Err(invalid("leases", format!("must have at most {BATCH_LIMIT} ids")));
        }
        let ids: Vec<LeaseId> = leases.iter().map(|id| stored_lease_id(None, *id)).collect();
        self.check_leases(version, &ids).await
    }

    /// Refuses an id that a lease has, unless the unfinished import has granted it.
    pub(super) async fn check_leases(
        &self,
        version: Version,
        ids: &[LeaseId],
    ) -> Result<(), Failure> {
        let foreign = self.foreign_leases(version, ids).await?;
        let Some(id) = foreign.first() else { return Ok(()) };
        Err(refused(&format!(
            "the cluster already has a lease with the id {:016x}; revoke it here or in etcd, or wait until it expires",
            etcd_lease_id(*id)
        )))
    }

    /// Returns the ids whose leases may be somebody else's. A mark outlives its lease, and anybody may then take the id. A renewal
    /// can look the same, so a lease that a client has renewed is left to expire.
    pub(super) async fn foreign_leases(
        &self,
        version: Version,
        ids: &[LeaseId],
    ) -> Result<Vec<LeaseId>, Failure> {
        let database = self.database;
        let record_keys: Vec<Key> = ids.iter().copied().map(Lease::record_key).collect();
        let mark_keys: Vec<Key> = ids.iter().map(|id| mark_key(&id.0.to_be_bytes())).collect();
        let records =
            database.get_many_raw(&record_keys, version, self.within).await.map_err(failed)?;
        let marked =
            database.get_many_raw(&mark_keys, version, self.within).await.map_err(failed)?;

        let mut foreign = Vec::new();
        for ((id, record), mark) in ids.iter().zip(records).zip(marked) {
            let granted = mark.and_then(|mark| Versionstamp::from_prefix(mark.as_bytes()));
            let lease = record.as_ref().and_then(Lease::from_value);
            if lease.is_some_and(|lease| Some(lease.renewed) != granted) {
                foreign.push(*id);
            }
        }
        Ok(foreign)
    }

    /// Returns some of the leases that the unfinished import has granted, or none if no mark is left.
    pub(super) async fn marked_leases(&self, version: Version) -> Result<Vec<LeaseId>, Failure> {
        let mut rest = Some(marks());
        while let Some(range) = rest {
            let page = self.database.scan(&range, version, CONCURRENT_REVOCATIONS, self.within);
            let page = page.await.map_err(failed)?;
            if !page.rows.is_empty() {
                return Ok(page
                    .rows
                    .iter()
                    .filter_map(|row| Lease::id_in(row.key.as_bytes()))
                    .collect());
            }
            rest = page.rest.filter(|rest| !rest.is_empty());
        }
        Ok(Vec::new())
    }

    /// Removes the marks of revoked leases, unless an import has written since `version`.
    pub(super) async fn unmark(&self, version: Version, ids: &[LeaseId]) -> Result<(), Failure> {
        let reads = vec![KeyRange::single(&ImportRow::key()), marks()];
        let clears: Vec<Mutation> =
            ids.iter().map(|id| Mutation::Clear { key: mark_key(&id.0.to_be_bytes()) }).collect();
        let commit = self.database.commit_raw(version, reads, clears, self.within);
        commit.await.map(drop).map_err(failed)
    }

    /// Adds the mutations with which the import ends, whether it is complete or not, to a commit that is based on `version`.
    pub(super) async fn close(
        &self,
        version: Version,
        commit: &mut RawCommit,
    ) -> Result<(), Failure> {
        // This advances etcd's revision past the start of the prefix's history, so that a watch can begin after the first list.
        let advance = Mutation::Clear { key: Key::from_static(LAST_CHANGE_KEY) };
        commit.mutations.extend([Mutation::ClearRange(marks()), advance]);
        clear_import_undo(self.database, version, commit, self.within).await.map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_may_raise_the_version_only_within_the_era() {
        let version = Version(VERSION_GAP);
        check_era(version, Version(10_000 * VERSION_GAP)).unwrap();
        check_era(version, version.next_era()).unwrap_err();

        // The recovery adds its own gap.
        check_era(version, version.next_era().minus(VERSION_GAP)).unwrap_err();
    }
}
