//! Applies a transaction's mutations to the window, and derives each new row's header from the row that it replaces.
//!
//! A header is a function of the previous header and the mutation. It never depends on free memory or on where flushes,
//! restarts and copies fall, so all replicas agree. The [`RowBudget`] decides only whether the previous *value* is kept.

use plinth_api::storage::RowChange;
use plinth_store::{Direction, StoreError};
use plinth_types::{
    Epoch, Key, KeyRange, LEASE_KEYS, LeaseId, Mutation, Row, VALUE_LIMIT, Value, Version,
};

use super::budget::{ClearedRows, RowBudget};
use super::chains::merge;
use super::item::{Content, Item};
use super::{Deletion, Step, Window, range_bytes};
use crate::format::tables::Base;
use crate::format::value_keys::{is_reference, is_stub};

/// Ranges of system keys have no watchers and no older reads, so a transaction reads only this much of them.
const SYSTEM_BUDGET: RowBudget =
    RowBudget { cleared_keys: 10_000, cleared_bytes: 4 << 20, value_bytes: 1 << 20 };
/// A cleared range with more keys or bytes is removed from the disk with one range deletion. Scans then need not step over
/// a tombstone for each key, and the space returns sooner.
const BULK_KEYS: usize = 10_000;
const BULK_BYTES: usize = 1 << 20;
/// While so many deletions await their slices, further ones are applied at once, which slows their writers down.
const WAITING_DELETIONS: usize = 64;

/// The minimum rows of a load. Fewer lookups cost less than the scan that replaces them.
const LOAD_ROWS: usize = 3;

/// The fields that a transaction maintains in the rows of users' keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Header {
    /// None, below format level 7.
    Empty,
    /// The version of the last change.
    Version,
    /// Also the create version, change count and lease, from format level 13 on.
    Full,
}

/// One transaction.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    /// Its epoch.
    pub epoch: Epoch,
    /// Its version.
    pub version: Version,
    /// In their order.
    pub mutations: &'a [Mutation],
    /// The fields of the rows that it writes.
    pub header: Header,
    /// The lease rows that an atomic operation removes if it creates or removes their key.
    pub lease_rows: Option<&'a KeyRange>,
    /// True if the history also records the system keys that a backup contains.
    pub records_system_keys: bool,
    /// True if a flush may end after it.
    pub may_end_flush: bool,
}

/// How much a mutation must know of the row that it replaces.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// Nothing. The row is read for the history while the budget lasts.
    Nothing,
    /// Whether there is one. A damaged row counts as one.
    Existence,
    /// The row's header. A damaged row is an error.
    Header,
    /// The value too.
    Value,
}

/// A key's state before a mutation.
struct Previous {
    /// `None` if the key is absent, or if its row was not read.
    row: Option<Row>,
    /// The disk's content, if the key has no chain yet.
    stored: Option<Content>,
}

/// A transaction that is being applied. Its step is the window's last.
struct Applier<'a> {
    window: &'a mut Window,
    base: &'a dyn Base,
    commit: Commit<'a>,
    budget: &'a mut RowBudget,
    system_budget: RowBudget,
}

impl Window {
    /// Applies a transaction. Versions must ascend.
    ///
    /// Old values that exceed the budget stay on disk until a flush replaces them: see [`super::Changes::floors`].
    ///
    /// # Errors
    /// The disk fails, and nothing was applied. A damaged row is an error only if the result depends on it, as for an
    /// atomic operation or a [`Header::Full`]: this replica would then differ from the others.
    pub fn apply(
        &mut self,
        base: &dyn Base,
        commit: Commit<'_>,
        budget: &mut RowBudget,
    ) -> Result<(), StoreError> {
        let Commit { epoch, version, may_end_flush, .. } = commit;
        assert!(self.steps.back().is_none_or(|last| last.version < version), "versions descend");
        self.steps.push_back(Step { version, epoch, may_end_flush, ..Step::default() });
        let mut applier =
            Applier { window: self, base, commit, budget, system_budget: SYSTEM_BUDGET };
        let result = applier.load().and_then(|loaded| {
            commit.mutations[loaded..].iter().try_for_each(|mutation| applier.mutate(mutation))
        });
        result.inspect_err(|_| self.drop_above(version.minus(1)))
    }
}

