//! Reads a tag's history for a new copy, which [prepends](super::backfill) it to its own.
//!
//! History travels in *periods*, newest first. A period ends at the newcomer's floor and begins where the latest segment
//! before that does, so the newcomer gets segments of about the same size and age. The segments of ancestors overlap in
//! time; their changes are merged, and those of other tags' keys left out. Large values travel inline.
//!
//! A period takes many pages, and a page may end inside a transaction. The member keeps nothing between two pages: a
//! cursor names the position in each of its segments.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use plinth_api::storage::RowChange;
use plinth_store::record::{self, RecordError};
use plinth_store::{Reader, StoreError};
use plinth_types::{KeyRange, RangeVersions, Tag, Version};
use serde::{Deserialize, Serialize};

use super::Archive;
use crate::format::history::feed_page::{memory, within};
use crate::format::history::reader::{CHUNKS, WORK_BYTES, resolve_changes};
use crate::format::history::segment::{ChunkName, Chunks, SegmentKeys, SegmentPart, damaged};
use crate::format::history::summary::Summary;
use crate::format::history::writer_ranges::WriterRanges;
use crate::format::tables::{self, META};

const FORMAT: u8 = 1;

/// Describes the changes after one version, up to another. The two are equal if the member has nothing earlier.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Period {
    pub(super) after: Version,
    pub(super) through: Version,
    /// Bounds of the changes' ages. Times would depend on the member's clock being right.
    pub(super) oldest_ms: u64,
    pub(super) newest_ms: u64,
    pub(super) range_floors: RangeVersions,
    /// The summary of the earlier changes, if the period begins at the member's floor.
    pub(super) summary: Option<Summary>,
}

/// A chunk, and the number of its changes that have been sent.
type ChunkPosition = (ChunkName, usize);

/// The position within a period. Only the member that gave it can use it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Cursor {
    after: Version,
    /// The segments that have not been read to their end.
    rest: Vec<(SegmentPart, Option<ChunkPosition>)>,
}

/// The next changes of a period.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HistoryPage {
    /// Only the first page has this.
    pub(super) period: Option<Period>,
    pub(super) changes: Vec<RowChange>,
    /// True if some changes come from chunks of a level below 17, which do not show whether a row has a version.
    pub(super) has_old_chunks: bool,
    /// The encoded cursor, unless this page is the last.
    pub(super) next: Option<Vec<u8>>,
}

impl HistoryPage {
    pub(super) fn decode(bytes: &[u8]) -> Result<HistoryPage, RecordError> {
        record::open(FORMAT, bytes)
    }
}

/// A page of history that may be read now, beside flushes.
#[derive(Debug)]
pub struct HistoryRead {
    tag: Tag,
    ranges: Vec<KeyRange>,
    writer_ranges: Arc<WriterRanges>,
    floor: Version,
    period: Option<Period>,
    cursor: Cursor,
}

impl Archive {
    /// Prepares the read of a page of the period that ends at a durable version. Returns `None` if the cursor is not
    /// this archive's, or its period has expired.
    pub(crate) fn export(
        &self,
        (tag, ranges): (Tag, &[KeyRange]),
        through: Version,
        cursor: Option<&[u8]>,
        now_ms: u64,
    ) -> Option<HistoryRead> {
        let (floor, mut parts) = (self.floor(), self.segments_through(tag, through));
        let starts = parts.iter().map(|part| part.first.minus(1));
        let after = starts.fold(floor, Version::max).min(through);
        parts.retain(|part| part.last > after);

        let (period, cursor) = match cursor {
            None => {
                let rest = parts.iter().map(|part| (*part, None)).collect();
                (Some(self.period(ranges, after, through, now_ms)), Cursor { after, rest })
            }
            Some(cursor) => (None, record::open(FORMAT, cursor).ok()?),
        };
        let is_kept = cursor.after == after && cursor.rest.iter().all(|(it, _)| parts.contains(it));
        let writer_ranges = self.writer_ranges();
        is_kept.then(|| HistoryRead {
            tag,
            ranges: ranges.to_vec(),
            writer_ranges,
            floor,
            period,
            cursor,
        })
    }

    fn period(&self, ranges: &[KeyRange], after: Version, through: Version, now_ms: u64) -> Period {
        let segments =
            || self.durable.all_segments().filter(|it| it.first <= through && it.last > after);
        let oldest_ms = segments().map(|it| now_ms.abs_diff(it.first_ms)).max().unwrap_or(0);
        let newest_ms = segments().map(|it| now_ms.abs_diff(it.last_ms)).min().unwrap_or(0);

        // A later range floor may have replaced one of this period.
        let mut range_floors = RangeVersions::default();
        let all = ranges.iter().flat_map(|range| self.range_floors.overlapping(range));
        for (from, to, version) in all.filter(|(.., version)| through.min(*version) > after) {
            range_floors.add_exactly(from, Some(to), version.min(through));
        }
        Period { after, through, oldest_ms, newest_ms, range_floors, summary: None }
    }
}

