//! One tag's stream of mutations: how far it is applied, what is durable, and what may be read. Does no I/O of its own.
//!
//! This file follows a stream through an epoch:
//!
//! 1. [`Stream::assign`] begins the epoch, and drops from memory what its recovery may have discarded.
//! 2. [`Stream::accept`] checks that a log's response continues the epoch's history.
//! 3. [`Stream::apply`] puts the entries into the window, where reads find them.
//! 4. [`Stream::advance`] learns which of them are committed. Those enter the history, and [`Stream::flush`] may write them
//!    to the store. Versions that are durable and old leave the window.
//!
//! | owner | state |
//! |---|---|
//! | `Positions` | the applied, known committed, durable and oldest readable versions, and their order |
//! | [`Window`] | the rows of every version from the oldest readable to the applied one, where they differ from the store's |
//! | [`History`] | the committed changes, for watches and for reads of older versions |
//! | [`ValueRefs`] | which large values are stored separately |
//! | [`KeyCounter`] | the known numbers of keys |
//!
//! The modules `deletions`, `flush`, `reads`, `past` and `shard` have the other operations that involve several owners.
//!
//! While a [copy](crate::shard::copy) of the tag is taken from another storage, the store mixes several versions. Nothing is read
//! until the copy is whole, and then only from the version on that made it so.

mod counts;
mod deletions;
mod flush;
mod history;
mod past;
mod positions;
mod reads;
mod recent;
mod shard;
mod values;

use plinth_api::log::{Entry, Generation, PullAnswer};
use plinth_api::storage::TagStatus;
use plinth_store::{Reader, StoreError};
use plinth_types::{Epoch, KeyRange, Mutation, Tag, VERSIONS_SINCE, Version};

pub use self::counts::KeyCounter;
pub use self::flush::{Flush, Urgency};
pub use self::history::History;
use self::positions::Positions;
pub use self::values::ValueRefs;
use crate::format::history::archive::Archive;
use crate::format::records::Position;
use crate::format::tables::{self, OnDisk};
use crate::refusal::Breach;
use crate::shard::copy::Copying;
use crate::shard::load::Load;
use crate::shard::mutations::{KeptRows, Scope, applied};
use crate::shard::pins::Pins;
use crate::shard::window::{Changes, Commit, Header, RowBudget, Window};

/// The reason why a log's response is not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// The log has begun a newer epoch, so its entries are for a later assignment.
    #[error("the log has begun epoch {0}")]
    Superseded(Epoch),
    /// The response contradicts the epoch's history.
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

/// A log's response that has been checked.
#[derive(Clone, Debug)]
pub struct Accepted {
    /// Entries to apply, in order.
    pub entries: Vec<Entry>,
    /// The tag has no other mutations up to this version.
    pub end: Version,
    /// The newest known committed version.
    pub known_committed: Version,
}

/// The stream's current assignment.
#[derive(Clone, Debug)]
struct Term {
    generation: Generation,
    ranges: Vec<KeyRange>,
    /// The number of versions that stay readable in the window.
    window_versions: u64,
    /// True while the storage only joins the tag's team, and serves no reads.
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
    /// `None` until the first assignment, and after a release.
    term: Option<Term>,
    /// The epoch of the last term, which the versions in memory belong to.
    last_epoch: Epoch,
    is_released: bool,
    /// The progress of the copy from another storage, until that is whole.
    copy: Option<Copying>,

    positions: Positions,
    window: Window,
    pins: Pins,
    history: History,
    values: ValueRefs,
    counter: KeyCounter,
    /// Read from the store when the first transaction is applied.
    kept_rows: Option<KeptRows>,
    pub(crate) load: Load,
}

impl Stream {
    /// Restores a tag from its position on disk. No older version is readable.
    #[must_use]
    pub fn restore(tag: Tag, durable: Position) -> Stream {
        Stream {
            tag,
            term: None,
            last_epoch: Epoch::ZERO,
            is_released: false,
            copy: None,
            positions: Positions::on_disk(durable, durable.version),
            window: Window::default(),
            pins: Pins::default(),
            history: History::since(durable.version),
            values: ValueRefs::default(),
            counter: KeyCounter::default(),
            kept_rows: None,
            load: Load::default(),
        }
    }

    /// Adds the history that was found on disk.
    #[must_use]
    pub fn with_archive(self, archive: Archive) -> Stream {
        Stream { history: self.history.with_archive(archive), ..self }
    }

