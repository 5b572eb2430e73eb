//! The rows of the archive, in the table `meta`.
//!
//! The archive is a sequence of *segments*, each named by its first version. A segment has three kinds of row:
//!
//! | row | key after `history/`, tag and segment | value |
//! |---|---|---|
//! | chunk | 0, the version of its last change, a number | about 8 kB of changes, in order |
//! | index entry | 1, a user's key, a version that replaced the key's row | the end of the key of the chunk with that change |
//! | file entry | 2, the number of a [value file](crate::format::value_files) that a chunk refers to, and 1 for a new value or 0 for a replaced one | empty |
//!
//! Chunks make the change feed cost one write for dozens of changes. Segments make expiry one range deletion, and keep
//! the index's random writes within the newest segment, so that compaction leaves older ones alone. For the same reason
//! the rows that every flush rewrites (`retained/`, `tag/`) sort after `history/`.
//!
//! An index entry costs as much as the write of the row itself, so most changes have none. A row names the version that
//! wrote it, and that leads to the chunk with the row before. `is_indexed` lists the changes that need an entry.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use plinth_api::storage::RowChange;
use plinth_store::record::RecordError;
use plinth_store::{Batch, Direction, Reader, StoreError};
use plinth_types::{Key, KeyRange, Row, Tag, Version};
use serde::{Deserialize, Serialize};

use super::chunk::{self, Chunk};
use crate::format::tables::{self, META};
use crate::format::value_files::Place;
use crate::format::versioned_key;

const PREFIX: &[u8] = b"history/";
const CHUNK: u8 = 0;
const INDEX: u8 = 1;
const FILE: u8 = 2;
/// Marks the writer of a [remnant](super::remnants). Tags count up from 0, and never have this bit.
pub(super) const REMNANT_BIT: u32 = 1 << 31;
/// The stored size of a change beside its keys and values, about.
const CHANGE_OVERHEAD: usize = 24;

/// The changes of a segment up to a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SegmentPart {
    /// The tag that wrote the segment, which may be an ancestor.
    pub(crate) writer: Tag,
    pub(crate) first: Version,
    /// The disk has the segment's changes up to here.
    pub(crate) last: Version,
}

impl SegmentPart {
    /// Returns true if a read may use the index entry of a change at a version. An archive's segment
    /// grows by all changes, and the read needs those. A remnant may grow by only some of a key's.
    pub(super) fn trusts_entry(self, version: Version) -> bool {
        version <= self.last || self.writer.0 & REMNANT_BIT == 0
    }
}

/// Identifies a chunk within its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChunkName {
    /// The version of its last change.
    pub(super) last: Version,
    /// Its position among the chunks of one flush, or of one copied segment.
    pub(super) number: u32,
}

impl ChunkName {
    fn encode(self) -> Vec<u8> {
        [&self.last.0.to_be_bytes()[..], &self.number.to_be_bytes()].concat()
    }

    /// Parses the value of an index entry, or the end of a chunk's key.
    pub(super) fn decode(bytes: &[u8]) -> Result<ChunkName, StoreError> {
        let parts = bytes.split_last_chunk().and_then(|(rest, it)| Some((rest.last_chunk()?, it)));
        let (last, number) = parts.ok_or_else(|| damaged("the name of a chunk is malformed"))?;
        Ok(ChunkName {
            last: Version(u64::from_be_bytes(*last)),
            number: u32::from_be_bytes(*number),
        })
    }
}

/// Reads a segment's chunks in order, and notices if one is missing.
pub(super) struct Chunks<'a> {
    store: &'a dyn Reader,
    /// The number of chunks to read at a time.
    step: usize,
    rest: Option<KeyRange>,
    rows: VecDeque<(Bytes, Bytes)>,
    /// Every change up to here has been returned, or was not wanted.
    reached: Version,
    previous: Option<ChunkName>,
    /// The version that the chunks must reach.
    last: Version,
}

