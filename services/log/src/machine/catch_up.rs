//! Catching up: a log that has fallen behind gets the missing entries from the other logs of its tags.
//!
//! All logs of a generation hold prefixes of one history, so a page from any of them continues this one. There are two stages:
//!
//! | the log ends | tags | sources |
//! |---|---|---|
//! | below the recovery version | all that existed before the epoch, including those that only the previous layout gives it | the previous layout's survivors, and the epoch's logs |
//! | at or above it | the assigned ones | the epoch's logs |
//!
//! No log keeps data for another. If the source has dropped a part of a tag, every storage has that part on disk, and this log
//! skips it.

use std::collections::BTreeSet;
use std::sync::Arc;

use plinth_api::log::{
    Assignment, CatchUpPage, CatchUpRequest, CatchUpSource, Entry, Generation, TagExtent,
};
use plinth_types::{Pid, Tag, Version};

use super::{Machine, entry_bytes, merge_by_version};
use crate::refusal::Refusal;

/// The open generation's terms for catching up. A closed log has the default.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// True if the epoch can commit without this log.
    pub(super) may_lag: bool,
    /// In order of preference.
    sources: Vec<CatchUpSource>,
    /// The tags that have no data up to the recovery version.
    new_tags: Vec<Tag>,
    /// The newest version that a storage has on disk. It may lie inside a batch.
    flushed: Version,
}

impl CatchUp {
    pub(super) fn new(assignment: &Assignment) -> CatchUp {
        CatchUp {
            may_lag: assignment.majority,
            sources: assignment.sources.clone(),
            new_tags: assignment.new_tags.clone(),
            flushed: Version::ZERO,
        }
    }

    /// Records a storage's pop, which reveals a gap even to a log that no proxy reaches.
    pub(super) fn note_commit(&mut self, version: Version) {
        self.flushed = self.flushed.max(version);
    }
}

/// Where the next page for another log is.
#[derive(Clone, Debug)]
pub enum PageSource {
    /// The page was in memory.
    Memory(CatchUpPage),
    /// The first entries in this range must be read, and passed to [`Machine::page_of`].
    Disk {
        /// The range begins above this version.
        after: Version,
        /// The last version of the range.
        through: Version,
    },
}

impl Machine {
    /// Returns true if the log has joined an epoch, but does not reach its recovery version yet.
    #[must_use]
    pub fn lacks_recovered(&self) -> bool {
        self.open && self.generation().is_some_and(|it| self.end < it.recovery_version)
    }

    /// Returns true if the log knows that it lacks a committed batch.
    #[must_use]
    pub fn lacks_commits(&self) -> bool {
        let committed = self.known_committed.max(self.catch_up.flushed);
        self.lacks_recovered() || (self.catch_up.may_lag && self.end < committed)
    }

