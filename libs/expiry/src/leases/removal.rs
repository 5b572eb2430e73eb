//! Transactions that remove leases and their keys.
//!
//! One transaction normally removes a lease with all its keys. If the lease's key list is too long for that, the first
//! transaction leaves the lease [closed](super::closing), and each takes one page of the list:
//!
//! | the page | the transaction removes |
//! |---|---|
//! | is the last | its entries, their keys and the `due/` row |
//! | has more than [`KEYS`] attached keys | its entries and their keys |
//! | otherwise | only the entries of detached keys, which makes space in the next page |
//!
//! So up to [`KEYS`] attached keys always go in one transaction, however many detached ones are listed between them.
//!
//! If a page's keys are all attached and no other key lies between them, one range clear removes them. A page is far below
//! the storages' limits on large deletions, so each key still has its own event.

use plinth_api::leases::LeaseId;
use plinth_api::storage::{RangeAnswer, RangeRead};
use plinth_types::{Key, KeyRange, Mutation, RangeSet, Version};
use tokio::time::Instant;

use super::batches::last_renewals;
use super::closing;
use super::entries::{self, Entry};
use super::rows::{self, Due, Lease};
use crate::{Cluster, Commit, faults};

/// The number of attached keys up to which a lease ends atomically.
const KEYS: usize = 1_024;
/// The bytes of keys up to which a lease ends atomically. Each key occurs several times in the transaction.
const KEY_BYTES: usize = 1 << 20;
/// The entries that one transaction reads. The excess over [`KEYS`] is the least progress that it makes.
const PAGE: usize = KEYS + KEYS / 4;
/// The bytes of keys that one transaction reads, approximately.
const PAGE_BYTES: usize = KEY_BYTES + KEY_BYTES / 4;
/// The number of a lease's entries from which one range clear is cheaper than a clear for each.
const RANGE_ENTRIES: usize = 64;

/// The work that a transaction has left.
#[derive(Debug)]
pub enum Leftover {
    /// Leases that did not fit and are unchanged.
    Leases(Vec<Due>),
    /// The transaction's only lease is closed, and still lists keys.
    Keys {
        /// The lease.
        due: Due,
        /// The key to continue from.
        from: Key,
        /// True if the lease was found to have too many attached keys to end atomically.
        is_large: bool,
    },
}

/// The result of [`revoke`].
#[derive(Debug)]
pub struct Revocation {
    /// False if the lease was closed already.
    pub was_open: bool,
    /// The work for [`remove_keys`].
    pub leftover: Leftover,
}

/// A lease's record and a page of its key list.
struct Snapshot {
    id: LeaseId,
    record: Option<Lease>,
    keys: Vec<Key>,
    bytes: usize,
    /// The key at which the next page begins, if there may be one.
    next: Option<Key>,
}

impl Snapshot {
    /// Appends entries until the page is full.
    fn extend(&mut self, answer: RangeAnswer) {
        for row in &answer.items {
            if self.is_full() {
                return;
            }
            let key = rows::listed_key(&row.key);
            self.bytes += key.0.len();
            self.next = Some(key.successor());
            self.keys.push(key);
        }
        self.next.take_if(|_| !answer.more);
    }

    fn is_full(&self) -> bool {
        self.keys.len() >= PAGE || self.bytes >= PAGE_BYTES
    }
}

/// A transaction under construction.
pub(super) struct Removal<'a, C> {
    cluster: &'a C,
    deadline: Instant,
    version: Version,
    commit: Commit,
    entries: Vec<Entry>,
    /// Leases that did not fit.
    unchanged: Vec<Due>,
    /// The only lease and the start of its next page, if it has one.
    unfinished: Option<(Due, Key)>,
}

