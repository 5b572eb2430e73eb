//! The rows below `\xff/leases/`.
//!
//! | key | value |
//! |---|---|
//! | `id/` id | the lease's record: the versionstamp of its grant or last renewal outside a batch, then its TTL. Until an imported lease is renewed, this is the time that it had left, and its full TTL follows |
//! | `due/` TTL, that versionstamp, id | empty; leases with one TTL are sorted in the order in which they expire |
//! | `batch/` TTL, versionstamp | the ids of the leases that one commit has renewed together. The batch has a `due/` row with the id 0 |
//! | `keys/` id, key | empty; the lease's *key list*: its keys, and keys that had it and are not swept yet |
//! | `of/` key | the key's *lease row*: the id of its current lease. Storages derive it from the key's header. Data from below format level 25 stores it, and storages drop that row when the key is set or cleared |
//! | `from/` id | a `LeaseOrigin`; leases from below format level 17 lack it |
//! | `least_ttl` | a lower bound on all TTLs, little-endian; absent if there are no leases |
//! | `clock` | a `ClockRecord` |
//! | `clock/` version | the time of a `Mark` |
//!
//! Numbers are eight bytes and big-endian, TTLs are in seconds, and times are in milliseconds. A lease cannot be used
//! once its record is gone. A `due/` row remains until the last of its keys is removed, so that any process can finish.

use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{AtomicOp, Key, KeyRange, LEASE_KEYS, Mutation, Value, Version, Versionstamp};

/// The prefix of the rows that change whenever the lease clock ticks.
pub const LEASE_CLOCK_KEYS: &[u8] = b"\xff/leases/clock";

const IDS: &[u8] = b"id/";
const DUES: &[u8] = b"due/";
const BATCHES: &[u8] = b"batch/";
const KEYS: &[u8] = b"keys/";
const MARKS: &[u8] = b"clock/";
const ID_BYTES: usize = 16;

/// A lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// How long the lease lasts after its grant or last renewal.
    pub ttl: Ttl,
    /// The commit that granted or last renewed it.
    pub renewed: Versionstamp,
}

impl Lease {
    /// Returns the ranges that hold the records and key lists of all leases whose id begins with `prefix`.
    #[must_use]
    pub fn rows_of(prefix: &[u8]) -> [KeyRange; 2] {
        [IDS, KEYS].map(|kind| KeyRange::of_prefix(&below(kind, &[prefix])))
    }

    /// Returns the size of a key's row in its lease's key list.
    #[must_use]
    pub const fn listed_bytes(key_bytes: usize) -> usize {
        LEASE_KEYS.len() + KEYS.len() + ID_BYTES + key_bytes
    }

    /// Returns the key of a lease's record, which exists for as long as the lease can be used.
    #[must_use]
    pub fn record_key(id: LeaseId) -> Key {
        record_key(id)
    }

    /// Returns the id in the key of a record, or in the value of a [`Key::lease_row`]. Both end with it.
    #[must_use]
    pub fn id_in(bytes: &[u8]) -> Option<LeaseId> {
        bytes.last_chunk().map(|id| LeaseId(u128::from_be_bytes(*id)))
    }

    /// Encodes the lease's record.
    #[must_use]
    pub fn to_value(self) -> Value {
        [&self.renewed.to_bytes()[..], &self.ttl.seconds().to_be_bytes()].concat().into()
    }

    /// Decodes a lease's record.
    #[must_use]
    pub fn from_value(value: &Value) -> Option<Lease> {
        let renewed = Versionstamp::from_prefix(value.as_bytes())?;
        let ttl = number(value.as_bytes().get(Versionstamp::LENGTH..)?.get(..8)?)?;
        Some(Lease { ttl: Ttl::new(ttl)?, renewed })
    }

    /// Returns the TTL that a renewal starts, which is the last number of the record.
    #[must_use]
    pub fn full_ttl(record: &Value) -> Option<Ttl> {
        Ttl::new(u64::from_be_bytes(*record.as_bytes().last_chunk()?))
    }
}

/// A row below `due/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    /// The lease's id.
    pub id: LeaseId,
    /// Its record when the row was written.
    pub lease: Lease,
}

impl Due {
    /// The position of the versionstamp in the key.
    pub const STAMP_OFFSET: usize = LEASE_KEYS.len() + DUES.len() + 8;

