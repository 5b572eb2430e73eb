//! The extent of one tag's history on disk, and how each flush changes it. Pure.
//!
//! The archive holds every change after its *floor*, up to the durable version. A *range floor* refuses older reads of
//! keys whose replaced rows were not kept, as after the removal of a large range; the feed is unaffected by it.
//!
//! Segments expire in two steps: their changes are added to the tag's summary, and then the next flush deletes them.
//!
//! A [`Hold`] exempts the segments after a version from the usual limits, and gives them a larger one of its own.
//!
//! After a split or merge, the archive also refers to the segments of the tag's ancestors until they expire. A new copy
//! gets the segments from before it by [`export`] and [`backfill`].

pub mod backfill;
pub mod export;
mod inheritance;

use std::collections::BTreeMap;
use std::sync::Arc;

use plinth_api::storage::{HistoryLimits, RowChange};
use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Reader, StoreError};
use plinth_types::{Key, KeyRange, RangeVersions, Tag, Version};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::backfill::Backfill;
use super::chunk_cache::ChunkCache;
use super::segment::{Layout, SegmentKeys, SegmentPart};
use super::writer_ranges::WriterRanges;
use crate::format::tables::{self, META};

const EXTENT: &[u8] = b"retained/";
const RANGE_FLOORS: &[u8] = b"range-floors/";
const INHERITED: &[u8] = b"segments/";
const WRITER_RANGES: &[u8] = b"segment-ranges/";
const FORMAT: u8 = 1;
/// A segment spans this fraction of the limits. History expires a segment at a time, and an old read consults each.
pub(super) const SEGMENTS: u64 = 8;
/// Bounds the work of a read if the clock keeps stepping or the limits keep changing.
const MOST_SEGMENTS: usize = 256;
/// Replaces [`MOST_SEGMENTS`] for held segments. A merge adds up those of its parents.
const MOST_HELD_SEGMENTS: usize = 4 * MOST_SEGMENTS;
/// The maximum number of range floors. Beyond it neighbours are merged, which also refuses the keys between them.
const MAX_RANGE_FLOORS: usize = 100_000;
/// One transaction can fill the archive by itself. A segment of at least this size then outlasts the limit on bytes by up to
/// [`OVERSIZED_MS`], so that connected watchers can still read it.
const OVERSIZED_BYTES: u64 = 8 << 20;
const OVERSIZED_MS: u64 = 30_000;

/// History that a backup, an export or a snapshot still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The changes after this version do not expire by age.
    pub oldest: Version,
    /// The size above which they expire.
    pub bytes: u64,
}

/// The limits of the archive at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The wall clock. A wrong clock changes how long history is kept, never what a read returns.
    pub now_ms: u64,
    /// Age and size.
    pub limits: HistoryLimits,
    /// The exception to those limits.
    pub hold: Option<Hold>,
    /// The free bytes above the disk's reserve.
    pub spare_bytes: u64,
    /// The size at which a new segment begins.
    pub segment_bytes: u64,
    /// The size of a chunk.
    pub chunk_bytes: usize,
    /// One of this many overwrites of a key gets an index entry.
    pub index_interval: u64,
}

impl Retention {
    /// Returns the usual sizes of segments and chunks for these limits.
    #[must_use]
    pub fn new(limits: HistoryLimits, now_ms: u64) -> Retention {
        let segment_bytes = limits.bytes / SEGMENTS;
        Retention {
            now_ms,
            limits,
            hold: None,
            spare_bytes: u64::MAX,
            segment_bytes,
            chunk_bytes: 8 << 10,
            index_interval: 1,
        }
    }

    /// Returns false if history is switched off, or if the disk has no space for any.
    pub(crate) fn keeps_history(&self) -> bool {
        self.limits.ms > 0 && self.limits.bytes > 0
    }

    /// Returns the hold on the changes at a version, if there is one.
    pub(crate) fn hold_on(&self, version: Version) -> Option<Hold> {
        self.hold.filter(|hold| version > hold.oldest)
    }
}

