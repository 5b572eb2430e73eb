//! The log as a pure machine: requests in, rows to be written out, answers once they are.
//!
//! It knows no time and no disk. Requests change what it holds in memory and queue [`Row`]s; the
//! driver takes these with [`Machine::take_rows`], writes them in order, and says so with
//! [`Machine::synced`]. Whatever promises durability is answered after that, and pullers see
//! nothing before it.
//!
//! Memory holds the newest entries. Older ones that are durable and known to be committed are
//! spilled: they stay on disk alone until every member has popped them, and are read from there.
//! So a storage that stays down costs disk space, and not the log. Compaction limits that
//! space to the data of the storage's own tags.

mod catch_up;
mod compaction;
mod members;
mod pops;
mod pulls;
mod take_up;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use plinth_api::log::{
    Assignment, Entry, Generation, KeepRequest, LockAnswer, LockRequest, Status, SyncTimes,
    TagExtent,
};
use plinth_system_config::{Recorded, encode_stored};
use plinth_types::{Epoch, Incarnation, StoreId, Tag, Version};

use crate::backlog::{ENTRY_OVERHEAD, message_bytes};
use crate::config::Limits;
use crate::records::{Found, Lock, Row, State, TagRecord};
use crate::refusal::Refusal;

use self::catch_up::CatchUp;
pub use self::catch_up::PageSource;
pub use self::compaction::Compaction;
pub use self::take_up::{Copied, Holdings, merge_by_version};
pub use crate::backlog::{Sizes, entry_bytes};
pub use crate::spilled::{Spilled, SpilledSizes};

/// Entries that a log without tags keeps before it drops them.
const KEPT_WITHOUT_TAGS: usize = 1_000;

/// The most bytes of entries that wait for a gap to be filled, if this log may fall behind.
const WAITING_BYTES: u64 = 64 << 20;

/// How an accepted push stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pushed {
    /// It was appended; it counts once it is durable.
    Appended,
    /// It waits for the entry before it.
    Waiting,
    /// It was there already.
    Duplicate,
}

/// What an assignment still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssignStep {
    /// It was taken up before.
    Done,
    /// The copies that it names come first, if any; then [`Machine::take_up`].
    Copy,
}

/// Names what [`Machine::take_rows`] handed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    sequence: u64,
    urgent: bool,
    truncations: u64,
    end: Version,
}

impl Mark {
    /// Counts up: whatever was queued when the machine was at this sequence is written with it.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Whether somebody waits until it is durable. Else it may be lost with the power: what has
    /// been popped is popped again.
    #[must_use]
    pub fn urgent(&self) -> bool {
        self.urgent
    }
}

#[derive(Debug)]
struct Held {
    entry: Arc<Entry>,
    bytes: u64,
}

impl Held {
    fn new(entry: Arc<Entry>) -> Held {
        let bytes = entry_bytes(&entry);
        Held { entry, bytes }
    }
}

/// The log.
#[derive(Debug)]
pub struct Machine {
    store: StoreId,
    limits: Limits,
    lock: Option<Lock>,
    /// Whether the pushes of the newest generation are accepted.
    open: bool,
    generations: Vec<Generation>,
    tags: BTreeMap<Tag, TagRecord>,
    entries: BTreeMap<Version, Held>,
    /// Entries up to here that were not dropped are on disk alone.
    spilled: Version,
    spilled_sizes: SpilledSizes,
    /// Compaction or catching up may have left out or rewritten entries up to here.
    compacted: Version,
    /// Whether anything was pushed or popped since [`Machine::check_garbage`].
    may_have_garbage: bool,
    /// Nothing up to here is left on disk, as far as is known since the epoch was taken up.
    dropped: Version,
    /// Entries by the version that they wait for.
    waiting: BTreeMap<Version, Held>,
    catch_up: CatchUp,
    bytes: u64,
    sizes: Sizes,
    end: Version,
    durable: Version,
    known_committed: Version,
    config: Option<Recorded>,
    /// What is wrong with the configuration on disk, until another one has taken its place.
    config_damage: Option<String>,
    /// Whether it dropped a damaged end when it was opened, and has not taken up an epoch since.
    torn_end: bool,
    /// Whether this process has joined an epoch.
    has_joined: bool,
    rows: VecDeque<Row>,
    /// Whether somebody waits for what is queued.
    urgent: bool,
    sequence: u64,
    truncations: u64,
}

