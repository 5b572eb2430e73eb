//! The recent versions of a tag's keys: changes that are not on disk yet, and rows that the disk has replaced within
//! the window. Does no I/O; the disk is behind [`crate::format::tables::Base`].
//!
//! A key that changed within the window has a *chain* of rows, which begins with the row before the first change. A key
//! without a chain has had the disk's row throughout the window. So a read needs the disk only for keys without a chain,
//! and no flush in flight changes those. There are two exceptions:
//!
//! - The clear of a range with many keys hides the disk instead of giving each key a chain: see `cleared`. Within the
//!   budget, the keys get their chains later, in slices: see `deletions`.
//! - If the [`RowBudget`] is spent, the first row is left on disk, and can be read until a flush replaces it.
//!
//! The first row of a chain may be a [reference](crate::format::large_values) to a large value. The chains of a restore have a
//! cheaper form: see `loads`.
//!
//! Each transaction is a *step* of the window, so a read can fall between two transactions of one batch.

mod apply;
mod budget;
mod chains;
mod deletions;
mod item;
mod loads;
mod lookups;
mod reads;
mod runs;

use std::collections::VecDeque;

use plinth_api::storage::RowChange;
use plinth_store::Direction;
use plinth_types::{Epoch, Key, KeyRange, Row, Version};

pub use self::apply::{Commit, Header};
pub use self::budget::RowBudget;
use self::chains::Chains;
pub(crate) use self::chains::merge;
pub(crate) use self::deletions::Deletion;
pub use self::deletions::Slices;
use self::item::Content;
pub(crate) use self::item::Item;
use self::loads::Load;
pub(crate) use self::lookups::Lookup;
use crate::shard::cleared::Cleared;

/// The changes of one transaction.
#[derive(Clone, Debug, Default)]
struct Step {
    version: Version,
    epoch: Epoch,
    /// The keys whose chains have an item of this version, each once, apart from `swept` and those of its load.
    keys: Vec<Key>,
    /// Keys that it removed, for which a flush needs nothing but the removal of a range in `emptied`.
    swept: Vec<Key>,
    /// The first key of its load.
    load: Option<Key>,
    /// The length of the longest value that it wrote.
    longest_value: usize,
    /// Ranges that it cleared as a whole.
    cleared: Vec<KeyRange>,
    /// Ranges that it cleared key by key, and that the disk removes as a whole.
    emptied: Vec<KeyRange>,
    /// Keys whose previous rows were left on disk.
    unread: Vec<KeyRange>,
    /// The recorded changes in order, until the history takes them.
    changes: Vec<RowChange>,
    /// Bytes of its keys and values, and of the replaced values that a flush writes to the history.
    flush_bytes: usize,
    may_end_flush: bool,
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
    /// Each changed key once, in order. Keys that were only removed with a cleared range may be missing.
    pub rows: Vec<ChangedRow>,
    /// The length of the longest value that was written, even if it was replaced again.
    pub longest_value: usize,
}

/// The net change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedRow {
    /// The key.
    pub key: Key,
    /// The new row, or `None` if the key was removed.
    pub row: Option<Row>,
}

impl Changes {
    /// Returns true if any key of a range has changed.
    pub(crate) fn touches(&self, range: &KeyRange) -> bool {
        let first = self.rows.get(self.rows.partition_point(|it| it.key < range.from));
        first.is_some_and(|it| range.contains(it.key.as_bytes()))
            || self.cleared.iter().any(|cleared| cleared.intersection(range).is_some())
    }
}

/// The window of one tag.
#[derive(Clone, Debug, Default)]
pub struct Window {
    chains: Chains,
    cleared: Cleared,
    steps: VecDeque<Step>,
    /// The deletions that await their last slice, oldest first.
    deletions: VecDeque<Deletion>,
    /// A range with more stored keys is deleted in slices.
    slice_keys: Option<usize>,
    bytes: usize,
}

impl Window {
    /// Bytes that it holds, about.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Gives a key a chain that begins with the disk's content. Returns true if a range clear has removed the key since.
    fn begin_chain(&mut self, key: &Key, stored: Content) -> bool {
        self.bytes += stored.bytes() + chains::key_bytes(key);
        self.chains.begin(key, stored);
        // Reads of a key with a chain ignore the cleared ranges, so the clear must be in the chain.
        let cleared = self.cleared.at(key.as_bytes());
        cleared.inspect(|version| self.push(key, *version, None)).is_some()
    }

