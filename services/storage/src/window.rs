//! The versions of keys that memory holds: what is not on disk yet, and what the disk has replaced
//! within the window. Pure; the disk is behind [`Base`].
//!
//! A key that changed within the window has a chain of values, the first being the one before the
//! first change. A key without a chain has had the disk's value throughout the window. So a read at
//! any version of the window needs the disk only for keys without a chain, and those are the same
//! before and after any write to disk that is under way. Where a range of many keys was cleared, the
//! clear hides the disk instead: see `cleared`. And where there is no [`ValueBudget`] for the value before the
//! first change, it is left on disk, and can be read until the disk is to replace it.
//!
//! Each transaction is a step of the window, so a read can fall between two transactions of one batch.

mod chains;
mod lookups;
mod reads;

use std::collections::{BTreeMap, VecDeque};

use plinth_store::{Direction, StoreError};
use plinth_types::{Epoch, Key, KeyRange, Mutation, Value, Version};

use self::chains::Chains;
pub(crate) use self::lookups::Lookup;
pub use self::reads::{Cut, RowPage};
use crate::cleared::Cleared;
use crate::history;
use crate::row::Row;
use crate::tables::{Base, SCAN, split};

/// What a value in a chain costs beside its bytes.
const OVERHEAD: usize = 64;
/// What a look at a part of the disk counts for, in bytes that are read.
const LOOK: usize = 1 << 10;

/// The bytes of old values that one batch may bring into memory.
#[derive(Clone, Copy, Debug)]
pub struct ValueBudget {
    /// For those of ranges that it clears.
    pub clears: usize,
    /// For those of single keys that it changes.
    pub keys: usize,
}

/// What a version does.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    /// Its epoch.
    pub epoch: Epoch,
    /// The version.
    pub version: Version,
    /// In their order.
    pub mutations: &'a [Mutation],
    /// Users' keys that changed after this one have the version of their last change, in their rows.
    pub versions_since: Option<Version>,
    /// True if the history also records the system keys that a backup contains.
    pub records_system_keys: bool,
    /// Whether it is the last of its batch. A flush must end there, since the logs are pulled by whole batches.
    pub ends_batch: bool,
}

/// What a key has from some version on.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Content {
    Value(Option<Value>),
    /// A row from a backup, whose version is older than the commit that wrote it here.
    Restored(Box<Row>),
    /// What the disk has. Only the first item of a chain can be that.
    OnDisk,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    version: Version,
    content: Content,
}

impl Change {
    fn value(&self) -> Option<&Value> {
        match &self.content {
            Content::Value(value) => value.as_ref(),
            Content::Restored(row) => Some(&row.value),
            Content::OnDisk => None,
        }
    }

    fn bytes(&self) -> usize {
        self.value().map_or(0, |value| value.0.len()) + OVERHEAD
    }
}

/// What one version changed.
#[derive(Clone, Debug)]
struct Step {
    version: Version,
    epoch: Epoch,
    /// Those whose chains it is in, each once.
    keys: Vec<Key>,
    /// Ranges that it cleared as a whole.
    cleared: Vec<KeyRange>,
    /// Keys whose previous rows were left on disk.
    unread: Vec<Key>,
    /// The changes of users' keys in order, until the history takes them.
    told: Vec<history::Change>,
    /// Bytes of the values that these changes replace. A flush writes them to the history.
    replaced_bytes: usize,
    ends_batch: bool,
}

/// What leads from one version to a later one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The later one.
    pub version: Version,
    /// Ranges that are cleared, before any key gets its value.
    pub cleared: Vec<KeyRange>,
    /// Ranges whose previous rows were left on disk. Once these changes are written, each is unreadable below its version.
    pub floors: Vec<(KeyRange, Version)>,
    /// The new row of each changed key, or `None` if it was removed.
    pub rows: BTreeMap<Key, Option<Row>>,
}

/// The window of one tag.
#[derive(Clone, Debug, Default)]
pub struct Window {
    chains: Chains,
    cleared: Cleared,
    steps: VecDeque<Step>,
    bytes: usize,
    versions_since: Option<Version>,
    records_system_keys: bool,
}

