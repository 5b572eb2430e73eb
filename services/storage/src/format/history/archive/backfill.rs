//! Prepends a member's [history](super::export) to that of a new copy.
//!
//! Each period becomes one of the tag's own segments. Its rows are written first, without a sync. Nothing reads them, since
//! they lie below the floor. The next flush then lists the segment, adds its range floors and lowers the floor in one
//! write, which also makes the rows durable. A power cut thus leaves whole periods. The rows of an unfinished one are
//! deleted by the next attempt, or with the first segment that expires.
//!
//! The backfill is over once anything expires here: earlier changes would have expired too, and that deletion may have
//! taken unlisted rows.

use std::collections::BTreeSet;

use bytes::Bytes;
use plinth_store::record::RecordError;
use plinth_store::{Batch, Change, Reader};
use plinth_types::{KeyRange, Tag, Version};

use super::export::{HistoryPage, Period};
use super::{Archive, Extent, Retention, Segment};
use crate::format::history::segment::{ChunkName, Layout, SegmentKeys};
use crate::format::history::summary::Summary;
use crate::format::tables::META;

/// The state of an archive's backfill. It is not stored.
#[derive(Clone, Debug, Default)]
pub(super) struct Backfill {
    /// The task that may add periods.
    task: Option<u64>,
    /// The periods that await a flush, newest first.
    periods: Vec<CopiedPeriod>,
    is_over: bool,
}

impl Backfill {
    /// Ends the backfill for good.
    pub(super) fn end(&mut self) {
        *self = Backfill { is_over: true, ..Backfill::default() };
    }

    /// Forgets the periods that a durable floor includes.
    pub(super) fn flushed(&mut self, floor: Version) {
        self.periods.retain(|it| it.period.through <= floor);
    }
}

/// A period whose rows have all been written.
#[derive(Clone, Debug)]
pub struct CopiedPeriod {
    period: Period,
    /// `None` if the period has no changes.
    segment: Option<Segment>,
}

impl CopiedPeriod {
    /// Returns true if the member has no history below the floor that it was asked for.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.period.after >= self.period.through
    }

    /// Keeps the copy's own summary if it has fewer gaps. Otherwise the member's is better: it lacks the changes that
    /// the archive will have, and so refuses fewer watches. Blocks.
    pub(crate) fn choose_summary(&mut self, store: &dyn Reader, tag: Tag) {
        let through = self.period.through;
        let own = || Summary::read(store, tag, through).unknown_through();
        self.period.summary.take_if(|it| it.unknown_through() > own());
    }
}

/// Turns the pages of one period into the rows of a segment.
#[derive(Debug)]
pub struct PeriodWriter {
    tag: Tag,
    retention: Retention,
    period: Option<Period>,
    segment: Option<Segment>,
    previous: Option<ChunkName>,
    /// The index entries of the last version so far.
    indexed: BTreeSet<Bytes>,
}

impl PeriodWriter {
    /// Creates a writer. The ages of the period count from the time in `retention`.
    #[must_use]
    pub fn new(tag: Tag, retention: Retention) -> PeriodWriter {
        PeriodWriter {
            tag,
            retention,
            period: None,
            segment: None,
            previous: None,
            indexed: BTreeSet::new(),
        }
    }

    /// Returns the rows for a packed page, and the cursor of the next page if there is one.
    ///
    /// # Errors
    /// The page is damaged.
    pub fn add(&mut self, packed: &[u8]) -> Result<(Batch, Option<Vec<u8>>), RecordError> {
        let HistoryPage { period, changes, has_old_chunks, next } = HistoryPage::decode(packed)?;
        self.period = self.period.take().or(period);
        let period =
            self.period.as_ref().ok_or_else(|| RecordError::Body("it has no period".to_owned()))?;
        let mut batch = Batch::new();
        let Some((first, last)) = changes.first().zip(changes.last()) else {
            return Ok((batch, next));
        };

        let Retention { now_ms, chunk_bytes, index_interval, .. } = self.retention;
        let segment = self.segment.get_or_insert(Segment {
            first: first.version,
            last: first.version.minus(1),
            bytes: 0,
            first_ms: now_ms.saturating_sub(period.oldest_ms),
            last_ms: now_ms.saturating_sub(period.newest_ms),
        });
        let keys = SegmentKeys::new(self.tag, segment.first);
        let layout = Layout {
            chunk_bytes,
            index_interval,
            indexes_all: has_old_chunks,
            // Old changes keep an old chunk format, or the next copy of this one would not know to
            // index them all.
            after: (!has_old_chunks).then_some(segment.last),
        };
        segment.bytes +=
            keys.write(&mut batch, &Vec::from_iter(&changes), layout, &mut self.previous)?;

        // Of a key's changes at one version the first keeps the index entry, even if they are on different pages.
        batch.0.retain(|row| !matches!(row, Change::Put(_, key, _) if self.indexed.contains(key)));
        if std::mem::replace(&mut segment.last, last.version) < last.version {
            self.indexed.clear();
        }
        let (entries, version) = (keys.entries(&KeyRange::all()), last.version.0.to_be_bytes());
        self.indexed.extend(batch.0.iter().filter_map(|row| match row {
            Change::Put(_, key, _) if key.ends_with(&version) && entries.contains(key) => {
                Some(key.clone())
            }
            _ => None,
        }));
        Ok((batch, next))
    }

