//! Empties the [table of values](crate::format::old_data::value_table) that earlier releases have left.
//!
//! Nothing is added to the table, so a value to which nothing refers stays unused. A *pass* reads
//! the table in *steps*. A step moves the current values among its rows into files, and then
//! searches for the other references in the same order as for a file. It deletes the values that
//! have none. The others wait for the next pass.
//!
//! Steps let a table leave that would not fit on its disk twice, and they free deleted values while
//! a hold keeps others. No progress is stored, so a kill or a rollback can invalidate none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use plinth_runtime::Runtime;
use plinth_store::{Batch, Direction, Durability, Reader as _, Rows, ScanLimit, StoreError};
use plinth_types::{Key, KeyRange, Tag, Version};
use tokio::time::Instant;

use super::Space;
use crate::format::history::visit_references;
use crate::format::large_values::ValueStore;
use crate::format::old_data::value_table;
use crate::format::row;
use crate::format::tables::{self, HEADERS, USER, VALUES};
use crate::format::value_keys;
use crate::shard::pins::PinFence;
use crate::shard::stream::Stream;

/// The bytes that one step reads from the table, about. No file is removed meanwhile.
const STEP_BYTES: u64 = 128 << 20;
/// The pause between two passes is this many times the work of the first, within the bounds below.
const PAUSE_FACTOR: u32 = 50;
/// Also the pause after a failure, and between two passes while space is short or a caller waits.
const SHORTEST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_hours(1);

/// The names and sizes of some values.
type Values = BTreeMap<Bytes, u64>;

enum Stage {
    /// The next step reads the table.
    Reading,
    /// No current row refers to the step's values.
    Found,
    /// Requests may hold stubs that they fetched before that.
    Fenced(Vec<PinFence>),
    /// Only changes up to each tag's version refer to the values. The time is that of those versions.
    Waiting(BTreeMap<Tag, Version>, Instant),
    /// Only chunks may refer to the values.
    Released,
    /// The table is empty.
    Finished,
}

pub(super) struct OldTable {
    store: Arc<ValueStore>,
    runtime: Runtime,
    stage: Stage,
    /// The names that this pass has yet to read.
    unread: Vec<KeyRange>,
    /// The values of this step to which no reference has been found so far.
    unused: Values,
    /// The time that this pass has worked.
    work_time: Duration,
    /// The start and the length of the latest pause.
    pause: (Instant, Duration),
    /// True if this pass has skipped values after a failure.
    has_failed: bool,
    /// True from a request to defragment until the end of a pass that has not failed.
    is_overdue: bool,
    /// The most spare bytes so far. Moves leave half of them, because the engine returns the space
    /// of the table late.
    peak_spare_bytes: u64,
    /// False until the storage joins an epoch. An upgrade that fails earlier leaves the values alone.
    is_assigned: bool,
}

impl OldTable {
    pub(super) fn new(store: Arc<ValueStore>, runtime: Runtime) -> OldTable {
        OldTable {
            store,
            runtime,
            stage: Stage::Reading,
            unread: Vec::new(),
            unused: Values::new(),
            work_time: Duration::ZERO,
            pause: (Instant::now(), Duration::ZERO),
            has_failed: false,
            is_overdue: false,
            peak_spare_bytes: 0,
            is_assigned: false,
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        matches!(self.stage, Stage::Finished)
    }

    /// Returns true if [`OldTable::run`] would do nothing now. A shortage cuts a long pause short.
    pub(super) fn is_idle(&self, space: Space) -> bool {
        let (since, length) = self.pause;
        let is_urgent = space.is_short || self.is_overdue;
        let length = if is_urgent { length.min(SHORTEST_PAUSE) } else { length };
        self.is_finished() || since.elapsed() < length
    }

    /// Begins a pass at once. The running one may have passed a value before its deletion.
    pub(super) fn defragment(&mut self) {
        self.is_overdue = true;
        self.pause = (Instant::now(), Duration::ZERO);
        self.begin_pass();
    }

    /// Returns true while a value may remain that was unused at [`OldTable::defragment`].
    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue && !self.is_finished()
    }

    fn begin_pass(&mut self) {
        self.unread = value_table::value_ranges().into();
        self.has_failed = false;
    }