impl Window {
    /// Bytes that it holds, about.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Applies what a version does. Versions come in ascending order.
    ///
    /// Old values for which there is no room stay on disk until it is to replace them: see [`Changes::floors`].
    ///
    /// A row that is damaged on disk is overwritten all the same. Returns the keys of such rows, which cannot be read
    /// below this version. An atomic operation on a damaged row is an error, because its result would differ from the
    /// other replicas'.
    ///
    /// # Errors
    /// The disk's; then nothing has been applied.
    pub fn apply(
        &mut self,
        base: &dyn Base,
        commit: Commit<'_>,
        room: &mut ValueBudget,
    ) -> Result<Vec<Key>, StoreError> {
        let Commit { epoch, version, mutations, ends_batch, .. } = commit;
        self.versions_since = commit.versions_since;
        self.records_system_keys = commit.records_system_keys;
        let last = self.steps.back().map(|last| last.version);
        assert!(last.is_none_or(|last| last < version), "versions are applied in their order");
        let (keys, cleared, unread, told, replaced_bytes) = Default::default();
        self.steps.push_back(Step {
            version,
            epoch,
            keys,
            cleared,
            unread,
            told,
            replaced_bytes,
            ends_batch,
        });
        let mut damaged = Vec::new();
        for mutation in mutations {
            match self.mutate(base, version, mutation, room) {
                Ok(true) => {}
                Ok(false) => damaged.push(mutation.range().from),
                Err(error) => {
                    self.drop_above(version.minus(1));
                    return Err(error);
                }
            }
        }
        Ok(damaged)
    }

    /// Returns false if the mutation overwrites a damaged row.
    fn mutate(
        &mut self,
        base: &dyn Base,
        version: Version,
        mutation: &Mutation,
        room: &mut ValueBudget,
    ) -> Result<bool, StoreError> {
        let mut known = true;
        match mutation {
            Mutation::Set { key, value } | Mutation::SetLeased { key, value, .. } => {
                known = self.note_before(base, key, room)?;
                self.tell(key, Some(value));
                self.change(key, version, Some(value.clone()));
            }
            // Once any key has a lease, every write clears its key's lease row. Nearly all of these are absent.
            Mutation::Clear { key } if key.is_system() && self.is_absent(base, key) => {}
            Mutation::Clear { key } => {
                known = self.note_before(base, key, room)?;
                self.tell(key, None);
                self.change(key, version, None);
            }
            Mutation::Atomic { key, op, operand } => {
                let now = match self.chains.get(key) {
                    Some(chain) => chain.last().and_then(Change::value).cloned(),
                    None if self.cleared.at(key.as_bytes()).is_some() => None,
                    None => base.get(key.as_bytes())?.map(|row| row.value),
                };
                let value = op.apply(now.as_ref(), operand);
                // What changes nothing takes no room either.
                if value != now {
                    self.note_before(base, key, room)?;
                    self.tell(key, value.as_ref());
                    self.change(key, version, value);
                }
            }
            Mutation::Restore { key, value, changed } => {
                known = self.note_before(base, key, room)?;
                let restored =
                    |value| Content::Restored(Box::new(Row { value, changed: *changed }));
                self.push(key, version, value.clone().map_or(Content::Value(None), restored));
            }
            Mutation::RestoreRow { key, row } => {
                known = self.note_before(base, key, room)?;
                let row = Row { value: row.value.clone(), changed: row.changed };
                self.push(key, version, Content::Restored(Box::new(row)));
            }
            Mutation::ClearRange(range) if range.is_empty() => {}
            Mutation::ClearRange(range) => self.clear(base, range, version, &mut room.clears)?,
        }
        Ok(known)
    }

    fn is_absent(&self, base: &dyn Base, key: &Key) -> bool {
        self.chains.get(key).is_none() && base.get(key.as_bytes()) == Ok(None)
    }

    /// Reads what a key without a chain has had so far, where there is room for it. Answers whether
    /// that could be done.
    fn note_before(
        &mut self,
        base: &dyn Base,
        key: &Key,
        room: &mut ValueBudget,
    ) -> Result<bool, StoreError> {
        if self.chains.get(key).is_some() {
            return Ok(true);
        }
        let (before, known) = match (room.keys > 0).then(|| base.get(key.as_bytes())) {
            None => (None, true),
            Some(Err(StoreError::Corrupt { path, detail })) => {
                tracing::error!(%key, path, detail, "a damaged value is overwritten");
                (None, false)
            }
            Some(before) => (before?, true),
        };
        self.keep(key, before, room);
        Ok(known)
    }

