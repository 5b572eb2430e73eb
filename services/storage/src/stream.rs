//! One tag: what has been applied of its stream, what is durable, and what may be read.
//!
//! `durable` is never above `version`, nor above `known_committed`. Reads are answered in
//! `[oldest, version]`; the store holds `durable`; the changes after `oldest` are in the window. Older versions are
//! read from the [history](crate::history).
//!
//! While a copy of the tag is taken from another storage ([`crate::copy`]), none of that holds:
//! nothing is read until the copy is whole, and then from the version on that made it so.

mod backfill;
mod counts;
mod feed;
mod flush;
mod history;
mod reads;
mod shard;
mod values;

use std::cell::RefCell;

use plinth_api::log::{Entry, Generation, PullAnswer};
use plinth_api::storage::TagStatus;
use plinth_store::{Reader, StoreError};
use plinth_types::{Epoch, KeyRange, Mutation, Tag, VERSIONS_SINCE, Version};

pub use self::flush::{Flush, Urgency};
use crate::copy::Copying;
use crate::counts::KeyCounts;
use crate::history::Recent;
use crate::history::archive::Archive;
use crate::load::Load;
use crate::mutations::{KeptRows, Scope, applied};
use crate::pins::Pins;
use crate::records::Position;
use crate::refusal::Breach;
use crate::tables::{self, OnDisk};
use crate::window::{Changes, Commit, Header, RowBudget, Window};

/// Bytes of committed changes that are kept in memory for watchers.
const RECENT_BYTES: usize = 32 << 20;

/// Deliberate faults and unusual sizes, for simulations.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// The summary of expired changes omits deletions.
    pub summary_forgets_deletions: bool,
    /// Older reads stay allowed where their rows were not kept.
    pub no_range_floors: bool,
    /// A retired tag answers reads as if it still had every change.
    pub serves_retired: bool,
    /// A write ignores the header of the row that it replaces.
    pub skips_old_header: bool,
    /// The known counts ignore deletions.
    pub counts_deleted_keys: bool,
    /// No fault: the blocks of known counts have only a few keys.
    pub small_blocks: bool,
    /// No fault: few changes stay in memory, and the archive has small segments and chunks.
    pub short_history: bool,
}

/// Why a log's answer is not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// The log has begun a newer epoch: what it says is for a later assignment.
    #[error("the log has begun epoch {0}")]
    Superseded(Epoch),
    /// No log in order can say this.
    #[error("version {version} of epoch {epoch} can't follow version {after}")]
    Misfit {
        /// The version that does not fit.
        version: Version,
        /// Its epoch.
        epoch: Epoch,
        /// The version before it.
        after: Version,
    },
}

/// A log's answer, once it has been checked.
#[derive(Clone, Debug)]
pub struct Accepted {
    /// Entries to apply, in order.
    pub entries: Vec<Entry>,
    /// Nothing but the entries is up to here.
    pub end: Version,
    /// The newest known committed version.
    pub known_committed: Version,
}

/// What the stream is assigned to.
#[derive(Clone, Debug)]
struct Term {
    generation: Generation,
    ranges: Vec<KeyRange>,
    window_versions: u64,
    /// Whether the storage only joins the team: it is not to be read.
    joining: bool,
    /// True if the tag has only some of the users' keys.
    is_partial: bool,
    /// For a retired tag, the first version of its children.
    end: Option<Version>,
    /// The recorded floor of the last loss of commits.
    loss_floor: Version,
}