    /// Waits for the references in memory, as [`super::Reclaimer::release`] does for files.
    pub(super) fn release(&mut self, streams: &mut [&mut Stream], delay: Duration) {
        let now = Instant::now();
        self.is_assigned |= streams.iter().any(|stream| stream.generation().is_some());

        if matches!(self.stage, Stage::Found) {
            let fences = streams.iter_mut().map(|stream| stream.fence_pins());
            self.stage = Stage::Fenced(fences.collect());
        }
        if let Stage::Fenced(fences) = &self.stage {
            streams.iter_mut().for_each(|stream| stream.prune_pins());
            if fences.iter().all(PinFence::is_passed) {
                let applied = streams.iter().map(|stream| (stream.tag(), stream.version()));
                self.stage = Stage::Waiting(applied.collect(), now);
            }
        }
        if let Stage::Waiting(applied, since) = &self.stage
            && *since + delay <= now
        {
            for stream in streams {
                let durable = stream.durable().version;
                let applied = applied.get(&stream.tag()).copied().unwrap_or_default();
                stream.refuse_reads_below(applied.min(durable));

                // The changes that await a flush are in no chunk yet.
                for (key, row) in stream.window().replaced_rows(durable) {
                    if value_table::is_in_table(row) {
                        keep(&mut self.unused, &value_keys::names(key.as_bytes(), row));
                    }
                }
            }
            self.stage = Stage::Released;
        }
    }