    /// Gives a key a chain that begins with what the disk has, or leaves that there for want of room.
    /// Then there is none any more, so that no number of changes makes for much reading.
    fn keep(&mut self, key: &Key, before: Option<Row>, room: &mut ValueBudget) {
        let bytes = before.as_ref().map_or(0, |row| row.value.0.len()) + key.0.len() + OVERHEAD;
        if bytes <= room.keys {
            room.keys -= bytes;
            return self.begin_chain(key, self.first_item(before));
        }
        room.keys = 0;
        self.begin_chain(key, Change { version: Version::ZERO, content: Content::OnDisk });
        if let Some(step) = self.steps.back_mut() {
            step.unread.push(key.clone());
        }
    }

    /// Returns the first item of a chain for a row from the disk.
    fn first_item(&self, row: Option<Row>) -> Change {
        let is_restored = |row: &Row| row.changed.is_some() && row.changed <= self.versions_since;
        let row = match row {
            Some(row) if is_restored(&row) => {
                return Change {
                    version: Version::ZERO,
                    content: Content::Restored(Box::new(row)),
                };
            }
            row => row,
        };
        // In an incomplete copy in the old format, a version row can be newer than its key.
        let is_before =
            |changed: &Version| self.steps.back().is_some_and(|it| *changed < it.version);
        let version =
            row.as_ref().and_then(|row| row.changed).filter(is_before).unwrap_or_default();
        Change { version, content: Content::Value(row.map(|row| row.value)) }
    }

    /// Returns the row that an item of a key's chain stands for.
    fn row(&self, key: &Key, item: &Change) -> Option<Row> {
        if let Content::Restored(row) = &item.content {
            return Some(Row::clone(row));
        }
        let has_version =
            !key.is_system() && self.versions_since.is_some_and(|it| it < item.version);
        Some(Row { value: item.value()?.clone(), changed: has_version.then_some(item.version) })
    }

    /// Gives a key a chain, with what the disk has and when that was changed.
    fn begin_chain(&mut self, key: &Key, first: Change) {
        self.bytes += first.bytes() + key.0.len();
        self.chains.begin(key, first);
        // What hid the disk until now must be in the chain, as if it had been a clear of this key.
        if let Some(cleared) = self.cleared.at(key.as_bytes()) {
            self.change(key, cleared, None);
        }
    }

    /// Puts the newest value into a key's chain.
    fn change(&mut self, key: &Key, version: Version, value: Option<Value>) {
        self.push(key, version, Content::Value(value));
    }

    fn push(&mut self, key: &Key, version: Version, content: Content) {
        let step = match self.steps.back() {
            Some(last) if last.version == version => Ok(self.steps.len() - 1),
            _ => self.steps.binary_search_by_key(&version, |step| step.version),
        };
        let Some(step) = step.ok().and_then(|step| self.steps.get_mut(step)) else { return };
        self.chains.update(key, |chain| {
            let replaced = chain.pop_if(|last| last.version == version);
            // No step names the key for the first item, which came from the disk.
            if replaced.is_none() || chain.is_empty() {
                step.keys.push(key.clone());
            }
            let change = Change { version, content };
            self.bytes += change.bytes();
            self.bytes -= replaced.map_or(0, |replaced| replaced.bytes());
            chain.push(change);
        });
    }

    /// Returns the ranges whose changes the history records.
    fn recorded_ranges(&self) -> impl Iterator<Item = KeyRange> + use<> {
        let system = self.records_system_keys.then(KeyRange::backed_up_system_keys);
        std::iter::once(KeyRange::user_keys()).chain(system)
    }

    /// Records for the history what a key is about to become.
    fn tell(&mut self, key: &Key, value: Option<&Value>) {
        if key.is_system() && !self.recorded_ranges().any(|it| it.contains(key.as_bytes())) {
            return;
        }
        let before = self.chains.get(key).and_then(|chain| chain.last());
        let is_absent = before.is_some_and(|before| before.content == Content::Value(None));
        if !is_absent || value.is_some() {
            // System keys are never read at older versions, so their previous rows are not needed.
            let previous = before.filter(|_| !key.is_system()).and_then(|it| self.row(key, it));
            self.note(key.clone(), value.cloned(), previous, None);
        }
    }

