//! How a log takes up an epoch: what is above the recovery version goes, what it lacks comes in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plinth_api::log::{Assignment, Entry, Generation};
use plinth_types::{Tag, Version};

use super::{AssignStep, CatchUp, Machine, Sizes, entry_bytes};
use crate::records::{Row, TagRecord};
use crate::refusal::Refusal;

/// A tag's data as another log had it.
#[derive(Clone, Debug)]
pub struct Copied {
    /// The tag.
    pub tag: Tag,
    /// Everything up to here is durable in every member.
    pub popped: Version,
    /// Entries up to here are in this log already, and the copy continues them. 0 for a whole copy.
    pub after: Version,
    /// The newest known committed version of the other log.
    pub known_committed: Version,
    /// The entries above `popped` and `after`, at least up to RV, with this tag's mutations only.
    pub entries: Vec<Entry>,
}

/// What a log has before it copies, which decides how much it must copy.
#[derive(Clone, Debug)]
pub struct Holdings {
    /// The newest generation that it took part in.
    pub generation: Option<Generation>,
    /// The tags that it received in that generation.
    pub tags: BTreeSet<Tag>,
    /// Its newest version.
    pub end: Version,
}

/// Combines entries of single tags into whole entries, in order.
pub fn merge_by_version(entries: impl IntoIterator<Item = Entry>) -> Vec<Entry> {
    let mut merged: BTreeMap<Version, Entry> = BTreeMap::new();
    for mut entry in entries {
        if let Some(other) = merged.remove(&entry.version) {
            entry.messages.extend(other.messages);
            entry.messages.sort_by_key(|message| message.tag);
        }
        merged.insert(entry.version, entry);
    }
    merged.into_values().collect()
}

impl Machine {
    /// What the log has now.
    #[must_use]
    pub fn holdings(&self) -> Holdings {
        let assigned = self.tags.iter().filter(|(_, record)| record.assigned);
        Holdings {
            generation: self.generation(),
            tags: assigned.map(|(tag, _)| *tag).collect(),
            end: self.end,
        }
    }

    /// Writes committed entries of a copy that is too large for memory straight to disk. The first page replaces
    /// everything that the log had, so it must be of no use to any recovery.
    ///
    /// Until [`Machine::take_up`] the log has no generation and no tags. If it crashes before then, no recovery counts
    /// it, and the next copy starts over.
    ///
    /// # Errors
    /// As [`Machine::assign`].
    pub fn stage(
        &mut self,
        assignment: &Assignment,
        entries: Vec<Entry>,
        is_first: bool,
    ) -> Result<(), Refusal> {
        if self.assign(assignment)? == AssignStep::Done {
            return Ok(());
        }
        if is_first {
            self.start_empty();
            self.queue(Row::State(self.state()));
        }
        for entry in entries {
            assert!(entry.version > self.end, "pages come in order");
            (self.end, self.spilled) = (entry.version, entry.version);
            self.spilled_sizes.insert(entry.version, entry_bytes(&entry));
            self.sizes.add(&entry);
            self.queue(Row::Entry(Arc::new(entry)));
        }
        Ok(())
    }

    /// Whether [`Machine::take_up`] would merge these copies into the log's own entries, which must then be in memory.
    #[must_use]
    pub fn merges(&self, assignment: &Assignment, copied: &[Copied]) -> bool {
        !copied.is_empty() && !continues(copied) && !self.is_obsolete(assignment)
    }

    /// Whether its entries come from an epoch whose end it missed, or from a copy that was interrupted.
    fn is_obsolete(&self, assignment: &Assignment) -> bool {
        self.end < assignment.generation.recovery_version
            || !assignment.given_up.is_empty()
            || (self.generations.is_empty() && self.end > Version::ZERO)
    }

    /// Discards the whole history.
    fn start_empty(&mut self) {
        self.clear();
        self.generations.clear();
        (self.end, self.durable, self.known_committed) = Default::default();
        self.truncations += 1;
    }

    /// Keeps only the part of some tags' history that survives the recovery. The log may then end below it.
    fn keep_prefix(&mut self, tags: &[Tag], recovery_version: Version) {
        // A log outside the previous layout may hold batches that an earlier recovery has discarded.
        if tags.is_empty() {
            self.start_empty();
        }

        for (tag, _) in self.tags.extract_if(.., |tag, _| !tags.contains(tag)) {
            self.sizes.forget(tag);
        }
        self.truncate(recovery_version);
        self.end = self.end.min(recovery_version);
    }

    fn clear(&mut self) {
        self.entries.clear();
        (self.spilled, self.spilled_sizes, self.dropped, self.compacted) = Default::default();
        self.bytes = 0;
        self.sizes = Sizes::default();
        self.tags.clear();
        self.queue(Row::DropAbove(Version::ZERO));
    }