    /// Returns the size of the rows so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.segment.map_or(0, |segment| segment.bytes)
    }

    /// Returns the period, once the rows of all its pages have been written.
    #[must_use]
    pub fn finish(self) -> Option<CopiedPeriod> {
        Some(CopiedPeriod { period: self.period?, segment: self.segment })
    }
}

impl Archive {
    /// Lets a task add periods, in place of any earlier task. Returns false if the archive takes none.
    pub(crate) fn begin_backfill(&mut self, task: u64) -> bool {
        let Extent { floor, segments, inherited, .. } = &self.durable;
        let is_open = !self.backfill.is_over
            && inherited.is_empty()
            && segments.iter().all(|segment| segment.first > *floor);
        self.backfill.task = is_open.then_some(task);
        is_open
    }

    /// Takes no more periods from the current task.
    pub(crate) fn stop_backfill(&mut self) {
        self.backfill.task = None;
    }

    /// Takes no more periods from any task. Those that await a flush stay.
    pub(crate) fn refuse_backfills(&mut self) {
        (self.backfill.task, self.backfill.is_over) = (None, true);
    }

    /// Returns true while earlier history is being fetched, or awaits a flush.
    pub(crate) fn is_backfilling(&self) -> bool {
        self.backfill.task.is_some() || self.has_copied_periods()
    }

    pub(crate) fn has_copied_periods(&self) -> bool {
        !self.backfill.periods.is_empty()
    }

    /// Returns true until a flush has deleted the rows of earlier archives. It would delete those of a period too.
    #[must_use]
    pub fn has_garbage(&self) -> bool {
        self.has_garbage
    }

    /// Returns the version at which a task's next period must end, or `None` if the task must stop.
    #[must_use]
    pub fn backfill_through(&self, task: u64) -> Option<Version> {
        let oldest = self.backfill.periods.last();
        (self.backfill.task == Some(task))
            .then(|| oldest.map_or(self.durable.floor, |it| it.period.after))
    }

    /// Returns the bytes of history with the periods that await a flush.
    pub(crate) fn bytes_with_periods(&self) -> u64 {
        let segments = self.backfill.periods.iter().filter_map(|it| it.segment);
        self.durable.bytes() + segments.map(|segment| segment.bytes).sum::<u64>()
    }

    /// Returns the write that deletes the rows of an unfinished period.
    #[must_use]
    pub fn discard_period(tag: Tag, through: Version) -> Batch {
        let [from, to] =
            [Version::ZERO, through.plus(1)].map(|it| SegmentKeys::new(tag, it).start());
        let mut batch = Batch::new();
        batch.delete_range(META, from, to);
        batch
    }

    /// Makes the next flush list a period, if it is the one that the task had to fetch.
    pub(crate) fn add_period(&mut self, task: u64, copied: CopiedPeriod) {
        if self.backfill_through(task) == Some(copied.period.through) && !copied.is_empty() {
            self.backfill.periods.push(copied);
        }
    }

    /// Adds the copied periods to a flush, and to the extent after it.
    pub(super) fn put_periods(
        &mut self,
        batch: &mut Batch,
        tag: Tag,
        extent: &mut Extent,
    ) -> Result<(), RecordError> {
        for CopiedPeriod { period, segment } in &self.backfill.periods {
            assert_eq!(period.through, extent.floor, "the history would have a gap");
            extent.floor = period.after;
            extent.segments.splice(..0, *segment);
            for (from, to, version) in period.range_floors.overlapping(&KeyRange::all()) {
                self.range_floors.add_exactly(from, Some(to), version);
                self.floors_changed = true;
            }
            period.summary.iter().try_for_each(|summary| summary.put(batch, tag))?;
        }
        Ok(())
    }
}