impl<'a, C: Cluster> Removal<'a, C> {
    async fn begin(cluster: &'a C, deadline: Instant) -> Result<Removal<'a, C>, C::Error> {
        let version = cluster.read_version(deadline).await?;
        let commit = Commit { read_version: Some(version), ..Commit::default() };
        let (entries, unchanged, unfinished) = Default::default();
        Ok(Removal { cluster, deadline, version, commit, entries, unchanged, unfinished })
    }

    /// Reads each lease's record and its share of a page, from `from` on.
    async fn read(&self, ids: &[LeaseId], from: &Key) -> Result<Vec<Snapshot>, C::Error> {
        let Removal { cluster, version, deadline, .. } = *self;
        let page_of = |id: LeaseId, from: &Key| RangeRead {
            range: rows::listing(id, &KeyRange { from: from.clone(), to: None }),
            limit: PAGE.div_ceil(ids.len()) as u32,
            reverse: false,
        };
        let records: Vec<Key> = ids.iter().copied().map(rows::record_key).collect();
        let (records, answers) = futures::try_join!(
            cluster.values(version, &records, deadline),
            cluster.ranges(version, ids.iter().map(|id| page_of(*id, from)).collect(), deadline),
        )?;

        let mut snapshots = Vec::with_capacity(ids.len());
        for ((&id, record), answer) in ids.iter().zip(records).zip(answers) {
            let (record, next) = (record.as_ref().and_then(Lease::from_value), Some(from.clone()));
            let mut snapshot = Snapshot { id, record, keys: Vec::new(), bytes: 0, next };
            snapshot.extend(answer);
            snapshots.push(snapshot);
        }

        // A storage may cut its response short, and only a full page guarantees progress.
        while let [only] = snapshots.as_mut_slice()
            && let Some(next) = only.next.as_ref().filter(|_| !only.is_full())
        {
            let answers = cluster.ranges(version, vec![page_of(only.id, next)], deadline).await?;
            answers.into_iter().for_each(|answer| only.extend(answer));
        }
        Ok(snapshots)
    }

    fn clear(&mut self, key: Key) {
        self.commit.mutations.push(Mutation::Clear { key });
    }

    /// Adds a lease and a page of its key list to the transaction.
    fn add(&mut self, due: Due, Snapshot { id, record, keys, next, .. }: Snapshot) {
        // Conflict with a renewal, or with a new grant of a closed lease's id.
        self.commit.reads.push(rows::any_change(id));
        if record.is_some() {
            // Conflict with a write that attaches another key. Later ones find no record and fail.
            self.commit.reads.push(rows::listing(id, &KeyRange::user_keys()));
            closing::clear_record(&mut self.commit, id);
        }

        self.entries.extend(keys.into_iter().map(|key| Entry { id, key }));
        match next {
            Some(next) => self.unfinished = Some((due, next)),
            None => self.clear(due.key()),
        }
    }

    /// Returns the keys whose shards [`Removal::finish`] reads.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.entries.iter().map(|entry| &entry.key)
    }

    /// Commits, unless there is nothing to change. `is_contended` means that an earlier attempt has conflicted.
    pub(super) async fn finish(mut self, is_contended: bool) -> Result<Leftover, C::Error> {
        let leftover = self.clear_entries(is_contended).await?;
        if !self.commit.mutations.is_empty() {
            self.cluster.commit(self.commit, self.deadline).await?;
        }
        Ok(leftover)
    }

    /// Removes entries and keys as the module's table says.
    async fn clear_entries(&mut self, is_contended: bool) -> Result<Leftover, C::Error> {
        let entries = std::mem::take(&mut self.entries);
        if entries.len() >= RANGE_ENTRIES
            && !is_contended
            && let Some(keys) =
                entries::exact_range(self.cluster, self.version, &entries, self.deadline).await?
        {
            // Conflict with a write of one of the keys, and with a new key between them.
            self.commit.reads.push(keys.clone());
            self.commit.mutations.push(Mutation::ClearRange(keys));
            self.clear_list(&entries, false);
            return Ok(match self.unfinished.take() {
                Some((due, from)) => Leftover::Keys { due, from, is_large: true },
                None => Leftover::Leases(std::mem::take(&mut self.unchanged)),
            });
        }

        let (attached, detached) =
            entries::partition(self.cluster, self.version, entries, self.deadline).await?;
        detached.iter().for_each(|entry| self.clear(entry.row()));

        let Some((due, next)) = self.unfinished.take() else {
            self.clear_attached(attached, is_contended).await?;
            return Ok(Leftover::Leases(std::mem::take(&mut self.unchanged)));
        };

        let bytes: usize = attached.iter().map(|entry| entry.key.0.len()).sum();
        let is_large = attached.len() > KEYS || bytes > KEY_BYTES;
        if faults::on_large_removal(self.cluster.runtime(), is_large) {
            self.clear_attached(attached, is_contended).await?;
            return Ok(Leftover::Keys { due, from: next, is_large });
        }

        debug_assert!(!detached.is_empty(), "a full page exceeds the limit on attached keys");
        let from = attached.into_iter().next().map_or(next, |first| first.key);
        Ok(Leftover::Keys { due, from, is_large })
    }

    /// Removes the attached entries of one lease's page. The entries between them are detached, and are removed anyway.
    fn clear_list(&mut self, list: &[Entry], is_contended: bool) {
        match list {
            // The range conflicts with the sweeper, so a removal that has conflicted does without it.
            [first, .., last] if list.len() >= RANGE_ENTRIES && !is_contended => {
                let range = KeyRange::new(first.row(), last.row().successor());
                // An import adds entries without writing the lease's record.
                self.commit.reads.push(range.clone());
                self.commit.mutations.push(Mutation::ClearRange(range));
            }
            _ => list.iter().for_each(|entry| self.clear(entry.row())),
        }
    }