impl Applier<'_> {
    /// Applies the first mutations as a load, if they restore ascending keys in an empty range. Returns their number.
    fn load(&mut self) -> Result<usize, StoreError> {
        let mut rows = Vec::<(Key, Row)>::new();
        for mutation in self.commit.mutations {
            let (key, row) = match mutation {
                Mutation::Restore { key, value: Some(value), changed } => {
                    (key, Row::new(value.clone(), *changed))
                }
                Mutation::RestoreRow { key, row } => {
                    (key, Row { omitted_bytes: 0, ..Row::clone(row) })
                }
                _ => break,
            };
            if key.is_system() || rows.last().is_some_and(|(last, _)| last >= key) {
                break;
            }
            rows.reserve_exact(self.commit.mutations.len() - rows.len());
            rows.push((key.clone(), row));
        }

        let count = rows.len();
        if count < LOAD_ROWS
            || !self.is_empty(&KeyRange::new(rows[0].0.clone(), rows[count - 1].0.successor()))?
        {
            return Ok(0);
        }
        self.window.load(self.commit.version, rows);
        Ok(count)
    }

    /// Returns true if a range has had no key throughout the window, and overlaps no load or range clear.
    fn is_empty(&self, range: &KeyRange) -> Result<bool, StoreError> {
        let Window { chains, cleared, .. } = &*self.window;
        if !cleared.is_empty()
            || chains.loads.around(&range.from).is_some()
            || chains.within(range, Direction::Forward, Version::ZERO).next().is_some()
        {
            return Ok(false);
        }

        match self.base.scan(range, Direction::Forward, 1) {
            // A restore may overwrite damaged rows.
            Err(StoreError::Corrupt { .. }) => Ok(false),
            scanned => Ok(scanned?.rows.is_empty()),
        }
    }

    fn mutate(&mut self, mutation: &Mutation) -> Result<(), StoreError> {
        match mutation {
            Mutation::Set { key, value } => self.set(key, value, None)?,
            Mutation::SetLeased { key, value, lease } => self.set(key, value, Some(*lease))?,
            Mutation::Clear { key } => self.clear(key)?,
            Mutation::ClearLeased { key, lease } => {
                let previous = self.previous(key, Need::Header)?;
                if previous.row.as_ref().is_some_and(|row| row.lease == Some(*lease)) {
                    self.write(key, previous, None);
                }
            }
            Mutation::Atomic { key, op, operand } => {
                let previous = self.previous(key, Need::Value)?;
                let old = previous.row.as_ref();
                // A prefetched value may have been cut short, but never to a length that changes the result.
                let is_enough = |row: &Row| {
                    !row.is_value_omitted() || row.value.0.len() > operand.0.len().min(VALUE_LIMIT)
                };
                assert!(old.is_none_or(is_enough), "too little of a value was fetched");
                let value = op.apply(old.map(|row| &row.value), operand);
                if value.as_ref() == old.map(|row| &row.value) {
                    return Ok(());
                }
                let is_same_life = old.is_some() && value.is_some();
                let row = value.map(|it| self.row(key, old, it, old.and_then(|row| row.lease)));
                self.write(key, previous, row);
                // A counter keeps its lease, but a lease does not pass from one life of a key to the next.
                if let Some(rows) =
                    self.commit.lease_rows.filter(|_| !is_same_life && !key.is_system())
                    && rows.contains(key.lease_row().as_bytes())
                {
                    self.clear(&key.lease_row())?;
                }
            }
            Mutation::Restore { key, value, changed } => {
                self.restore(key, value.clone().map(|value| Row::new(value, *changed)))?;
            }
            Mutation::RestoreRow { key, row } => {
                self.restore(key, Some(Row { omitted_bytes: 0, ..Row::clone(row) }))?;
            }
            Mutation::ClearRange(range) if range.is_empty() => {}
            Mutation::ClearRange(range) => self.clear_range(range)?,
        }
        Ok(())
    }

    fn set(&mut self, key: &Key, value: &Value, lease: Option<LeaseId>) -> Result<(), StoreError> {
        let previous = self.previous(key, self.need_for_header(key, Need::Header))?;
        let row = Some(self.row(key, previous.row.as_ref(), value.clone(), lease));

        // A key that is written again with the same lease leaves that lease's rows as they are.
        if !(key.0.starts_with(LEASE_KEYS) && row == previous.row) {
            self.write(key, previous, row);
        }
        Ok(())
    }

    fn clear(&mut self, key: &Key) -> Result<(), StoreError> {
        // The removal of an absent key is no change, and etcd's clients must not get an event for it.
        let previous = self.previous(key, Need::Existence)?;

        // While any lease row is stored, every write clears its key's lease row. Nearly all of these are absent.
        if !(key.is_system() && previous.stored == Some(Content::Row(None))) {
            self.write(key, previous, None);
        }
        Ok(())
    }

    /// Returns `need` if a key's rows have full headers.
    fn need_for_header(&self, key: &Key, need: Need) -> Need {
        if self.commit.header == Header::Full && !key.is_system() { need } else { Need::Nothing }
    }

    /// Writes a row as it is, and records no change.
    fn restore(&mut self, key: &Key, row: Option<Row>) -> Result<(), StoreError> {
        if let Some(stored) = self.previous(key, Need::Nothing)?.stored {
            self.keep(key, stored);
        }
        self.window.push(key, self.commit.version, row);
        Ok(())
    }

    fn row(&self, key: &Key, old: Option<&Row>, value: Value, lease: Option<LeaseId>) -> Row {
        match if key.is_system() { Header::Empty } else { self.commit.header } {
            Header::Empty => Row::new(value, None),
            Header::Version => Row::new(value, Some(self.commit.version)),
            Header::Full => Row::replacing(old, value, self.commit.version, lease),
        }
    }

    /// Finds a key's newest row.
    fn previous(&self, key: &Key, need: Need) -> Result<Previous, StoreError> {
        if let Some(chain) = self.window.chains.get(key) {
            return Ok(Previous { row: chain.last().and_then(Item::row).cloned(), stored: None });
        }
        // Under a range clear the key is absent. Its stored row matters only to older reads.
        let is_cleared = self.window.cleared.at(key.as_bytes()).is_some();
        let need = if is_cleared { Need::Nothing } else { need };
        let is_read = need != Need::Nothing || self.budget.value_bytes > 0;
        let read = is_read.then(|| self.read(key, need));
        let stored = match read {
            None => Content::OnDisk,
            Some(Err(StoreError::Corrupt { path, detail })) if need < Need::Header => {
                tracing::error!(%key, path, detail, "a damaged value is overwritten");
                Content::OnDisk
            }
            Some(row) => Content::Row(row?),
        };
        Ok(Previous { row: stored.row().filter(|_| !is_cleared).cloned(), stored: Some(stored) })
    }

    /// Reads a key's stored row, without its large value if a reference to that will do.
    fn read(&self, key: &Key, need: Need) -> Result<Option<Row>, StoreError> {
        if need < Need::Value && !key.is_system() {
            let row = self.base.get_header(key.as_bytes())?;
            if row.as_ref().is_none_or(|row| !is_stub(row) || is_reference(key, row)) {
                return Ok(row);
            }
        }
        self.base.get(key.as_bytes())
    }

    /// Begins a key's chain with its stored row, or leaves that on disk if it exceeds the budget. Returns true if the
    /// chain then ends with the key's newest row.
    fn keep(&mut self, key: &Key, mut stored: Content) -> bool {
        let charged = stored.row().filter(|row| !is_reference(key, row));
        let bytes = charged.map_or(0, Row::value_bytes);
        if charged.is_some_and(|row| bytes > self.budget.value_bytes || row.is_value_omitted()) {
            // Spend the rest too, so that later mutations do not read rows only to drop them.
            (stored, self.budget.value_bytes) = (Content::OnDisk, 0);
        }
        self.budget.value_bytes = self.budget.value_bytes.saturating_sub(bytes);
        let is_on_disk = stored == Content::OnDisk;
        if is_on_disk {
            self.step().unread.push(KeyRange::single(key));
        }
        let is_cleared = self.window.begin_chain(key, stored);
        is_cleared || !is_on_disk
    }

    /// Gives a key its new row, and records the change for the history.
    fn write(&mut self, key: &Key, Previous { row: old, stored }: Previous, row: Option<Row>) {
        let is_kept = stored.is_none_or(|stored| self.keep(key, stored));
        self.replace(key, old, is_kept, row);
    }

    /// As [`Applier::write`], for a key that has a chain. If `is_kept` is false, its previous row was left on disk.
    fn replace(&mut self, key: &Key, old: Option<Row>, is_kept: bool, row: Option<Row>) {
        let may_have_existed = old.is_some() || !is_kept;
        let is_recorded = !key.is_system() || self.recorded().any(|it| it.contains(key.as_bytes()));
        if is_recorded && (may_have_existed || row.is_some()) {
            // System keys are never read at older versions, so their previous rows are not needed.
            let previous = old.filter(|_| is_kept && !key.is_system());
            self.record(RowChange {
                version: self.commit.version,
                key: key.clone(),
                row: row.clone(),
                is_previous_lost: may_have_existed && previous.is_none(),
                previous,
                to: None,
            });
        }
        self.window.push(key, self.commit.version, row);
    }

    /// Returns the ranges whose changes the history records.
    fn recorded(&self) -> impl Iterator<Item = KeyRange> + use<> {
        let system = self.commit.records_system_keys.then(KeyRange::backed_up_system_keys);
        std::iter::once(KeyRange::user_keys()).chain(system)
    }

    fn record(&mut self, change: RowChange) {
        let step = self.step();
        step.flush_bytes += change.previous.as_ref().map_or(0, |row| row.value.0.len());
        // Most transactions change one key, and a vector's first growth would be to four.
        step.changes.reserve_exact(usize::from(step.changes.is_empty()));
        step.changes.push(change);
    }

    fn step(&mut self) -> &mut Step {
        let last = self.window.steps.len() - 1;
        &mut self.window.steps[last]
    }

    /// Clears a range: key by key if it is within the budget, otherwise as a whole. Many stored keys are left to slices.
    fn clear_range(&mut self, range: &KeyRange) -> Result<(), StoreError> {
        let version = self.commit.version;
        let mut visible = self.window.cleared.uncleared(range, version);
        let may_wait = visible.len() == 1
            && KeyRange::user_keys().covers(range)
            && self.window.deletions.len() < WAITING_DELETIONS;
        let at_once = self.window.slice_keys.filter(|_| may_wait).unwrap_or(usize::MAX);

        let budget =
            if range.from.is_system() { &mut self.system_budget } else { &mut *self.budget };
        let stored = budget.read_few(self.base, &visible, at_once)?;
        let sliced = if stored.is_none() { visible.pop() } else { None };
        let stored = stored.unwrap_or(ClearedRows::TooMany);
        let keys: Vec<Key> = self.window.chains.present(range).cloned().collect();

        let (is_hidden, lacks_values) =
            (matches!(stored, ClearedRows::TooMany), matches!(stored, ClearedRows::Keys(_)));
        let contents = stored.into_contents();
        let value_bytes: usize =
            contents.iter().filter_map(|(_, it)| it.row()).map(|row| row.value.0.len()).sum();
        if lacks_values || contents.len() > BULK_KEYS || value_bytes > BULK_BYTES {
            self.step().emptied.push(range.clone());
        }
        if lacks_values {
            self.step().unread.push(range.clone());
        }

        let earlier_changes = self.step().changes.len();
        let count = keys.len() + contents.len();
        self.window.chains.reserve(contents.len());
        self.step().keys.reserve(count);
        if !range.from.is_system() {
            self.step().changes.reserve(count);
        }

        // Watchers get the deletions in key order, whichever keys this replica happens to have in memory. Each key is
        // finished before the next, while its chain is in the processor's cache.
        let in_memory = keys.into_iter().map(|key| (key, None));
        let stored = contents.into_iter().map(|(key, content)| (key, Some(content)));
        for (key, content) in merge(in_memory, stored, Direction::Forward, |(key, _)| key) {
            if let Some(content) = content {
                // The window has removed this key already.
                if self.window.chains.get(&key).is_some() {
                    continue;
                }
                self.window.begin_chain(&key, content);
            }

            let old = self.previous(&key, Need::Nothing)?.row;
            let is_kept = old.is_some();
            self.replace(&key, old, is_kept, None);
        }

        if let Some(range) = sliced {
            let chains = self.window.chains.within(&range, Direction::Forward, Version::ZERO);
            let chained = chains.map(|(key, _)| key.clone()).collect();
            let recorded = self.step().changes.len() - earlier_changes;
            self.window.deletions.push_back(Deletion {
                version,
                range,
                budget: *self.budget,
                chained,
                recorded,
                damage: None,
            });
        }
        if is_hidden {
            self.hide(range);
        }
        Ok(())
    }

    /// Hides the disk's rows in a range, and records that as one change.
    fn hide(&mut self, range: &KeyRange) {
        let version = self.commit.version;
        let parts = self.window.cleared.add(range, version);
        self.window.bytes += parts.iter().map(range_bytes).sum::<usize>();
        for recorded in self.recorded() {
            for part in parts.iter().filter_map(|it| it.intersection(&recorded)) {
                let (key, to, row, previous) = (part.from, part.to, None, None);
                self.record(RowChange { version, key, row, previous, is_previous_lost: true, to });
            }
        }
        self.step().cleared.extend(parts);
    }
}
