//! What pullers get, from memory and from disk.

use plinth_api::log::{Entry, PullAnswer, PullQuery, TagMutations};
use plinth_types::{Tag, Version};

use super::Machine;
use crate::backlog::{ENTRY_OVERHEAD, entry_bytes, message_bytes};
use crate::refusal::Refusal;
use crate::spilled::Spilled;

/// The most entries that one pull reads from disk.
const READ_MOST: usize = 1_000;
/// The most bytes that it reads there, of whatever tag; the last entry may go beyond.
const READ_BYTES: u64 = 8 << 20;

/// An answer while it grows.
struct Page<'a> {
    tag: Tag,
    entries: Vec<Entry>,
    walked: usize,
    most: usize,
    bytes: u64,
    limit: u64,
    /// Bytes of all that was looked at, and of how much may be.
    read: u64,
    read_limit: u64,
    query: &'a PullQuery,
}

impl Page<'_> {
    /// Whether as much was looked at as may be.
    fn has_enough(&self) -> bool {
        self.walked >= self.most || (self.read >= self.read_limit && self.walked > 0)
    }

    /// Takes what an entry has of the tag. Where the page is full, where it ends.
    fn take(&mut self, entry: &Entry) -> Result<(), Version> {
        let message = entry.messages.iter().find(|message| message.tag == self.tag);
        let size = message.map_or(0, |message| message_bytes(message) + ENTRY_OVERHEAD);
        let is_full = self.bytes + size > self.limit && !self.entries.is_empty();
        if is_full || self.has_enough() {
            // Nothing of the tag is between the entry before this one and here.
            debug_assert!(entry.prev < entry.version);
            return Err(entry.prev.max(self.query.after));
        }
        self.walked += 1;
        // Measuring an entry visits the mutations of all tags, so skip it when there is no limit.
        if self.read_limit < u64::MAX {
            self.read += entry_bytes(entry);
        }
        self.bytes += size;
        self.entries.extend(message.map(|message| of_tag(entry, message)));
        Ok(())
    }
}

impl Machine {
    /// Returns the newest version that storages get.
    ///
    /// With the majority, a batch can commit before this log has synced it, so a slow disk here would delay readers. Storages
    /// may get it earlier, because they neither show nor flush a batch before they know that it is committed.
    #[must_use]
    pub fn readable(&self) -> Version {
        if self.catch_up.may_lag() { self.end() } else { self.durable() }
    }

    /// Answers a pull, or nothing as long as there is nothing new.
    ///
    /// A puller of a superseded epoch gets nothing above the lowest recovery version of the
    /// generations that it does not know, and is told it.
    ///
    /// # Errors
    /// The tag is not held here, what is asked for has been dropped, or it can't be read.
    pub fn pull(
        &self,
        query: &PullQuery,
        spilled: &dyn Spilled,
    ) -> Result<Option<PullAnswer>, Refusal> {
        let record = self.tags.get(query.tag)?;
        if query.after < record.popped {
            return Err(Refusal::Dropped { tag: query.tag, popped: record.popped });
        }
        let mut generation = self.generation();
        let unknown = self.generations.all().iter().filter(|it| it.epoch > query.epoch);
        let limit = unknown.map(|generation| generation.recovery_version).min();
        if let (Some(newest), Some(limit)) = (generation.as_mut(), limit) {
            newest.recovery_version = limit;
        }
        let ceiling = limit.map_or(self.readable(), |limit| limit.min(self.readable()));
        let known_committed = self.known_committed().min(ceiling);
        if limit.is_none() && query.after >= ceiling && known_committed <= query.known_committed {
            return Ok(None);
        }
        let (entries, end) = self.entries_after(query, ceiling, spilled)?;
        Ok(Some(PullAnswer { entries, end, known_committed, generation }))
    }

    fn entries_after(
        &self,
        query: &PullQuery,
        ceiling: Version,
        spilled: &dyn Spilled,
    ) -> Result<(Vec<Entry>, Version), Refusal> {
        let mut page = Page {
            tag: query.tag,
            entries: Vec::new(),
            walked: 0,
            most: self.limits.pull_entries,
            bytes: 0,
            limit: query.limit_bytes.min(self.limits.pull_bytes),
            read: 0,
            read_limit: u64::MAX,
            query,
        };
        if query.after >= ceiling {
            return Ok((page.entries, query.after));
        }
        // What is before the tag's next entry is not looked at: a recovery waits for the system tag, which
        // may have nothing in all that storages have yet to make durable of users' data.
        let next = self.tags.next_entry(query.tag, query.after).filter(|next| *next <= ceiling);
        let Some(next) = next else { return Ok((page.entries, ceiling)) };
        let before = next.minus(1);
        if before < self.spilled() {
            page.most = page.most.min(READ_MOST);
            page.read_limit = READ_BYTES;
            let through = self.spilled().min(ceiling);
            let mut after = before;
            while !page.has_enough() {
                let next = self.tags.next_entry(query.tag, after).filter(|next| *next <= through);
                let entry = match next {
                    Some(next) if !spilled.has(next.minus(1), through) => {
                        let end = if page.walked == 0 { query.after } else { after };
                        return Ok((page.entries, end));
                    }
                    Some(next) => spilled.next(next.minus(1), through)?,
                    None => None,
                };
                let Some(entry) = entry else {
                    // The rest is in memory, for the next pull.
                    return Ok((page.entries, through));
                };
                if let Err(end) = page.take(&entry) {
                    return Ok((page.entries, end));
                }
                after = entry.version;
            }
            return Ok((page.entries, after));
        }
        for entry in self.entries.between(before, ceiling) {
            if let Err(end) = page.take(entry) {
                return Ok((page.entries, end));
            }
        }
        Ok((page.entries, ceiling))
    }

    /// Returns true if a pull could report only that versions have passed.
    #[must_use]
    pub fn is_quiet(&self, query: &PullQuery) -> bool {
        self.generation().is_some_and(|generation| generation.epoch == query.epoch)
            && self.tags.get(query.tag).is_ok_and(|record| record.popped <= query.after)
            && !self.may_have_readable(query.tag, query.after)
    }

    /// Returns false if no readable entry above `after` has mutations of a tag.
    fn may_have_readable(&self, tag: Tag, after: Version) -> bool {
        let readable = self.readable();
        let Some(next) = self.tags.next_entry(tag, after).filter(|next| *next <= readable) else {
            return false;
        };

        // That is only a lower bound, and the entry itself may not be synced yet.
        let before = next.minus(1);
        let entries = self.entries.between(before, readable);
        let mut messages = entries.flat_map(|entry| &entry.messages);
        before < self.spilled() || messages.any(|message| message.tag == tag)
    }

    /// The answer to a pull that has waited in vain.
    #[must_use]
    pub fn nothing_new(&self, query: &PullQuery) -> PullAnswer {
        PullAnswer {
            entries: Vec::new(),
            end: query.after,
            known_committed: self.known_committed().min(self.readable()),
            generation: self.generation(),
        }
    }
}

/// An entry with nothing but this tag's mutations.
fn of_tag(entry: &Entry, message: &TagMutations) -> Entry {
    Entry {
        epoch: entry.epoch,
        prev: entry.prev,
        version: entry.version,
        known_committed: entry.known_committed,
        messages: vec![message.clone()],
        traceparent: entry.traceparent.clone(),
        row_fields: entry.row_fields,
    }
}