    fn note(&mut self, key: Key, value: Option<Value>, previous: Option<Row>, to: Option<Key>) {
        if let Some(Step { version, told, replaced_bytes, .. }) = self.steps.back_mut() {
            *replaced_bytes += previous.as_ref().map_or(0, |row| row.value.0.len());
            // Most transactions change one key, and a vector's first growth would be to four.
            told.reserve_exact(usize::from(told.is_empty()));
            told.push(history::Change { version: *version, key, value, previous, to });
        }
    }

    /// Takes what has changed after `from`, up to `to`, in order.
    pub fn take_changes(
        &mut self,
        from: Version,
        to: Version,
    ) -> impl Iterator<Item = history::Change> {
        let first = self.steps.partition_point(|step| step.version <= from);
        let steps = self.steps.range_mut(first..).take_while(move |step| step.version <= to);
        steps.flat_map(|step| std::mem::take(&mut step.told))
    }

    /// Clears a range: key by key where the disk has little of it, else as a whole.
    fn clear(
        &mut self,
        base: &dyn Base,
        range: &KeyRange,
        version: Version,
        room: &mut usize,
    ) -> Result<(), StoreError> {
        let mut keys: Vec<Key> = self.chains.present(range).cloned().collect();
        let rows = self.few_rows(base, range, version, room)?;
        let is_key_by_key = rows.is_some();
        for (key, row) in rows.into_iter().flatten() {
            if self.chains.get(&key).is_none() {
                self.begin_chain(&key, self.first_item(Some(row)));
                keys.push(key);
            }
        }
        // Watchers get the deletions in key order, whichever keys this replica happens to have in memory.
        keys.sort_unstable();
        for key in keys {
            self.tell(&key, None);
            self.change(&key, version, None);
        }
        if is_key_by_key {
            return Ok(());
        }
        let parts = self.cleared.add(range, version);
        self.bytes += parts.iter().map(cost).sum::<usize>();
        for recorded in self.recorded_ranges() {
            for KeyRange { from, to } in parts.iter().filter_map(|it| it.intersection(&recorded)) {
                self.note(from, None, None, to);
            }
        }
        if let Some(step) = self.steps.back_mut() {
            step.cleared.extend(parts);
        }
        Ok(())
    }

    /// What the disk has of a range, unless it is more than there is room for. Then there is no room
    /// any more, so that no number of clears in one version makes for much reading.
    fn few_rows(
        &self,
        base: &dyn Base,
        range: &KeyRange,
        version: Version,
        room: &mut usize,
    ) -> Result<Option<Vec<(Key, Row)>>, StoreError> {
        let base = self.cleared.over(base, version);
        let mut few = Vec::new();
        let mut rest = Some(range.clone());
        while let Some(range) = rest.filter(|rest| !rest.is_empty()) {
            if *room == 0 {
                return Ok(None);
            }
            let rows = base.scan(&range, Direction::Forward, SCAN)?;
            // To look takes its time where there is nothing, too.
            let found =
                rows.rows.iter().map(|(key, row)| key.0.len() + row.value.0.len() + OVERHEAD);
            let bytes = LOOK + found.sum::<usize>();
            if bytes > *room {
                *room = 0;
                return Ok(None);
            }
            *room -= bytes;
            rest = split(&range, &rows, Direction::Forward).1;
            few.extend(rows.rows);
        }
        Ok(Some(few))
    }

    fn between(&self, from: Version, to: Version) -> impl Iterator<Item = &Step> {
        let first = self.steps.partition_point(|step| step.version <= from);
        self.steps.range(first..).take_while(move |step| step.version <= to)
    }