    fn step_at(&mut self, version: Version) -> &mut Step {
        let step = match self.steps.back() {
            Some(last) if last.version == version => self.steps.len() - 1,
            _ => self.steps.partition_point(|step| step.version < version),
        };
        let step = &mut self.steps[step];
        assert_eq!(step.version, version, "a change has no step");
        step
    }

    /// Adds the first rows of a transaction. They ascend, and their range has neither keys nor chains.
    fn load(&mut self, version: Version, rows: Vec<(Key, Row)>) {
        let step = self.step_at(version);
        assert!(step.keys.is_empty() && step.load.is_none(), "a load follows another change");
        step.longest_value = rows.iter().map(|(_, row)| row.value.0.len()).max().unwrap_or(0);

        let load = Load::new(version, rows);
        (step.load, step.flush_bytes) = (Some(load.first_key().clone()), load.data_bytes());
        self.bytes += load.memory();
        self.chains.loads.insert(load);
    }

    fn remove_load(&mut self, first_key: Option<Key>) -> Option<Load> {
        self.chains.loads.remove(&first_key?).inspect(|load| self.bytes -= load.memory())
    }

    /// Gives the keys of a transaction's load ordinary chains.
    fn dissolve_load(&mut self, version: Version) {
        let first_key = self.step_at(version).load.take();
        let Some(load) = self.remove_load(first_key) else { unreachable!("a load has no step") };
        self.step_at(version).flush_bytes -= load.data_bytes();

        // The items are kept whole, because only they know where a flush has put their values.
        for (key, item) in load.into_items() {
            let is_cleared = self.begin_chain(&key, Content::Row(None));
            assert!(!is_cleared, "a range clear has missed a loaded key");
            self.push_item(&key, item);
        }
    }

    /// Appends a row to a key's chain, in place of an earlier one of the same transaction.
    fn push(&mut self, key: &Key, version: Version, row: Option<Row>) {
        if let Some([_, loaded]) = self.chains.loads.chain(key) {
            self.dissolve_load(loaded.version);
        }
        self.push_item(key, Item::new(version, Content::Row(row)));
    }

    /// As [`Window::push`], for a key with an ordinary chain.
    fn push_item(&mut self, key: &Key, item: Item) {
        let version = item.version;
        let value_bytes = item.row().map_or(0, |row| row.value.0.len());
        let step = self.step_at(version);
        step.flush_bytes += key.0.len() + value_bytes;
        step.longest_value = step.longest_value.max(value_bytes);

        self.bytes += item.content.bytes();
        match self.chains.push(key, item) {
            Some(replaced) => self.bytes -= replaced,
            None => {
                // Most transactions change one key, and a vector's first growth would be to four.
                let step = self.step_at(version);
                step.keys.reserve_exact(usize::from(step.keys.is_empty()));
                step.keys.push(key.clone());
            }
        }
    }

    /// Notes the end of a flush. Range reads can skip the changes so far once all of them are durable.
    pub(crate) fn flushed(&mut self) {
        self.chains.close_run();
    }

    /// Takes what has changed after `from`, up to `to`, in order.
    pub fn take_changes(&mut self, from: Version, to: Version) -> impl Iterator<Item = RowChange> {
        let first = self.steps.partition_point(|step| step.version <= from);
        let steps = self.steps.range_mut(first..).take_while(move |step| step.version <= to);
        steps.flat_map(|step| std::mem::take(&mut step.changes))
    }

    fn between(&self, from: Version, to: Version) -> impl Iterator<Item = &Step> {
        let first = self.steps.partition_point(|step| step.version <= from);
        self.steps.range(first..).take_while(move |step| step.version <= to)
    }

    /// Returns the changes after `from`, up to `to` or to the first possible end of a flush beyond `limit` bytes.
    #[must_use]
    pub fn changes(&self, from: Version, to: Version, limit: usize) -> Changes {
        let mut changes = Changes { version: to, ..Changes::default() };
        let (mut keys, mut loads, mut bytes) = (Vec::new(), Vec::new(), 0);
        for step in self.between(from, to) {
            keys.extend(&step.keys);
            loads.extend(step.load.as_ref().and_then(|key| self.chains.loads.around(key)));
            changes.longest_value = changes.longest_value.max(step.longest_value);
            bytes += step.flush_bytes;
            changes.cleared.extend(step.cleared.iter().chain(&step.emptied).cloned());
            let lost = step.unread.iter().chain(&step.cleared).cloned();
            changes.floors.extend(lost.map(|range| (range, step.version)));
            if bytes > limit && step.may_end_flush {
                changes.version = step.version;
                break;
            }
        }
        // A key that changed many times is looked up and written once.
        keys.sort_unstable();
        keys.dedup();
        let changed = |key: &Key| {
            let chain = self.chains.get(key).unwrap_or_default();
            ChangedRow {
                key: key.clone(),
                row: chains::at(chain, changes.version).flatten().cloned(),
            }
        };

        loads.sort_unstable_by_key(|load| load.first_key());
        changes
            .rows
            .reserve_exact(keys.len() + loads.iter().map(|it| it.rows().len()).sum::<usize>());
        let created =
            |(key, row): (&Key, Option<&Row>)| ChangedRow { key: key.clone(), row: row.cloned() };
        let (loaded, others) =
            (loads.into_iter().flat_map(Load::rows).map(created), keys.into_iter().map(changed));
        changes.rows.extend(merge(loaded, others, Direction::Forward, |it| &it.key));
        changes
    }

