//! What members have popped, and is dropped once nobody needs it.

use plinth_api::log::PopRequest;
use plinth_types::{Tag, Version};

use super::Machine;
use crate::records::Row;
use crate::refusal::Refusal;

impl Machine {
    /// Notes that a member has everything up to a version, and drops what every member has.
    ///
    /// # Errors
    /// The epoch is not the one served, the tag is not held, or the version is not there although every commit waits for
    /// this log.
    pub fn pop(&mut self, request: &PopRequest) -> Result<(), Refusal> {
        if self.note_pop(request)? {
            self.drop_what_is_popped();
        }
        Ok(())
    }

    /// Applies several pops, and returns for each whether it was accepted.
    pub fn pop_all(&mut self, requests: &[PopRequest]) -> Vec<bool> {
        let results: Vec<_> = requests.iter().map(|request| self.note_pop(request)).collect();
        if results.iter().any(|result| matches!(result, Ok(true))) {
            self.drop_what_is_popped();
        }
        results.iter().map(Result::is_ok).collect()
    }

    /// Returns true if the version that all members have popped has advanced.
    fn note_pop(&mut self, request: &PopRequest) -> Result<bool, Refusal> {
        self.confirm(request.epoch)?;
        if self.catch_up.may_lag() {
            self.catch_up.note_pop(request.version);
        } else if request.version > self.durable() {
            return Err(Refusal::PopAhead { version: request.version, durable: self.durable() });
        }
        self.tags.pop(request)
    }

    /// Returns the version up to which a tag has been dropped, or 0 if the log does not hold it.
    #[must_use]
    pub fn popped(&self, tag: Tag) -> Version {
        self.tags.get(tag).map_or(Version::ZERO, |record| record.popped)
    }

    /// Returns true if the newest generation is known to have committed a batch, which shows that its layout is recorded.
    pub(super) fn knows_commit_of_newest(&self) -> bool {
        self.generation().is_some_and(|newest| self.known_committed() >= newest.first_version)
    }

    /// Deletes the oldest entries as far as nobody needs them. The write needs no sync, because pops are repeated.
    pub(super) fn drop_what_is_popped(&mut self) {
        // No recovery will ask for the tags that only earlier layouts name.
        if self.knows_commit_of_newest() {
            self.tags.retain(|_, record| record.assigned);
        }
        self.may_have_garbage = true;

        let mut through = self.drop_spilled();
        if self.spilled() == Version::ZERO {
            through = self.drop_from_memory().or(through);
        }

        if let Some(through) = through {
            self.generations.forget_through(through);
            let after = self.positions.dropped();
            if through > after {
                self.positions.advance_dropped(through);
                self.rows.push_lazily(Row::DropThrough { after, through });
            }
        }
        self.rows.push_lazily(self.state_row());
    }

    /// Forgets spilled entries, and returns how far. Their tags are unknown, so every tag must have popped them.
    fn drop_spilled(&mut self) -> Option<Version> {
        let spilled = self.spilled();
        let through = self.tags.least_popped().unwrap_or(spilled).min(spilled);
        self.entries.remove_spilled(through);
        if through == spilled {
            self.positions.reset_spilled();
        }
        (through > Version::ZERO).then_some(through)
    }

    /// Forgets the entries in memory before the first that a member or a recovery may need. Returns the last one's version.
    fn drop_from_memory(&mut self) -> Option<Version> {
        let mut through = None;
        while let Some(oldest) = self.entries.oldest() {
            let version = oldest.version;
            let is_needed = self.tags.needed_messages(oldest).next().is_some();
            if is_needed || version > self.positions.settled() {
                break;
            }
            self.entries.remove(version);
            through = Some(version);
        }
        through
    }
}
