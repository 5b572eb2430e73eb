//! Verifies the segments of an archive for the replica check, a bounded step at a time.
//!
//! The reads block, and run beside flushes without a snapshot. Rows that expire meanwhile appear to be missing, so an
//! error counts only if [`ArchiveView::is_unchanged`] holds afterwards.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use plinth_api::storage::RowChange;
use plinth_store::{Direction, Reader, ScanLimit, Scanned, StoreError, Table};
use plinth_types::{Key, KeyRange, Tag, Version};

use super::archive::Archive;
use super::chunk_cache::ChunkCache;
use super::segment::{ChunkName, Chunks, SegmentKeys, SegmentPart, damaged};
use super::writer_ranges::WriterRanges;
use crate::format::tables::{self, META, SCAN};
use crate::format::value_files::{Place, Reference};

/// One tag's archive as it was when a step began.
#[derive(Clone)]
pub(crate) struct ArchiveView {
    tag: Tag,
    ranges: Vec<KeyRange>,
    writer_ranges: Arc<WriterRanges>,
    floor: Version,
    segments: Vec<SegmentPart>,
    /// Identifies the copy of the tag: each has a cache of its own.
    copy: Weak<ChunkCache>,
}

impl ArchiveView {
    pub(crate) fn new(tag: Tag, ranges: &[KeyRange], archive: &Archive) -> ArchiveView {
        let floor = archive.floor();
        let mut segments = archive.segments_after(tag, floor);
        // The flush in flight may have begun a segment that is not on disk yet.
        segments.retain(|it| it.first <= it.last);
        let copy = Arc::downgrade(&archive.chunk_cache());
        let writer_ranges = archive.writer_ranges();
        ArchiveView { tag, ranges: ranges.to_vec(), writer_ranges, floor, segments, copy }
    }

    /// Returns true if nothing that this view refers to can have been deleted before the later one was taken.
    pub(crate) fn is_unchanged(&self, later: &ArchiveView) -> bool {
        (self.tag, self.floor) == (later.tag, later.floor) && self.copy.ptr_eq(&later.copy)
    }

    /// Returns the part of the table `meta` with the tag's own segments, present and future.
    pub(crate) fn own_rows(&self) -> Option<KeyRange> {
        let oldest = self.segments.iter().find(|it| it.writer == self.tag)?;
        let start = |name| Key(SegmentKeys::new(self.tag, name).start());
        Some(KeyRange::new(start(oldest.first), start(Version(u64::MAX))))
    }

    pub(crate) fn scrubs(&self) -> impl Iterator<Item = SegmentScrub> {
        self.segments.iter().map(|&part| SegmentScrub {
            copy: Weak::clone(&self.copy),
            part,
            floor: self.floor,
            previous: None,
            verified_changes: 0,
            chunks: BTreeSet::new(),
            entries: None,
            damaged: None,
        })
    }

    /// Returns false if a segment belongs to another archive, or has expired.
    pub(crate) fn has(&self, SegmentScrub { copy, part, .. }: &SegmentScrub) -> bool {
        let is_same = |it: &SegmentPart| (it.writer, it.first) == (part.writer, part.first);
        self.copy.ptr_eq(copy) && self.segments.iter().any(is_same)
    }

    /// Reads the large values that a change refers to, and returns their size. Notes a corrupt
    /// record in `corrupt`.
    fn read_values(
        &self,
        store: &dyn Reader,
        writer: Tag,
        change: &RowChange,
        corrupt: &mut Option<Reference>,
    ) -> Result<usize, StoreError> {
        // An inherited segment also has the changes of sibling shards, whose values may have moved away.
        let key = change.key.as_bytes();
        let is_own = self.ranges.iter().any(|it| it.contains(key));
        if change.version <= self.floor || !is_own || !self.writer_ranges.contains(writer, key) {
            return Ok(0);
        }

        let mut bytes = 0;
        let before = Version(change.version.0 - 1);
        for (row, version) in [(&change.row, change.version), (&change.previous, before)] {
            let Some(row) = row.as_ref().filter(|row| row.is_value_omitted()) else { continue };
            let value = match Place::of(row) {
                Some(place) => place.read(store, key, row),
                None => tables::value_in_table(store, key, row),
            };
            if matches!(value, Err(StoreError::Corrupt { .. })) {
                let past_version = Some(version);
                *corrupt =
                    Some(Reference { key: change.key.clone(), stub: row.clone(), past_version });
            }
            bytes += value?.ok_or_else(|| damaged("a large value is missing"))?.len();
        }
        Ok(bytes)
    }
}

