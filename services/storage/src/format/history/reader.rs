//! The change feed and reads at older versions, from the archive on disk.
//!
//! These reads block, and run beside flushes without a snapshot. The caller therefore checks afterwards that nothing they
//! needed has expired and no segment was added.
//!
//! To read a key at version v, find its first indexed change after v. If there is one, the candidate is the row that it
//! replaced; otherwise it is the current row. A candidate that was created after v shows that the key did not exist. One
//! that was only changed after v gives way to the row before it, which is in the chunk of that change's version. For
//! example, if `a` is created at 10, overwritten at 20 and deleted at 30, the index may have only 30:
//!
//! | v | candidates | result |
//! |---|---|---|
//! | 5 | the row of 20, replaced at 30 | none, since it was created at 10 |
//! | 15 | the row of 20, and then that of 10 | the row of 10 |
//! | 25 | the row of 20 | that row |
//! | 35 | no current row | none |
//!
//! Current rows are read before the index. If a flush replaces a row in between, the candidate is still a row that the
//! key had at v or later.

use std::collections::BTreeMap;
use std::sync::Arc;

use plinth_api::storage::{RangeRows, RowChange, RowChanges};
use plinth_store::{Direction, Reader, Scanned, StoreError, Table};
use plinth_types::{Key, KeyRange, Row, Tag, Version};

use super::chunk_cache::ChunkCache;
use super::feed_page::FeedPage;
use super::replaced_rows::{ReplacedRows, SCAN_COST};
use super::segment::{ChunkName, Chunks, SegmentKeys, SegmentPart, damaged};
use super::writer_ranges::WriterRanges;
use crate::format::page::RangePage;
use crate::format::row;
use crate::format::tables::{self, Base as _, META, OnDisk, SCAN};

/// Bytes of changes in one response, about.
const RESPONSE_BYTES: usize = 1 << 20;
/// Bytes that one request reads from the disk, about.
pub(super) const WORK_BYTES: usize = 8 << 20;
/// A row counts as this many bytes beside its key and value.
const ROW_COST: usize = 128;
/// Chunks that the feed reads at a time.
pub(super) const CHUNKS: usize = 16;
const MISSING_VALUE: &str = "a large value is missing";

/// The segments that a read of one tag needs.
#[derive(Clone, Debug)]
pub struct ArchiveRead {
    pub(crate) tag: Tag,
    /// The version to read at, or after which to return changes.
    pub(crate) version: Version,
    pub(crate) segments: Vec<SegmentPart>,
    pub(crate) writer_ranges: Arc<WriterRanges>,
    pub(crate) cache: Arc<ChunkCache>,
    pub(crate) cache_bytes: usize,
    /// A deliberate fault: rows that were written after the version are returned.
    pub(crate) is_unchecked: bool,
}

/// Two reads are equal if they consult the same segments of the same copy, even if the last one has grown.
impl PartialEq for ArchiveRead {
    fn eq(&self, other: &ArchiveRead) -> bool {
        let name = |it: &SegmentPart| (it.writer, it.first);
        (self.tag, self.version) == (other.tag, other.version)
            && Arc::ptr_eq(&self.cache, &other.cache)
            && self.segments.iter().map(name).eq(other.segments.iter().map(name))
    }
}

impl Eq for ArchiveRead {}

/// The chunk with each key's first indexed change after the read's version.
type Replaced = BTreeMap<Key, (SegmentPart, ChunkName)>;

/// Replaces a reference by its row. Returns the bytes that this has read.
fn resolve(store: &dyn Reader, key: &Key, row: &mut Row) -> Result<usize, StoreError> {
    *row = tables::whole_row(store, key, row)?.ok_or_else(|| damaged(MISSING_VALUE))?;
    Ok(row.value_bytes())
}

