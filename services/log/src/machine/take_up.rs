//! How a log takes up an epoch: what is above the recovery version goes, what it lacks comes in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plinth_api::log::{Assignment, Entry, Generation, LockRequest};
use plinth_types::{Tag, Version};

use super::{Machine, Sizes};
use crate::records::Row;
use crate::refusal::Refusal;
use crate::state::catch_up::CatchUp;
use crate::state::entries::Entries;
use crate::state::positions::Positions;
use crate::state::tags::Tags;

/// The step that an assignment still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssignStep {
    /// The log has joined the epoch already.
    Done,
    /// The copies that the assignment names, if any, and then [`Machine::take_up`].
    Copy,
}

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
    /// The entries above `popped` and `after`, at least up to RV, with this tag's mutations only. Those that
    /// [`Machine::merge_page`] has merged are left out.
    pub entries: Vec<Entry>,
    /// The sizes of the entries that [`Machine::merge_page`] has merged.
    pub sizes: Sizes,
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

/// Returns true if the assignment names a source for each of its tags that has data.
pub(crate) fn copies_everything(assignment: &Assignment) -> bool {
    let copied: BTreeSet<Tag> =
        assignment.copy.iter().flat_map(|source| source.tags.iter().copied()).collect();
    assignment
        .tags
        .iter()
        .all(|it| copied.contains(&it.tag) || assignment.new_tags.contains(&it.tag))
}

/// Returns true if the log must discard all that it has, and copy its tags up to the recovery version.
pub(crate) fn starts_over(assignment: &Assignment) -> bool {
    assignment.keeps.as_ref().is_some_and(Vec::is_empty) && !assignment.copy.is_empty()
}

/// Returns the tags that the log keeps, if it joins with its own end and then catches up.
pub(super) fn kept_prefix(assignment: &Assignment) -> Option<&[Tag]> {
    assignment.keeps.as_deref().filter(|_| !starts_over(assignment))
}

impl Machine {
    /// Begins to join an epoch, which locks the log unless it has done so before.
    ///
    /// # Errors
    /// The epoch is over or another director's, or the log lacks data and has no source for it.
    pub fn assign(&mut self, assignment: &Assignment) -> Result<AssignStep, Refusal> {
        let (epoch, generation) = (assignment.epoch, assignment.generation);
        let recovery_version = generation.recovery_version;
        if generation.epoch != epoch || generation.first_version <= recovery_version {
            return Err(Refusal::Misfit {
                prev: recovery_version,
                version: generation.first_version,
                reason: "a generation belongs to its assignment's epoch and begins above its recovery version",
            });
        }

        self.lock(&LockRequest { epoch, director: assignment.director })?;
        match self.generations.open() {
            Some(open) if open == generation => return Ok(AssignStep::Done),
            Some(_) => return Err(Refusal::OtherGeneration { epoch }),
            None => {}
        }

        // A restarted log that joined again would truncate the running epoch's commits.
        if self.generation() == Some(generation) && self.end() > recovery_version {
            return Err(Refusal::NotOpen { asked: epoch, locked: epoch });
        }

        let has_sources = copies_everything(assignment)
            || assignment.keeps.is_some()
            || !assignment.given_up.is_empty();
        if self.end() < recovery_version && !has_sources {
            return Err(Refusal::Behind { end: self.end(), recovery_version });
        }
        Ok(AssignStep::Copy)
    }

    /// What the log has now.
    #[must_use]
    pub fn holdings(&self) -> Holdings {
        let assigned = self.tags.records().iter().filter(|(_, record)| record.assigned);
        Holdings {
            generation: self.generation(),
            tags: assigned.map(|(tag, _)| *tag).collect(),
            end: self.end(),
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
            self.rewrite_state();
        }
        for entry in entries {
            assert!(entry.version > self.end(), "pages come in order");
            self.positions.advance_end(entry.version);
            self.positions.advance_spilled(entry.version);
            self.entries.insert_spilled(&entry);
            self.tags.count(&entry);
            self.rows.push(Row::Entry(Arc::new(entry)));
        }
        Ok(())
    }