impl HistoryRead {
    /// Returns a packed page with about `limit` bytes of changes. Blocks.
    ///
    /// # Errors
    /// The disk fails, or the period is damaged or has just expired.
    pub fn read(self, store: &dyn Reader, limit: usize) -> Result<Bytes, StoreError> {
        let HistoryRead {
            tag,
            ranges,
            writer_ranges,
            floor,
            mut period,
            cursor: Cursor { after, rest },
        } = self;
        if let Some(period) = period.as_mut().filter(|it| it.after == floor) {
            period.summary = Some(Summary::read(store, tag, floor));
        }
        let open = |(part, position): (SegmentPart, _)| {
            SegmentReader::open(
                store,
                writer_ranges.restrict(part.writer, &ranges),
                after,
                part,
                position,
            )
        };
        let mut readers = rest.into_iter().map(open).collect::<Result<Vec<_>, _>>()?;

        let mut page =
            HistoryPage { period, changes: Vec::new(), has_old_chunks: false, next: None };
        let (mut bytes, mut work) = (0, 0);
        while bytes < limit.max(1) && work < WORK_BYTES {
            // The earliest change is known only once every segment has its next one at hand.
            if let Some(index) = readers.iter().position(|it| it.changes.is_empty()) {
                match readers[index].next_chunk()? {
                    Some(size) => work += size,
                    None => drop(readers.remove(index)),
                }
                continue;
            }
            let Some(reader) = readers.iter_mut().min_by_key(|it| it.changes[0].version) else {
                break;
            };

            page.has_old_chunks |= reader.is_old_chunk;
            let Some(change) = reader.pop() else { break };
            let rows = change.row.iter().chain(&change.previous);
            bytes += memory(&change) + rows.map(|row| row.omitted_bytes as usize).sum::<usize>();
            page.changes.push(change);
        }
        resolve_changes(store, &mut page.changes)?;

        if !readers.is_empty() {
            let rest = readers.iter().map(|it| (it.part, it.position)).collect();
            let cursor = record::seal(FORMAT, &Cursor { after, rest }).map_err(tables::unsealed)?;
            page.next = Some(cursor.into());
        }
        record::seal(FORMAT, &page).map_err(tables::unsealed)
    }
}

/// Reads the changes that one segment has of a period and of some ranges.
struct SegmentReader<'a> {
    store: &'a dyn Reader,
    ranges: Vec<KeyRange>,
    after: Version,
    part: SegmentPart,
    chunks: Chunks<'a>,
    position: Option<ChunkPosition>,
    /// The rest of the current chunk.
    changes: VecDeque<RowChange>,
    is_old_chunk: bool,
}

impl<'a> SegmentReader<'a> {
    fn open(
        store: &'a dyn Reader,
        ranges: Vec<KeyRange>,
        after: Version,
        part: SegmentPart,
        position: Option<ChunkPosition>,
    ) -> Result<SegmentReader<'a>, StoreError> {
        let chunks = match position {
            None => Chunks::new(store, part, after, CHUNKS),
            Some((name, _)) => Chunks::starting_at(store, part, name, CHUNKS),
        };
        let changes = VecDeque::new();
        let mut reader = SegmentReader {
            store,
            ranges,
            after,
            part,
            chunks,
            position: None,
            changes,
            is_old_chunk: false,
        };

        if let Some((name, sent)) = position {
            reader.next_chunk()?;
            if reader.position != Some((name, 0)) || reader.changes.len() < sent {
                return Err(damaged("a chunk is missing"));
            }
            reader.changes.drain(..sent);
            reader.position = position;
        }
        Ok(reader)
    }

    fn pop(&mut self) -> Option<RowChange> {
        self.position.as_mut()?.1 += 1;
        self.changes.pop_front()
    }

    /// Loads the next chunk and returns its size, or `None` at the end of the period.
    fn next_chunk(&mut self) -> Result<Option<usize>, StoreError> {
        let (SegmentPart { writer, first, last }, current) = (self.part, self.position);
        if current.is_some_and(|(name, _)| name.last > last) {
            return Ok(None);
        }
        let Some((name, chunk)) = self.chunks.next()? else {
            // A segment that expires during its last transaction would appear to end there.
            let key = current.map(|(name, _)| SegmentKeys::new(writer, first).chunk(name));
            return match key.map(|key| self.store.get(META, key.as_bytes())).transpose()? {
                Some(Some(_)) => Ok(None),
                _ => Err(damaged("a chunk is missing")),
            };
        };

        let wanted = chunk.changes_after(self.after).take_while(|it| it.version() <= last);
        for change in wanted.filter(|it| it.may_concern(&self.ranges)).map(|it| it.to_change()) {
            self.changes.extend(self.ranges.iter().filter_map(|range| within(&change, range)));
        }
        (self.position, self.is_old_chunk) = (Some((name, 0)), chunk.after.is_none());
        Ok(Some(chunk.size()))
    }
}