    /// Takes up an epoch, with the copies that it asked for. Durable with what is queued now.
    /// Nothing may be spilled if [`Machine::merges`].
    ///
    /// # Errors
    /// As [`Machine::assign`]; a later epoch may have locked the log while it copied.
    pub fn take_up(&mut self, assignment: &Assignment, copied: Vec<Copied>) -> Result<(), Refusal> {
        if self.assign(assignment)? == AssignStep::Done {
            return Ok(());
        }
        let generation = assignment.generation;
        let recovery_version = generation.recovery_version;
        if let Some(tags) = &assignment.keeps {
            self.keep_prefix(tags, recovery_version);
        } else if continues(&copied) {
            self.truncate(recovery_version);
            self.extend(copied, recovery_version);
            self.end = recovery_version;
        } else {
            if self.is_obsolete(assignment) {
                self.clear();
            }
            self.truncate(recovery_version);
            self.merge(copied, recovery_version);
            self.end = recovery_version;
        }

        self.known_committed = self.known_committed.min(recovery_version);
        for extent in &assignment.given_up {
            self.tags.entry(extent.tag).or_default().popped = extent.popped;
        }
        for record in self.tags.values_mut() {
            record.assigned = false;
        }
        for team in &assignment.tags {
            let record = self.tags.entry(team.tag).or_default();
            record.assigned = true;
            // Those of before count on until the layout is recorded that names them no more.
            for store in &team.members {
                record.members.entry(*store).or_insert(record.popped);
            }
        }
        self.generations.retain(|old| old.epoch < generation.epoch);
        self.generations.push(generation);
        (self.open, self.has_joined) = (true, true);
        self.catch_up = CatchUp::new(assignment);
        self.queue_end();
        Ok(())
    }

    /// Queues the state with a new end. A torn end is repaired once the log reaches the recovery version.
    pub(super) fn queue_end(&mut self) {
        if !self.lacks_recovered() && std::mem::take(&mut self.torn_end) {
            self.queue(Row::Torn(false));
        }
        self.queue(Row::State(self.state()));
    }

    fn truncate(&mut self, recovery_version: Version) {
        let void = self.entries.split_off(&recovery_version.plus(1));
        self.bytes -= void.values().map(|held| held.bytes).sum::<u64>();
        self.sizes.drop_above(recovery_version);
        // A recovery keeps what is committed, and nothing else was spilled.
        debug_assert!(self.spilled <= recovery_version, "something spilled is truncated");
        self.waiting.clear();
        self.truncations += 1;
        self.durable = self.durable.min(recovery_version);
        if !void.is_empty() {
            self.queue(Row::DropAbove(recovery_version));
        }
    }

    /// Appends the rest of a history whose beginning the log has.
    fn extend(&mut self, copied: Vec<Copied>, recovery_version: Version) {
        // Other tags would have a gap from here on.
        self.tags.retain(|tag, _| copied.iter().any(|copy| copy.tag == *tag));
        for copy in &copied {
            assert_eq!(copy.after, self.end, "a copy continues where the log ends");
            self.tags
                .entry(copy.tag)
                .or_insert(TagRecord { popped: copy.popped, ..TagRecord::default() });
            self.known_committed = self.known_committed.max(copy.known_committed);
        }
        let entries = copied.into_iter().flat_map(|copy| copy.entries);
        for entry in merge_by_version(entries.filter(|entry| entry.version <= recovery_version)) {
            self.sizes.add(&entry);
            self.hold(Arc::new(entry));
        }
    }

    /// Puts copies in the place of what was held of their tags.
    fn merge(&mut self, copied: Vec<Copied>, recovery_version: Version) {
        if copied.is_empty() {
            return;
        }
        // What others have kept for longer comes back.
        self.dropped = Version::ZERO;
        let tags: BTreeSet<Tag> = copied.iter().map(|copy| copy.tag).collect();
        let mut changed: BTreeMap<Version, Entry> = BTreeMap::new();
        for (version, held) in &self.entries {
            if held.entry.messages.iter().any(|message| tags.contains(&message.tag)) {
                let mut entry = (*held.entry).clone();
                entry.messages.retain(|message| !tags.contains(&message.tag));
                changed.insert(*version, entry);
            }
        }
        for copy in copied {
            self.tags.insert(copy.tag, TagRecord { popped: copy.popped, ..TagRecord::default() });
            self.known_committed =
                self.known_committed.max(copy.known_committed.min(recovery_version));
            for entry in copy.entries {
                if entry.version > recovery_version || entry.version <= copy.popped {
                    continue;
                }
                let mine = changed.entry(entry.version).or_insert_with(|| {
                    match self.entries.get(&entry.version) {
                        Some(held) => (*held.entry).clone(),
                        None => Entry { messages: Vec::new(), ..entry.clone() },
                    }
                });
                mine.messages
                    .extend(entry.messages.into_iter().filter(|message| message.tag == copy.tag));
                mine.messages.sort_by_key(|message| message.tag);
            }
        }
        for entry in changed.into_values() {
            self.hold(Arc::new(entry));
        }
        // Entries have come in between others: they are counted anew, in their order.
        self.sizes = Sizes::of(self.entries.values().map(|held| &*held.entry), &self.tags);
    }
}

fn continues(copied: &[Copied]) -> bool {
    copied.iter().any(|copy| copy.after > Version::ZERO)
}
