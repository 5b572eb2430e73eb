//! A random sample of users' keys, from which the sizes of shards and their split points are estimated. No I/O.
//!
//! A row of `size` bytes is in the sample with probability `size / unit`, and then stands for `unit` bytes. The key's hash
//! decides, so an overwrite or deletion finds the same entry again. The unit doubles whenever the sample outgrows its memory.

use std::collections::BTreeMap;

use foldhash::HashMap;
use plinth_api::check::DataSize;
use plinth_store::{Batch, Change};
use plinth_system_config::BOUNDARY_BYTES;
use plinth_types::{Key, KeyRange, SYSTEM_KEYSPACE};

use crate::format::row;
use crate::format::tables::USER;

/// Room for about 37,000 short keys, which measures an eighth of the data to within 2 %.
const MEMORY_BYTES: usize = 4 << 20;
const ENTRY_OVERHEAD: usize = 96;
/// A coarse sample with fewer entries is left over from data that has been deleted.
const FEW_ENTRIES: usize = 256;

/// The first bytes of a key, and the hash of all of it.
type Name = (Key, u32);

#[derive(Debug)]
pub(super) struct Sample {
    unit: u64,
    /// The size of each sampled row.
    sizes: BTreeMap<Name, u64>,
    hashes: Hashes,
    memory: usize,
    /// The first key that the initial scan has not read; `None` once it has finished.
    pub(super) unscanned: Option<Key>,
}

/// The number of entries with each hash. This spares most writes a search of the entries.
#[derive(Debug, Default)]
struct Hashes(HashMap<u32, u32>);

impl Hashes {
    fn add(&mut self, hash: u32) {
        *self.0.entry(hash).or_default() += 1;
    }

    fn remove(&mut self, hash: u32) {
        if let Some(count @ 2..) = self.0.remove(&hash) {
            self.0.insert(hash, count - 1);
        }
    }
}

