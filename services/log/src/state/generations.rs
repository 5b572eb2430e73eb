//! The log's lock and the epochs that it has joined, which decide whose requests it accepts (invariants 2 and 3).
//!
//! A log is *open* from joining an epoch until a later one locks it or the process ends. Only an open log accepts pushes,
//! pops and pages.

use plinth_api::log::Generation;
use plinth_types::{Epoch, Version};

use crate::records::Lock;
use crate::refusal::Refusal;

#[derive(Debug)]
pub(crate) struct Generations {
    lock: Option<Lock>,
    /// Oldest first.
    joined: Vec<Generation>,
    is_open: bool,
}

impl Generations {
    /// Returns the closed state of a log that has just read its disk.
    pub(crate) const fn new(lock: Option<Lock>, joined: Vec<Generation>) -> Generations {
        Generations { lock, joined, is_open: false }
    }

    /// Returns the epoch that has locked the log, or 0 before the first.
    pub(crate) fn locked(&self) -> Epoch {
        self.lock.map_or(Epoch::ZERO, |lock| lock.epoch)
    }

    pub(crate) fn all(&self) -> &[Generation] {
        &self.joined
    }

    pub(crate) fn newest(&self) -> Option<Generation> {
        self.joined.last().copied()
    }

    /// Returns the newest generation if the log is open.
    pub(crate) fn open(&self) -> Option<Generation> {
        self.newest().filter(|_| self.is_open)
    }

    /// Returns the open generation, or refuses unless it is this epoch's.
    pub(crate) fn serving(&self, epoch: Epoch) -> Result<Generation, Refusal> {
        let locked = self.locked();
        if epoch < locked {
            return Err(Refusal::Stale { asked: epoch, locked });
        }
        self.open().filter(|it| it.epoch == epoch).ok_or(Refusal::NotOpen { asked: epoch, locked })
    }

    /// Refuses the director of an earlier epoch, and a second one of the locked epoch.
    pub(crate) fn check_director(&self, asked: Lock) -> Result<(), Refusal> {
        match self.lock {
            Some(lock) if asked.epoch < lock.epoch => {
                Err(Refusal::Stale { asked: asked.epoch, locked: lock.epoch })
            }
            Some(lock) if asked.epoch == lock.epoch && asked.director != lock.director => {
                Err(Refusal::OtherDirector { epoch: asked.epoch })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Raises the lock and closes the log. Returns false, and changes nothing, if the log has this lock already.
    pub(crate) fn raise_lock(&mut self, lock: Lock) -> Result<bool, Refusal> {
        self.check_director(lock)?;
        if self.lock == Some(lock) {
            return Ok(false);
        }
        (self.lock, self.is_open) = (Some(lock), false);
        Ok(true)
    }

    /// Opens the log for the epoch that has locked it.
    pub(crate) fn join(&mut self, generation: Generation) {
        assert_eq!(
            generation.epoch,
            self.locked(),
            "invariant 3: only the locking epoch opens a log"
        );
        self.joined.retain(|old| old.epoch < generation.epoch);
        self.joined.push(generation);
        self.is_open = true;
    }

    /// Forgets every generation, but keeps the lock.
    pub(crate) fn clear(&mut self) {
        assert!(!self.is_open, "an open log keeps its history");
        self.joined.clear();
    }

    /// Forgets the old generations that began within the dropped data, except the last of them. A storage that knows none of
    /// them lacks data anyway.
    pub(crate) fn forget_through(&mut self, dropped: Version) {
        let older = &self.joined[..self.joined.len().saturating_sub(1)];
        let begun = older.iter().take_while(|old| old.first_version <= dropped).count();
        self.joined.drain(..begun.saturating_sub(1));
    }
}