/// A tag's stream.
#[derive(Clone, Debug)]
pub struct Stream {
    tag: Tag,
    term: Option<Term>,
    /// The epoch of the last term, which the versions in memory belong to.
    last_epoch: Epoch,
    is_released: bool,
    /// The state that the store holds.
    durable: Position,
    /// The state after the write in flight.
    writing: Option<Position>,
    /// Everything up to here is applied.
    version: Version,
    /// No recovery drops a version up to here. It may be above `version`.
    known_committed: Version,
    /// The oldest version that the window serves.
    oldest: Version,
    window: Window,
    pins: Pins,
    /// The copy that it is taken from, until that is whole.
    copy: Option<Copying>,
    /// What was committed lately, up to `recorded`.
    recent: Recent,
    recent_bytes: usize,
    recorded: Version,
    archive: Archive,
    /// Some history has expired or arrived, so a flush is due even without new versions.
    must_expire: bool,
    /// As of the durable version. Reads add to them.
    counts: RefCell<KeyCounts>,
    /// True if the window may hold references to large values.
    keeps_references: bool,
    /// The large values that transactions after this version have written are stored under their versions.
    values_since: Option<Version>,
    /// The first row that flushes have added to the queue of replaced values, until the collector takes it.
    replaced_from: Option<Version>,
    /// Set only by tests.
    pub faults: Faults,
    pub(crate) load: Load,
    /// None while nobody has looked.
    rows: Option<KeptRows>,
}

impl Stream {
    /// A tag as the disk knows it. Nothing older is readable.
    #[must_use]
    pub fn restore(tag: Tag, durable: Position) -> Stream {
        Stream {
            tag,
            term: None,
            last_epoch: Epoch::ZERO,
            is_released: false,
            recent_bytes: RECENT_BYTES,
            load: Load::default(),
            durable,
            writing: None,
            version: durable.version,
            known_committed: durable.version,
            oldest: durable.version,
            window: Window::default(),
            pins: Pins::default(),
            copy: None,
            recent: Recent::since(durable.version),
            archive: Archive::empty(durable.version),
            must_expire: false,
            counts: RefCell::default(),
            keeps_references: false,
            values_since: None,
            replaced_from: None,
            faults: Faults::default(),
            recorded: durable.version,
            rows: None,
        }
    }

    /// Adds the history that was found on disk.
    #[must_use]
    pub fn with_archive(self, archive: Archive) -> Stream {
        Stream { archive, ..self }
    }

    /// A tag of which a copy is being taken.
    #[must_use]
    pub fn copied(tag: Tag, copy: Copying) -> Stream {
        let mut stream = Stream::restore(tag, Position::default());
        stream.take_copy(copy);
        stream
    }

    /// The copy that is being taken; none where there is a whole one.
    #[must_use]
    pub fn copy(&self) -> Option<&Copying> {
        self.copy.as_ref()
    }

    /// Forgets what is here: a copy of these keys is taken from the beginning.
    pub fn begin_copy(&mut self, ranges: Vec<KeyRange>, with_versions: bool) {
        self.window = Window::default();
        self.take_copy(Copying::begin(ranges, with_versions));
    }

    /// The copy is durable as far as this. The logs are followed once it has everything.
    pub fn take_copy(&mut self, copy: Copying) {
        let (applied, newest) = (copy.record().applied, copy.record().newest.version);
        self.durable = if copy.has_everything() { applied } else { Position::default() };
        self.writing = None;
        (self.pins, self.counts, self.values_since) = Default::default();
        self.version = self.durable.version;
        self.known_committed = self.durable.version;
        self.oldest = newest;
        (self.recent, self.recorded, self.rows) = (Recent::since(newest), newest, None);
        (self.archive, self.must_expire) = (Archive::empty(newest), false);
        self.copy = (!copy.is_whole_at(applied.version)).then_some(copy);
    }

    /// A page of the copy is being written.
    pub fn begin_page(&mut self) {
        self.writing = Some(self.durable);
    }

