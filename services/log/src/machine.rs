//! The log as a pure machine, without clock or disk.
//!
//! A request changes the state in memory and queues [`Row`]s. The driver takes them with [`Machine::take_rows`], writes them
//! in order, and reports that with [`Machine::synced`]. Only then does it send a response that promises durability.
//!
//! Memory holds the newest entries. Older ones that are durable and committed are *spilled*: they stay only on disk until
//! every member has popped them. A storage that stays down therefore costs disk space, but not memory. Compaction limits that
//! space to the data of the storage's own tags.
//!
//! The state belongs to the types in the module `state`. This file connects them for starting, locking and writing, and each
//! submodule does so for one kind of request.

mod catch_up;
mod compaction;
pub(crate) mod faults;
mod members;
mod merge;
mod pops;
mod pulls;
mod pushes;
mod take_up;

use std::sync::Arc;

use plinth_api::log::{Entry, Generation, KeepRequest, LockAnswer, LockRequest, Status, SyncTimes};
use plinth_system_config::Recorded;
use plinth_types::{Epoch, StoreId, Version};

use crate::config::Limits;
use crate::records::{Found, Lock, Row, State};
use crate::refusal::Refusal;
use crate::state::catch_up::CatchUp;
use crate::state::entries::Entries;
use crate::state::generations::Generations;
use crate::state::kept_config::KeptConfig;
use crate::state::positions::Positions;
use crate::state::row_queue::RowQueue;
use crate::state::tags::Tags;
use crate::state::waiting::WaitingEntries;

pub use self::catch_up::PageSource;
pub use self::compaction::Compaction;
pub use self::pushes::Pushed;
pub use self::take_up::{AssignStep, Copied, Holdings, merge_by_version};
pub(crate) use self::take_up::{copies_everything, starts_over};
pub use crate::backlog::{Sizes, entry_bytes};
pub use crate::spilled::{Spilled, SpilledSizes};
pub use crate::state::row_queue::Mark;

/// The log.
#[derive(Debug)]
pub struct Machine {
    store: StoreId,
    limits: Limits,
    generations: Generations,
    positions: Positions,
    tags: Tags,
    entries: Entries,
    waiting: WaitingEntries,
    catch_up: CatchUp,
    config: KeptConfig,
    rows: RowQueue,
    /// True if the log dropped a damaged end when it started, and has not reached a recovery version since.
    torn_end: bool,
    /// True until this process reaches a recovery version. Until then, its disk may have lost synced writes.
    is_restarted: bool,
    /// True if anything was pushed or popped since [`Machine::check_garbage`].
    may_have_garbage: bool,
}

impl Machine {
    /// Creates a log from what was found on disk. It accepts no pushes until it joins an epoch.
    #[must_use]
    pub fn new(store: StoreId, limits: Limits, found: Found) -> Machine {
        // The state row is not written with every push, so the entries may be ahead of it. All of them may be spilled.
        let State { generations, tags, end, known_committed } = found.state;
        let end = found.entries.last().map_or(found.spilled, |last| last.version).max(end);
        let heard = found.entries.iter().map(|entry| entry.known_committed);
        let known_committed = heard.fold(known_committed, Version::max);

        let mut machine = Machine {
            store,
            limits,
            generations: Generations::new(found.lock, generations),
            positions: Positions::on_disk(found.spilled, end, known_committed),
            tags: Tags::new(tags, found.sizes),
            entries: Entries::new(found.entries, found.spilled_sizes),
            waiting: WaitingEntries::default(),
            catch_up: CatchUp::default(),
            config: KeptConfig::new(found.config, found.config_damage),
            rows: RowQueue::default(),
            torn_end: found.torn_end,
            is_restarted: true,
            may_have_garbage: false,
        };

        if machine.torn_end {
            // A stored end above the last entry would hide the gap from the next process.
            machine.rewrite_state();
            machine.rows.push(Row::DropAbove(end));
            machine.rows.push(Row::Torn(true));
        }
        machine
    }

    /// Returns the epoch that has locked the log, or 0 before the first.
    #[must_use]
    pub fn locked(&self) -> Epoch {
        self.generations.locked()
    }

    /// Returns the newest version that the log holds, which may not be durable yet.
    #[must_use]
    pub fn end(&self) -> Version {
        self.positions.end()
    }

    /// Returns the newest version that the log has synced.
    #[must_use]
    pub fn durable(&self) -> Version {
        self.positions.durable()
    }

    /// Returns the newest version that the log knows to be committed. It exceeds the end if the log is behind.
    #[must_use]
    pub fn known_committed(&self) -> Version {
        self.positions.known_committed()
    }

    /// Returns the version up to which entries are only on disk, or 0 if none are.
    #[must_use]
    pub fn spilled(&self) -> Version {
        self.positions.spilled()
    }