    /// Returns the row's key.
    #[must_use]
    pub fn key(&self) -> Key {
        let Lease { ttl, renewed } = self.lease;
        below(DUES, &[&ttl.seconds().to_be_bytes(), &renewed.to_bytes(), &self.id.0.to_be_bytes()])
    }

    pub(super) fn from_key(key: &Key) -> Option<Due> {
        let rest = key.as_bytes().strip_prefix(LEASE_KEYS)?.strip_prefix(DUES)?;
        let (ttl, rest) = rest.split_first_chunk()?;
        let renewed = Versionstamp::from_prefix(rest)?;
        let id = <[u8; ID_BYTES]>::try_from(rest.get(Versionstamp::LENGTH..)?).ok()?;
        let lease = Lease { ttl: Ttl::new(u64::from_be_bytes(*ttl))?, renewed };
        Some(Due { id: LeaseId(u128::from_be_bytes(id)), lease })
    }

    /// Returns the key that precedes all rows with a TTL of at least `seconds`.
    pub(super) fn start(seconds: u64) -> Key {
        below(DUES, &[&seconds.to_be_bytes()])
    }

    /// Returns the key that follows all rows with this TTL and versionstamp.
    pub(super) fn end_of_commit(lease: Lease) -> Key {
        Due { id: LeaseId(u128::MAX), lease }.key().successor()
    }
}

/// A row below `batch/`: the TTL and the commit of renewals that have left their leases' rows alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch(pub Lease);

impl Batch {
    /// The position of the versionstamp in the key.
    pub const STAMP_OFFSET: usize = LEASE_KEYS.len() + BATCHES.len() + 8;
    /// The longest TTL of a batch, in seconds. A batch lasts for its TTL, so this bounds their number. Longer leases
    /// need too few renewals for their cost to matter.
    pub const LONGEST_TTL: u64 = 600;
    /// The fewest leases for which a batch is cheaper than rewriting their rows.
    pub const MIN_LEASES: usize = 4;
    /// The most leases in a batch.
    pub const MAX_LEASES: usize = 1_024;

    /// Returns the range of all batches.
    #[must_use]
    pub fn rows() -> KeyRange {
        KeyRange::of_prefix(&below(BATCHES, &[]))
    }

    pub(super) fn rows_of(ttl: Ttl) -> KeyRange {
        KeyRange::of_prefix(&below(BATCHES, &[&ttl.seconds().to_be_bytes()]))
    }

    /// Returns the row's key.
    #[must_use]
    pub fn key(self) -> Key {
        below(BATCHES, &[&self.0.ttl.seconds().to_be_bytes(), &self.0.renewed.to_bytes()])
    }

    /// The inverse of [`Batch::key`].
    #[must_use]
    pub fn from_key(key: &Key) -> Option<Batch> {
        let rest = key.as_bytes().strip_prefix(LEASE_KEYS)?.strip_prefix(BATCHES)?;
        let (ttl, rest) = rest.split_first_chunk()?;
        let renewed = Versionstamp::from_prefix(rest)?;
        Some(Batch(Lease { ttl: Ttl::new(u64::from_be_bytes(*ttl))?, renewed }))
    }

    /// Returns the batch's `due/` row. It precedes the rows that its leases get when it is dissolved, so a cursor that
    /// rests on it skips none of them.
    #[must_use]
    pub fn due(self) -> Due {
        Due { id: LeaseId(0), lease: self.0 }
    }

    /// Encodes the row's value.
    #[must_use]
    pub fn list(ids: impl Iterator<Item = LeaseId>) -> Value {
        ids.flat_map(|id| id.0.to_be_bytes()).collect::<Vec<u8>>().into()
    }

    /// Decodes the row's value.
    pub fn ids(list: &Value) -> impl Iterator<Item = LeaseId> {
        list.as_bytes().chunks(ID_BYTES).filter_map(Lease::id_in)
    }

    /// Returns the conflict range that a batch writes for each of its leases. It holds no row. Only the end of a lease
    /// reads it, so batches conflict neither with each other nor with leased writes.
    #[must_use]
    pub fn conflict(id: LeaseId) -> KeyRange {
        let bound = |suffix: u8| below(IDS, &[&id.0.to_be_bytes(), &[suffix]]);
        KeyRange::new(bound(1), bound(2))
    }
}