impl Machine {
    /// Takes up what was found on disk. It accepts no pushes before it is assigned anew.
    #[must_use]
    pub fn new(store: StoreId, limits: Limits, found: Found) -> Machine {
        let State { generations, tags, end, known_committed } = found.state;
        let entries: BTreeMap<_, _> = found
            .entries
            .into_iter()
            .map(|entry| (entry.version, Held::new(Arc::new(entry))))
            .collect();
        let end = entries.keys().next_back().copied().unwrap_or(found.spilled).max(end);
        let heard = entries.values().map(|held| held.entry.known_committed).max();
        let mut machine = Machine {
            store,
            limits,
            lock: found.lock,
            open: false,
            generations,
            tags,
            bytes: entries.values().map(|held| held.bytes).sum(),
            entries,
            sizes: found.sizes,
            spilled: found.spilled,
            spilled_sizes: found.spilled_sizes,
            compacted: Version::ZERO,
            may_have_garbage: false,
            dropped: Version::ZERO,
            waiting: BTreeMap::new(),
            catch_up: CatchUp::default(),
            has_joined: false,
            end,
            durable: end,
            known_committed: heard.unwrap_or_default().max(known_committed),
            config: found.config,
            config_damage: found.config_damage,
            torn_end: found.torn_end,
            rows: VecDeque::new(),
            urgent: false,
            sequence: 0,
            truncations: 0,
        };
        if machine.torn_end {
            // A stored end above the last entry would hide the gap from the next process.
            machine.queue(Row::State(machine.state()));
            machine.queue(Row::DropAbove(end));
            machine.queue(Row::Torn(true));
        }
        machine
    }

    /// The epoch that locked the log; 0 before the first.
    #[must_use]
    pub fn locked(&self) -> Epoch {
        self.lock.map_or(Epoch::ZERO, |lock| lock.epoch)
    }

    /// The newest version that it holds, perhaps not yet durably.
    #[must_use]
    pub fn end(&self) -> Version {
        self.end
    }

    /// The newest version that it holds durably.
    #[must_use]
    pub fn durable(&self) -> Version {
        self.durable
    }

    /// The newest known committed version that it has heard of.
    #[must_use]
    pub fn known_committed(&self) -> Version {
        self.known_committed
    }

