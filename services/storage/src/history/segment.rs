//! The rows of the archive, in the table `meta`.
//!
//! The archive is a sequence of *segments*, each named by its first version. A segment has two kinds of row:
//!
//! | row | key after `history/`, tag and segment | value |
//! |---|---|---|
//! | chunk | 0, the version of its last change, a number | about 8 kB of changes, in order |
//! | index entry | 1, a user's key, a version that replaced the key's row | the end of the key of the chunk with that change |
//!
//! Chunks make the change feed cost one write for dozens of changes. Segments make expiry one range deletion, and keep
//! the index's random writes within the newest segment, so that compaction leaves older ones alone. For the same reason
//! the rows that every flush rewrites (`retained/`, `tag/`) sort after `history/`.
//!
//! An index entry costs as much as the write of the row itself, so most changes have none. A row names the version that
//! wrote it, and that leads to the chunk with the row before. `is_indexed` lists the changes that need an entry.

use bytes::Bytes;
use plinth_api::storage::RowChange;
use plinth_store::record::RecordError;
use plinth_store::{Batch, StoreError};
use plinth_types::{Key, KeyRange, Row, Tag, Version};

use super::chunk;
use crate::tables::META;

const PREFIX: &[u8] = b"history/";
const CHUNK: u8 = 0;
const INDEX: u8 = 1;
/// The stored size of a change beside its keys and values, about.
const CHANGE_OVERHEAD: usize = 24;

/// Builds the keys of one segment's rows.
pub(super) struct SegmentKeys(Vec<u8>);

impl SegmentKeys {
    pub(super) fn new(tag: Tag, segment: Version) -> SegmentKeys {
        SegmentKeys([PREFIX, &tag.0.to_be_bytes(), &segment.0.to_be_bytes()].concat())
    }

    /// Returns a key below all rows of this segment, and above those of earlier ones.
    pub(super) fn start(self) -> Bytes {
        self.0.into()
    }

    /// Returns the key of the chunk that an index entry names.
    pub(super) fn chunk(&self, name: &[u8]) -> Key {
        Key::from([&self.0[..], &[CHUNK], name].concat())
    }

    /// Returns the range of the chunks with changes after a version.
    pub(super) fn chunks_after(&self, version: Version) -> KeyRange {
        let end = Key::from([&self.0[..], &[INDEX]].concat());
        KeyRange::new(self.chunk(&version.plus(1).0.to_be_bytes()), end)
    }

    /// Returns the key of an index entry. In the user's key, 0 is escaped as `0, 255` and the end is marked by `0, 0`.
    /// Otherwise the entries of `a` would mix with those of `a\0`.
    pub(super) fn entry(&self, key: &Key, version: Version) -> Key {
        let mut entry = Vec::with_capacity(self.0.len() + key.0.len() + 11);
        entry.extend_from_slice(&self.0);
        entry.push(INDEX);
        for byte in key.as_bytes() {
            entry.push(*byte);
            if *byte == 0 {
                entry.push(0xff);
            }
        }
        entry.extend_from_slice(&[0, 0]);
        entry.extend_from_slice(&version.0.to_be_bytes());
        Key::from(entry)
    }

    /// Returns the range of the index entries for a range of users' keys.
    pub(super) fn entries(&self, range: &KeyRange) -> KeyRange {
        let end = || Key::from([&self.0[..], &[INDEX + 1]].concat());
        let to = range.to.as_ref().map_or_else(end, |to| self.entry(to, Version::ZERO));
        KeyRange::new(self.entry(&range.from, Version::ZERO), to)
    }

    /// Returns the user's key and the version of an index entry.
    pub(super) fn parse_entry(&self, entry: &[u8]) -> Result<(Key, Version), StoreError> {
        let parts = entry.get(self.0.len() + 1..).and_then(<[u8]>::split_last_chunk);
        let parts = parts.and_then(|(key, version)| Some((key.strip_suffix(&[0, 0])?, version)));
        let (escaped, version) = parts.ok_or_else(|| damaged("an index entry is malformed"))?;
        let (mut key, mut bytes) = (Vec::with_capacity(escaped.len()), escaped.iter());
        while let Some(byte) = bytes.next() {
            key.push(*byte);
            if *byte == 0 {
                bytes.next();
            }
        }
        Ok((Key::from(key), Version(u64::from_be_bytes(*version))))
    }

