//! Catching up: a log that has fallen behind gets the missing entries from the other logs of its tags.
//!
//! All logs of a generation hold prefixes of one history (invariant 17), so a page from any of them continues this one. A page
//! omits the batches that have nothing of the requested tags, and states the version up to which it is complete.
//!
//! No log keeps data for another. If the source has dropped a part of a tag, every storage has that part on disk, and this log
//! skips it.

use std::collections::BTreeSet;
use std::sync::Arc;

use plinth_api::log::{CatchUpPage, CatchUpRequest, Entry, Generation, TagExtent};
use plinth_types::{Pid, Tag, Version};

use super::{Machine, entry_bytes, merge_by_version};
use crate::refusal::Refusal;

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
        self.generations.open().is_some_and(|it| self.end() < it.recovery_version)
    }

    /// Returns true if the log knows that it lacks a committed batch.
    #[must_use]
    pub fn lacks_commits(&self) -> bool {
        let committed = self.known_committed().max(self.catch_up.flushed());
        self.lacks_recovered() || (self.catch_up.may_lag() && self.end() < committed)
    }

    /// Returns true if other logs may have entries that no proxy will push here.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.lacks_commits() || (self.catch_up.may_lag() && self.waiting.count() > 0)
    }

    /// Returns the requests for the next page, which together cover every tag. Returns none if some tag has no source.
    #[must_use]
    pub fn page_requests(&self) -> Vec<(Pid, CatchUpRequest)> {
        let Some(generation) = self.generations.open() else { return Vec::new() };
        self.catch_up.requests(generation, self.end(), self.tags.records())
    }

    /// Makes a source that has failed, or has nothing newer, the last choice.
    pub fn demote_source(&mut self, pid: &Pid) {
        self.catch_up.demote(pid);
    }

    /// Appends the responses to all of [`Machine::page_requests`], as far as the shortest of them reaches. Returns true if the
    /// log has advanced.
    pub fn append_pages(&mut self, generation: Generation, pages: Vec<CatchUpPage>) -> bool {
        let mut through = pages.iter().map(|page| page.end).min().unwrap_or_default();
        if self.lacks_recovered() {
            // The pages do not cover the new tags.
            through = through.min(generation.recovery_version);
        }
        if self.generations.open() != Some(generation) || through <= self.end() {
            return false;
        }

        for page in &pages {
            self.positions.advance_known_committed(page.known_committed);
            for extent in &page.tags {
                self.tags.advance_popped(extent.tag, extent.popped);
            }
        }

        // Pushes may have advanced the end since the request.
        let end = self.end();
        let entries = pages.into_iter().flat_map(|page| page.entries);
        for entry in
            merge_by_version(entries.filter(|it| end < it.version && it.version <= through))
        {
            assert!(
                entry.epoch <= generation.epoch,
                "invariant 17: a page has a later epoch's entry"
            );
            self.store_entry(entry);
        }
        self.positions.advance_end(through);
        self.positions.advance_compacted(through);
        self.queue_end();

        self.append_waiting();
        self.drop_what_is_popped();
        true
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
        if after < self.spilled() {
            return Ok(PageSource::Disk { after, through: self.spilled().min(ceiling) });
        }

        let (mut entries, mut bytes, mut end) = (Vec::new(), 0, ceiling);
        for entry in self.entries.between(after, ceiling) {
            entries.push(Arc::as_ref(entry));
            bytes += entry_bytes(entry);
            if bytes >= self.limits.pull_bytes.min(request.limit_bytes)
                || entries.len() >= self.limits.pull_entries
            {
                end = entry.version;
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
            let needed = self.tags.needed_messages(entry).filter(|it| tags.contains(&it.tag));
            let messages: Vec<_> = needed.cloned().collect();
            let traceparent = entry.traceparent.clone();
            (!messages.is_empty()).then_some(Entry { messages, traceparent, ..*entry })
        });

        let extent = |&tag: &Tag| TagExtent { tag, popped: self.popped(tag), bytes: 0 };
        Ok(CatchUpPage {
            entries: entries.collect(),
            end,
            known_committed: self.known_committed(),
            tags: tags.iter().map(extent).collect(),
        })
    }

    /// Returns the version up to which this log has the caller's history of the requested tags.
    fn page_ceiling(&self, request: &CatchUpRequest) -> Result<Version, Refusal> {
        let Generation { epoch, recovery_version, .. } = request.generation;

        // A log that has not joined may hold void batches, unless the epoch's director has locked it and vouches for it.
        let is_vouched_for = request.is_survivor && self.locked() == epoch;
        if !is_vouched_for && self.generations.serving(epoch)? != request.generation {
            return Err(Refusal::OtherGeneration { epoch });
        }

        let mut is_limited = request.is_survivor;
        for &tag in &request.tags {
            is_limited |= !self.tags.get(tag)?.assigned;
        }
        Ok(if is_limited { self.durable().min(recovery_version) } else { self.durable() })
    }
}