    /// The newest generation, if it ever took part in one.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.generations.last().copied()
    }

    /// The configuration that it keeps.
    ///
    /// # Errors
    /// The one on disk can't be read.
    pub fn config(&self) -> Result<Option<&Recorded>, Refusal> {
        match &self.config_damage {
            Some(damage) => {
                Err(Refusal::Damaged(format!("the kept configuration can't be read: {damage}")))
            }
            None => Ok(self.config.as_ref()),
        }
    }

    /// The rows that were queued since the last call, to be written in this order.
    pub fn take_rows(&mut self) -> Option<(Vec<Row>, Mark)> {
        if self.rows.is_empty() {
            return None;
        }
        let urgent = std::mem::take(&mut self.urgent);
        let mark =
            Mark { sequence: self.sequence, urgent, truncations: self.truncations, end: self.end };
        Some((self.rows.drain(..).collect(), mark))
    }

    /// The rows of this mark, and all before, are durable.
    pub fn synced(&mut self, mark: Mark) {
        // Joining an epoch may have rewritten entries since these rows, and the disk has only their old form.
        if mark.truncations != self.truncations {
            return;
        }

        if mark.urgent {
            self.durable = self.durable.max(mark.end);
        }
        debug_assert!(self.durable <= self.end, "more is durable than there is");
        self.spill();
    }

    /// What is queued now is durable once a mark of at least this sequence is.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    fn queue(&mut self, row: Row) {
        self.urgent = true;
        self.queue_lazily(row);
    }

    fn queue_lazily(&mut self, row: Row) {
        self.rows.push_back(row);
        self.sequence += 1;
    }

    fn state(&self) -> State {
        State {
            generations: self.generations.clone(),
            tags: self.tags.clone(),
            end: self.end,
            known_committed: self.known_committed,
        }
    }

    /// Queues a write that changes nothing, to measure the disk.
    pub fn rewrite_state(&mut self) {
        self.queue(Row::State(self.state()));
    }

    /// Locks the log for an epoch: from now on it accepts nothing of an earlier one. To be answered
    /// with [`Machine::lock_answer`] once durable. The same lock again changes nothing.
    ///
    /// # Errors
    /// The epoch is over, or another director's.
    pub fn lock(&mut self, request: &LockRequest) -> Result<(), Refusal> {
        self.fence(request.epoch, request.director)
    }

    /// Raises the lock to an epoch and its director, or checks that it stands there.
    fn fence(&mut self, epoch: Epoch, director: Incarnation) -> Result<(), Refusal> {
        match self.lock {
            Some(lock) if epoch < lock.epoch => {
                Err(Refusal::Stale { asked: epoch, locked: lock.epoch })
            }
            Some(lock) if epoch == lock.epoch && director != lock.director => {
                Err(Refusal::OtherDirector { epoch })
            }
            Some(lock) if epoch == lock.epoch => Ok(()),
            Some(_) | None => {
                let lock = Lock { epoch, director };
                self.lock = Some(lock);
                self.open = false;
                self.waiting.clear();
                self.catch_up = CatchUp::default();
                self.queue(Row::Lock(lock));
                Ok(())
            }
        }
    }

    /// The answer to a lock that has become durable.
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
            end: self.durable,
            known_committed: self.known_committed,
            generation: self.generation(),
            tags: self.extents(),
            config: self.config.clone(),
            config_damaged: self.config_damage.is_some(),
            torn_end: self.torn_end,
            restarted: !self.has_joined,
        })
    }

    fn extents(&self) -> Vec<TagExtent> {
        let extents = self.tags.iter().map(|(&tag, record)| {
            let bytes = self.sizes.above(tag, record.popped);
            TagExtent { tag, popped: record.popped, bytes }
        });
        extents.collect()
    }

    /// Begins to take up an epoch. An epoch that never locked the log does so now.
    ///
    /// # Errors
    /// The epoch is over or another director's, or the log lacks data and has no source for it.
    pub fn assign(&mut self, assignment: &Assignment) -> Result<AssignStep, Refusal> {
        let (epoch, generation) = (assignment.epoch, assignment.generation);
        if generation.epoch != epoch || generation.first_version <= generation.recovery_version {
            return Err(Refusal::Misfit {
                prev: generation.recovery_version,
                version: generation.first_version,
                reason: "a generation belongs to its assignment's epoch and begins above its recovery version",
            });
        }
        self.fence(epoch, assignment.director)?;
        if self.open {
            return if self.generation() == Some(generation) {
                Ok(AssignStep::Done)
            } else {
                Err(Refusal::OtherGeneration { epoch })
            };
        }
        let recovery_version = generation.recovery_version;
        let has_sources = copies_everything(assignment)
            || assignment.keeps.is_some()
            || !assignment.given_up.is_empty();
        if self.end < recovery_version && !has_sources {
            return Err(Refusal::Behind { end: self.end, recovery_version });
        }
        Ok(AssignStep::Copy)
    }

    fn hold(&mut self, entry: Arc<Entry>) {
        let held = Held::new(Arc::clone(&entry));
        self.bytes += held.bytes;
        if let Some(replaced) = self.entries.insert(entry.version, held) {
            self.bytes -= replaced.bytes;
        }
        self.queue(Row::Entry(entry));
    }

    /// Takes an entry. To be answered once [`Machine::durable`] has reached its version.
    ///
    /// # Errors
    /// The entry is not for the epoch being served, or does not fit in.
    pub fn push(&mut self, entry: Entry) -> Result<Pushed, Refusal> {
        let generation = self.serves(entry.epoch)?;
        let (prev, version) = (entry.prev, entry.version);
        let misfit = |reason| Err(Refusal::Misfit { prev, version, reason });
        let first = prev == generation.recovery_version;
        if first != (version == generation.first_version) || version < generation.first_version {
            return misfit(
                "the first entry of an epoch leads from its recovery version to its first version",
            );
        }
        if version <= prev {
            return misfit("its version is not above the one before");
        }
        if version <= self.end {
            return match self.entries.get(&version) {
                // Nothing is left to compare it with.
                _ if version <= self.compacted => Ok(Pushed::Duplicate),
                Some(held) if !same(&held.entry, &entry) => {
                    misfit("another entry has this version")
                }
                None if version > self.oldest() => {
                    misfit("the chain of entries passes over this version")
                }
                Some(_) | None => Ok(Pushed::Duplicate),
            };
        }
        if prev < self.end {
            return misfit("another entry follows the one before it");
        }
        if entry.known_committed > self.durable && !self.catch_up.may_lag {
            return misfit("it claims as committed what this log has not acknowledged");
        }
        let is_recorded = self.known_committed >= generation.first_version;
        self.known_committed = self.known_committed.max(entry.known_committed);
        if !is_recorded && self.known_committed >= generation.first_version {
            // The first word of a commit of this epoch: what only earlier layouts gave this log goes, though
            // nobody pops anything here.
            self.drop_what_is_popped();
        }
        if prev > self.end {
            return self.wait_for(entry);
        }
        if self.bytes >= self.limits.queue_bytes {
            return Err(Refusal::Full { what: "entries that storages have not made durable" });
        }
        self.append(Arc::new(entry));
        self.append_waiting();
        if self.tags.is_empty() && self.entries.len() >= KEPT_WITHOUT_TAGS {
            // Nobody pulls from here, so nobody pops.
            self.drop_what_is_popped();
        }
        Ok(Pushed::Appended)
    }

    /// The version of the oldest entry in memory. Those before it are dropped or on disk alone.
    fn oldest(&self) -> Version {
        self.entries.keys().next().copied().unwrap_or(self.end)
    }

    fn wait_for(&mut self, entry: Entry) -> Result<Pushed, Refusal> {
        if let Some(other) = self.waiting.get(&entry.prev) {
            return if same(&other.entry, &entry) {
                Ok(Pushed::Waiting)
            } else {
                let (prev, version) = (entry.prev, entry.version);
                Err(Refusal::Misfit {
                    prev,
                    version,
                    reason: "another entry waits for the one before it",
                })
            };
        }

        // Without the majority, the proxies' own limits bound these bytes, because nothing commits meanwhile.
        let bytes = || self.waiting.values().map(|held| held.bytes).sum::<u64>();
        if self.waiting.len() >= self.limits.waiting_entries
            || (self.catch_up.may_lag && bytes() >= WAITING_BYTES)
        {
            return Err(Refusal::Full { what: "entries that wait for the one before them" });
        }
        self.waiting.insert(entry.prev, Held::new(Arc::new(entry)));
        Ok(Pushed::Waiting)
    }

    /// Appends the waiting entries that follow the end, and drops those that catching up has overtaken.
    fn append_waiting(&mut self) {
        while let Some(first) = self.waiting.first_entry()
            && *first.key() <= self.end
        {
            let entry = first.remove().entry;
            if entry.prev == self.end {
                self.append(entry);
            }
        }
    }

    fn append(&mut self, entry: Arc<Entry>) {
        debug_assert!(self.open && entry.prev == self.end && entry.version > self.end);
        debug_assert!(self.generation().is_some_and(|generation| generation.epoch == entry.epoch));
        self.end = entry.version;
        self.may_have_garbage = true;
        self.sizes.add(&entry);
        self.hold(entry);
    }

    /// Whether the log serves an epoch: assigned to it, and not locked by a later one.
    ///
    /// # Errors
    /// It does not.
    pub fn confirm(&self, epoch: Epoch) -> Result<(), Refusal> {
        self.serves(epoch).map(|_| ())
    }

    fn serves(&self, epoch: Epoch) -> Result<Generation, Refusal> {
        let locked = self.locked();
        if epoch < locked {
            return Err(Refusal::Stale { asked: epoch, locked });
        }
        match self.generation() {
            Some(generation) if self.open && generation.epoch == epoch => Ok(generation),
            Some(_) | None => Err(Refusal::NotOpen { asked: epoch, locked }),
        }
    }

    /// Keeps a configuration. Durable with what is queued now.
    ///
    /// # Errors
    /// The epoch is over, another director's, or a newer configuration is kept.
    pub fn keep(&mut self, request: KeepRequest) -> Result<(), Refusal> {
        match self.lock {
            Some(lock) if request.epoch < lock.epoch => {
                return Err(Refusal::Stale { asked: request.epoch, locked: lock.epoch });
            }
            Some(lock) if request.epoch == lock.epoch && request.director != lock.director => {
                return Err(Refusal::OtherDirector { epoch: request.epoch });
            }
            Some(_) | None => {}
        }
        if let Some(kept) = &self.config
            && request.recorded.stamp() < kept.stamp()
        {
            return Err(Refusal::OlderConfig { kept: kept.stamp().to_string() });
        }
        let bytes = encode_stored(&request.recorded)
            .map_err(|error| Refusal::BadConfig(error.to_string()))?;
        self.config = Some(request.recorded);
        self.config_damage = None;
        self.queue(Row::Config(bytes));
        Ok(())
    }

    /// Where the log stands.
    #[must_use]
    pub fn status(&self) -> Status {
        Status {
            store: self.store,
            locked: self.locked(),
            open: self.open,
            end: self.durable,
            known_committed: self.known_committed,
            generations: self.generations.clone(),
            tags: self.extents(),
            queue_bytes: self.bytes,
            queue_limit_bytes: self.limits.queue_bytes,
            disk_full: false,
            syncs: SyncTimes::default(),
            backlogs: self.backlogs(),
            config: self
                .config
                .as_ref()
                .map(|kept| (kept.config.epoch, kept.config.config_version)),
        }
    }
}

pub(crate) fn copies_everything(assignment: &Assignment) -> bool {
    let copied: BTreeSet<Tag> =
        assignment.copy.iter().flat_map(|source| source.tags.iter().copied()).collect();
    assignment
        .tags
        .iter()
        .all(|it| copied.contains(&it.tag) || assignment.new_tags.contains(&it.tag))
}

/// Whether two entries carry the same; whose trace they belong to and what their senders knew to be
/// committed does not matter.
fn same(a: &Entry, b: &Entry) -> bool {
    a.epoch == b.epoch && a.prev == b.prev && a.version == b.version && a.messages == b.messages
}
