//! Remembers which keys had a large value when they were last read.
//!
//! A storage loads a whole value even to report its length. A read that expects a large value therefore reserves the
//! memory first. While many readers wait for it, they then cost the storages nothing, and do not delay small reads.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::{AtomicU64, Ordering};

use plinth_types::{Key, VALUE_LIMIT};

const SLOTS: usize = 4_096;
/// The bits of a slot that hold a length. The others are those of the key's hash.
const LENGTH: u64 = (1 << 24) - 1;

/// A table in which a key can displace another. A wrong entry only costs a second read, or a larger reservation.
pub(super) struct LargeKeys(Vec<AtomicU64>);

impl Default for LargeKeys {
    fn default() -> LargeKeys {
        LargeKeys(std::iter::repeat_with(AtomicU64::default).take(SLOTS).collect())
    }
}

impl LargeKeys {
    pub(super) fn entry(&self, key: &Key) -> LargeKey<'_> {
        let mut hasher = DefaultHasher::new();
        key.as_bytes().hash(&mut hasher);
        let hash = hasher.finish();
        LargeKey { slot: &self.0[hash as usize % SLOTS], mark: hash & !LENGTH }
    }
}

/// One key's place in the table.
pub(super) struct LargeKey<'a> {
    slot: &'a AtomicU64,
    mark: u64,
}

impl LargeKey<'_> {
    /// Returns the last known length of the key's value if that was large, and otherwise 0.
    pub(super) fn bytes(&self) -> usize {
        let entry = self.slot.load(Ordering::Relaxed);
        if entry & !LENGTH == self.mark { (entry & LENGTH) as usize } else { 0 }
    }

    pub(super) fn record(&self, bytes: usize) {
        if bytes > VALUE_LIMIT {
            self.slot.store(self.mark | LENGTH.min(bytes as u64), Ordering::Relaxed);
        } else if self.bytes() > 0 {
            self.slot.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_remembered_until_its_value_is_small() {
        let keys = LargeKeys::default();
        let large = keys.entry(&"large".into());
        large.record(1 << 20);
        for number in 0..4 * SLOTS {
            let small = keys.entry(&number.to_string().as_str().into());
            assert_eq!(small.bytes(), 0);
            small.record(10);
        }
        assert_eq!(large.bytes(), 1 << 20);
        large.record(VALUE_LIMIT);
        assert_eq!(large.bytes(), 0);
    }
}
