//! Transactions that end leases and remove their keys.
//!
//! A lease of up to [`KEYS`] keys ends atomically with all of them. A larger one ends with its first transaction, and
//! its `due/` row remains until further transactions have removed the rest.

use plinth_api::commit_proxy::{StampPart, StampPlace};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_api::storage::{RangeAnswer, RangeRead};
use plinth_types::{Key, KeyRange, Mutation, RangeSet, Value, Version, Versionstamp};
use tokio::time::Instant;

use super::rows::{self, Due, Lease};
use crate::{Cluster, Commit};

/// Keys removed by one transaction.
const KEYS: usize = 1_024;
/// Bytes of those keys, approximately. Each key occurs several times in the transaction.
const KEY_BYTES: usize = 1 << 20;

/// The work that a transaction has left.
#[derive(Debug)]
pub enum Leftover {
    /// Leases that did not fit and are unchanged.
    Leases(Vec<Due>),
    /// The transaction's only lease has ended, and its keys from this one on remain.
    Keys(Due, Key),
}

/// A transaction under construction.
pub(super) struct Removal<'a, C> {
    cluster: &'a C,
    deadline: Instant,
    version: Version,
    /// The keys that are considered.
    range: KeyRange,
    commit: Commit,
    /// Keys whose listing is removed. Each key itself is removed only if it still has that lease.
    listed: Vec<(LeaseId, Key)>,
    bytes: usize,
}

impl<'a, C: Cluster> Removal<'a, C> {
    /// Reads each lease's record and its share of listed keys, from `from` on.
    async fn begin(
        cluster: &'a C,
        ids: &[LeaseId],
        from: Key,
        deadline: Instant,
    ) -> Result<(Removal<'a, C>, Vec<(Option<Lease>, RangeAnswer)>), C::Error> {
        let version = cluster.read_version(deadline).await?;
        let range = KeyRange { from, to: None };
        let limit = KEYS.div_ceil(ids.len().max(1)) as u32;
        let read =
            |id: &LeaseId| RangeRead { range: rows::listing(*id, &range), limit, reverse: false };
        let records: Vec<Key> = ids.iter().copied().map(rows::record_key).collect();
        let (records, pages) = futures::try_join!(
            cluster.values(version, &records, deadline),
            cluster.ranges(version, ids.iter().map(read).collect(), deadline),
        )?;
        let leases = records.iter().map(|record| record.as_ref().and_then(Lease::from_value));
        let commit = Commit { read_version: Some(version), ..Commit::default() };
        let removal =
            Removal { cluster, deadline, version, range, commit, listed: Vec::new(), bytes: 0 };
        Ok((removal, leases.zip(pages).collect()))
    }

    fn clear(&mut self, key: Key) {
        self.commit.mutations.push(Mutation::Clear { key });
    }

    /// Ends a lease and takes as many of its listed keys as fit. Returns the key to continue from, if any remain.
    fn end(&mut self, id: LeaseId, page: &RangeAnswer) -> Option<Key> {
        // Conflict with a renewal, and with a write that attaches another key. Later ones find no record and fail.
        self.commit.reads.push(KeyRange::single(&rows::record_key(id)));
        self.commit.reads.push(rows::listing(id, &self.range));
        self.clear(rows::record_key(id));
        for row in &page.items {
            let key = rows::listed_key(&row.key);
            if self.bytes > KEY_BYTES {
                return Some(key);
            }
            self.bytes += row.key.0.len();
            self.clear(row.key.clone());
            self.listed.push((id, key));
        }
        page.items.last().filter(|_| page.more).map(|row| rows::listed_key(&row.key).successor())
    }

    /// Returns the keys whose shards [`Removal::finish`] reads.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.listed.iter().map(|(_, key)| key)
    }

    /// Commits, unless there is nothing to change.
    pub(super) async fn finish(self) -> Result<(), C::Error> {
        if !self.commit.mutations.is_empty() {
            self.commit().await?;
        }
        Ok(())
    }

    /// Removes the listed keys that still have their lease, and commits.
    async fn commit(mut self) -> Result<Versionstamp, C::Error> {
        let of: Vec<Key> = self.listed.iter().map(|(_, key)| key.lease_row()).collect();
        let leases = self.cluster.values(self.version, &of, self.deadline).await?;
        for ((id, key), lease) in std::mem::take(&mut self.listed).into_iter().zip(leases) {
            if rows::is_attached(lease.as_ref(), id) {
                // A concurrent write detaches the key, and must not be lost.
                self.commit.reads.push(KeyRange::single(&key));
                self.clear(key);
            }
        }
        self.cluster.commit(self.commit, self.deadline).await
    }
}