    /// Restores a tag whose copy is not whole yet.
    #[must_use]
    pub fn copied(tag: Tag, copy: Copying) -> Stream {
        let mut stream = Stream::restore(tag, Position::default());
        stream.take_copy(copy);
        stream
    }

    /// Checks that a generation has kept everything that is committed here.
    ///
    /// # Errors
    /// The generation's recovery has dropped a version that is durable or known to be committed.
    pub fn check(&self, generation: Generation) -> Result<(), Breach> {
        let Generation { epoch, recovery_version, .. } = generation;
        let version_epoch = self.held_epoch();
        if version_epoch >= epoch {
            // The stream has joined this epoch before, so it may have the epoch's own commits.
            return Ok(());
        }

        // A write in flight can reach the disk at any moment, so it counts as durable.
        let on_disk = self.positions.writing().unwrap_or(self.durable());
        let committed = [
            (on_disk.version, "on disk"),
            (self.newest_page().version, "in a copy"),
            (self.known_committed(), "as known to be committed"),
        ];
        for (version, what) in committed {
            if version > recovery_version {
                return Err(Breach {
                    tag: self.tag,
                    what,
                    version,
                    version_epoch,
                    recovery_version,
                    epoch,
                });
            }
        }
        Ok(())
    }

    /// Returns the newest epoch that anything here belongs to.
    fn held_epoch(&self) -> Epoch {
        match self.generation() {
            Some(generation) => generation.epoch,
            None => self.durable().epoch.max(self.newest_page().epoch).max(self.last_epoch),
        }
    }

    /// Returns the position of the copy's newest page, which is zero if no copy is being taken.
    fn newest_page(&self) -> Position {
        match &self.copy {
            Some(copy) => copy.record().newest,
            None => Position::default(),
        }
    }

    /// Begins a generation, or continues in it with other ranges.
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

        // A new epoch drops everything that is not known to be committed, and pulls it again. The recovery version alone
        // would not do: a stream that has missed an epoch may hold versions that the missed recovery has discarded, although
        // they are below this one's. A process that restarts within an epoch has nothing in memory that could be void.
        if self.held_epoch() < generation.epoch {
            let kept = self.known_committed().min(generation.recovery_version);
            self.window.drop_above(kept);
            if let Some(rows) = &mut self.kept_rows {
                rows.drop_above(kept);
            }
            self.positions.drop_above(kept);
        }