    /// Returns the newest generation that the log has joined.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.generations.newest()
    }

    /// Returns the kept configuration.
    ///
    /// # Errors
    /// The one on disk cannot be read.
    pub fn config(&self) -> Result<Option<&Recorded>, Refusal> {
        match self.config.damage() {
            Some(damage) => {
                Err(Refusal::Damaged(format!("the kept configuration can't be read: {damage}")))
            }
            None => Ok(self.config.recorded()),
        }
    }

    /// Returns the log's status, without the fields that only the driver knows.
    #[must_use]
    pub fn status(&self) -> Status {
        let config = self.config.recorded().map(|kept| &kept.config);
        Status {
            store: self.store,
            locked: self.locked(),
            open: self.generations.open().is_some(),
            end: self.durable(),
            known_committed: self.known_committed(),
            generations: self.generations.all().to_vec(),
            tags: self.tags.extents(),
            queue_bytes: self.entries.memory_bytes(),
            queue_limit_bytes: self.limits.queue_bytes,
            disk_full: false,
            syncs: SyncTimes::default(),
            backlogs: self.tags.backlogs(),
            config: config.map(|config| (config.epoch, config.config_version)),
        }
    }

    /// Takes the rows that were queued since the last call. They must be written atomically, and in this order.
    pub fn take_rows(&mut self) -> Option<(Vec<Row>, Mark)> {
        self.rows.take(self.positions.end())
    }

    /// Records that the rows of this mark, and all earlier ones, are written.
    pub fn synced(&mut self, mark: Mark) {
        // Joining an epoch may have rewritten entries since these rows, and the disk has only their old form.
        if self.rows.is_outdated(mark) {
            return;
        }

        if mark.urgent() {
            self.positions.advance_durable(mark.end());
        }
        let settled = self.positions.settled();
        if let Some(last) = self.entries.spill(settled, self.limits.memory_bytes) {
            self.positions.advance_spilled(last);
        }
    }

    /// Returns the sequence that a [`Mark`] must reach to cover everything that is queued now.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.rows.sequence()
    }

    /// Queues a synced write of the state row. It is harmless at any time, and so also serves to measure the disk.
    pub fn rewrite_state(&mut self) {
        self.rows.push(self.state_row());
    }

    fn state_row(&self) -> Row {
        Row::State(State {
            generations: self.generations.all().to_vec(),
            tags: self.tags.records().clone(),
            end: self.end(),
            known_committed: self.known_committed(),
        })
    }

    /// Stores an entry that is newer than all others. The caller advances the end.
    fn store_entry(&mut self, entry: Entry) {
        let entry = Arc::new(entry);
        self.tags.count(&entry);
        self.entries.insert(Arc::clone(&entry));
        self.rows.push(Row::Entry(entry));
    }

    /// Locks the log for an epoch, after which it accepts nothing from earlier ones. Repeating a lock changes nothing. Respond
    /// with [`Machine::lock_answer`] once the lock is durable.
    ///
    /// # Errors
    /// The epoch is over, or another director's.
    pub fn lock(&mut self, request: &LockRequest) -> Result<(), Refusal> {
        let lock = Lock { epoch: request.epoch, director: request.director };
        if self.generations.raise_lock(lock)? {
            self.waiting = WaitingEntries::default();
            self.catch_up = CatchUp::default();
            self.rows.push(Row::Lock(lock));
        }
        Ok(())
    }

    /// Returns the response to a lock that has become durable.
    ///
    /// # Errors
    /// A later epoch has locked the log meanwhile.
    pub fn lock_answer(&self, request: &LockRequest) -> Result<LockAnswer, Refusal> {
        let locked = self.locked();
        if locked != request.epoch {
            return Err(Refusal::Stale { asked: request.epoch, locked });
        }

        Ok(LockAnswer {
            store: self.store,
            end: self.durable(),
            known_committed: self.known_committed(),
            generation: self.generation(),
            tags: self.tags.extents(),
            config: self.config.recorded().cloned(),
            config_damaged: self.config.damage().is_some(),
            torn_end: self.torn_end,
            restarted: self.is_restarted,
        })
    }

    /// Records a version that a storage knows to be committed, so that no later recovery ends below it. The version is durable
    /// with the rows that are queued now.
    ///
    /// # Errors
    /// The epoch is over, or another director's.
    pub fn learn_commit(&mut self, lock: &LockRequest, version: Version) -> Result<(), Refusal> {
        self.generations.check_director(Lock { epoch: lock.epoch, director: lock.director })?;
        self.positions.advance_known_committed(version);
        self.rewrite_state();
        Ok(())
    }

    /// Confirms that the log has joined this epoch, and that no later one has locked it.
    ///
    /// # Errors
    /// The log does not serve the epoch.
    pub fn confirm(&self, epoch: Epoch) -> Result<(), Refusal> {
        self.generations.serving(epoch).map(|_| ())
    }

    /// Keeps a configuration. It is durable with the rows that are queued now.
    ///
    /// # Errors
    /// The epoch is over or another director's, or a newer configuration is kept.
    pub fn keep(&mut self, request: KeepRequest) -> Result<(), Refusal> {
        let KeepRequest { epoch, director, recorded } = request;
        self.generations.check_director(Lock { epoch, director })?;

        let bytes = self.config.replace(recorded)?;
        self.rows.push(Row::Config(bytes));
        Ok(())
    }

    /// Keeps a configuration and takes its members, without a sync of their own. Rows reach the disk in order, so both are
    /// durable no later than the next entry.
    ///
    /// # Errors
    /// As [`Machine::keep`].
    pub fn keep_before_next_entry(&mut self, request: KeepRequest) -> Result<(), Refusal> {
        let was_urgent = self.rows.is_urgent();
        self.keep(request)?;
        self.take_members();
        if !was_urgent {
            self.rows.defer_sync();
        }
        Ok(())
    }
}