    /// Removes keys with their entries. A concurrent write that detaches a key must not be lost.
    async fn clear_attached(
        &mut self,
        attached: Vec<Entry>,
        is_contended: bool,
    ) -> Result<(), C::Error> {
        // Closing a lease does not stop atomic operations on its keys, so conflicts might never end. The storages can
        // check the lease instead, provided that the key's own row names it: see `headers`.
        let mut headers = vec![None; attached.len()];
        if faults::on_leased_clears(self.cluster.runtime(), is_contended) {
            let keys: Vec<Key> = attached.iter().map(|entry| entry.key.clone()).collect();
            headers = self.cluster.rows(self.version, &keys, 0, self.deadline).await?;

            // A commit that removes no key would advance etcd's revision without an event. So conflict with another removal
            // of one key, and with its move to another lease. Neither can happen twice.
            if let Some(witness) = attached.last() {
                self.commit.reads.push(KeyRange::single(&witness.row()));
                self.commit.reads.push(KeyRange::single(&witness.key.lease_row()));
            }
        }

        for list in attached.chunk_by(|a, b| a.id == b.id) {
            self.clear_list(list, is_contended);
        }

        for (Entry { id, key }, header) in attached.into_iter().zip(headers) {
            if header.is_some_and(|header| header.lease == Some(id)) {
                self.commit.mutations.push(Mutation::ClearLeased { key, lease: id });
            } else {
                self.commit.reads.push(KeyRange::single(&key));
                self.clear(key);
            }
        }
        Ok(())
    }
}

/// Builds the transaction that ends due leases. Keys before `from` must be gone already.
///
/// Leases that were renewed are skipped. So are those with a key in `lost`, whose `due/` rows remain for a later scan.
pub(super) async fn prepare_expiry<'a, C: Cluster>(
    cluster: &'a C,
    leases: &[Due],
    from: &Key,
    lost: &RangeSet,
    deadline: Instant,
) -> Result<Removal<'a, C>, C::Error> {
    let ids: Vec<LeaseId> = leases.iter().map(|due| due.id).collect();
    let mut removal = Removal::begin(cluster, deadline).await?;
    // Repeating the transaction is harmless, so it needs no marker.
    removal.commit.is_repeatable = true;

    let renewals: Vec<(LeaseId, Lease)> = leases.iter().map(|due| (due.id, due.lease)).collect();
    let (snapshots, latest) = futures::try_join!(
        removal.read(&ids, from),
        last_renewals(cluster, &renewals, removal.version, deadline),
    )?;

    let mut bytes = 0;
    for ((due, snapshot), latest) in leases.iter().zip(snapshots).zip(latest) {
        let fits = snapshot.next.is_none() && bytes + snapshot.bytes <= KEY_BYTES;
        if snapshot.record.is_some_and(|lease| lease != due.lease || latest != due.lease) {
            // The lease was renewed, or its id was granted again. That commit has another `due/` row.
            removal.clear(due.key());
        } else if snapshot.keys.iter().any(|key| lost.contains(key)) {
            // The lease's keys in other shards wait too, because a lease ends atomically with all of them.
            continue;
        } else if leases.len() > 1 && !fits {
            removal.unchanged.push(*due);
        } else {
            bytes += snapshot.bytes;
            removal.add(*due, snapshot);
        }
    }
    Ok(removal)
}

/// Removes the next page of a closed lease. `is_contended` means that an earlier attempt has conflicted.
///
/// # Errors
/// A read or the commit failed.
pub async fn remove_keys<C: Cluster>(
    cluster: &C,
    due: Due,
    from: &Key,
    is_contended: bool,
    deadline: Instant,
) -> Result<Leftover, C::Error> {
    let removal = prepare_expiry(cluster, &[due], from, &RangeSet::default(), deadline).await?;
    removal.finish(is_contended).await
}

/// Ends or closes a lease in one transaction. Returns `None` if neither the lease nor any of its keys exists.
///
/// If `is_contended`, the lease is only closed, which no write or renewal can prevent.
///
/// # Errors
/// A read or the commit failed.
pub async fn revoke<C: Cluster>(
    cluster: &C,
    id: LeaseId,
    is_contended: bool,
    deadline: Instant,
) -> Result<Option<Revocation>, C::Error> {
    let mut removal = Removal::begin(cluster, deadline).await?;
    let exists = |snapshot: &Snapshot| snapshot.record.is_some() || !snapshot.keys.is_empty();
    let Some(snapshot) = removal.read(&[id], &Key::default()).await?.pop().filter(exists) else {
        return Ok(None);
    };

    let all_keys = |due| Leftover::Keys { due, from: Key::default(), is_large: false };
    let Some(lease) = snapshot.record else {
        // A closed lease has its `due/` row. Another would only start a competing removal.
        let leftover = all_keys(closing::unstamped_due(id));
        return Ok(Some(Revocation { was_open: false, leftover }));
    };

    let mut leftover = if faults::on_closing(cluster.runtime(), is_contended) {
        closing::close_despite_renewals(&mut removal.commit, id);
        all_keys(Due { id, lease })
    } else {
        removal.add(Due { id, lease }, snapshot);
        removal.clear_entries(false).await?
    };

    if let Leftover::Keys { due, .. } = &mut leftover {
        *due = closing::commit_as_due(cluster, removal.commit, *due, deadline).await?;
    } else {
        cluster.commit(removal.commit, deadline).await?;
    }
    Ok(Some(Revocation { was_open: true, leftover }))
}
