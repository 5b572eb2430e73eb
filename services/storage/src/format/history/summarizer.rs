//! Extends a tag's [`Summary`] by reading segments of its archive. This costs commits and flushes nothing, and works for
//! the segments of earlier releases too.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use plinth_store::{Reader, StoreError};
use plinth_types::{KeyRange, Tag, Version};

use super::segment::{Chunks, SegmentPart};
use super::summary::Summary;
use crate::format::tables::SCAN;

/// The maximum number of segments whose summaries stay in memory.
const CACHED_SEGMENTS: usize = 128;
/// The bytes of a parent's history that a merge reads for the child's summary. Reads of the child wait meanwhile.
pub(crate) const MERGE_READ_BYTES: usize = 32 << 20;

/// The reads that extend a tag's summary. Their result is valid if the archive still has the same floor afterwards.
#[derive(Clone, Debug)]
pub struct SummaryPlan {
    pub(crate) tag: Tag,
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) floor: Version,
    pub(crate) through: Version,
    pub(crate) parts: Vec<SegmentPart>,
    /// After reading this many bytes, the remaining segments count as having changed every key.
    pub(crate) read_limit: usize,
    /// True if the tag's own segments will be summarized again, so that their summaries are worth caching.
    pub(crate) will_repeat: bool,
}

/// Runs [`SummaryPlan`]s. It caches the summaries of segments, because all descendants of a shard refer to the same ones.
#[derive(Default)]
pub struct Summarizer {
    cache: Mutex<VecDeque<(SegmentPart, Arc<Summary>)>>,
    /// Held while a watcher reads a segment, so that the others use its result.
    skipping: Mutex<()>,
}

impl Summarizer {
    /// Returns the summary of all changes up to the plan's version. Blocks. A segment that cannot be read counts as having
    /// changed every key, so that damage does not keep it from expiring.
    #[must_use]
    pub fn summarize(&self, store: &dyn Reader, plan: &SummaryPlan) -> Summary {
        let mut summary = Summary::new(plan.through);
        summary.extend(&Summary::read(store, plan.tag, plan.floor), &plan.ranges);

        let mut read_limit = plan.read_limit;
        for part in &plan.parts {
            let segment = self.segment(store, plan, *part, &mut read_limit).unwrap_or_else(|error| {
                tracing::warn!(tag = %plan.tag, %error, "cannot read the history; older watches cannot resume at this replica");
                None
            });
            let segment = segment
                .or_else(|| self.cached_beyond(*part))
                .unwrap_or_else(|| Arc::new(Summary::of_unknown_changes(part.last)));
            summary.extend(&segment, &plan.ranges);
        }
        summary
    }

    /// Returns a version up to which the plan's ranges have no change after `after`. Blocks, but reads at most one segment.
    ///
    /// After a restart all quiet watchers resume together, and each would otherwise read the whole archive.
    pub(crate) fn skip(&self, store: &dyn Reader, plan: &SummaryPlan, after: Version) -> Version {
        let mut may_read = true;
        for &part in &plan.parts {
            let is_near_end = part.last.0 - after.0 < (part.last.0 - part.first.0) / 16;
            let summary = self.cached(part).or_else(|| {
                (!is_near_end && std::mem::take(&mut may_read)).then_some(())?;
                let _turn = self.skipping.lock();
                self.segment(store, plan, part, &mut plan.read_limit.clone()).ok()?
            });

            // The segments are in the order of their first changes, so nothing before this one concerns the ranges.
            if summary
                .is_none_or(|it| plan.ranges.iter().any(|range| it.may_have_changes(range, after)))
            {
                return after.max(part.first.minus(1));
            }
        }
        plan.through
    }

    fn cached(&self, part: SegmentPart) -> Option<Arc<Summary>> {
        self.cache
            .lock()
            .iter()
            .find(|(cached, _)| *cached == part)
            .map(|(_, summary)| Arc::clone(summary))
    }

    /// Returns a cached summary of the same segment that also has later changes. It refuses more watches than an exact
    /// one, but far fewer than none.
    fn cached_beyond(&self, part: SegmentPart) -> Option<Arc<Summary>> {
        let covers = |it: &SegmentPart| {
            (it.writer, it.first) == (part.writer, part.first) && it.last >= part.last
        };
        self.cache.lock().iter().find(|(cached, _)| covers(cached)).map(|(_, it)| Arc::clone(it))
    }

    /// Returns the summary of one segment, or `None` if reading it would exceed the limit.
    fn segment(
        &self,
        store: &dyn Reader,
        plan: &SummaryPlan,
        part: SegmentPart,
        read_limit: &mut usize,
    ) -> Result<Option<Arc<Summary>>, StoreError> {
        if let Some(cached) = self.cached(part) {
            return Ok(Some(cached));
        }

        let mut summary = Summary::new(part.last);
        let mut chunks = Chunks::new(store, part, Version::ZERO, SCAN);
        while let Some((_, chunk)) = chunks.next()?.filter(|(_, it)| it.first() <= part.last) {
            if *read_limit == 0 {
                return Ok(None);
            }
            *read_limit = read_limit.saturating_sub(chunk.size());
            let changes = chunk.changes_after(Version::ZERO).map(|it| it.to_change());
            for change in changes.take_while(|it| it.version <= part.last) {
                summary.record(&change);
            }
        }

        let summary = Arc::new(summary);
        if plan.will_repeat || part.writer != plan.tag {
            let mut cache = self.cache.lock();
            cache.truncate(CACHED_SEGMENTS - 1);
            cache.push_front((part, Arc::clone(&summary)));
        }
        Ok(Some(summary))
    }
}