    /// Returns true if other logs may have entries that no proxy will push here.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.lacks_commits() || (self.catch_up.may_lag && !self.waiting.is_empty())
    }

    /// Returns the requests for the next page, which together cover every tag. Returns none if some tag has no source.
    #[must_use]
    pub fn page_requests(&self) -> Vec<(Pid, CatchUpRequest)> {
        let Some(generation) = self.generation() else { return Vec::new() };
        let is_early = self.lacks_recovered();
        let needed = self.tags.iter().filter(|(tag, record)| {
            if is_early { !self.catch_up.new_tags.contains(tag) } else { record.assigned }
        });
        let mut left: BTreeSet<Tag> = needed.map(|(tag, _)| *tag).collect();

        let mut requests = Vec::new();
        for source in self.catch_up.sources.iter().filter(|it| is_early || !it.is_survivor) {
            let tags: Vec<Tag> = source.tags.iter().copied().filter(|it| left.remove(it)).collect();

            // A log without tags still needs to learn where the others end.
            if !tags.is_empty() || (left.is_empty() && requests.is_empty()) {
                let (after, is_survivor) = (self.end, source.is_survivor);
                let request = CatchUpRequest { generation, tags, after, is_survivor };
                requests.push((source.pid.clone(), request));
            }
        }
        if left.is_empty() { requests } else { Vec::new() }
    }

    /// Makes a source that has failed, or has nothing newer, the last choice.
    pub fn demote_source(&mut self, pid: &Pid) {
        self.catch_up.sources.sort_by_key(|source| source.pid == *pid);
    }

    /// Appends the responses to all of [`Machine::page_requests`], as far as the shortest of them reaches. Returns true if the
    /// log has advanced.
    pub fn append_pages(&mut self, generation: Generation, pages: Vec<CatchUpPage>) -> bool {
        let mut through = pages.iter().map(|page| page.end).min().unwrap_or_default();
        if self.lacks_recovered() {
            // The pages do not cover the new tags.
            through = through.min(generation.recovery_version);
        }
        if self.serves(generation.epoch) != Ok(generation) || through <= self.end {
            return false;
        }

        for page in &pages {
            self.known_committed = self.known_committed.max(page.known_committed);
            page.tags.iter().for_each(|extent| self.skip_popped(extent));
        }

        // Pushes may have advanced the end since the request.
        let end = self.end;
        let entries = pages.into_iter().flat_map(|page| page.entries);
        for entry in
            merge_by_version(entries.filter(|it| end < it.version && it.version <= through))
        {
            assert!(
                entry.epoch <= generation.epoch,
                "invariant 17: a page has a later epoch's entry"
            );
            self.sizes.add(&entry);
            self.hold(Arc::new(entry));
        }
        (self.end, self.compacted) = (through, through);
        self.queue_end();

        self.append_waiting();
        self.drop_what_is_popped();
        true
    }

    fn skip_popped(&mut self, &TagExtent { tag, popped, .. }: &TagExtent) {
        if let Some(record) = self.tags.get_mut(&tag).filter(|record| record.popped < popped) {
            record.popped = popped;
            record.members.values_mut().for_each(|member| *member = popped.max(*member));
            self.sizes.drop_through(tag, popped);
        }
    }

    /// Returns the next page for another log, or the range that must be read for it.
    ///
    /// # Errors
    /// This log does not hold the caller's history, or lacks a tag.
    pub fn page(&self, request: &CatchUpRequest) -> Result<PageSource, Refusal> {
        let ceiling = self.page_ceiling(request)?;
        let popped = request.tags.iter().map(|tag| self.popped(*tag)).min().unwrap_or(ceiling);
        let after = request.after.max(popped);
        if after >= ceiling {
            return self.page_of(request, [], ceiling).map(PageSource::Memory);
        }
        if after < self.spilled {
            return Ok(PageSource::Disk { after, through: self.spilled.min(ceiling) });
        }

        let (mut entries, mut bytes, mut end) = (Vec::new(), 0, ceiling);
        for (version, held) in self.entries.range(after.plus(1)..=ceiling) {
            entries.push(&*held.entry);
            bytes += entry_bytes(&held.entry);
            if bytes >= self.limits.pull_bytes || entries.len() >= self.limits.pull_entries {
                end = *version;
                break;
            }
        }
        self.page_of(request, entries, end).map(PageSource::Memory)
    }

    /// Makes a page of all entries up to `end` that were not popped when they were read.
    ///
    /// # Errors
    /// As [`Machine::page`].
    pub fn page_of<'e>(
        &self,
        request: &CatchUpRequest,
        entries: impl IntoIterator<Item = &'e Entry>,
        end: Version,
    ) -> Result<CatchUpPage, Refusal> {
        let end = end.min(self.page_ceiling(request)?);
        let tags: BTreeSet<Tag> = request.tags.iter().copied().collect();
        let entries = entries.into_iter().filter(|it| it.version <= end).filter_map(|entry| {
            let needed = self.needed_messages(entry).filter(|it| tags.contains(&it.tag));
            let messages: Vec<_> = needed.cloned().collect();
            let traceparent = entry.traceparent.clone();
            (!messages.is_empty()).then_some(Entry { messages, traceparent, ..*entry })
        });

        let extent = |&tag: &Tag| TagExtent { tag, popped: self.popped(tag), bytes: 0 };
        Ok(CatchUpPage {
            entries: entries.collect(),
            end,
            known_committed: self.known_committed,
            tags: tags.iter().map(extent).collect(),
        })
    }

    /// Returns the version up to which this log has the caller's history of the requested tags.
    fn page_ceiling(&self, request: &CatchUpRequest) -> Result<Version, Refusal> {
        let Generation { epoch, recovery_version, .. } = request.generation;

        // A log that has not joined may hold void batches, unless the epoch's director has locked it and vouches for it.
        let is_vouched_for = request.is_survivor && self.locked() == epoch;
        if !is_vouched_for && self.serves(epoch)? != request.generation {
            return Err(Refusal::OtherGeneration { epoch });
        }

        let mut is_limited = request.is_survivor;
        for &tag in &request.tags {
            is_limited |= !self.tags.get(&tag).ok_or(Refusal::UnknownTag(tag))?.assigned;
        }
        Ok(if is_limited { self.durable.min(recovery_version) } else { self.durable })
    }
}