    /// Returns a changed key's item at `from`, and its later ones up to `to`.
    pub(crate) fn items_between(
        &self,
        key: &Key,
        from: Version,
        to: Version,
    ) -> impl Iterator<Item = &Item> + use<'_> {
        let chain = self.chains.get(key).unwrap_or_default();
        let first = chain.partition_point(|item| item.version <= from).saturating_sub(1);
        chain[first..].iter().take_while(move |item| item.version <= to)
    }

    /// Returns the item that a changed key has at a version.
    pub(crate) fn item_at(&self, key: &Key, version: Version) -> Option<&Item> {
        self.items_between(key, version, version).next()
    }

    /// Returns the value files with the durable rows that later changes replace. A flush may refer to those in the history.
    pub(crate) fn replaced_files(&self, durable: Version) -> impl Iterator<Item = u32> {
        let steps = self.between(durable, Version(u64::MAX));
        let keys = steps.flat_map(|step| step.keys.iter().chain(&step.swept));
        keys.filter_map(move |key| Some(self.item_at(key, durable)?.place()?.file()))
    }

    /// Returns the durable rows that later changes replace, as far as the window has them.
    pub(crate) fn replaced_rows(&self, durable: Version) -> impl Iterator<Item = (&Key, &Row)> {
        let steps = self.between(durable, Version(u64::MAX));
        let keys = steps.flat_map(|step| step.keys.iter().chain(&step.swept));
        keys.filter_map(move |key| Some((key, self.item_at(key, durable)?.row()?)))
    }

    /// Whether anything changed after `from`, up to `to`.
    #[must_use]
    pub fn changed(&self, from: Version, to: Version) -> bool {
        self.next_change(from).is_some_and(|next| next <= to)
    }

    /// Returns the first version after `from` that changed anything.
    pub(crate) fn next_change(&self, from: Version) -> Option<Version> {
        let mut steps = self.between(from, Version(u64::MAX));
        let step = steps.find(|it| {
            let has_ranges = !it.cleared.is_empty() || !it.emptied.is_empty();
            !it.keys.is_empty() || it.load.is_some() || has_ranges
        });
        step.map(|step| step.version)
    }

    /// The epoch of the newest version up to this one that is in the window.
    #[must_use]
    pub fn epoch_at(&self, version: Version) -> Option<Epoch> {
        let after = self.steps.partition_point(|step| step.version <= version);
        after.checked_sub(1).and_then(|last| self.steps.get(last)).map(|step| step.epoch)
    }

    /// Forgets what is above a version.
    pub fn drop_above(&mut self, version: Version) {
        self.deletions.retain(|deletion| deletion.version <= version);
        while let Some(step) = self.steps.pop_back_if(|step| step.version > version) {
            assert!(step.swept.is_empty(), "a committed deletion is dropped");
            self.remove_load(step.load);
            self.unhide(&step.cleared);
            for key in step.keys {
                self.bytes = self.bytes.saturating_sub(self.chains.drop_above(&key, version));
            }
        }
    }

    /// Forgets what no read at `oldest` or later needs. The disk must be current at `oldest` at
    /// least.
    pub fn evict(&mut self, oldest: Version) {
        while let Some(step) = self.steps.pop_front_if(|step| step.version <= oldest) {
            self.remove_load(step.load);
            self.unhide(&step.cleared);
            for key in step.keys.into_iter().chain(step.swept) {
                self.bytes = self.bytes.saturating_sub(self.chains.evict(&key, oldest));
            }
        }
        self.chains.end_eviction(oldest);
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
            self.bytes = self.bytes.saturating_sub(range_bytes(part));
        }
    }
}

/// Returns the memory that a cleared range takes.
fn range_bytes(range: &KeyRange) -> usize {
    range.from.0.len() + range.to.as_ref().map_or(0, |to| to.0.len()) + size_of::<KeyRange>()
}