/// Replaces all references of some changes by their rows.
pub(super) fn resolve_changes(
    store: &dyn Reader,
    changes: &mut [RowChange],
) -> Result<(), StoreError> {
    let mut references: Vec<(&[u8], &mut Row)> = Vec::new();
    for RowChange { key, row, previous, .. } in changes {
        let key: &Key = key;
        let stubs = row.iter_mut().chain(previous).filter(|row| row.is_value_omitted());
        references.extend(stubs.map(|stub| (key.as_bytes(), stub)));
    }

    let stubs: Vec<_> = references.iter().map(|(key, stub)| (*key, &**stub)).collect();
    let values = tables::stored_values(store, &stubs)?;
    for ((_, stub), value) in references.into_iter().zip(values) {
        *stub = row::decode(value.ok_or_else(|| damaged(MISSING_VALUE))?)?;
    }
    Ok(())
}

impl ArchiveRead {
    /// Returns the next changes of some ranges, up to the durable version `through`.
    ///
    /// # Errors
    /// The disk fails, or the archive is damaged.
    pub fn changes(
        &self,
        store: &dyn Reader,
        ranges: &[KeyRange],
        through: Version,
    ) -> Result<RowChanges, StoreError> {
        // The parents of a merge wrote at the same time, so each writer's segments are read separately.
        let mut segments = self.segments.clone();
        segments.sort_by_key(|it| it.first);
        let mut answer = RowChanges { version: through.max(self.version), ..RowChanges::default() };
        while let Some(&SegmentPart { writer, .. }) =
            segments.first().filter(|it| it.first <= answer.version)
        {
            let own: Vec<_> = segments.extract_if(.., |it| it.writer == writer).collect();
            let ranges = self.writer_ranges.restrict(writer, ranges);
            let mut page = self.changes_of_writer(store, &own, &ranges, through)?;
            resolve_changes(store, &mut page.changes)?;
            answer = answer.merge(page);
            answer.limit(2 * RESPONSE_BYTES);
        }
        Ok(answer)
    }

    fn changes_of_writer(
        &self,
        store: &dyn Reader,
        segments: &[SegmentPart],
        ranges: &[KeyRange],
        through: Version,
    ) -> Result<RowChanges, StoreError> {
        let (mut page, mut work) = (FeedPage::new(ranges, self.version, RESPONSE_BYTES), 0);
        for &segment in segments {
            let mut chunks = Chunks::new(store, segment, self.version, CHUNKS);
            while let Some((_, chunk)) = chunks.next()? {
                for change in chunk.changes_after(self.version) {
                    let is_taken = match change.version() {
                        version if version > through => false,
                        _ if change.may_concern(page.candidates(change.single_key())) => {
                            page.add(&change.to_change())
                        }
                        version => page.pass(version),
                    };
                    if !is_taken {
                        return Ok(page.finish(through));
                    }
                }
                work += chunk.size();
                if work > WORK_BYTES {
                    page.exhaust();
                }
            }
        }
        Ok(page.finish(through))
    }

    /// Returns the first keys of a range as they were at the version.
    ///
    /// # Errors
    /// The disk fails, or the archive is damaged.
    pub fn range(&self, store: &dyn Reader, mut page: RangePage) -> Result<RangeRows, StoreError> {
        let direction = page.direction();
        let table = page.table(self.tag);
        let mut scan = PastScan { read: self, store, table, direction, work: 0 };
        let ArchiveRead {
            version, ref segments, ref writer_ranges, ref cache, cache_bytes, ..
        } = *self;
        let mut replaced =
            ReplacedRows { store, segments, writer_ranges, version, cache, cache_bytes, work: 0 };

        let mut rest = Some(page.range().clone()).filter(|range| !range.is_empty());
        while let Some(range) = rest.take_if(|_| scan.work + replaced.work < WORK_BYTES) {
            let (candidates, next) = scan.candidates(&range)?;
            rest = next.filter(|rest| !rest.is_empty());
            for (key, candidate) in candidates {
                let row = match candidate {
                    Candidate::Current(row) => Some(row),
                    Candidate::Replaced((segment, name)) => {
                        replaced.indexed(&key, segment, name)?
                    }
                };
                let mut row = if self.is_unchecked { row } else { replaced.rewind(&key, row)? };
                if let Some(stub) = row.as_mut().filter(|row| page.lacks_value(row)) {
                    scan.work += resolve(store, &key, stub)?;
                }
                if row.is_some_and(|row| !page.add(key.clone(), row)) {
                    return Ok(page.finish());
                }
                if page.free_rows() == 0 || scan.work + replaced.work >= WORK_BYTES {
                    page.stop_before(tables::split_after(&range, &key, direction).1);
                    return Ok(page.finish());
                }
            }
        }
        rest.into_iter().for_each(|rest| page.stop_before(rest));
        Ok(page.finish())
    }
}

