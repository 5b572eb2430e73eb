//! Leases: keys that go with a lease go when it ends, unless they were written again before.
//!
//! | key below `\xff/leases/` | value |
//! |---|---|
//! | `id/` id | the versionstamp of when it was granted or last renewed, then how long it lasts |
//! | `due/` how long it lasts, that versionstamp, id | nothing: of the leases that last as long, the oldest first |
//! | `keys/` id, key | nothing: the keys that were written with it |
//! | `of/` key | the id of the lease that the key has |
//!
//! Numbers are eight bytes, big endian; times are in seconds. Writing or removing a key detaches its lease: storages
//! drop the last kind of row by themselves, so that nobody has to look for one before a write. Ending a lease
//! removes the keys that still have it.
//!
//! No clock is written down. [`crate::expire_leases`] says when a lease is over.

use plinth_api::commit_proxy::StampPart;
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{KEY_LIMIT, Key, KeyRange, LEASE_KEYS, Mutation, Value, Version, Versionstamp};

use super::{State, Transaction, limit};
use crate::{ClientError, Isolation, RangeOptions};

const IDS: &[u8] = b"id/";
const DUES: &[u8] = b"due/";
const KEYS: &[u8] = b"keys/";

/// The longest key that can have a lease, in bytes: the rows about it have names that are longer than it.
pub const LEASED_KEY_LIMIT: usize = KEY_LIMIT - 100;
/// Keys of a lease that one transaction removes.
const REMOVED: usize = 1_000;
/// Bytes of these keys, about: each counts several times in the transaction.
const REMOVED_BYTES: usize = 1 << 20;

/// A lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// How long it lasts after it was granted or renewed.
    pub ttl: Ttl,
    /// When that was, in the order of commits.
    pub renewed: Versionstamp,
}

impl Lease {
    /// Returns the ranges that hold the records and key lists of all leases whose id begins with `prefix`.
    #[must_use]
    pub fn rows_of(prefix: &[u8]) -> [KeyRange; 2] {
        [IDS, KEYS].map(|kind| KeyRange::of_prefix(&below(kind, &[prefix])))
    }
}

/// Where a lease stands among those that last as long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Due {
    pub(crate) id: LeaseId,
    pub(crate) lease: Lease,
}

impl Due {
    fn key(&self) -> Key {
        let Lease { ttl, renewed } = self.lease;
        below(DUES, &[&ttl.seconds().to_be_bytes(), &renewed.to_bytes(), &self.id.0.to_be_bytes()])
    }

    pub(crate) fn of_key(key: &Key) -> Option<Due> {
        let rest = key.as_bytes().strip_prefix(LEASE_KEYS)?.strip_prefix(DUES)?;
        let (ttl, rest) = rest.split_first_chunk()?;
        let renewed = Versionstamp::from_prefix(rest)?;
        let id = <[u8; 16]>::try_from(rest.get(Versionstamp::LENGTH..)?).ok()?;
        let lease = Lease { ttl: Ttl::new(u64::from_be_bytes(*ttl))?, renewed };
        Some(Due { id: LeaseId(u128::from_be_bytes(id)), lease })
    }

    /// The rows of leases that last at least so long, in seconds.
    pub(crate) fn lasting(seconds: u64) -> KeyRange {
        let end = below(DUES, &[&u64::MAX.to_be_bytes()]);
        KeyRange::new(below(DUES, &[&seconds.to_be_bytes()]), end)
    }

    /// The rows of leases that last exactly so long and were not renewed after a version.
    pub(crate) fn renewed_up_to(ttl: Ttl, version: Version) -> KeyRange {
        let row = |version: Version| {
            below(DUES, &[&ttl.seconds().to_be_bytes(), &version.0.to_be_bytes()])
        };
        KeyRange::new(row(Version::ZERO), row(version.plus(1)))
    }
}

fn below(kind: &[u8], parts: &[&[u8]]) -> Key {
    Key::from([&[LEASE_KEYS, kind][..], parts].concat().concat())
}

fn record(id: LeaseId) -> Key {
    below(IDS, &[&id.0.to_be_bytes()])
}

