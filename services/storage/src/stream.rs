//! One tag: what has been applied of its stream, what is durable, and what may be read.
//!
//! `durable` is never above `version`, nor above `known_committed`. Reads are answered in
//! `[oldest, version]`; the store holds `durable`; the changes after `oldest` are in the window.
//!
//! While a copy of the tag is taken from another storage ([`crate::copy`]), none of that holds:
//! nothing is read until the copy is whole, and then from the version on that made it so.

mod reads;

use plinth_api::log::{Entry, Generation, PullAnswer};
use plinth_api::storage::{ChangesAnswer, TagStatus};
use plinth_store::record::RecordError;
use plinth_store::{Batch, Reader, StoreError};
use plinth_types::{Epoch, KeyRange, Tag, Version};

use crate::copy::Copying;
use crate::history::History;
use crate::mutations::{KeptRows, Scope, applied};
use crate::pins::Pins;
use crate::records::{self, OnDisk, Position};
use crate::refusal::{Breach, Refusal};
use crate::window::{Changes, Commit, ValueBudget, Window};

/// Bytes of committed changes that are kept for those who follow a range of keys.
const HISTORY_BYTES: usize = 32 << 20;
/// Bytes of changes in one answer, about.
const CHANGES_BYTES: usize = 1 << 20;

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

/// A step of the durable state.
#[derive(Clone, Debug)]
pub struct Flush {
    /// Where the store is afterwards.
    pub position: Position,
    /// What to write, atomically.
    pub batch: Batch,
}

/// How soon the durable state is to follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Nothing is to be written, or a write is under way.
    None,
    /// It may wait for more.
    Soon,
    /// At once.
    Now,
}

/// What the stream is assigned to.
#[derive(Clone, Debug)]
struct Term {
    generation: Generation,
    ranges: Vec<KeyRange>,
    window_versions: u64,
    /// Whether the storage only joins the team: it is not to be read.
    joining: bool,
}