/// Builds the transaction that ends due leases, and returns it with the work that it will leave. Keys before `from`
/// must be gone already.
///
/// Leases that were renewed are skipped. So are those with a key in `lost`, whose `due/` rows remain for a later scan.
pub(super) async fn prepare_expiry<'a, C: Cluster>(
    cluster: &'a C,
    leases: &[Due],
    from: Key,
    lost: &RangeSet,
    deadline: Instant,
) -> Result<(Removal<'a, C>, Leftover), C::Error> {
    let ids: Vec<LeaseId> = leases.iter().map(|due| due.id).collect();
    let (mut removal, states) = Removal::begin(cluster, &ids, from, deadline).await?;
    // Repeating the transaction is harmless, so it needs no marker.
    removal.commit.is_repeatable = true;
    let (mut unchanged, mut unfinished) = (Vec::new(), None);
    for (due, (record, page)) in leases.iter().zip(states) {
        let bytes: usize = page.items.iter().map(|row| row.key.0.len()).sum();
        if record.is_some_and(|lease| lease != due.lease) {
            // The lease was renewed, or its id was granted again, which leaves the earlier row behind.
            removal.clear(due.key());
        } else if page.items.iter().any(|row| lost.contains(&rows::listed_key(&row.key))) {
            // The lease's keys in other shards wait too, because a lease ends atomically with all of them.
            continue;
        } else if leases.len() > 1 && (page.more || removal.bytes + bytes > KEY_BYTES) {
            unchanged.push(*due);
        } else if let Some(next) = removal.end(due.id, &page) {
            unfinished = Some(Leftover::Keys(*due, next));
        } else {
            removal.clear(due.key());
        }
    }
    Ok((removal, unfinished.unwrap_or(Leftover::Leases(unchanged))))
}

/// Removes the next keys of a lease that has ended.
///
/// # Errors
/// A read or the commit failed.
pub async fn remove_keys<C: Cluster>(
    cluster: &C,
    due: Due,
    from: Key,
    deadline: Instant,
) -> Result<Leftover, C::Error> {
    let (removal, leftover) =
        prepare_expiry(cluster, &[due], from, &RangeSet::default(), deadline).await?;
    removal.finish().await.map(|()| leftover)
}

/// Ends a lease in one transaction. Returns `None` if neither the lease nor any of its keys exists.
///
/// # Errors
/// A read or the commit failed.
pub async fn revoke<C: Cluster>(
    cluster: &C,
    id: LeaseId,
    deadline: Instant,
) -> Result<Option<Leftover>, C::Error> {
    let (mut removal, mut states) =
        Removal::begin(cluster, &[id], Key::default(), deadline).await?;
    let exists =
        |(record, page): &(Option<Lease>, RangeAnswer)| record.is_some() || !page.items.is_empty();
    let Some((record, page)) = states.pop().filter(exists) else { return Ok(None) };
    let mut due = Due { id, lease: Lease { ttl: Ttl::SHORTEST, renewed: Versionstamp::default() } };
    // A lease that has ended already has its `due/` row. Another would only start a competing removal.
    let Some(lease) = record else { return Ok(Some(Leftover::Keys(due, Key::default()))) };
    removal.clear(Due { id, lease }.key());
    let Some(next) = removal.end(id, &page) else {
        removal.commit().await?;
        return Ok(Some(Leftover::Leases(Vec::new())));
    };
    // Make the remaining keys due in a second, so that they are removed even if this process stops.
    let Commit { mutations, stamps, .. } = &mut removal.commit;
    let (mutation, offset) = (mutations.len() as u32, Due::STAMP_OFFSET as u32);
    stamps.push(StampPlace { mutation, part: StampPart::Key, offset });
    mutations.push(Mutation::Set { key: due.key(), value: Value::default() });
    mutations.push(rows::lower_least_ttl(Ttl::SHORTEST));
    due.lease.renewed = removal.commit().await?;
    Ok(Some(Leftover::Keys(due, next)))
}