/// The fate of a segment that is within the limits, but keeps too many [value files](crate::format::value_files) on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlyExpiry {
    /// It takes no more changes, since they would have to expire with it.
    Close,
    /// As [`EarlyExpiry::Expire`], but a held segment is only closed. Its files fit into the budget of the hold.
    ExpireUnlessHeld,
    /// It expires, with all segments before it.
    Expire,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Segment {
    /// The version of its first change, which names it.
    first: Version,
    last: Version,
    /// The size of its rows, and of the replaced large values that they keep on disk.
    bytes: u64,
    first_ms: u64,
    last_ms: u64,
}

impl Segment {
    /// Returns true if the segment may take more changes.
    fn is_open(&self, retention: &Retention) -> bool {
        self.bytes < retention.segment_bytes
            && retention.now_ms.abs_diff(self.first_ms) < retention.limits.ms / SEGMENTS
    }
}

/// The changes after one version and up to the end of the next segment, with that segment's times.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiringPeriod {
    pub(super) after: Version,
    pub(super) through: Version,
    pub(super) first_ms: u64,
    pub(super) last_ms: u64,
}

/// The row that describes the archive.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Extent {
    floor: Version,
    /// The durable version when this row was written.
    through: Version,
    segments: Vec<Segment>,
    /// The segments of ancestors, by their last version. They are stored once, in a row of their own.
    #[serde(skip)]
    inherited: Vec<(Tag, Segment)>,
    /// This process has deleted all segments with a lower name.
    #[serde(skip)]
    deleted_below: Version,
}

impl Extent {
    fn bytes(&self) -> u64 {
        self.all_segments().map(|segment| segment.bytes).sum()
    }

    /// Returns inherited and own segments, in the order in which they expire.
    fn all_segments(&self) -> impl Iterator<Item = &Segment> {
        self.inherited.iter().map(|(_, segment)| segment).chain(&self.segments)
    }

    /// Returns the last version of the segments that exceed the limits, if any do.
    fn expired_through(&self, retention: &Retention) -> Option<Version> {
        let Retention { now_ms, limits, .. } = *retention;
        let (mut bytes, mut count) = (self.bytes(), self.all_segments().count());
        let expired = self.all_segments().take_while(|oldest| {
            let age = now_ms.abs_diff(oldest.last_ms);
            let is_spared = oldest.bytes > OVERSIZED_BYTES.max(limits.bytes / 2)
                && age < OVERSIZED_MS
                && bytes <= retention.spare_bytes;
            let exceeds = |limit: u64| bytes > limit && !is_spared;
            let has_expired = match retention.hold_on(oldest.last) {
                Some(hold) => exceeds(hold.bytes) || count > MOST_HELD_SEGMENTS,
                None => age >= limits.ms || exceeds(limits.bytes) || count > MOST_SEGMENTS,
            };
            (bytes, count) = (bytes - oldest.bytes, count - 1);
            has_expired
        });
        expired.map(|segment| segment.last).max()
    }

    fn bytes_after(&self, version: Version) -> u64 {
        self.all_segments().filter(|it| it.last > version).map(|it| it.bytes).sum()
    }

    /// Returns the limits by which segments are closed. A segment spans a fraction of the held history if that is more, so
    /// the number of segments grows only with the logarithm of a hold's age and size.
    fn segment_limits(&self, retention: &Retention) -> Retention {
        let mut widened = *retention;
        if let Some(hold) = retention.hold
            && let Some(oldest) = self.all_segments().find(|it| it.last > hold.oldest)
        {
            let held_ms = retention.now_ms.saturating_sub(oldest.last_ms);
            let held_bytes = self.bytes_after(hold.oldest);
            widened.limits.ms = retention.limits.ms.max(held_ms);
            widened.segment_bytes = retention.segment_bytes.max(held_bytes / (2 * SEGMENTS));
        }
        widened
    }