    /// Returns the changes after `from`, up to `to` or to the end of the batch that exceeds `limit` bytes.
    #[must_use]
    pub fn changes(&self, from: Version, to: Version, limit: usize) -> Changes {
        let mut changes = Changes { version: to, ..Changes::default() };
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for step in self.between(from, to) {
            for key in &step.keys {
                let row = self.in_chain(key, step.version).flatten();
                bytes += key.0.len() + row.as_ref().map_or(0, |row| row.value.0.len());
                rows.push((key.clone(), row));
            }
            bytes += step.replaced_bytes;
            changes.cleared.extend_from_slice(&step.cleared);
            let lost = step.unread.iter().map(KeyRange::single).chain(step.cleared.iter().cloned());
            changes.floors.extend(lost.map(|range| (range, step.version)));
            if bytes > limit && step.ends_batch {
                changes.version = step.version;
                break;
            }
        }
        // Sorted once, which is faster than key by key. The sort is stable, so a key's newest value comes first.
        rows.reverse();
        rows.sort_by(|(a, _), (b, _)| a.cmp(b));
        rows.dedup_by(|(a, _), (b, _)| a == b);
        Changes { rows: rows.into_iter().collect(), ..changes }
    }

    /// Whether anything changed after `from`, up to `to`.
    #[must_use]
    pub fn changed(&self, from: Version, to: Version) -> bool {
        self.next_change(from).is_some_and(|next| next <= to)
    }

    /// Returns the first version after `from` that changed anything.
    pub(crate) fn next_change(&self, from: Version) -> Option<Version> {
        let mut steps = self.between(from, Version(u64::MAX));
        steps.find(|it| !it.keys.is_empty() || !it.cleared.is_empty()).map(|step| step.version)
    }

    /// The epoch of the newest version up to this one that is in the window.
    #[must_use]
    pub fn epoch_at(&self, version: Version) -> Option<Epoch> {
        let after = self.steps.partition_point(|step| step.version <= version);
        after.checked_sub(1).and_then(|last| self.steps.get(last)).map(|step| step.epoch)
    }

    /// Forgets what is above a version.
    pub fn drop_above(&mut self, version: Version) {
        while let Some(step) = self.steps.pop_back_if(|step| step.version > version) {
            self.unhide(&step.cleared);
            for key in step.keys {
                self.trim(&key, |chain| {
                    let keep = chain.partition_point(|change| change.version <= version);
                    chain.drain(keep..).map(|change| change.bytes()).sum()
                });
            }
        }
    }

    /// Forgets what no read at `oldest` or later needs. The disk must be current at `oldest` at
    /// least.
    pub fn evict(&mut self, oldest: Version) {
        while let Some(step) = self.steps.pop_front_if(|step| step.version <= oldest) {
            self.unhide(&step.cleared);
            for key in step.keys {
                self.trim(&key, |chain| {
                    let replaced =
                        chain.partition_point(|change| change.version <= oldest).saturating_sub(1);
                    chain.drain(..replaced).map(|change| change.bytes()).sum()
                });
            }
        }
    }

    /// Evicts the oldest versions, up to `ceiling` at most, until the window holds no more than `bytes`. Returns the
    /// newest version evicted.
    pub(crate) fn shrink(&mut self, bytes: usize, ceiling: Version) -> Option<Version> {
        let mut evicted = None;
        while self.bytes > bytes
            && let Some(oldest) = self.steps.front().map(|step| step.version)
            && oldest <= ceiling
        {
            self.evict(oldest);
            evicted = Some(oldest);
        }
        evicted
    }

    /// Lets the disk be seen again: it has done the clear itself, or the clear is void.
    fn unhide(&mut self, parts: &[KeyRange]) {
        for part in parts {
            self.cleared.remove(part);
            self.bytes = self.bytes.saturating_sub(cost(part));
        }
    }

    /// Shortens a chain by what `shorten` drops from it. A chain of one value is what the disk has.
    fn trim(&mut self, key: &Key, shorten: impl FnOnce(&mut Vec<Change>) -> usize) {
        self.chains.update(key, |chain| {
            let mut freed = shorten(chain);
            if let [only] = chain.as_slice() {
                freed += only.bytes() + key.0.len();
                chain.clear();
            }
            self.bytes = self.bytes.saturating_sub(freed);
        });
    }
}

/// What a range in memory costs.
fn cost(range: &KeyRange) -> usize {
    range.from.0.len() + range.to.as_ref().map_or(0, |to| to.0.len()) + OVERHEAD
}