/// Returns the conflict range that every grant, renewal and end of a lease writes to.
pub(super) fn any_change(id: LeaseId) -> KeyRange {
    KeyRange { from: record_key(id), ..Batch::conflict(id) }
}

/// The stored state of the lease clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ClockRecord {
    /// A random number that identifies the process that advances the clock.
    pub(super) leader: u64,
    pub(super) time_ms: u64,
    /// How long the oldest due lease had waited.
    pub(super) lag_ms: u64,
    /// The earliest deadline of any lease, or 0 if it is unknown. Rows of release 0.2.0 lack it.
    pub(super) first_due_ms: u64,
}

impl ClockRecord {
    pub(super) fn key() -> Key {
        below(b"clock", &[])
    }

    pub(super) fn to_value(self) -> Value {
        [self.leader, self.time_ms, self.lag_ms, self.first_due_ms]
            .map(u64::to_be_bytes)
            .concat()
            .into()
    }

    /// Ignores trailing bytes, which a later release may add.
    pub(super) fn from_value(value: &Value) -> Option<ClockRecord> {
        let mut numbers = value.as_bytes().chunks(8).map(number);
        let mut next = || numbers.next().flatten();
        Some(ClockRecord {
            leader: next()?,
            time_ms: next()?,
            lag_ms: next()?,
            first_due_ms: next().unwrap_or(0),
        })
    }
}

/// The clock's reading at a moment when `version` was already committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) version: Version,
    pub(super) time_ms: u64,
}

impl Mark {
    pub(super) fn rows() -> KeyRange {
        KeyRange::of_prefix(&below(MARKS, &[]))
    }

    pub(super) fn key(self) -> Key {
        below(MARKS, &[&self.version.0.to_be_bytes()])
    }

    pub(super) fn to_value(self) -> Value {
        Value::from(&self.time_ms.to_be_bytes()[..])
    }

    pub(super) fn from_row(key: &Key, value: &Value) -> Option<Mark> {
        let version = number(key.as_bytes().strip_prefix(LEASE_KEYS)?.strip_prefix(MARKS)?)?;
        Some(Mark { version: Version(version), time_ms: number(value.as_bytes())? })
    }
}

pub(super) fn least_ttl_key() -> Key {
    below(b"least_ttl", &[])
}

pub(super) fn least_ttl_value(ttl: Ttl) -> Value {
    Value::from(&ttl.seconds().to_le_bytes()[..])
}

pub(super) fn least_ttl(value: &Value) -> Option<Ttl> {
    Ttl::new(u64::from_le_bytes(value.as_bytes().try_into().ok()?))
}

/// Returns the mutation that must accompany a new `due/` row, so that the clock runs and is saved often enough.
#[must_use]
pub fn lower_least_ttl(ttl: Ttl) -> Mutation {
    Mutation::Atomic { key: least_ttl_key(), op: AtomicOp::Min, operand: least_ttl_value(ttl) }
}

/// Returns the key of a lease's record.
#[must_use]
pub fn record_key(id: LeaseId) -> Key {
    below(IDS, &[&id.0.to_be_bytes()])
}

/// Returns the row that lists `key` under a lease.
#[must_use]
pub fn listing_key(id: LeaseId, key: &Key) -> Key {
    below(KEYS, &[&id.0.to_be_bytes(), key.as_bytes()])
}

/// Returns the rows that list a range of keys under a lease.
#[must_use]
pub fn listing(id: LeaseId, keys: &KeyRange) -> KeyRange {
    let end = keys.to.clone().unwrap_or(Key::from_static(b"\xff"));
    KeyRange::new(listing_key(id, &keys.from), listing_key(id, &end))
}

/// The inverse of [`listing_key`].
#[must_use]
pub fn listed_key(row: &Key) -> Key {
    Key(row.0.slice(LEASE_KEYS.len() + KEYS.len() + ID_BYTES..))
}

/// Returns the lease in a [`listing_key`].
pub(super) fn listing_lease(row: &Key) -> Option<LeaseId> {
    Lease::id_in(row.as_bytes().get(..LEASE_KEYS.len() + KEYS.len() + ID_BYTES)?)
}