    /// Returns each segment with the tag that wrote it. Those of each key come oldest first.
    fn with_writers(&self, tag: Tag) -> impl Iterator<Item = (Tag, Segment)> {
        self.inherited
            .iter()
            .copied()
            .chain(self.segments.iter().map(move |segment| (tag, *segment)))
    }

    /// Returns the segment for changes that begin at a version. Its name is above `closed`.
    fn open_segment(
        &mut self,
        first: Version,
        closed: Version,
        retention: &Retention,
    ) -> &mut Segment {
        let now_ms = retention.now_ms;
        let limits = self.segment_limits(retention);
        // A segment that has partly expired takes no more changes, or it might never be deleted.
        let is_open = |last: &Segment| last.is_open(&limits) && last.first > self.floor.max(closed);
        if !self.segments.last().is_some_and(is_open) {
            self.segments.push(Segment {
                first,
                last: first,
                bytes: 0,
                first_ms: now_ms,
                last_ms: now_ms,
            });
        }
        let last = self.segments.len() - 1;
        &mut self.segments[last]
    }
}

/// One tag's archive.
#[derive(Clone, Debug, Default)]
pub struct Archive {
    durable: Extent,
    /// The extent after the flush in flight.
    writing: Option<Extent>,
    range_floors: RangeVersions,
    /// The disk's range floors are out of date.
    floors_changed: bool,
    /// The disk may hold rows that belong to no segment.
    has_garbage: bool,
    /// This process has summarized the expired changes up to here. The next flush raises the floor to this version.
    summarized: Version,
    /// The changes up to here expire although they are within the limits.
    expires_early: Version,
    /// The segments with names up to this one take no more changes.
    closed_early: Version,
    chunks: Arc<ChunkCache>,
    writer_ranges: Arc<WriterRanges>,
    backfill: Backfill,
}

fn row_key(prefix: &[u8], tag: Tag) -> Vec<u8> {
    [prefix, &tag.0.to_be_bytes()].concat()
}

