//! How it is noted which attempts at a commit took effect.
//!
//! An attempt has a key of its own, which it reads and writes, so that of several with one key at most one is committed.
//! Each batch stores one row that lists all of its attempts.

use crate::{Key, KeyRange, Mutation, Value, Version, Versionstamp};

/// What the keys of attempts and the rows of batches begin with. A version follows, in eight bytes, big endian.
const ATTEMPTS: &[u8] = b"\xff/idempotency/attempt/";
/// Bytes of a version.
const VERSION: usize = 8;
/// Bytes of an attempt's name.
const NAME: usize = 16;
/// Bytes of a number in a batch.
const INDEX: usize = 2;
/// Marks a number as the distance from the batch's version down to the transaction's own.
const EARLIER: u16 = 1 << 15;

/// An attempt at a commit: its name is drawn at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitAttempt(pub u128);

impl CommitAttempt {
    /// The key of this attempt, which began at a version.
    #[must_use]
    pub fn key(self, began: Version) -> Key {
        Key::from([ATTEMPTS, &began.0.to_be_bytes(), &self.0.to_be_bytes()].concat())
    }

    /// The attempt that a key belongs to; none for any other key.
    #[must_use]
    pub fn of_key(key: &Key) -> Option<CommitAttempt> {
        let name = key.as_bytes().strip_prefix(ATTEMPTS)?.get(VERSION..)?;
        name.try_into().ok().map(u128::from_be_bytes).map(CommitAttempt)
    }

    /// When it was committed, if the row of a batch says so.
    #[must_use]
    pub fn find(self, row: &Key, value: &Value) -> Option<Versionstamp> {
        let version = row.as_bytes().strip_prefix(ATTEMPTS)?.try_into().ok()?;
        let (entries, _) = value.as_bytes().as_chunks::<{ NAME + INDEX }>();
        let entry = entries.iter().find(|entry| entry.starts_with(&self.0.to_be_bytes()))?;
        let index = entry.last_chunk().copied().map(u16::from_be_bytes)?;
        let batch = Version(u64::from_be_bytes(version));
        Some(match index.checked_sub(EARLIER) {
            Some(distance) => Versionstamp { version: batch.minus(distance.into()), index: 0 },
            None => Versionstamp { version: batch, index },
        })
    }

    /// Where the rows of batches and the keys of attempts are that have a version from `from` on, and below `to`.
    #[must_use]
    pub fn rows(from: Version, to: Version) -> KeyRange {
        let at = |version: Version| Key::from([ATTEMPTS, &version.0.to_be_bytes()].concat());
        KeyRange::new(at(from), at(to))
    }
}

/// The attempts that a batch commits.
#[derive(Clone, Debug, Default)]
pub struct CommittedAttempts(Vec<u8>);

impl CommittedAttempts {
    /// The most transactions that a batch may have.
    pub const LIMIT: u16 = EARLIER;

    /// Adds an attempt that committed with this versionstamp in the batch of version `batch`.
    pub fn add(&mut self, attempt: CommitAttempt, stamp: Versionstamp, batch: Version) {
        let index = match u16::try_from(batch.0.saturating_sub(stamp.version.0)) {
            Ok(0) | Err(_) => stamp.index,
            Ok(distance) => EARLIER | distance,
        };
        self.0.extend(attempt.0.to_be_bytes());
        self.0.extend(index.to_be_bytes());
    }

    /// What stores them; none where there are none.
    #[must_use]
    pub fn into_mutation(self, version: Version) -> Option<Mutation> {
        let key = CommitAttempt::rows(version, version).from;
        (!self.0.is_empty()).then(|| Mutation::Set { key, value: Value::from(self.0) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_is_found_in_the_row_of_its_batch() {
        let (first, second, other) = (CommitAttempt(7), CommitAttempt(u128::MAX), CommitAttempt(8));
        let mut committed = CommittedAttempts::default();
        assert_eq!(committed.clone().into_mutation(Version(300)), None);
        let stamps = [(298, 0), (300, 513)]
            .map(|(version, index)| Versionstamp { version: Version(version), index });
        committed.add(first, stamps[0], Version(300));
        committed.add(second, stamps[1], Version(300));
        let row = committed.into_mutation(Version(300));
        let Some(Mutation::Set { key, value }) = row else { panic!("{row:?}") };
        assert_eq!(first.find(&key, &value), Some(stamps[0]));
        assert_eq!(second.find(&key, &value), Some(stamps[1]));
        assert_eq!(other.find(&key, &value), None);
        assert!(CommitAttempt::rows(Version(300), Version(301)).contains(key.as_bytes()));
        assert!(!CommitAttempt::rows(Version(301), Version(900)).contains(key.as_bytes()));
        assert_eq!(CommitAttempt::of_key(&key), None);
    }

    #[test]
    fn an_attempt_has_a_key_of_its_own() {
        let key = CommitAttempt(7).key(Version(300));
        assert_eq!(CommitAttempt::of_key(&key), Some(CommitAttempt(7)));
        assert_eq!(CommitAttempt(7).find(&key, &Value::default()), None);
        assert!(CommitAttempt::rows(Version(300), Version(301)).contains(key.as_bytes()));
        assert!(KeyRange::idempotency_keys().contains(key.as_bytes()));
    }
}