    /// Does the work on disk that is due. Only a failed write is an error, so that trouble with the
    /// table never delays the removal of files.
    pub(super) async fn run(&mut self, space: Space) -> Result<(), StoreError> {
        if self.is_idle(space) {
            return Ok(());
        }

        let began = Instant::now();
        let result = match self.stage {
            Stage::Reading => self.read_step(space).await,
            Stage::Released => self.delete_unused().await,
            _ => return Ok(()),
        };
        self.work_time += began.elapsed();

        match result {
            Err(error @ (StoreError::Full { .. } | StoreError::Corrupt { .. })) => {
                tracing::warn!(%error, "cannot empty the old table of values; retrying");
                self.has_failed = true;
                self.pause = (Instant::now(), SHORTEST_PAUSE);
            }
            Err(error) => return Err(error),
            Ok(()) if self.unread.is_empty() && matches!(self.stage, Stage::Reading) => {
                self.is_overdue &= self.has_failed;
                let pause = std::mem::take(&mut self.work_time) * PAUSE_FACTOR;
                self.pause = (Instant::now(), pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
            }
            Ok(()) => {}
        }
        Ok(())
    }

    /// Reads the next values, moves the current ones that fit, and notes those that no row needs.
    async fn read_step(&mut self, space: Space) -> Result<(), StoreError> {
        if self.unread.is_empty() {
            if let Some(batch) = self.read_disk(last_deletions).await? {
                if !batch.is_empty() {
                    self.store.rows().write(batch, Durability::Synced).await?;
                }
                self.stage = Stage::Finished;
                return Ok(());
            }
            if !self.is_assigned && !self.is_overdue {
                return Ok(());
            }
            self.begin_pass();
        }

        self.peak_spare_bytes = self.peak_spare_bytes.max(space.spare_bytes);
        let lendable = space.spare_bytes.saturating_sub(self.peak_spare_bytes / 2);
        let mut budget = if space.is_short { 0 } else { lendable };

        let mut read_bytes = 0;
        while read_bytes < STEP_BYTES
            && let Some(range) = self.unread.pop()
        {
            // After a failure, the pass continues with the next range.
            let (values, rest) = self.read_disk(move |store| read_page(store, &range)).await?;
            self.unread.extend(rest);
            read_bytes += values.values().sum::<u64>();

            let unused = self.move_current(values, &mut budget).await?;
            if !unused.is_empty() {
                self.unused.extend(unused);
                self.stage = Stage::Found;
            }
        }
        Ok(())
    }

    /// Moves the current ones of some values within `budget`. Returns those that no row needs then.
    async fn move_current(
        &self,
        mut values: Values,
        budget: &mut u64,
    ) -> Result<Values, StoreError> {
        let names: Vec<Bytes> = values.keys().cloned().collect();
        let current = self.read_disk(move |store| current_values(store, names)).await?;

        let mut keys = BTreeSet::new();
        for (name, key) in &current {
            if let Some(rest) = budget.checked_sub(values[name]) {
                *budget = rest;
                keys.insert(key.0.clone());
            }
        }

        let mut moved = BTreeSet::<Bytes>::new();
        if !keys.is_empty() {
            let wanted = keys.clone();
            let read = self.read_disk(move |store| Ok(whole_rows(store, wanted)));
            match self.store.move_values(keys, read).await {
                Ok(keys) => moved.extend(keys),
                // The deletion of the unused values may make space.
                Err(StoreError::Full { .. }) => *budget = 0,
                Err(error) => return Err(error),
            }
        }

        for (name, key) in &current {
            if !moved.contains(&key.0) {
                values.remove(name);
            }
        }
        Ok(values)
    }

    /// Ends a step: deletes its values, apart from those that a chunk refers to.
    async fn delete_unused(&mut self) -> Result<(), StoreError> {
        let mut unused = std::mem::take(&mut self.unused);
        self.stage = Stage::Reading;
        let search = self.read_disk(move |store| {
            visit_references(store, &mut |key, stub| {
                if value_table::is_in_table(stub) {
                    keep(&mut unused, &value_keys::names(key.as_bytes(), stub));
                }
            })?;
            Ok(unused)
        });
        let unused = search.await?;
        if unused.is_empty() {
            return Ok(());
        }

        // Writes become durable in order, so this one follows those that have ended the references.
        let bytes: u64 = unused.values().sum();
        let mut batch = Batch::new();
        for name in unused.into_keys() {
            batch.delete(VALUES, name);
        }
        self.store.rows().write(batch, Durability::Synced).await?;
        self.store.rows().report_garbage(bytes);
        Ok(())
    }

    async fn read_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce(&ValueStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = Arc::clone(&self.store);
        self.runtime.unblock(move || read(&store)).await.map_err(tables::unreadable)
    }
}

fn keep(unused: &mut Values, names: &[Bytes]) {
    for name in names {
        unused.remove(name);
    }
}

/// Returns the removal of the stamps and the queues, or `None` while the table has a value. Blocks.
fn last_deletions(store: &ValueStore) -> Result<Option<Batch>, StoreError> {
    for range in value_table::value_ranges() {
        if !tables::scan(store, VALUES, &range, Direction::Forward, 1)?.rows.is_empty() {
            return Ok(None);
        }
    }

    let mut batch = Batch::new();
    for (table, range) in value_table::collector_ranges() {
        if !tables::scan(store, table, &range, Direction::Forward, 1)?.rows.is_empty() {
            batch.delete_range(table, range.from.0.clone(), tables::end_of(&range).0);
        }
    }
    Ok(Some(batch))
}

/// Returns the first values of a range of names, and the remainder of the range. Blocks.
fn read_page(
    store: &ValueStore,
    range: &KeyRange,
) -> Result<(Values, Option<KeyRange>), StoreError> {
    let (from, to) = (range.from.as_bytes(), range.to.as_ref().map(Key::as_bytes));
    let scanned = store.scan_part(VALUES, from, to, Direction::Forward, ScanLimit::BULK)?;
    let rest = tables::split(range, &scanned, Direction::Forward).1;

    // A scanned name may share its buffer with the values.
    let mut values = Values::new();
    for (name, whole) in &scanned.rows {
        values.insert(Bytes::copy_from_slice(name), (name.len() + whole.len()) as u64);
    }
    Ok((values, rest))
}

/// Returns the names to which current rows refer, with the keys of those rows. Blocks.
fn current_values(store: &ValueStore, names: Vec<Bytes>) -> Result<Vec<(Bytes, Key)>, StoreError> {
    let mut current = Vec::new();
    for name in names {
        let Some(key) = value_table::key_of(&name) else { continue };
        let Some(stored) = store.get(HEADERS, key.as_bytes())? else { continue };
        let row = row::decode(stored)?;
        if value_table::is_in_table(&row) && value_keys::names(key.as_bytes(), &row).contains(&name)
        {
            current.push((name, key));
        }
    }
    Ok(current)
}

/// Returns the whole rows of the keys that can be read. The others stay in the table. Blocks.
fn whole_rows(store: &ValueStore, keys: BTreeSet<Bytes>) -> Rows {
    let mut rows = Rows::new();
    for key in keys {
        match store.get(USER, &key) {
            Ok(whole) => rows.extend(whole.map(|whole| (key, whole))),
            Err(error) => tracing::warn!(%error, "cannot read a value to move it out of the table"),
        }
    }
    rows
}
