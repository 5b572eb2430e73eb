//! Closes a lease, so that its holder cannot disturb the removal of its keys.
//!
//! | state | record | key list | a renewal, a leased write or a lookup |
//! |---|---|---|---|
//! | open | present | any | succeeds |
//! | closed | absent | not empty | is retried |
//! | ended | absent | empty | reports that there is no such lease |
//!
//! Most leases go from open to ended in one transaction. A lease is closed first if that transaction conflicts or would
//! be too large. It then has a `due/` row, so the leader finishes its removal if no other process does.
//!
//! An import writes key lists before their leases, so an interrupted one leaves lists without a `due/` row. Once their
//! keys are deleted, the lookups of such a lease remove its list.

use std::time::Duration;

use plinth_api::commit_proxy::{StampPart, StampPlace};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_api::storage::{READ_BATCH_KEYS, RangeRead};
use plinth_types::{KeyRange, Mutation, Value, Version, Versionstamp};
use tokio::time::Instant;

use super::batches::last_renewals;
use super::entries::Entry;
use super::origin::LeaseOrigin;
use super::rows::{self, Due, Lease};
use super::sweeper;
use crate::{Cluster, Commit, faults};

/// The time that a lookup may spend on sweeping a closed lease. Renewals of other leases may be waiting for it.
const SWEEP_TIME: Duration = Duration::from_millis(500);

/// Returns a conflict range that the removal of a lease's record writes, and a renewal does not. It holds no row.
fn end_conflict(id: LeaseId) -> KeyRange {
    KeyRange::single(&rows::record_key(id).successor())
}

/// Makes `commit` remove a lease's record and origin.
pub(super) fn clear_record(commit: &mut Commit, id: LeaseId) {
    commit.mutations.push(Mutation::Clear { key: rows::record_key(id) });
    commit.mutations.push(Mutation::Clear { key: LeaseOrigin::key(id) });
    commit.writes.push(end_conflict(id));
}

/// Makes `commit` close a lease, and conflict only with another transaction that closes or ends it.
///
/// A concurrent renewal leaves its `due/` row behind, which the leader removes when it is due.
pub(super) fn close_despite_renewals(commit: &mut Commit, id: LeaseId) {
    commit.reads.push(end_conflict(id));
    clear_record(commit, id);
}

/// Closes a lease that is due, unless it has been renewed or closed.
pub(super) async fn close_expired<C: Cluster>(
    cluster: &C,
    due: Due,
    deadline: Instant,
) -> Result<(), C::Error> {
    let (version, key) = (cluster.read_version(deadline).await?, rows::record_key(due.id));
    let record = cluster.values(version, std::slice::from_ref(&key), deadline).await?.pop();
    let is_due = record.flatten().as_ref().and_then(Lease::from_value) == Some(due.lease);
    if !faults::on_closing(cluster.runtime(), is_due) {
        return Ok(());
    }

    if last_renewals(cluster, &[(due.id, due.lease)], version, deadline).await? != [due.lease] {
        return Ok(());
    }

    // A concurrent renewal must win, or the lease would expire early.
    let (read_version, reads) = (Some(version), vec![rows::any_change(due.id)]);
    let mut commit = Commit { read_version, reads, is_repeatable: true, ..Commit::default() };
    clear_record(&mut commit, due.id);
    cluster.commit(commit, deadline).await.map(drop)
}

/// Returns the `due/` row of a revoked lease, without its versionstamp. It matches no record.
pub(super) fn unstamped_due(id: LeaseId) -> Due {
    Due { id, lease: Lease { ttl: Ttl::SHORTEST, renewed: Versionstamp::default() } }
}

/// Commits a revocation that leaves its lease closed, and returns the `due/` row that replaces `old`. The lease becomes
/// due in a second, so that its keys are removed even if this process stops.
pub(super) async fn commit_as_due<C: Cluster>(
    cluster: &C,
    mut commit: Commit,
    old: Due,
    deadline: Instant,
) -> Result<Due, C::Error> {
    let mut due = unstamped_due(old.id);
    let (mutation, offset) = (commit.mutations.len() as u32, Due::STAMP_OFFSET as u32);
    commit.stamps.push(StampPlace { mutation, part: StampPart::Key, offset });
    commit.mutations.extend([
        Mutation::Set { key: due.key(), value: Value::default() },
        Mutation::Clear { key: old.key() },
        rows::lower_least_ttl(due.lease.ttl),
    ]);

    due.lease.renewed = cluster.commit(commit, deadline).await?;
    Ok(due)
}

/// Returns true if any of these leases, which have no record at `version`, is closed rather than ended. It may then
/// remove entries of detached keys, so that repeated calls never wait for those alone.
///
/// # Errors
/// A read failed.
pub async fn is_any_closed<C: Cluster>(
    cluster: &C,
    ids: &[LeaseId],
    version: Version,
    deadline: Instant,
) -> Result<bool, C::Error> {
    // Entries are removed from the front, so reading backwards skips no deleted rows while any entry remains.
    let last_entry = |id: &LeaseId| RangeRead {
        range: rows::listing(*id, &KeyRange::user_keys()),
        limit: 1,
        reverse: true,
    };
    for ids in ids.chunks(READ_BATCH_KEYS) {
        let pages = cluster.ranges(version, ids.iter().map(last_entry).collect(), deadline).await?;
        if let Some(last) = pages.iter().find_map(|page| Entry::from_row(&page.items.first()?.key))
        {
            let deadline = deadline.min(Instant::now() + SWEEP_TIME);
            if let Err(error) = sweeper::sweep_tail(cluster, version, last, deadline).await {
                tracing::debug!(%error, "cannot sweep the key list of a closed lease");
            }
            return Ok(faults::on_closed(cluster.runtime(), true));
        }
    }
    Ok(false)
}