/// The progress in one segment: first its chunks, and then its index. An error leaves it where it was.
pub(crate) struct SegmentScrub {
    copy: Weak<ChunkCache>,
    /// Later chunks are left to the next pass, or a busy tag could outrun this one.
    part: SegmentPart,
    /// The highest floor at any step. That of the archive falls again if a flush fails.
    floor: Version,
    /// The last chunk that is verified whole.
    previous: Option<ChunkName>,
    /// The number of verified changes in the next chunk, whose values may take many steps.
    verified_changes: usize,
    /// The chunks that are known to exist. Reading one for each index entry would multiply the work.
    chunks: BTreeSet<(Version, u32)>,
    /// The index entries that remain, once the chunks are verified.
    entries: Option<KeyRange>,
    /// The corrupt value at which the last step has failed.
    damaged: Option<Reference>,
}

impl SegmentScrub {
    pub(crate) fn damaged_value(&self) -> Option<&Reference> {
        self.damaged.as_ref()
    }

    /// Reads until the bytes of `budget` are spent. Returns true once the segment is verified.
    pub(crate) fn step(
        &mut self,
        store: &dyn Reader,
        archive: &ArchiveView,
        budget: &mut usize,
    ) -> Result<bool, StoreError> {
        let (store, keys) = (&Bulk(store), SegmentKeys::new(self.part.writer, self.part.first));
        self.floor = self.floor.max(archive.floor);
        self.damaged = None;
        match self.entries.clone() {
            Some(entries) => self.verify_index(store, &keys, &entries, budget),
            None => {
                let is_done = self.verify_chunks(store, archive, budget)?;
                self.entries = is_done.then(|| keys.entries(&KeyRange::all()));
                Ok(false)
            }
        }
    }

    fn verify_chunks(
        &mut self,
        store: &dyn Reader,
        archive: &ArchiveView,
        budget: &mut usize,
    ) -> Result<bool, StoreError> {
        let mut chunks = match self.previous {
            Some(previous) => Chunks::resume(store, self.part, previous, SCAN),
            None => Chunks::new(store, self.part, self.floor, SCAN),
        };
        while let Some((name, chunk)) = chunks.next()?.filter(|it| it.0.last <= self.part.last) {
            for change in chunk.changes_after(Version::ZERO).skip(self.verified_changes) {
                if *budget == 0 {
                    return Ok(false);
                }
                let change = change.to_change();
                let bytes =
                    archive.read_values(store, self.part.writer, &change, &mut self.damaged)?;
                *budget = budget.saturating_sub(bytes);
                self.verified_changes += 1;
            }

            *budget = budget.saturating_sub(chunk.size());
            self.chunks.insert((name.last, name.number));
            (self.previous, self.verified_changes) = (Some(name), 0);
        }
        Ok(true)
    }

    fn verify_index(
        &mut self,
        store: &dyn Reader,
        keys: &SegmentKeys,
        entries: &KeyRange,
        budget: &mut usize,
    ) -> Result<bool, StoreError> {
        let scanned = tables::scan(store, META, entries, Direction::Forward, SCAN)?;
        *budget = budget.saturating_sub(tables::stored_bytes(&scanned.rows));

        for (entry, chunk) in &scanned.rows {
            let ((_, version), name) = (keys.parse_entry(entry)?, ChunkName::decode(chunk)?);
            let is_covered = self.floor < version && version <= self.part.last;
            if is_covered && !self.chunks.contains(&(name.last, name.number)) {
                return Err(damaged("the chunk of an index entry is missing"));
            }
        }

        let Some(rest) = tables::split(entries, &scanned, Direction::Forward).1 else {
            return Ok(true);
        };
        self.entries = Some(rest);
        Ok(false)
    }
}

/// Turns every scan into one that bypasses the caches, whatever its limit.
struct Bulk<'a>(&'a dyn Reader);

impl Reader for Bulk<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(table, key)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        _: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        self.0.scan_part(table, from, to, direction, ScanLimit::BULK)
    }
}