fn keys_of(id: LeaseId, keys: &KeyRange) -> KeyRange {
    let row = |key: &[u8]| below(KEYS, &[&id.0.to_be_bytes(), key]);
    KeyRange::new(row(keys.from.as_bytes()), row(keys.to.as_ref().map_or(b"\xff", Key::as_bytes)))
}

impl Transaction {
    /// A lease; none where it has ended. Nothing is committed with the transaction that ends it meanwhile.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn lease(&self, id: LeaseId) -> Result<Option<Lease>, ClientError> {
        let value = self.read_row(&record(id)).await?;
        Ok(value.and_then(|value| {
            let renewed = Versionstamp::from_prefix(value.as_bytes())?;
            let ttl = value.as_bytes().get(Versionstamp::LENGTH..)?.try_into().ok()?;
            Some(Lease { ttl: Ttl::new(u64::from_be_bytes(ttl))?, renewed })
        }))
    }

    /// An id that no other lease has.
    #[must_use]
    pub fn new_lease(&self) -> LeaseId {
        LeaseId(self.database.shared.runtime.random_u128())
    }

    /// Grants a lease, which begins with the commit.
    ///
    /// # Errors
    /// As [`Transaction::set`].
    pub fn grant_lease(&self, id: LeaseId, ttl: Ttl) -> Result<(), ClientError> {
        self.state(|state| {
            let value = [&[0; Versionstamp::LENGTH][..], &ttl.seconds().to_be_bytes()].concat();
            state.keep(record(id), value.into(), Some((StampPart::Value, 0)))?;
            let renewed = Versionstamp::default();
            let key = Due { id, lease: Lease { ttl, renewed } }.key();
            let offset = key.0.len() - 16 - Versionstamp::LENGTH;
            state.keep(key, Value::default(), Some((StampPart::Key, offset)))
        })
    }

    /// Has a lease last as long again from the commit on. Answers how long; none where it has ended.
    ///
    /// # Errors
    /// As [`Transaction::get`] and [`Transaction::set`].
    pub async fn renew_lease(&self, id: LeaseId) -> Result<Option<Ttl>, ClientError> {
        let Some(lease) = self.lease(id).await? else { return Ok(None) };
        self.state(|state| state.mutations.push(Mutation::Clear { key: Due { id, lease }.key() }));
        self.grant_lease(id, lease.ttl)?;
        Ok(Some(lease.ttl))
    }

    /// Gives a key a value that goes with a lease. [`Transaction::lease`] must have said that there is one, unless
    /// this transaction grants it.
    ///
    /// # Errors
    /// As [`Transaction::set`].
    pub fn set_with_lease(&self, key: &Key, value: &Value, id: LeaseId) -> Result<(), ClientError> {
        limit("a key with a lease", key.0.len(), LEASED_KEY_LIMIT)?;
        self.set(key, value)?;
        self.state(|state| {
            let row = below(KEYS, &[&id.0.to_be_bytes(), key.as_bytes()]);
            state.keep(row, Value::default(), None)?;
            // After the value: that has taken the key the lease it had.
            state.keep(key.lease_row(), Value::from(&id.0.to_be_bytes()[..]), None)
        })
    }

    /// The keys that go with a lease: the first 1,000, and whether there are more.
    ///
    /// # Errors
    /// As [`Transaction::get_range`].
    pub async fn keys_of_lease(&self, id: LeaseId) -> Result<(Vec<Key>, bool), ClientError> {
        self.keys_of_lease_in(id, &KeyRange::user_keys()).await
    }

    /// Returns the first 1,000 keys of a lease within `range`, and whether there may be more.
    ///
    /// # Errors
    /// As [`Transaction::get_range`].
    pub async fn keys_of_lease_in(
        &self,
        id: LeaseId,
        range: &KeyRange,
    ) -> Result<(Vec<Key>, bool), ClientError> {
        let (keys, _, more) = self.leased_keys(id, range).await?;
        Ok((keys, more))
    }

    /// Keys that have a lease, and the rows that name those that had it.
    async fn leased_keys(
        &self,
        id: LeaseId,
        keys: &KeyRange,
    ) -> Result<(Vec<Key>, Vec<Key>, bool), ClientError> {
        self.read_system_keys();
        let range = keys_of(id, keys);
        let prefix_length = range.from.0.len() - keys.from.0.len();
        let options =
            RangeOptions { limit: REMOVED, limit_bytes: REMOVED_BYTES, ..RangeOptions::default() };
        let rows = self.get_range(&range, options).await?;
        let named = rows.items.iter().map(|row| Key(row.key.0.slice(prefix_length..)));
        let named: Vec<Key> = named.collect();
        let leases: Vec<Key> = named.iter().map(Key::lease_row).collect();
        let found = self.get_many(&leases, Isolation::Snapshot).await?;
        let id = id.0.to_be_bytes();
        let has_it = |lease: &Option<Value>| lease.as_ref().is_some_and(|lease| lease.0 == id[..]);
        let held = named.into_iter().zip(found).filter(|(_, lease)| has_it(lease));
        let held = held.map(|(key, _)| key).collect();
        Ok((held, rows.items.into_iter().map(|row| row.key).collect(), rows.more))
    }

    /// Ends a lease, and removes the keys that go with it. Answers whether there are more of them: then it is to be
    /// done again.
    ///
    /// # Errors
    /// As [`Transaction::get_range`] and [`Transaction::clear`].
    pub(crate) async fn end_lease(&self, due: Due) -> Result<bool, ClientError> {
        // Renewing or ending the lease removes this row.
        if self.read_row(&due.key()).await?.is_none() {
            return Ok(false);
        }
        let (keys, rows, more) = self.leased_keys(due.id, &KeyRange::user_keys()).await?;
        for key in &keys {
            // A concurrent write to the key must not be lost.
            self.add_read_conflict(&KeyRange::single(key))?;
            self.clear(key)?;
        }
        self.state(|state| {
            // Without its record nobody renews it, or writes keys with it. The other row stays until all is done: it
            // is what tells others to go on.
            let rows = rows.into_iter().chain([record(due.id)]);
            let rows = rows.chain((!more).then(|| due.key()));
            state.mutations.extend(rows.map(|key| Mutation::Clear { key }));
        });
        Ok(more)
    }

    async fn read_row(&self, key: &Key) -> Result<Option<Value>, ClientError> {
        let version = self.read_version().await?;
        let value = self.database.get_at(version, key, self.deadline).await?;
        self.state(|state| state.has_read([KeyRange::single(key)]))?;
        Ok(value)
    }
}