/// A tag's stream.
#[derive(Clone, Debug)]
pub struct Stream {
    tag: Tag,
    term: Option<Term>,
    durable: Position,
    writing: Option<Position>,
    version: Version,
    known_committed: Version,
    oldest: Version,
    window: Window,
    pins: Pins,
    /// The copy that it is taken from, until that is whole.
    copy: Option<Copying>,
    /// What was committed lately, up to `told`.
    history: History,
    told: Version,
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
            durable,
            writing: None,
            version: durable.version,
            known_committed: durable.version,
            oldest: durable.version,
            window: Window::default(),
            pins: Pins::default(),
            copy: None,
            history: History::since(durable.version),
            told: durable.version,
            rows: None,
        }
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
    pub fn begin_copy(&mut self, ranges: Vec<KeyRange>) {
        self.window = Window::default();
        self.take_copy(Copying::begin(ranges));
    }

    /// The copy is durable as far as this. The logs are followed once it has everything.
    pub fn take_copy(&mut self, copy: Copying) {
        let (applied, newest) = (copy.record().applied, copy.record().newest.version);
        self.durable = if copy.has_everything() { applied } else { Position::default() };
        self.writing = None;
        self.pins = Pins::default();
        self.version = self.durable.version;
        self.known_committed = self.durable.version;
        self.oldest = newest;
        (self.history, self.told, self.rows) = (History::since(newest), newest, None);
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
        self.generation().map_or(self.durable.epoch.max(copied), |held| held.epoch)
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
        self.term = Some(Term { generation, ranges, window_versions, joining });
    }

    /// Ends the stream's part in an epoch: nothing is served or made durable until it is assigned
    /// again.
    pub fn release(&mut self) {
        self.term = None;
    }

    /// Checks a log's answer to a pull after [`Stream::version`].
    ///
    /// # Errors
    /// The answer comes from a newer epoch, or is impossible.
    pub fn accept(&self, answer: PullAnswer) -> Result<Accepted, Unusable> {
        let PullAnswer { mut entries, mut end, known_committed, generation: newest } = answer;
        let after = self.version;
        let Some(generation) = self.generation() else {
            return Err(Unusable::Misfit { version: end, epoch: Epoch::ZERO, after });
        };
        let begun = newest.map_or(Epoch::ZERO, |newest| newest.epoch);
        if begun > generation.epoch {
            return Err(Unusable::Superseded(begun));
        }
        if begun < generation.epoch {
            // The log has not dropped yet what lies above RV.
            entries.retain(|entry| entry.version <= generation.recovery_version);
            end = end.min(generation.recovery_version);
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

    /// Applies one of the entries of [`Stream::accept`]. What it replaces is kept for older reads, where
    /// there is room.
    ///
    /// # Errors
    /// The store can't be read; nothing was applied.
    pub fn apply(
        &mut self,
        entry: Entry,
        store: &dyn Reader,
        room: ValueBudget,
    ) -> Result<(), StoreError> {
        let base = OnDisk { store, table: records::table(self.tag) };
        let mut rows = self.rows.map_or_else(|| KeptRows::read(&base), Ok)?;
        self.rows = Some(rows);
        let scope = self.scope(entry.version);
        let mutations = applied(entry.version, entry.messages, &scope, &mut rows);
        let change = Commit {
            epoch: entry.epoch,
            version: entry.version,
            mutations: &mutations,
            versions_since: rows.versions_since,
        };
        if !self.window.apply(&base, change, room)? {
            self.oldest = entry.version;
        }
        self.rows = Some(rows);
        self.version = entry.version;
        Ok(())
    }

    fn scope(&self, version: Version) -> Scope<'_> {
        let settled = self.copy.as_ref().and_then(|copy| copy.settled_from(version));
        Scope { tag: self.tag, ranges: self.ranges(), settled }
    }

    /// Everything up to `end` has been applied.
    pub fn advance(&mut self, end: Version, known_committed: Version, window_bytes: usize) {
        self.version = self.version.max(end);
        self.known_committed = self.known_committed.max(known_committed);
        let committed = self.committed();
        if committed > self.told {
            self.history.add(self.window.take_changes(self.told, committed), HISTORY_BYTES);
            self.told = committed;
        }
        self.evict(window_bytes);
    }

    /// The committed changes of ranges after a version, up to now.
    ///
    /// # Errors
    /// There is no whole copy here, or some are no longer kept.
    pub fn changes(&self, ranges: &[KeyRange], after: Version) -> Result<ChangesAnswer, Refusal> {
        if self.is_joining() || self.copy.is_some() {
            return Err(Refusal::Joining(self.tag));
        }
        self.history.after(after, self.told, ranges, CHANGES_BYTES)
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

    /// How soon a [`Stream::flush`] is due.
    #[must_use]
    pub fn urgency(&self) -> Urgency {
        let (durable, target) = (self.durable.version, self.committed());
        if self.writing.is_some() || target <= durable || self.term.is_none() {
            Urgency::None
        } else if self.tag == Tag::SYSTEM && self.window.changed(durable, target) {
            Urgency::Now
        } else {
            Urgency::Soon
        }
    }

    /// Whether what the epoch begins with is yet to come to the disk.
    #[must_use]
    pub fn awaits_first_version(&self) -> bool {
        let Some(Term { generation, joining: false, .. }) = &self.term else { return false };
        let (first, durable) = (generation.first_version, self.durable.version);
        let has_nothing = self.version >= first && !self.window.changed(durable, self.version);
        self.copy.is_none() && durable < first && !has_nothing
    }

    /// Begins the next step of the durable state, of about `limit` bytes; one at a time.
    /// [`Stream::flushed`] or [`Stream::unflushed`] follows.
    ///
    /// # Errors
    /// The record can't be written, which is a bug.
    pub fn flush(&mut self, limit: usize) -> Result<Option<Flush>, RecordError> {
        if self.urgency() == Urgency::None {
            return Ok(None);
        }
        let changes = self.window.changes(self.durable.version, self.committed(), limit);
        let version = changes.version;
        let position = Position { epoch: self.epoch_at(version), version };
        assert!(
            version <= self.known_committed,
            "only what is known to be committed is made durable"
        );
        let table = records::table(self.tag);
        let mut batch = Batch::new();
        for range in &changes.cleared {
            records::delete_keys(&mut batch, self.tag, range);
        }
        // Two ascending runs: RocksDB inserts a key fastest right after the one before.
        for (key, (changed, value)) in &changes.values {
            if let Some(changed) = self.window.kept_version(*changed).filter(|_| !key.is_system()) {
                let row = key.version_row().0;
                match value {
                    Some(_) => batch.put(table, row, changed.to_value().0),
                    None => batch.delete(table, row),
                };
            }
        }
        for (key, (_, value)) in changes.values {
            match value {
                Some(value) => batch.put(table, key.0, value.0),
                None => batch.delete(table, key.0),
            };
        }
        match &mut self.copy {
            Some(copy) => {
                copy.applied(position);
                copy.put(&mut batch, self.tag)?;
            }
            None => {
                let value = records::tag_value(position)?;
                batch.put(records::META, records::tag_key(self.tag), value);
            }
        }
        // From now on the disk may have lost what older reads would need.
        self.oldest = self.oldest.max(changes.oldest);
        self.writing = Some(position);
        Ok(Some(Flush { position, batch }))
    }

    fn epoch_at(&self, version: Version) -> Epoch {
        match self.generation() {
            Some(generation) if version >= generation.first_version => generation.epoch,
            _ => self.window.epoch_at(version).unwrap_or_default().max(self.durable.epoch),
        }
    }

    /// The step that was under way is durable.
    pub fn flushed(&mut self, window_bytes: usize) {
        if let Some(position) = self.writing.take() {
            self.durable = position;
            self.copy.take_if(|copy| copy.is_whole_at(position.version));
            self.evict(window_bytes);
        }
    }

    /// The step that was under way did not happen.
    pub fn unflushed(&mut self) {
        self.writing = None;
    }

    fn evict(&mut self, window_bytes: usize) {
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
    }
}