    /// Whether its entries come from an epoch whose end it missed, from an earlier layout, or from a copy that was interrupted.
    pub(super) fn is_obsolete(&self, assignment: &Assignment) -> bool {
        self.end() < assignment.generation.recovery_version
            || !assignment.given_up.is_empty()
            || starts_over(assignment)
            || (self.generation().is_none() && self.end() > Version::ZERO)
    }

    /// Discards the whole history.
    fn start_empty(&mut self) {
        self.clear();
        self.generations.clear();
        self.positions = Positions::default();
        self.rows.note_truncation();
    }

    /// Keeps only the part of some tags' history that survives the recovery. The log may then end below it.
    fn keep_prefix(&mut self, tags: &[Tag], recovery_version: Version) {
        // A log outside the previous layout may hold batches that an earlier recovery has discarded.
        if tags.is_empty() {
            self.start_empty();
        }

        self.tags.retain(|tag, _| tags.contains(&tag));
        self.truncate(recovery_version);
    }

    /// Discards all entries and tags.
    fn clear(&mut self) {
        self.entries = Entries::default();
        self.tags = Tags::default();
        self.positions.reset_stored();
        self.rows.push(Row::DropAbove(Version::ZERO));
    }

    /// Takes up an epoch, with the copies that it asked for. Durable with what is queued now.
    ///
    /// # Errors
    /// As [`Machine::assign`]; a later epoch may have locked the log while it copied.
    pub fn take_up(&mut self, assignment: &Assignment, copied: Vec<Copied>) -> Result<(), Refusal> {
        if self.assign(assignment)? == AssignStep::Done {
            return Ok(());
        }

        let recovery_version = assignment.generation.recovery_version;
        if let Some(tags) = kept_prefix(assignment) {
            self.keep_prefix(tags, recovery_version);
            self.finish_merge(copied, recovery_version);
        } else if continues(&copied) {
            self.truncate(recovery_version);
            self.extend(copied, recovery_version);
            self.positions.advance_end(recovery_version);
        } else {
            if self.is_obsolete(assignment) {
                self.clear();
            }
            self.truncate(recovery_version);
            self.positions.advance_end(recovery_version);
            self.finish_merge(copied, recovery_version);
        }

        // An operator has chosen the storages that continue, so no earlier recovery version says which of them are ahead.
        if !assignment.given_up.is_empty() {
            self.generations.clear();
        }
        for extent in &assignment.given_up {
            self.tags.insert(extent.tag, extent.popped);
        }
        self.tags.assign(&assignment.tags);
        self.generations.join(assignment.generation);
        self.catch_up = CatchUp::new(assignment);
        self.queue_end();
        Ok(())
    }

    /// Queues the state with a new end. Whatever a restart has lost is back once the log reaches the recovery version.
    pub(super) fn queue_end(&mut self) {
        if !self.lacks_recovered() {
            self.is_restarted = false;
            if std::mem::take(&mut self.torn_end) {
                self.rows.push(Row::Torn(false));
            }
        }
        self.rewrite_state();
    }

    /// Discards everything above the recovery version. No entries wait, because the lock has discarded those.
    fn truncate(&mut self, recovery_version: Version) {
        self.positions.truncate(recovery_version);
        self.tags.truncate(recovery_version);
        self.rows.note_truncation();
        if self.entries.truncate(recovery_version) {
            self.rows.push(Row::DropAbove(recovery_version));
        }
    }

    /// Appends the rest of a history whose beginning the log has.
    fn extend(&mut self, copied: Vec<Copied>, recovery_version: Version) {
        // Other tags would have a gap from here on.
        self.tags.retain(|tag, _| copied.iter().any(|copy| copy.tag == tag));
        for copy in &copied {
            assert_eq!(copy.after, self.end(), "a copy continues where the log ends");
            if self.tags.get(copy.tag).is_err() {
                self.tags.insert(copy.tag, copy.popped);
            }
            self.positions.advance_known_committed(copy.known_committed.min(recovery_version));
        }

        let entries = copied.into_iter().flat_map(|copy| copy.entries);
        for entry in merge_by_version(entries.filter(|entry| entry.version <= recovery_version)) {
            self.store_entry(entry);
        }
    }
}

fn continues(copied: &[Copied]) -> bool {
    copied.iter().any(|copy| copy.after > Version::ZERO)
}