    /// Adds the rows for the changes of one flush, and returns their size.
    pub(super) fn write(
        &self,
        batch: &mut Batch,
        changes: &[&RowChange],
        chunk_bytes: usize,
        index_interval: u64,
    ) -> Result<u64, RecordError> {
        let (first_row, mut index, mut rest) = (batch.0.len(), Vec::new(), changes);
        let mut previous_last = None;
        for number in 0_u32.. {
            let mut bytes = 0;
            let is_full = |change: &&RowChange| {
                bytes += change.size() + CHANGE_OVERHEAD;
                bytes >= chunk_bytes
            };
            let length = rest.iter().position(is_full).map_or(rest.len(), |last| last + 1);
            let (chunk, later) = rest.split_at(length);
            let Some(last) = chunk.last() else { break };
            let name =
                Bytes::from([&last.version.0.to_be_bytes()[..], &number.to_be_bytes()].concat());
            batch.put(META, self.chunk(&name).0, chunk::seal(chunk)?);
            // A search by version finds only the first chunk of a transaction.
            let interval =
                |version| if Some(version) == previous_last { 1 } else { index_interval.max(1) };
            let indexed = chunk.iter().filter(|it| is_indexed(it, interval(it.version)));
            index.extend(indexed.map(|it| (&it.key, it.version, name.clone())));
            previous_last = Some(last.version);
            rest = later;
        }
        // The sort is stable. Of a key's changes at one version the first counts, since it has the row before. Of those
        // in one chunk the last is enough, since a reader searches the chunk: a hot key gets one entry for each chunk.
        index.sort_by_key(|(key, ..)| *key);
        index.dedup_by(|later, kept| (later.0, later.1) == (kept.0, kept.1));
        index.dedup_by(|later, kept| {
            let is_same_chunk = (later.0, &later.2) == (kept.0, &kept.2);
            if is_same_chunk {
                kept.1 = later.1;
            }
            is_same_chunk
        });
        for (key, version, name) in index {
            batch.put(META, self.entry(key, version).0, name);
        }
        Ok(batch.0[first_row..].iter().map(|row| row.size() as u64).sum())
    }
}

/// Returns true if a change needs an index entry. Of a key's overwrites, one in `interval` gets one.
fn is_indexed(change: &RowChange, interval: u64) -> bool {
    match (&change.previous, &change.row) {
        _ if change.key.is_system() => false,
        // Below format level 7, nothing in a row shows its age.
        (_, Some(Row { changed: None, .. })) => true,
        // A creation shows in the new row's header, and a range floor covers a lost row.
        (None, _) => false,
        // Nothing leads to a deletion, or to an overwrite whose row looks newly created.
        (Some(_), None | Some(Row { count: ..=1, .. })) => true,
        // A restored header may name versions from the future, which would mislead a reader.
        (Some(previous), _) if previous.changed.max(previous.created) > Some(change.version) => {
            true
        }
        // The create version staggers keys that are overwritten in step, so that all flushes cost about the same.
        (Some(_), Some(Row { count, created, .. })) => {
            (count % interval + created.map_or(0, |it| it.0) % interval).is_multiple_of(interval)
        }
    }
}

pub(super) fn open_chunk(bytes: &[u8]) -> Result<Vec<RowChange>, StoreError> {
    chunk::open(bytes).map_err(|error| damaged(&format!("a chunk is unreadable: {error}")))
}

pub(super) fn damaged(detail: &str) -> StoreError {
    StoreError::Corrupt { path: "the history".to_owned(), detail: detail.to_owned() }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn entries() -> impl Strategy<Value = (Key, Version)> {
        let byte = || proptest::sample::select(&[0_u8, 1, 255][..]);
        (vec(byte(), 0..4), any::<u64>())
            .prop_map(|(key, version)| (Key::from(key), Version(version)))
    }

    proptest! {
        #[test]
        fn index_entries_sort_by_key_and_then_version(a in entries(), b in entries()) {
            let keys = SegmentKeys::new(Tag(1), Version(7));
            let (entry_a, entry_b) = (keys.entry(&a.0, a.1), keys.entry(&b.0, b.1));
            prop_assert_eq!(entry_a.cmp(&entry_b), a.cmp(&b));
            prop_assert_eq!(keys.entries(&KeyRange::single(&b.0)).contains(entry_a.as_bytes()), a.0 == b.0);
            prop_assert_eq!(keys.parse_entry(entry_a.as_bytes()), Ok(a));
        }
    }
}