enum Candidate {
    Current(Row),
    /// The row before the key's first later change, which is in this chunk.
    Replaced((SegmentPart, ChunkName)),
}

/// Keys with their candidates in the order of the scan, and the remainder of the range.
type Candidates = (Vec<(Key, Candidate)>, Option<KeyRange>);

struct PastScan<'a> {
    read: &'a ArchiveRead,
    store: &'a dyn Reader,
    /// The table of the current rows.
    table: Table,
    direction: Direction,
    work: usize,
}

impl PastScan<'_> {
    /// Returns the candidates for the first part of a range.
    fn candidates(&mut self, range: &KeyRange) -> Result<Candidates, StoreError> {
        let base = OnDisk { store: self.store, table: self.table };
        let current = match range.as_single() {
            Some(key) => {
                let row = base.get(key.as_bytes())?.map(|row| (key.clone(), row));
                Scanned { rows: Vec::from_iter(row), is_cut: false }
            }
            None => base.scan(range, self.direction, SCAN)?,
        };
        self.work += SCAN_COST
            + current
                .rows
                .iter()
                .map(|(key, row)| key.0.len() + row.value.0.len() + ROW_COST)
                .sum::<usize>();
        let (mut part, mut rest) = tables::split(range, &current, self.direction);
        let mut replaced = Replaced::new();
        for &segment in &self.read.segments {
            // A segment with many entries here shortens the part, so that it is read only once.
            if let Some(last) = self.scan_index(segment, &part, &mut replaced)? {
                let (shorter, later) = tables::split_after(range, &last, self.direction);
                (part, rest) = (shorter, Some(later));
            }
        }
        let mut candidates: BTreeMap<Key, Candidate> =
            current.rows.into_iter().map(|(key, row)| (key, Candidate::Current(row))).collect();
        candidates
            .extend(replaced.into_iter().map(|(key, chunk)| (key, Candidate::Replaced(chunk))));
        let mut candidates: Vec<_> =
            candidates.into_iter().filter(|(key, _)| part.contains(key.as_bytes())).collect();
        if self.direction == Direction::Reverse {
            candidates.reverse();
        }
        Ok((candidates, rest))
    }

    /// Adds the keys that a segment has replaced and no older one has. Returns the last key examined if the scan did not
    /// reach the end of `part`.
    fn scan_index(
        &mut self,
        segment: SegmentPart,
        part: &KeyRange,
        replaced: &mut Replaced,
    ) -> Result<Option<Key>, StoreError> {
        let keys = SegmentKeys::new(segment.writer, segment.first);
        let Scanned { rows: mut entries, is_cut } =
            tables::scan(self.store, META, &keys.entries(part), self.direction, 2 * SCAN)?;
        self.work += SCAN_COST + entries.len() * ROW_COST;
        let last = entries.last().filter(|_| is_cut);
        let last = last
            .map(|(entry, _)| keys.parse_entry(entry.as_ref()))
            .transpose()?
            .map(|(key, _)| key);
        if self.direction == Direction::Reverse {
            entries.reverse();
        }
        if let Some(last) = &last {
            // The scan may have ended among the entries of a hot key. Seek to the one that counts, and put it first.
            let from = keys.entry(last, self.read.version.plus(1));
            let range = KeyRange { from, ..keys.entries(&KeyRange::single(last)) };
            entries
                .splice(..0, tables::scan(self.store, META, &range, Direction::Forward, 1)?.rows);
        }
        for (entry, chunk) in entries {
            let (key, version) = keys.parse_entry(&entry)?;
            if version > self.read.version
                && segment.trusts_entry(version)
                && self.read.writer_ranges.contains(segment.writer, key.as_bytes())
            {
                replaced.entry(key).or_insert((segment, ChunkName::decode(&chunk)?));
            }
        }
        Ok(last)
    }
}