        self.begin_term(generation, ranges, window_versions, joining);
        Ok(())
    }

    /// Records an assignment. This is the last step of [`Stream::assign`], and is wrong without the others.
    pub(crate) fn begin_term(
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

    /// Ends the stream's part in an epoch. Nothing is served or made durable until it is assigned again.
    pub fn release(&mut self) {
        self.term = None;
        self.is_released = true;
    }

    /// Checks a log's response to a pull after [`Stream::version`].
    ///
    /// # Errors
    /// The response comes from another epoch, or is impossible.
    pub fn accept(&self, answer: PullAnswer) -> Result<Accepted, Unusable> {
        let PullAnswer { entries, mut end, known_committed, generation: logs_generation } = answer;
        let after = self.version();
        let Some(generation) = self.generation() else {
            return Err(Unusable::Misfit { version: end, epoch: Epoch::ZERO, after });
        };

        // The log must be in the stream's epoch. In an earlier one it may hold void batches, even below the recovery
        // version if it has missed an epoch.
        let logs_epoch = match logs_generation {
            Some(begun) => begun.epoch,
            None => Epoch::ZERO,
        };
        if logs_epoch > generation.epoch {
            return Err(Unusable::Superseded(logs_epoch));
        }
        if logs_epoch < generation.epoch {
            return Err(Unusable::Misfit { version: end, epoch: logs_epoch, after });
        }

        // No version is used between the recovery version and the epoch's first one, so an end there means the former.
        if end < generation.first_version {
            end = end.min(generation.recovery_version);
        }

        // The entries must ascend. Each is either this epoch's own, or one that its recovery has kept.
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
                .filter(|(version, _)| *version > self.version())
                .collect(),
            None => vec![(entry.version, &[])],
        }
    }

    /// Applies the next transactions of an entry from [`Stream::accept`], and keeps the rows that they replace within a budget.
    ///
    /// A flush may end after the last of them.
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

        // The transactions change a copy of this state, so that a failure leaves it as it was.
        let mut kept_rows = match self.kept_rows {
            Some(known) => known,
            None => KeptRows::read(&base, self.is_partial())?,
        };
        self.kept_rows = Some(kept_rows);

        for &(version, mutations) in transactions {
            // Keep the mutations of this tag's keys, and add those that they imply for the rows of leases.
            let scope = self.scope(version);
            let mutations = applied(version, mutations, &scope, &mut kept_rows);
            let lease_rows =
                if entry.row_fields && kept_rows.leases { Some(scope.unsettled()) } else { None };

            let commit = Commit {
                epoch: entry.epoch,
                version,
                mutations: &mutations,
                header: header(entry, version, kept_rows),
                lease_rows: lease_rows.as_ref(),
                records_system_keys: kept_rows.backups,
                may_end_flush: version == last,
            };
            if let Err(error) = self.window.apply(&base, commit, budget) {
                // Undo the earlier transactions too, because the caller retries all of them.
                self.window.drop_above(self.version());
                return Err(error);
            }
        }

        self.kept_rows = Some(kept_rows);
        self.positions.advance_applied(last);
        for (_, mutations) in transactions {
            self.load.record_writes(mutations);
        }
        Ok(())
    }

    /// Returns the keys that a transaction at this version changes here.
    fn scope(&self, version: Version) -> Scope<'_> {
        let settled = match &self.copy {
            Some(copy) => copy.settled_from(version),
            None => None,
        };
        Scope { ranges: self.ranges(), settled }
    }

    /// Records that everything up to `end` is applied, and how much is known to be committed. Then shrinks the window
    /// towards `window_bytes`.
    pub fn advance(&mut self, end: Version, known_committed: Version, window_bytes: usize) {
        self.positions.advance_applied(end);
        self.positions.advance_known_committed(known_committed);
        self.history.record(&mut self.window, self.positions.committed());
        self.evict(window_bytes);
    }

    /// Frees the memory of versions that are durable, and that reads no longer need.
    fn evict(&mut self, window_bytes: usize) {
        let durable = self.durable().version;
        self.history.evict(durable);

        // The window must keep what the store lacks, and what the rows that were fetched from it earlier lack.
        let ceiling = self.pins.lowest().unwrap_or(durable).min(durable);

        // Versions leave once they are older than the window's span.
        let window_versions = match &self.term {
            Some(term) => term.window_versions,
            None => 0,
        };
        let mut oldest = self.version().minus(window_versions).min(ceiling);

        // Under memory pressure they leave sooner. Only the oldest go, so that reads in flight stay valid. A quarter of
        // the window is kept free for the next entries.
        if let Some(evicted) = self.window.shrink(window_bytes - window_bytes / 4, ceiling) {
            oldest = oldest.max(evicted);
        }

        // No version is used between the recovery version and the epoch's first one.
        if let Some(Generation { recovery_version, first_version, .. }) = self.generation()
            && oldest > recovery_version
        {
            oldest = oldest.max(first_version);
        }

        self.positions.advance_oldest(oldest);
        self.window.evict(self.positions.oldest().min(ceiling));
    }

    /// Returns true if the window exceeds its limit, and a flush would free some of it. Another pull would only add to it.
    /// Changes that are not known to be committed do not count, because only a pull can report their commit.
    #[must_use]
    pub fn is_congested(&self, window_bytes: usize) -> bool {
        self.is_full(window_bytes, self.known_committed())
    }

    /// As [`Stream::is_congested`], once everything up to `known_committed` is known to be committed.
    #[must_use]
    pub fn is_full(&self, window_bytes: usize, known_committed: Version) -> bool {
        let committed = self.version().min(known_committed.max(self.known_committed()));
        self.window.bytes() > window_bytes && committed > self.durable().version
    }

    /// Returns the changes after `before` that would be committed after [`Stream::advance`] with these versions.
    #[must_use]
    pub fn newly_committed(
        &self,
        before: Version,
        end: Version,
        known_committed: Version,
    ) -> Changes {
        let committed = self.version().max(end).min(self.known_committed().max(known_committed));
        self.window.changes(before, committed, usize::MAX)
    }

    /// Forgets the tag's data, so that these keys are copied from the beginning.
    pub fn begin_copy(&mut self, ranges: Vec<KeyRange>) {
        self.window = Window::default();
        self.take_copy(Copying::begin(ranges));
    }

    /// Records that a page of the copy is being written. [`Stream::take_copy`] or [`Stream::unflushed`] follows.
    pub fn begin_page(&mut self) {
        self.positions.begin_write(self.durable());
    }

    /// Adopts the durable progress of a copy.
    pub fn take_copy(&mut self, copy: Copying) {
        let applied = copy.record().applied;
        let newest = copy.record().newest.version;

        // The logs are followed only once every page is here. No version before the newest page's will ever be readable.
        let durable = if copy.has_everything() { applied } else { Position::default() };
        self.positions = Positions::on_disk(durable, newest);
        self.history.restart(newest);

        // The pages have replaced the rows that all of this was derived from.
        self.pins = Pins::default();
        self.counter.clear();
        self.values.forget_stored();
        self.kept_rows = None;

        self.copy = if copy.is_whole_at(applied.version) { None } else { Some(copy) };
    }

    /// Returns the copy that is being taken, or `None` if the tag is whole.
    #[must_use]
    pub fn copy(&self) -> Option<&Copying> {
        self.copy.as_ref()
    }

    pub(crate) fn tag(&self) -> Tag {
        self.tag
    }

    /// Returns the tag's keys, or none while it is not assigned.
    #[must_use]
    pub fn ranges(&self) -> &[KeyRange] {
        match &self.term {
            Some(term) => &term.ranges,
            None => &[],
        }
    }

    /// Returns the generation that the stream is assigned to.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.term.as_ref().map(|term| term.generation)
    }

    /// Returns true while the storage only joins the tag's team.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        matches!(self.term, Some(Term { joining: true, .. }))
    }

    /// Returns true if the latest assignment has left the tag out.
    pub(crate) fn is_released(&self) -> bool {
        self.is_released
    }

    /// Returns the version up to which everything is applied.
    #[must_use]
    pub fn version(&self) -> Version {
        self.positions.applied()
    }

    /// Returns the newest known committed version. It may not be applied yet.
    #[must_use]
    pub fn known_committed(&self) -> Version {
        self.positions.known_committed()
    }

    /// Returns the version up to which everything is both applied and known to be committed.
    #[must_use]
    pub fn committed(&self) -> Version {
        self.positions.committed()
    }

    /// Returns the state that the store holds.
    #[must_use]
    pub fn durable(&self) -> Position {
        self.positions.durable()
    }

    /// Returns true while a flush or a page of a copy is in flight.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        self.positions.writing().is_some()
    }

    pub(crate) fn positions(&self) -> &Positions {
        &self.positions
    }

    pub(crate) fn window(&self) -> &Window {
        &self.window
    }

    /// Returns the window's memory in bytes.
    #[must_use]
    pub fn window_bytes(&self) -> usize {
        self.window.bytes()
    }

    /// Returns the window's memory if it has changes that await a flush, and otherwise 0.
    pub(crate) fn backlog_bytes(&self) -> usize {
        let awaits_flush = self.term.is_some()
            && self.window.bytes() > 0
            && self.window.next_change(self.durable().version).is_some();
        if awaits_flush { self.window.bytes() } else { 0 }
    }

    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    /// Returns the history, for the changes that concern no other part of the stream.
    pub fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    /// Returns the extent of the history on disk.
    #[must_use]
    pub fn archive(&self) -> &Archive {
        self.history.archive()
    }

    pub(crate) fn key_counter(&self) -> &KeyCounter {
        &self.counter
    }

    /// Returns the known numbers of keys.
    pub fn key_counter_mut(&mut self) -> &mut KeyCounter {
        &mut self.counter
    }

    /// Returns the tag's progress, as the storage reports it.
    #[must_use]
    pub fn status(&self) -> TagStatus {
        TagStatus {
            tag: self.tag,
            version: self.version(),
            durable: self.durable().version,
            durable_epoch: self.durable().epoch,
            oldest: self.positions.oldest(),
            known_committed: self.known_committed(),
            copying: self.copy.as_ref().map(Copying::status),
            history: self.archive().floor(),
            is_copying_history: self.archive().is_backfilling(),
            is_idle: false,
            flushed: self.flushed_through(),
        }
    }
}

/// Returns the fields that a transaction of an entry maintains in its rows. They depend on the
/// format level at which the entry was logged, so that all replicas apply it alike.
fn header(entry: &Entry, version: Version, kept_rows: KeptRows) -> Header {
    if entry.row_fields {
        return Header::Full;
    }
    match kept_rows.versions_since {
        Some(since) if since < version => Header::Version,
        _ => Header::Empty,
    }
}