    /// Whether the storage only joins the tag's team.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        self.term.as_ref().is_some_and(|term| term.joining)
    }

    pub(crate) fn tag(&self) -> Tag {
        self.tag
    }

    /// Everything up to here is applied.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// The store holds this.
    #[must_use]
    pub fn durable(&self) -> Position {
        self.durable
    }

    /// The newest known committed version.
    #[must_use]
    pub fn known_committed(&self) -> Version {
        self.known_committed
    }

    /// Its keys; none while it is not assigned.
    #[must_use]
    pub fn ranges(&self) -> &[KeyRange] {
        self.term.as_ref().map_or(&[], |term| &term.ranges)
    }

    /// The generation that it is assigned to.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.term.as_ref().map(|term| term.generation)
    }

    /// Whether a write is under way.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Bytes in memory.
    #[must_use]
    pub fn window_bytes(&self) -> usize {
        self.window.bytes()
    }

    /// Returns the window's memory if it has changes that await a flush, and otherwise 0.
    pub(crate) fn backlog_bytes(&self) -> usize {
        let awaits_flush = self.term.is_some()
            && self.window.bytes() > 0
            && self.window.next_change(self.durable.version).is_some();
        if awaits_flush { self.window.bytes() } else { 0 }
    }

    /// Where it stands.
    #[must_use]
    pub fn status(&self) -> TagStatus {
        TagStatus {
            tag: self.tag,
            version: self.version,
            durable: self.durable.version,
            durable_epoch: self.durable.epoch,
            oldest: self.oldest,
            known_committed: self.known_committed,
            copying: self.copy.as_ref().map(Copying::status),
            history: self.archive.floor(),
            is_copying_history: self.archive.is_backfilling(),
            is_idle: false,
            flushed: self.flushed_through(),
        }
    }

    /// Whether what is here agrees with a generation that is to begin.
    ///
    /// # Errors
    /// A recovery dropped what is durable or known to be committed.
    pub fn check(&self, generation: Generation) -> Result<(), Breach> {
        let Generation { epoch, recovery_version, .. } = generation;
        let held = self.held_epoch();
        if held >= epoch {
            return Ok(());
        }
        let newest = self.writing.unwrap_or(self.durable).version;
        let copied = self.copy.as_ref().map_or(Version::ZERO, |copy| copy.record().newest.version);
        let facts = [
            (newest, "on disk"),
            (copied, "in a copy"),
            (self.known_committed, "as known to be committed"),
        ];
        match facts.into_iter().find(|(version, _)| *version > recovery_version) {
            None => Ok(()),
            Some((version, what)) => {
                let (tag, version_epoch) = (self.tag, held);
                Err(Breach { tag, what, version, version_epoch, recovery_version, epoch })
            }
        }
    }

    /// The newest epoch that anything here belongs to.
    fn held_epoch(&self) -> Epoch {
        let copied = self.copy.as_ref().map_or(Epoch::ZERO, |copy| copy.record().newest.epoch);
        let unassigned = self.durable.epoch.max(copied).max(self.last_epoch);
        self.generation().map_or(unassigned, |held| held.epoch)
    }

    /// Begins a generation, or goes on in it with other ranges.
    ///
    /// When it begins, whatever is in memory and not known to be committed is dropped. RV alone
    /// would not do: a stream that missed an epoch may hold versions that were void by that
    /// epoch's RV, and yet are below the one of this.
    ///
    /// # Errors
    /// As [`Stream::check`]; nothing has changed.
    pub fn assign(
        &mut self,
        generation: Generation,
        ranges: Vec<KeyRange>,
        window_versions: u64,
        joining: bool,
    ) -> Result<(), Breach> {
        self.check(generation)?;
        // A process that starts anew within an epoch has nothing in memory that could be void.
        if self.held_epoch() < generation.epoch {
            let sure = self.known_committed.min(generation.recovery_version);
            self.window.drop_above(sure);
            if let Some(rows) = &mut self.rows {
                rows.drop_above(sure);
            }
            self.version = self.version.min(sure);
        }
        self.begin(generation, ranges, window_versions, joining);
        Ok(())
    }

    /// Begins a generation with all that is in memory, void or not: a part of [`Stream::assign`], and
    /// alone a deliberate fault.
    pub(crate) fn begin(
        &mut self,
        generation: Generation,
        ranges: Vec<KeyRange>,
        window_versions: u64,
        joining: bool,
    ) {
        // Only the first shard has the empty key, and only the last has the system's rows.
        let holds = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
        let is_partial = self.tag != Tag::SYSTEM && !(holds(b"") && holds(VERSIONS_SINCE));
        self.term = Some(Term {
            generation,
            ranges,
            window_versions,
            joining,
            is_partial,
            end: None,
            loss_floor: Version::ZERO,
        });
        self.last_epoch = generation.epoch;
        self.is_released = false;
    }

    /// Ends the stream's part in an epoch: nothing is served or made durable until it is assigned
    /// again.
    pub fn release(&mut self) {
        self.term = None;
        self.is_released = true;
    }

    /// Returns true if the latest assignment has left the tag out.
    pub(crate) fn is_released(&self) -> bool {
        self.is_released
    }

    /// Checks a log's answer to a pull after [`Stream::version`].
    ///
    /// # Errors
    /// The answer comes from another epoch, or is impossible.
    pub fn accept(&self, answer: PullAnswer) -> Result<Accepted, Unusable> {
        let PullAnswer { entries, mut end, known_committed, generation: newest } = answer;
        let after = self.version;
        let Some(generation) = self.generation() else {
            return Err(Unusable::Misfit { version: end, epoch: Epoch::ZERO, after });
        };
        let begun = newest.map_or(Epoch::ZERO, |newest| newest.epoch);
        if begun > generation.epoch {
            return Err(Unusable::Superseded(begun));
        }
        if begun < generation.epoch {
            // The log may hold void batches, even below RV if it has missed an epoch.
            return Err(Unusable::Misfit { version: end, epoch: begun, after });
        }
        // No version is between RV and the first one: to be there is to be at RV.
        if end < generation.first_version {
            end = end.min(generation.recovery_version);
        }
        let mut previous = after;
        for &Entry { epoch, version, .. } in &entries {
            let belongs = if version >= generation.first_version {
                epoch == generation.epoch
            } else {
                version <= generation.recovery_version && epoch < generation.epoch
            };
            if version <= previous || version > end || !belongs {
                return Err(Unusable::Misfit { version, epoch, after: previous });
            }
            previous = version;
        }
        Ok(Accepted { entries, end, known_committed })
    }

    /// Returns this tag's mutations in an entry by version, apart from those that are already applied. The logs return whole
    /// batches, but the stream may have stopped inside one. The last item has the entry's version.
    #[must_use]
    pub fn unapplied<'a>(&self, entry: &'a Entry) -> Vec<(Version, &'a [Mutation])> {
        match entry.messages.iter().find(|message| message.tag == self.tag) {
            Some(own) => own
                .by_version(entry.version)
                .filter(|(version, _)| *version > self.version)
                .collect(),
            None => vec![(entry.version, &[])],
        }
    }

    /// Applies the next transactions of an entry from [`Stream::accept`], and keeps the rows that they replace within a budget.
    ///
    /// A flush may end after the last of them. Below format level 16 they must therefore be all of [`Stream::unapplied`]:
    /// an earlier release would apply the first part of the batch again.
    ///
    /// # Errors
    /// The store can't be read; nothing was applied.
    pub fn apply(
        &mut self,
        entry: &Entry,
        transactions: &[(Version, &[Mutation])],
        store: &dyn Reader,
        budget: &mut RowBudget,
    ) -> Result<(), StoreError> {
        let Some(&(last, _)) = transactions.last() else { return Ok(()) };
        let base = OnDisk { store, table: tables::table(self.tag) };
        let mut rows = self.rows.map_or_else(|| KeptRows::read(&base, self.is_partial()), Ok)?;
        self.rows = Some(rows);
        for &(version, mutations) in transactions {
            let scope = self.scope(version);
            let mutations = applied(version, mutations, &scope, &mut rows);
            let lease_rows = (entry.row_fields && rows.leases).then(|| scope.unsettled());
            let header = match () {
                () if entry.row_fields && !self.faults.skips_old_header => Header::Full,
                () if rows.versions_since.is_some_and(|since| since < version) => Header::Version,
                () => Header::Empty,
            };
            let commit = Commit {
                epoch: entry.epoch,
                version,
                mutations: &mutations,
                header,
                lease_rows: lease_rows.as_ref(),
                records_system_keys: rows.backups,
                may_end_flush: version == last,
                keeps_references: self.keeps_references,
            };
            let applied = self.window.apply(&base, commit, budget);
            applied.inspect_err(|_| self.window.drop_above(self.version))?;
        }
        self.rows = Some(rows);
        self.version = last;
        transactions.iter().for_each(|(_, mutations)| self.load.record_writes(mutations));
        Ok(())
    }

    fn scope(&self, version: Version) -> Scope<'_> {
        let settled = self.copy.as_ref().and_then(|copy| copy.settled_from(version));
        Scope { ranges: self.ranges(), settled }
    }

    /// Everything up to `end` has been applied.
    pub fn advance(&mut self, end: Version, known_committed: Version, window_bytes: usize) {
        self.version = self.version.max(end);
        self.known_committed = self.known_committed.max(known_committed);
        let committed = self.committed();
        if committed > self.recorded {
            self.recent.add(self.window.take_changes(self.recorded, committed));
            self.recorded = committed;
        }
        self.evict(window_bytes);
    }

    fn assert_invariants(&self) {
        // A copy in progress mixes versions, so no order holds yet.
        if self.copy.is_none() {
            debug_assert!(self.durable.version <= self.version, "flushed an unapplied version");
            debug_assert!(
                self.durable.version <= self.known_committed,
                "flushed an uncommitted version"
            );
        }
    }

    /// Everything up to here is applied and known to be committed.
    #[must_use]
    pub fn committed(&self) -> Version {
        self.version.min(self.known_committed)
    }

    /// Whether memory holds too much of what a flush would free: to pull more would only add to it.
    /// What is not known to be committed does not count, since a pull tells of that.
    #[must_use]
    pub fn is_congested(&self, window_bytes: usize) -> bool {
        self.is_full(window_bytes, self.known_committed)
    }

    /// The same where so much is about to be known to be committed.
    #[must_use]
    pub fn is_full(&self, window_bytes: usize, known_committed: Version) -> bool {
        let committed = self.version.min(known_committed.max(self.known_committed));
        self.window.bytes() > window_bytes && committed > self.durable.version
    }

    /// What has changed after `before`, up to what is known to be committed once so much is
    /// applied. `before` is what [`Stream::committed`] was before the entries were applied: they can
    /// have been known to be committed before they came, and then raise it as they are applied.
    #[must_use]
    pub fn newly_committed(
        &self,
        before: Version,
        end: Version,
        known_committed: Version,
    ) -> Changes {
        let committed = self.version.max(end).min(self.known_committed.max(known_committed));
        self.window.changes(before, committed, usize::MAX)
    }

    fn evict(&mut self, window_bytes: usize) {
        let recent_bytes = if self.faults.short_history { 2 << 10 } else { self.recent_bytes };
        self.recent.shrink(recent_bytes, self.durable.version);
        let ceiling = self.pins.lowest().unwrap_or(self.durable.version).min(self.durable.version);
        let window_versions = self.term.as_ref().map_or(0, |term| term.window_versions);
        // Under memory pressure only the oldest versions go, so that reads in flight stay valid. A quarter of the
        // window is kept free for the next entries.
        let shrunk = self.window.shrink(window_bytes - window_bytes / 4, ceiling);
        let mut oldest =
            self.version.minus(window_versions).min(ceiling).max(shrunk.unwrap_or_default());
        if let Some(Generation { recovery_version, first_version, .. }) = self.generation()
            && oldest > recovery_version
        {
            // Nothing that is durable is in between.
            oldest = oldest.max(first_version);
        }
        self.oldest = self.oldest.max(oldest);
        self.window.evict(self.oldest.min(ceiling));
        self.assert_invariants();
    }
}