fn read_row<T: DeserializeOwned>(store: &dyn Reader, key: &[u8]) -> Result<Option<T>, StoreError> {
    match store.get(META, key) {
        Ok(bytes) => Ok(bytes.and_then(|bytes| record::open(FORMAT, &bytes).ok())),
        Err(StoreError::Corrupt { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

impl Archive {
    /// Creates an archive without changes up to `floor`. Its first flush deletes whatever history the disk has.
    #[must_use]
    pub fn empty(floor: Version) -> Archive {
        let durable = Extent { floor, through: floor, ..Extent::default() };
        Archive { durable, floors_changed: true, has_garbage: true, ..Archive::default() }
    }

    /// Replaces a tag's archive on disk by one that has no changes after `floor`, up to the durable version `through`.
    pub(crate) fn put_empty(
        batch: &mut Batch,
        tag: Tag,
        floor: Version,
        through: Version,
    ) -> Result<(), RecordError> {
        Archive::delete_extent(batch, tag);
        Archive::delete_segments(batch, tag);
        let extent = Extent { floor: floor.min(through), through, ..Extent::default() };
        batch.put(META, row_key(EXTENT, tag), record::seal(FORMAT, &extent)?);
        batch.put(
            META,
            row_key(RANGE_FLOORS, tag),
            record::seal(FORMAT, &RangeVersions::default())?,
        );
        Ok(())
    }

    /// Reads a tag's archive. It is discarded if its description is damaged, or if it does not reach `durable` because
    /// a release without history has run meanwhile.
    ///
    /// # Errors
    /// The disk fails.
    pub fn read(store: &dyn Reader, tag: Tag, durable: Version) -> Result<Archive, StoreError> {
        let extent =
            read_row::<Extent>(store, &row_key(EXTENT, tag))?.filter(|it| it.through == durable);
        Ok(match extent.zip(read_row(store, &row_key(RANGE_FLOORS, tag))?) {
            Some((mut durable, range_floors)) => {
                durable.read_inherited(store, tag)?;
                let writer_ranges = read_row(store, &row_key(WRITER_RANGES, tag))?;
                let writer_ranges = Arc::new(writer_ranges.unwrap_or_default());
                Archive { durable, range_floors, writer_ranges, ..Archive::default() }
            }
            None => Archive::empty(durable),
        })
    }

    /// A flush can reach the disk at any moment, so readers go by the extent after it.
    fn extent(&self) -> &Extent {
        self.writing.as_ref().unwrap_or(&self.durable)
    }

    /// Returns the oldest version that can be read, and after which all changes are kept.
    #[must_use]
    pub fn floor(&self) -> Version {
        // A flush that lowers the floor counts only once it is durable.
        self.extent().floor.max(self.durable.floor)
    }

    /// Returns a version after which the archive has no change and refuses no read.
    pub(crate) fn last_change(&self) -> Version {
        let ends = self.extent().all_segments().map(|segment| segment.last);
        ends.fold(self.readable_from(), Version::max)
    }

    /// Returns the oldest version at which every key can be read.
    pub(crate) fn readable_from(&self) -> Version {
        self.floor().max(self.range_floors.newest())
    }

    /// Returns true if all segments are inherited. Their changes may all belong to the tag's siblings.
    pub(crate) fn is_only_inherited(&self) -> bool {
        self.extent().segments.is_empty() && !self.extent().inherited.is_empty()
    }

    /// Returns the bytes of history before compression.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.extent().bytes()
    }

    /// Returns the bytes of the segments that have changes after a version.
    pub(crate) fn bytes_after(&self, version: Version) -> u64 {
        self.extent().bytes_after(version)
    }

    /// Returns the writers and names of the segments that have changes after a version.
    pub(crate) fn segment_names_after(&self, tag: Tag, version: Version) -> Vec<(Tag, Version)> {
        let later = self.durable.with_writers(tag).filter(|(_, segment)| segment.last > version);
        later.map(|(writer, segment)| (writer, segment.first)).collect()
    }

    pub(crate) fn writer_ranges(&self) -> Arc<WriterRanges> {
        Arc::clone(&self.writer_ranges)
    }

    pub(crate) fn chunk_cache(&self) -> Arc<ChunkCache> {
        Arc::clone(&self.chunks)
    }

    /// Returns the segments with changes after a version. Those of each key come oldest first.
    pub(crate) fn segments_after(&self, tag: Tag, version: Version) -> Vec<SegmentPart> {
        let all = self.extent().with_writers(tag).filter(|(_, it)| it.last > version);
        let part = |(writer, it): (Tag, Segment)| {
            // The flush in flight may have added changes that are not on disk yet.
            let durable = self.durable.segments.last().filter(|open| open.first == it.first);
            let last = match durable {
                _ if it.last <= self.durable.through => it.last,
                Some(open) => open.last,
                None => Version::ZERO,
            };
            SegmentPart { writer, first: it.first, last }
        };
        all.map(part).collect()
    }

    /// Returns the segments with changes between the floor and a durable version. They end at changes that are on disk.
    pub(crate) fn segments_through(&self, tag: Tag, version: Version) -> Vec<SegmentPart> {
        let all = self.durable.with_writers(tag);
        let parts = all.map(|(writer, it)| SegmentPart {
            writer,
            first: it.first,
            last: it.last.min(version),
        });
        parts.filter(|it| it.first <= it.last && self.floor() < it.last).collect()
    }

    /// Divides the changes from the floor to the end of a durable segment into periods, oldest first.
    pub(super) fn periods_through(&self, version: Version) -> Vec<ExpiringPeriod> {
        let mut periods = Vec::new();
        let mut after = self.floor();
        for &Segment { last, first_ms, last_ms, .. } in self.durable.all_segments() {
            if after < last && last <= version {
                periods.push(ExpiringPeriod { after, through: last, first_ms, last_ms });
                after = last;
            }
        }
        periods
    }

    /// Returns the closed segments that have at least `min_bytes`.
    pub(crate) fn closed_segments(
        &self,
        tag: Tag,
        min_bytes: u64,
        retention: &Retention,
    ) -> impl Iterator<Item = SegmentPart> {
        let limits = self.durable.segment_limits(retention);
        let all = self.durable.with_writers(tag);
        all.filter(move |(_, it)| it.bytes >= min_bytes && !it.is_open(&limits))
            .map(|(writer, it)| SegmentPart { writer, first: it.first, last: it.last })
    }

    /// Returns the size of the largest segment.
    pub(crate) fn largest_segment(&self) -> u64 {
        self.durable.all_segments().map(|segment| segment.bytes).max().unwrap_or(0)
    }

    pub(super) fn range_floors(&self) -> &RangeVersions {
        &self.range_floors
    }

    /// Refuses reads of a range below a version from now on.
    pub(crate) fn raise_range_floor(&mut self, range: &KeyRange, version: Version) {
        match range.as_single() {
            Some(key) => self.range_floors.add_exactly(key, None, version),
            None => {
                self.range_floors.add_exactly(&range.from, Some(&tables::end_of(range)), version)
            }
        }
        self.floors_changed = true;
    }

    /// Allows those reads again. Only a negative control does this.
    pub(crate) fn forget_range_floors(&mut self) {
        self.range_floors = RangeVersions::default();
    }

    /// Returns true if a range floor refuses the read of a range.
    pub(crate) fn refuses(&self, range: &KeyRange, version: Version) -> bool {
        self.range_floors.is_after(range, version)
    }

    /// Returns true if a range floor refuses the read of a key.
    pub(crate) fn refuses_key(&self, key: &Key, version: Version) -> bool {
        version < self.range_floors.newest() && self.refuses(&KeyRange::single(key), version)
    }

    /// Returns the version up to which changes have expired and must be summarized.
    pub(crate) fn to_summarize(&self, retention: &Retention) -> Option<Version> {
        let early = Some(self.expires_early).filter(|early| *early > self.durable.floor);
        self.durable.expired_through(retention).max(early).filter(|_| !self.awaits_flush(retention))
    }

    /// Closes or expires some segments, which are named by their writers and first versions.
    pub(crate) fn expire_early(
        &mut self,
        tag: Tag,
        segments: &BTreeMap<(Tag, Version), EarlyExpiry>,
        hold: Option<Hold>,
    ) {
        for (writer, segment) in self.durable.with_writers(tag) {
            let Some(&expiry) = segments.get(&(writer, segment.first)) else { continue };
            self.closed_early = self.closed_early.max(segment.first);
            let expires = match expiry {
                EarlyExpiry::Close => false,
                EarlyExpiry::ExpireUnlessHeld => hold.is_none_or(|it| segment.last <= it.oldest),
                EarlyExpiry::Expire => true,
            };
            if expires {
                self.expires_early = self.expires_early.max(segment.last);
            }
        }
    }

    /// Lets the next flush delete the changes up to a version.
    pub(crate) fn set_summarized(&mut self, through: Version) {
        self.summarized = self.summarized.max(through);
        self.backfill.end();
    }

    /// Returns the floor after the next flush. The stored summary already reaches it, and can refuse a watch for any change
    /// up to there.
    pub(crate) fn next_floor(&self) -> Version {
        self.floor().max(self.summarized)
    }

    /// Returns true if a version is known to have expired here. Other replicas are then unlikely to have it.
    pub(crate) fn has_expired(&self, version: Version) -> bool {
        version < self.summarized
    }

    /// Returns true if a flush would raise the floor or delete a segment.
    pub(crate) fn awaits_flush(&self, retention: &Retention) -> bool {
        self.summarized > self.durable.floor
            || (!retention.keeps_history() && self.durable.bytes() > 0)
    }

    /// Adds to a flush the rows that archive its changes and expire old ones. [`Archive::end_flush`] must follow.
    pub(crate) fn begin_flush(
        &mut self,
        batch: &mut Batch,
        flush: &Flushed<'_>,
        retention: &Retention,
    ) -> Result<(), RecordError> {
        let Flushed { tag, through, changes, window_floor } = *flush;
        let mut extent = Extent { through, ..self.durable.clone() };
        let mut rows = Batch::new();
        // A deletion must be able to free a disk that has no space for its replaced rows.
        let size: u64 = changes.iter().map(|change| change.size() as u64).sum();
        let is_kept = retention.keeps_history() && size <= retention.spare_bytes;
        if !is_kept {
            self.backfill.end();
        }
        self.put_periods(batch, tag, &mut extent)?;

        if let Some((first, last)) = changes.first().zip(changes.last()) {
            if is_kept {
                let segment = extent.open_segment(first.version, self.closed_early, retention);
                let keys = SegmentKeys::new(tag, segment.first);
                let Retention { chunk_bytes, index_interval, .. } = *retention;
                let after = Some(segment.last.min(first.version.minus(1)));
                let layout = Layout { chunk_bytes, index_interval, indexes_all: false, after };
                segment.bytes += keys.write(&mut rows, changes, layout, &mut None)?;
                let replaced = changes.iter().filter_map(|change| change.previous.as_ref());
                let separate = replaced.filter(|row| row.is_value_omitted());
                segment.bytes += separate.map(|row| row.value_bytes() as u64).sum::<u64>();
                (segment.last, segment.last_ms) = (last.version, retention.now_ms);
            } else {
                extent.floor = extent.floor.max(last.version);
            }
        }

        // Without space for history, there is no time for a summary either.
        let dropped = extent.all_segments().filter(|_| !is_kept).map(|segment| segment.last);
        extent.floor = dropped.fold(extent.floor.max(self.summarized), Version::max);
        extent.inherited.retain(|(_, segment)| segment.last > extent.floor);

        // The names of the own segments that expire. Leftovers of a discarded archive can have any name, and those of a
        // backfill any lower one.
        let own: Vec<_> =
            extent.segments.extract_if(.., |segment| segment.last <= extent.floor).collect();
        let expired = match self.has_garbage {
            true => Some(Version::ZERO..Version(u64::MAX)),
            false => own.last().map(|newest| {
                let end = newest.first.plus(1);
                std::mem::replace(&mut extent.deleted_below, end)..end
            }),
        };
        // Deletions must not cover earlier ones again: the engine's work for nested ranges grows with their square.
        if let Some(names) = expired {
            let [from, to] =
                [names.start, names.end].map(|name| SegmentKeys::new(tag, name).start());
            batch.delete_range(META, from, to);
        }
        batch.0.append(&mut rows.0);
        if self.has_garbage {
            // Once a backfill has lowered the floor, a restart would take an earlier copy's ancestors for this one's.
            batch.delete(META, row_key(INHERITED, tag)).delete(META, row_key(WRITER_RANGES, tag));
        }

        // The flush may fail, so range floors are compared with the floor before it.
        let lowest = self.durable.floor.min(extent.floor).min(window_floor);
        self.floors_changed |= self.range_floors.forget(lowest);
        if std::mem::take(&mut self.floors_changed) {
            self.range_floors.shrink_to(MAX_RANGE_FLOORS);
            batch.put(META, row_key(RANGE_FLOORS, tag), record::seal(FORMAT, &self.range_floors)?);
        }
        batch.put(META, row_key(EXTENT, tag), record::seal(FORMAT, &extent)?);
        self.writing = Some(extent);
        Ok(())
    }

    /// Adds to the size of the segment that the flush in flight writes. The next flush stores that size.
    pub(crate) fn charge(&mut self, bytes: u64) {
        if let Some(segment) = self.writing.as_mut().and_then(|it| it.segments.last_mut()) {
            segment.bytes += bytes;
        }
    }

    pub(crate) fn end_flush(&mut self, is_durable: bool) {
        match self.writing.take() {
            Some(extent) if is_durable => {
                if extent.floor > self.durable.floor {
                    self.chunks.clear();
                }
                self.backfill.flushed(extent.floor);
                (self.durable, self.has_garbage) = (extent, false);
            }
            _ => self.floors_changed = true,
        }
    }
}

/// The part of a flush that the archive records.
#[derive(Clone, Copy)]
pub(crate) struct Flushed<'a> {
    pub(crate) tag: Tag,
    /// The durable version after the flush.
    pub(crate) through: Version,
    /// Every change since the previous flush.
    pub(crate) changes: &'a [&'a RowChange],
    /// The oldest version that the window serves. Its reads obey the range floors too.
    pub(crate) window_floor: Version,
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: HistoryLimits = HistoryLimits { ms: 600_000, bytes: 1_000 };

    /// Returns segments of 100 bytes that end at the versions 10, 20 and so on, all written at time 0.
    fn extent(count: u64) -> Extent {
        let segment = |number: u64| Segment {
            first: Version(10 * number - 9),
            last: Version(10 * number),
            bytes: 100,
            first_ms: 0,
            last_ms: 0,
        };
        Extent { segments: (1..=count).map(segment).collect(), ..Extent::default() }
    }

    fn holding(oldest: u64, bytes: u64, now_ms: u64) -> Retention {
        let hold = Some(Hold { oldest: Version(oldest), bytes });
        Retention { hold, ..Retention::new(LIMITS, now_ms) }
    }

    #[test]
    fn a_hold_keeps_the_changes_after_its_version_at_any_age() {
        let expired = |retention| extent(5).expired_through(&retention).map(|it| it.0);
        assert_eq!(expired(Retention::new(LIMITS, LIMITS.ms)), Some(50));
        for (oldest, through) in [(9, None), (19, Some(10)), (20, Some(20)), (50, Some(50))] {
            assert_eq!(expired(holding(oldest, 1_000, u64::MAX)), through, "{oldest}");
        }
        assert_eq!(expired(holding(50, 1_000, 0)), None, "a hold shortened the history");
    }

    #[test]
    fn held_changes_expire_above_the_budget_only() {
        let expired = |retention| extent(30).expired_through(&retention).map(|it| it.0);
        assert_eq!(expired(Retention::new(LIMITS, 0)), Some(200));
        assert_eq!(expired(holding(50, 2_500, 0)), Some(50));
        assert_eq!(expired(holding(50, 2_499, 0)), Some(60));
    }

    #[test]
    fn a_long_or_large_hold_takes_few_segments() {
        const WEEK_MS: u64 = 7 * 86_400_000;
        for (step_ms, step_bytes) in [(WEEK_MS / 20_000, 0), (0, 100)] {
            let mut extent = Extent::default();
            for step in 1..=20_000 {
                let retention = holding(0, u64::MAX, step * step_ms);
                let segment = extent.open_segment(Version(step), Version::ZERO, &retention);
                segment.last = Version(step);
                segment.last_ms = retention.now_ms;
                segment.bytes += step_bytes;
            }
            assert!((40..150).contains(&extent.segments.len()), "{}", extent.segments.len());
        }
    }

    #[test]
    fn garbage_in_value_files_ends_a_hold_only_above_its_budget() {
        let tag = Tag(1);
        for (expiry, through) in [(EarlyExpiry::ExpireUnlessHeld, 20), (EarlyExpiry::Expire, 30)] {
            let mut archive = Archive { durable: extent(5), ..Archive::default() };
            let segments = [1, 11, 21].map(|first| ((tag, Version(first)), expiry)).into();
            let retention = holding(25, 1_000, 0);
            archive.expire_early(tag, &segments, retention.hold);
            assert_eq!(archive.to_summarize(&retention), Some(Version(through)));
        }
    }
}
