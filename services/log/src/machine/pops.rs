//! What members have popped, and is dropped once nobody needs it.

use plinth_api::log::PopRequest;
use plinth_types::Version;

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
        self.serves(request.epoch)?;
        if self.catch_up.may_lag {
            self.catch_up.note_commit(request.version);
        } else if request.version > self.durable {
            return Err(Refusal::PopAhead { version: request.version, durable: self.durable });
        }

        let record = self.tags.get_mut(&request.tag).ok_or(Refusal::UnknownTag(request.tag))?;
        // A store that is not a recorded member has no say in what may be dropped.
        let Some(popped) = record.members.get_mut(&request.store) else {
            return Ok(false);
        };
        *popped = (*popped).max(request.version);
        let least = record.members.values().copied().min().unwrap_or(record.popped);
        if least <= record.popped {
            return Ok(false);
        }
        record.popped = least;
        self.sizes.drop_through(request.tag, least);
        Ok(true)
    }

    pub(super) fn drop_what_is_popped(&mut self) {
        if let Some(newest) = self.generation()
            && self.known_committed >= newest.first_version
        {
            // A commit of this generation is known: its layout is recorded, and no recovery will
            // ask for what only earlier layouts name.
            self.tags.retain(|_, record| record.assigned);
        }
        self.may_have_garbage = true;
        let mut through = None;
        if self.spilled > Version::ZERO {
            // Which tags an entry on disk has is not known: it is needed until all have popped it.
            let least = self.tags.values().map(|record| record.popped).min();
            let least = least.unwrap_or(self.spilled).min(self.spilled);
            through = (least > Version::ZERO).then_some(least);
            self.spilled_sizes.drop_through(least);
            if least >= self.spilled {
                self.spilled = Version::ZERO;
            }
        }
        while self.spilled == Version::ZERO
            && let Some((&version, first)) = self.entries.first_key_value()
        {
            let needed = self.needed_messages(&first.entry).next().is_some();
            if needed || version > self.known_committed || version > self.durable {
                break;
            }
            through = Some(version);
            self.bytes -= first.bytes;
            self.entries.remove(&version);
        }
        if let Some(through) = through {
            self.forget_generations(through);
            if through > self.dropped {
                let after = std::mem::replace(&mut self.dropped, through);
                self.queue_lazily(Row::DropThrough { after, through });
            }
        }
        self.queue_lazily(Row::State(self.state()));
    }

    /// A puller that knows none of the generations that began before the dropped data ended lacks
    /// data anyhow.
    fn forget_generations(&mut self, through: Version) {
        let newest = self.generations.len().saturating_sub(1);
        let over = self.generations[..newest]
            .iter()
            .take_while(|old| old.first_version <= through)
            .count();
        let keep_one = over.saturating_sub(1);
        self.generations.drain(..keep_one);
    }
}