impl Chunks<'_> {
    /// Begins at the first chunk with a change after a version.
    pub(super) fn new(
        store: &dyn Reader,
        part: SegmentPart,
        after: Version,
        step: usize,
    ) -> Chunks<'_> {
        Chunks {
            store,
            step,
            rest: Some(SegmentKeys::new(part.writer, part.first).chunks_after(after)),
            rows: VecDeque::new(),
            reached: after.max(part.first.minus(1)),
            previous: None,
            last: part.last,
        }
    }

    /// Continues after a chunk that an earlier reader has returned, even within a transaction.
    pub(super) fn resume(
        store: &dyn Reader,
        part: SegmentPart,
        previous: ChunkName,
        step: usize,
    ) -> Chunks<'_> {
        let keys = SegmentKeys::new(part.writer, part.first);
        let from = keys.chunk(previous).successor();
        Chunks {
            rest: Some(KeyRange { from, ..keys.chunks_after(previous.last) }),
            previous: Some(previous),
            ..Chunks::new(store, part, previous.last, step)
        }
    }

    /// Begins at a chunk that an earlier read has returned.
    pub(super) fn starting_at(
        store: &dyn Reader,
        part: SegmentPart,
        name: ChunkName,
        step: usize,
    ) -> Chunks<'_> {
        let mut chunks = Chunks::new(store, part, name.last, step);
        let from = SegmentKeys::new(part.writer, part.first).chunk(name);
        chunks.rest = chunks.rest.map(|rest| KeyRange { from, ..rest });
        chunks
    }

    /// Returns the next chunk. Blocks. The chunks of a segment that expires meanwhile appear to be missing.
    pub(super) fn next(&mut self) -> Result<Option<(ChunkName, Chunk)>, StoreError> {
        if let Some(range) = self.rest.as_ref().filter(|_| self.rows.is_empty()) {
            let scanned = tables::scan(self.store, META, range, Direction::Forward, self.step)?;
            self.rest = tables::split(range, &scanned, Direction::Forward).1;
            self.rows = scanned.rows.into();
        }
        let Some((key, bytes)) = self.rows.pop_front() else {
            return if self.reached < self.last {
                Err(damaged("a chunk is missing"))
            } else {
                Ok(None)
            };
        };

        let (name, chunk) = (ChunkName::decode(&key)?, open_chunk(&bytes)?);
        let skips_number =
            self.previous.is_some_and(|it| ![0, it.number + 1].contains(&name.number));
        if skips_number || chunk.after.is_some_and(|after| after > self.reached) {
            return Err(damaged("a chunk is missing"));
        }
        (self.reached, self.previous) = (chunk.last(), Some(name));
        Ok(Some((name, chunk)))
    }
}

/// The layout of the rows that a flush adds to a segment.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) chunk_bytes: usize,
    pub(super) index_interval: u64,
    /// Gives every write an index entry, because the rows may not show their real versions.
    pub(super) indexes_all: bool,
    /// The segment's last version so far, or the one before its first. `None` for changes that are
    /// copied from chunks of a level below 17.
    pub(super) after: Option<Version>,
}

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

    pub(super) fn chunk(&self, name: ChunkName) -> Key {
        Key::from([&self.0[..], &[CHUNK], &name.encode()].concat())
    }

    /// Returns the range of the chunks with changes after a version.
    fn chunks_after(&self, version: Version) -> KeyRange {
        let end = Key::from([&self.0[..], &[INDEX]].concat());
        KeyRange::new(self.chunk(ChunkName { last: version.plus(1), number: 0 }), end)
    }

    /// Returns the key of an index entry.
    pub(super) fn entry(&self, key: &Key, version: Version) -> Key {
        Key::from(versioned_key::encode(&[&self.0, &[INDEX]], key.as_bytes(), version))
    }

    /// Returns the range of the index entries for a range of users' keys.
    pub(super) fn entries(&self, range: &KeyRange) -> KeyRange {
        let end = || Key::from([&self.0[..], &[INDEX + 1]].concat());
        let to = range.to.as_ref().map_or_else(end, |to| self.entry(to, Version::ZERO));
        KeyRange::new(self.entry(&range.from, Version::ZERO), to)
    }

    /// Returns the user's key and the version of an index entry.
    pub(super) fn parse_entry(&self, entry: &[u8]) -> Result<(Key, Version), StoreError> {
        let parsed = entry.get(self.0.len() + 1..).and_then(versioned_key::decode);
        parsed.ok_or_else(|| damaged("an index entry is malformed"))
    }

    /// Adds the rows for some changes, and returns their size. `previous` is the chunk that they continue, if they may
    /// begin inside a transaction. It becomes the last chunk written.
    pub(super) fn write(
        &self,
        batch: &mut Batch,
        changes: &[&RowChange],
        Layout { chunk_bytes, index_interval, indexes_all, after }: Layout,
        previous: &mut Option<ChunkName>,
    ) -> Result<u64, RecordError> {
        let (first_row, mut index, mut rest) = (batch.0.len(), Vec::new(), changes);
        for number in previous.map_or(0, |it| it.number + 1).. {
            let previous_last = previous.map(|it| it.last);
            let mut bytes = 0;
            let is_full = |change: &&RowChange| {
                bytes += change.size() + CHANGE_OVERHEAD;
                bytes >= chunk_bytes
            };
            let length = rest.iter().position(is_full).map_or(rest.len(), |last| last + 1);
            let (chunk, later) = rest.split_at(length);
            let Some(last) = chunk.last() else { break };
            let name = ChunkName { last: last.version, number };
            let after = after.map(|after| previous_last.unwrap_or(after));
            batch.put(META, self.chunk(name).0, chunk::seal(chunk, after)?);
            // A search by version finds only the first chunk of a transaction.
            let interval =
                |version| if Some(version) == previous_last { 1 } else { index_interval.max(1) };
            let indexed = chunk.iter().filter(|it| {
                is_indexed(it, interval(it.version))
                    || (indexes_all && it.row.is_some() && !it.key.is_system())
            });
            index.extend(indexed.map(|it| (&it.key, it.version, name)));
            *previous = Some(name);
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
            batch.put(META, self.entry(key, version).0, name.encode());
        }
        self.put_file_entries(batch, changes);
        Ok(batch.0[first_row..].iter().map(|row| row.size() as u64).sum())
    }

    fn put_file_entries(&self, batch: &mut Batch, changes: &[&RowChange]) {
        let mut files = BTreeSet::new();
        for change in changes {
            for (row, is_new) in [(&change.row, true), (&change.previous, false)] {
                if let Some(place) = row.as_ref().and_then(Place::of) {
                    files.insert((place.file(), is_new));
                }
            }
        }
        for (file, is_new) in files {
            let key = [&self.0[..], &[FILE], &file.to_be_bytes(), &[u8::from(is_new)]].concat();
            batch.put(META, key, Bytes::new());
        }
    }
}