fn hash(key: &[u8]) -> u32 {
    // CRCs of similar keys are linearly related, which the multiplication hides.
    (u64::from(crc32c::crc32c(key)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

fn size(key: &[u8], row: &bytes::Bytes) -> u64 {
    (key.len() + row::value_bytes(row)) as u64
}

fn is_sampled(hash: u32, size: u64, unit: u64) -> bool {
    u128::from(hash) * u128::from(unit) < u128::from(size) << 32
}

fn memory((key, _): &Name) -> usize {
    key.0.len() + ENTRY_OVERHEAD
}

impl Sample {
    pub(super) fn new() -> Sample {
        let (sizes, hashes) = Default::default();
        Sample { unit: 1, sizes, hashes, memory: 0, unscanned: Some(Key::default()) }
    }

    /// Returns true if a new sample would be much more precise.
    pub(super) fn is_too_coarse(&self) -> bool {
        self.unscanned.is_none() && self.unit > 1 && self.sizes.len() < FEW_ENTRIES
    }

    /// Returns true if the initial scan has covered a range.
    pub(super) fn covers(&self, range: &KeyRange) -> bool {
        KeyRange { from: Key::default(), to: self.unscanned.clone() }.covers(range)
    }

    /// Returns a test that every row passes which can enter the sample, now or later.
    pub(super) fn filter(&self) -> impl Fn(&bytes::Bytes, &bytes::Bytes) -> bool + Copy + use<> {
        let unit = self.unit;
        move |key, row| is_sampled(hash(key), size(key, row), unit)
    }

    /// Records the changes of a write.
    pub(super) fn apply(&mut self, batch: &Batch) {
        for change in &batch.0 {
            match change {
                Change::Put(USER, key, row) => self.set(key, Some(row)),
                Change::Delete(USER, key) => self.set(key, None),
                Change::DeleteRange(USER, from, to) if from < to => {
                    let names = (Key(from.clone()), 0)..(Key(to.clone()), 0);
                    let removed = self.sizes.extract_if(names, |_, _| true);
                    for (name, _) in removed {
                        self.memory -= memory(&name);
                        self.hashes.remove(name.1);
                    }
                }
                _ => {}
            }
        }
    }

    /// Records a key's stored row, or its removal.
    pub(super) fn set(&mut self, key: &bytes::Bytes, row: Option<&bytes::Bytes>) {
        if key.starts_with(SYSTEM_KEYSPACE) {
            return;
        }
        let (hash, prefix) = (hash(key), ..key.len().min(BOUNDARY_BYTES));
        let size = row.map_or(0, |row| size(key, row));
        if !is_sampled(hash, size, self.unit) {
            if self.hashes.0.contains_key(&hash)
                && let Some((name, _)) = self.sizes.remove_entry(&(Key(key.slice(prefix)), hash))
            {
                self.memory -= memory(&name);
                self.hashes.remove(hash);
            }
            return;
        }
        // Copy the key, which shares its buffer with a whole log entry.
        let name = (Key::from(&key[prefix]), hash);
        let added = memory(&name);
        if self.sizes.insert(name, size).is_none() {
            self.memory += added;
            self.hashes.add(hash);
        }
        while self.memory > MEMORY_BYTES {
            self.unit *= 2;
            self.sizes.retain(|(_, hash), size| is_sampled(*hash, *size, self.unit));
            self.memory = self.sizes.keys().map(memory).sum();
            self.hashes.0.clear();
            self.sizes.keys().for_each(|(_, hash)| self.hashes.add(*hash));
        }
    }

    /// Returns each sampled key of a range with its size, and the bytes that it stands for.
    pub(super) fn entries(&self, range: &KeyRange) -> impl Iterator<Item = (&Key, u64, u64)> {
        let onward = self.sizes.range((range.from.clone(), 0)..);
        let entries = onward.map(|((key, _), size)| (key, *size, self.unit.max(*size)));
        entries.take_while(|(key, ..)| range.contains(key.as_bytes()))
    }

    pub(super) fn size(&self, range: &KeyRange) -> DataSize {
        let (mut keys, mut bytes) = (0.0, 0);
        for (_, size, weight) in self.entries(range) {
            keys += weight as f64 / size as f64;
            bytes += weight;
        }
        DataSize { keys: keys as u64, bytes, rows: keys as u64 }
    }

    /// Returns the bytes of a range's rows that are longer than `least`.
    pub(super) fn bytes_above(&self, range: &KeyRange, least: u64) -> u64 {
        self.entries(range).filter(|(_, size, _)| *size > least).map(|(.., weight)| weight).sum()
    }

    /// Returns the shortest keys that divide a range of `bytes` into equal pieces.
    pub(super) fn cuts(&self, range: &KeyRange, bytes: u64, pieces: u64) -> Vec<Key> {
        let (mut cuts, mut before, mut previous) = (Vec::new(), 0, None::<&Key>);
        let piece = (bytes / pieces.max(1)).max(1);
        let mut next = 1;
        for (key, _, weight) in self.entries(range) {
            if let Some(previous) = previous.filter(|it| *it < key)
                && next < pieces
                && before >= next * piece
            {
                let shared = previous.0.iter().zip(&key.0).take_while(|(a, b)| a == b).count();
                cuts.push(Key::from(&key.0[..=shared]));
                next = before / piece + 1;
            }
            (before, previous) = (before + weight, Some(key));
        }
        cuts
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::{Row, Tag, Value, Version};

    use super::*;
    use crate::format::tables::{delete_keys, put_row};

    fn key(number: u32) -> Key {
        Key::from(format!("key/{number:06}").as_str())
    }

    fn write(sample: &mut Sample, numbers: std::ops::Range<u32>, value_bytes: usize) {
        let row = Row::new(Value::from(vec![0; value_bytes]), Some(Version(1)));
        let mut batch = Batch::new();
        numbers.for_each(|number| put_row(&mut batch, Tag(1), key(number), row.clone()));
        sample.apply(&batch);
    }

    #[test]
    fn a_small_sample_is_exact() {
        let (mut sample, all) = (Sample::new(), KeyRange::user_keys());
        write(&mut sample, 0..100, 90);
        write(&mut sample, 0..100, 40);
        assert_eq!(sample.size(&all), DataSize { keys: 100, bytes: 5_000, rows: 100 });
        assert_eq!(sample.cuts(&all, 5_000, 2), [Key::from("key/00005")]);
        assert_eq!(sample.cuts(&KeyRange::single(&key(3)), 50, 2), []);
    }

    #[test]
    fn a_large_sample_stays_bounded_and_follows_deletions() {
        let (mut sample, all) = (Sample::new(), KeyRange::user_keys());
        write(&mut sample, 0..200_000, 90);
        assert!(sample.memory <= MEMORY_BYTES && sample.unit > 100);
        let size = sample.size(&all);
        assert!(size.bytes.abs_diff(20_000_000) < 600_000, "{size:?}");
        assert!(size.keys.abs_diff(200_000) < 6_000, "{size:?}");
        let cuts = sample.cuts(&all, size.bytes, 4);
        assert!(cuts.len() == 3 && (key(96_000)..key(104_000)).contains(&cuts[1]), "{cuts:?}");

        let mut batch = Batch::new();
        delete_keys(&mut batch, Tag(1), &KeyRange::new(key(100), key(200_000)));
        sample.apply(&batch);
        sample.unscanned = None;
        assert!(sample.size(&all).bytes < 30_000 && sample.is_too_coarse());
    }
}