/// Returns true if the value of an `of/` row names this lease.
#[must_use]
pub fn is_attached(row: Option<&Value>, id: LeaseId) -> bool {
    row.is_some_and(|value| value.0 == id.0.to_be_bytes()[..])
}

fn below(kind: &[u8], parts: &[&[u8]]) -> Key {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut key = Vec::with_capacity(LEASE_KEYS.len() + kind.len() + length);
    [LEASE_KEYS, kind].iter().chain(parts).for_each(|part| key.extend_from_slice(part));
    Key::from(key)
}

fn number(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use plinth_types::LEASED_KEYS;

    use super::*;

    const ID: &[u8] = b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09";
    const TTL: &[u8] = b"\0\0\0\0\0\0\0\x1e";
    const STAMP: &[u8] = b"\0\0\0\0\0\0\x01\x02\0\x07";

    #[test]
    fn leases_have_the_rows_of_format_level_5() {
        let renewed = Versionstamp { version: Version(0x102), index: 7 };
        let due = Due { id: LeaseId(9), lease: Lease { ttl: Ttl::new(30).unwrap(), renewed } };
        assert_eq!(due.key().as_bytes(), [b"\xff/leases/due/", TTL, STAMP, ID].concat());
        assert!(due.key().as_bytes()[Due::STAMP_OFFSET..].starts_with(STAMP));
        assert_eq!(Due::from_key(&due.key()), Some(due));
        assert_eq!(record_key(due.id).as_bytes(), [b"\xff/leases/id/", ID].concat());
        assert_eq!(due.lease.to_value().as_bytes(), [STAMP, TTL].concat());
        assert_eq!(Lease::from_value(&due.lease.to_value()), Some(due.lease));
        let row = listing_key(due.id, &"k".into());
        assert_eq!(row.as_bytes(), [b"\xff/leases/keys/", ID, b"k"].concat());
        assert_eq!(listed_key(&row), "k".into());
        assert_eq!(listing_lease(&row), Some(due.id));
    }

    #[test]
    fn a_batch_has_the_rows_of_format_level_21() {
        let renewed = Versionstamp { version: Version(0x102), index: 7 };
        let batch = Batch(Lease { ttl: Ttl::new(30).unwrap(), renewed });
        let key = batch.key();
        assert_eq!(key.as_bytes(), [b"\xff/leases/batch/", TTL, STAMP].concat());
        assert_eq!(&key.as_bytes()[Batch::STAMP_OFFSET..], STAMP);
        assert!(key.as_bytes() < LEASED_KEYS);
        assert_eq!(Batch::from_key(&key), Some(batch));

        let list = Batch::list([LeaseId(9); 2].into_iter());
        assert_eq!(list.as_bytes(), [ID, ID].concat());
        assert_eq!(Vec::from_iter(Batch::ids(&list)), [LeaseId(9); 2]);

        let conflict = Batch::conflict(LeaseId(9));
        assert!(any_change(LeaseId(9)).covers(&conflict));
        assert!(!conflict.contains(record_key(LeaseId(9)).successor().as_bytes()));
    }

    /// A storage that finds a row from `of/` on assumes that lease rows are stored, and does extra work for each write.
    #[test]
    fn the_rows_of_the_clock_precede_the_leases_of_keys() {
        let mark = Mark { version: Version(u64::MAX), time_ms: 5 };
        for key in [ClockRecord::key(), least_ttl_key(), mark.key()] {
            assert!(key.as_bytes() < LEASED_KEYS, "{key}");
        }
        let ticks = |key: Key| key.as_bytes().starts_with(LEASE_CLOCK_KEYS);
        assert_eq!(
            [ClockRecord::key(), mark.key(), least_ttl_key()].map(ticks),
            [true, true, false]
        );
        assert_eq!(Mark::from_row(&mark.key(), &mark.to_value()), Some(mark));
        let record = ClockRecord { leader: 1, time_ms: 2, lag_ms: 3, first_due_ms: 4 };
        let earlier = Value::from(&record.to_value().as_bytes()[..24]);
        assert_eq!(
            ClockRecord::from_value(&earlier),
            Some(ClockRecord { first_due_ms: 0, ..record })
        );
        assert_eq!(ClockRecord::from_value(&record.to_value()), Some(record));
    }
}