/// For each value file that the history refers to, the writers and names of the segments whose new values it has.
pub(crate) type ReferredFiles = BTreeMap<u32, Vec<(Tag, Version)>>;

/// Returns the writer and name of the first segment with a row from a key on. Blocks.
fn next_segment(store: &dyn Reader, from: &[u8]) -> Result<Option<(Tag, Version)>, StoreError> {
    let end = tables::end_of(&KeyRange::of_prefix(&Key::from_static(PREFIX)));
    let row = store.scan(META, from, Some(end.as_bytes()), Direction::Forward, 1)?.pop();
    let Some((key, _)) = row else { return Ok(None) };

    let (writer, rest) = key[PREFIX.len()..].split_first_chunk().ok_or_else(malformed)?;
    let first = rest.first_chunk().ok_or_else(malformed)?;
    Ok(Some((Tag(u32::from_be_bytes(*writer)), Version(u64::from_be_bytes(*first)))))
}

fn malformed() -> StoreError {
    damaged("the key of a segment's row is malformed")
}

/// Calls `visit` with the key and the stub of each reference in the chunks of all segments on disk. Blocks.
pub(crate) fn visit_references(
    store: &dyn Reader,
    visit: &mut dyn FnMut(&Key, &Row),
) -> Result<(), StoreError> {
    let mut from = PREFIX.to_vec();
    while let Some((writer, first)) = next_segment(store, &from)? {
        let keys = SegmentKeys::new(writer, first);
        from = [&keys.0[..], &[FILE + 1]].concat();

        let mut rest = Some(keys.chunks_after(Version::ZERO));
        while let Some(range) = rest {
            let scanned = tables::scan(store, META, &range, Direction::Forward, tables::SCAN)?;
            rest = tables::split(&range, &scanned, Direction::Forward).1;
            for (_, bytes) in &scanned.rows {
                let chunk = open_chunk(bytes)?;
                for change in chunk.changes_after(Version::ZERO) {
                    let RowChange { key, row, previous, .. } = change.to_change();
                    for stub in row.iter().chain(&previous).filter(|row| row.is_value_omitted()) {
                        visit(&key, stub);
                    }
                }
            }
        }
    }
    Ok(())
}

/// Reads the file entries of all segments on disk, whichever archive has them. Blocks.
pub(crate) fn referred_files(store: &dyn Reader) -> Result<ReferredFiles, StoreError> {
    let mut files = ReferredFiles::new();
    let mut from = PREFIX.to_vec();
    while let Some((writer, first)) = next_segment(store, &from)? {
        let SegmentKeys(segment) = SegmentKeys::new(writer, first);
        let entries = [&segment[..], &[FILE]].concat();
        from = [&segment[..], &[FILE + 1]].concat();
        for (entry, _) in store.scan(META, &entries, Some(&from), Direction::Forward, usize::MAX)? {
            let (file, is_new) =
                entry[entries.len()..].split_first_chunk().ok_or_else(malformed)?;
            let segments = files.entry(u32::from_be_bytes(*file)).or_default();
            // The files of remnants count towards their own budget, and make no segment expire.
            if is_new == [1] && writer.0 & REMNANT_BIT == 0 {
                segments.push((writer, first));
            }
        }
    }
    Ok(files)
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

pub(super) fn open_chunk(bytes: &[u8]) -> Result<Chunk, StoreError> {
    Chunk::open(bytes).map_err(|error| damaged(&format!("a chunk is unreadable: {error}")))
}

pub(super) fn damaged(detail: &str) -> StoreError {
    StoreError::Corrupt { path: tables::DAMAGED_HISTORY.to_owned(), detail: detail.to_owned() }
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