impl State {
    /// Writes a row that services keep: it counts for nothing of the user's, and no read sees it before the commit.
    fn keep(
        &mut self,
        key: Key,
        value: Value,
        stamp: Option<(StampPart, usize)>,
    ) -> Result<(), ClientError> {
        if let Some((part, offset)) = stamp {
            let bytes = if part == StampPart::Key { key.as_bytes() } else { value.as_bytes() };
            let place = self.stamp_place(part, bytes, offset)?;
            self.stamps.push(place);
        }
        self.mutations.push(Mutation::Set { key, value });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(seconds: u64, version: u64, id: u128) -> Due {
        let renewed = Versionstamp { version: Version(version), index: 7 };
        Due { id: LeaseId(id), lease: Lease { ttl: Ttl::new(seconds).unwrap(), renewed } }
    }

    #[test]
    fn leases_are_ordered_by_how_long_they_last_then_by_their_renewal() {
        let ordered = [due(5, 900, 1), due(10, 3, 9), due(10, 300, 2), due(300, 1, 1)];
        let keys = ordered.map(|due| due.key());
        assert!(keys.is_sorted());
        assert_eq!(keys.each_ref().map(Due::of_key), ordered.map(Some));
        let inside = |range: KeyRange| keys.each_ref().map(|key| range.contains(key.as_bytes()));
        assert_eq!(inside(Due::lasting(6)), [false, true, true, true]);
        let ten = Ttl::new(10).unwrap();
        assert_eq!(inside(Due::renewed_up_to(ten, Version(299))), [false, true, false, false]);
        assert_eq!(inside(Due::renewed_up_to(ten, Version(300))), [false, true, true, false]);
        assert_eq!(Due::of_key(&record(LeaseId(1))), None);
    }
}
