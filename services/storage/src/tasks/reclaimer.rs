//! Frees the space of [value files](crate::format::value_files). It keeps no count on disk: a file is removed only once a search
//! has found no reference to it, so neither a crash nor a range deletion can leak a file or lose a value.
//!
//! | references to a sealed file | end when | found by |
//! |---|---|---|
//! | stubs | their rows are replaced, or their values are moved to another file | a *census*, which scans all stubs |
//! | rows that requests have fetched | their pins are dropped | a fence in each stream |
//! | the window's replaced rows | they are flushed, and no transaction can read them | [`Reclaimer::release`] |
//! | chunks | their segments expire | the segments' file entries |
//!
//! A reference passes only from one line to a later one, and they are searched in that order.

mod census;
mod old_table;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use plinth_runtime::Runtime;
use plinth_store::{Batch, Durability, StoreError};
use plinth_types::{Tag, Version};
use tokio::time::Instant;

use self::census::{Census, Moves};
use self::old_table::OldTable;
use crate::faults;
use crate::format::history::archive::EarlyExpiry;
use crate::format::history::{KeptGarbage, ReferredFiles, referred_files};
use crate::format::large_values::ValueStore;
use crate::format::tables;
use crate::format::value_files::FileLimits;
use crate::shard::pins::PinFence;
use crate::shard::stream::Stream;

/// The files that one write removes. Flushes wait behind it.
const REMOVED_FILES: usize = 8;
/// A file is rewritten once it has had garbage for this long, so that deleted secrets leave the
/// disk. This moves each live value at most once in that time.
const GARBAGE_LIFETIME: Duration = Duration::from_hours(24);

/// Measures the bytes that moves may take at this moment. Other storages may share the disk.
pub type Room = Box<dyn Fn() -> u64 + Send + Sync>;

/// The space that a round may count on.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// The free bytes above the disk's reserve.
    pub spare_bytes: u64,
    /// All free bytes, including the reserve.
    pub free_bytes: u64,
    /// True if so little is free that commits are refused, or would not resume after a refusal.
    pub is_short: bool,
    /// The bytes that the history may take.
    pub history_bytes: u64,
    /// The garbage that held history may keep, or 0 without a hold.
    pub hold_bytes: u64,
}

/// The result of a round.
#[derive(Debug, Default)]
pub struct Round {
    /// The writers and names of the segments that keep too many files on disk.
    pub expiring: BTreeMap<(Tag, Version), EarlyExpiry>,
    /// The garbage that counts towards that.
    pub kept: KeptGarbage,
    /// The bytes of the files that no current row needs, as of the last census.
    pub garbage_bytes: u64,
    /// The part of `garbage_bytes` in files that the history refers to.
    pub referred_garbage_bytes: u64,
    /// True if any file has garbage, including those that take appends, or if the old table may.
    pub has_garbage: bool,
    /// True while a file is overdue for its rewriting and removal, and no history keeps it.
    /// Also true until a requested pass over the old table has ended.
    pub has_overdue_files: bool,
    /// A current value that the last census has found missing or corrupt.
    pub damage: Option<StoreError>,
    /// The time that it took to search the history.
    pub search_time: Duration,
    /// True if another round would do nothing until a row is written, the disk fills up, or a
    /// pause of the old table ends.
    pub is_finished: bool,
}

/// Files that one census has found without stubs.
struct Emptied {
    files: BTreeSet<u32>,
    stage: Stage,
}

enum Stage {
    Found,
    /// Requests may hold stubs that they fetched before the census.
    Fenced(Vec<PinFence>),
    /// Only changes up to each tag's version refer to the files. The time is that of those versions.
    Waiting(BTreeMap<Tag, Version>, Instant),
}

/// The state of the search. A restart begins it again.
pub struct Reclaimer {
    store: Arc<ValueStore>,
    runtime: Runtime,
    room: Room,
    old_table: OldTable,
    census: Census,
    counted_at: Instant,
    emptied: Vec<Emptied>,
    /// For each file with garbage, the time from which it is *overdue*: rewritten at any cost.
    deadlines: BTreeMap<u32, Instant>,
    /// True if a census must follow at once, and make all files with garbage overdue.
    must_defragment: bool,
}

impl Reclaimer {
    /// Creates a reclaimer that knows nothing of the files yet.
    #[must_use]
    pub fn new(store: Arc<ValueStore>, runtime: Runtime) -> Reclaimer {
        let census = Census::default();
        Reclaimer {
            old_table: OldTable::new(Arc::clone(&store), runtime.clone()),
            store,
            runtime,
            room: Box::new(|| u64::MAX),
            census,
            counted_at: Instant::now(),
            emptied: Vec::new(),
            deadlines: BTreeMap::new(),
            must_defragment: false,
        }
    }

    /// Keeps all moves within `room`.
    #[must_use]
    pub fn with_room(self, room: Room) -> Reclaimer {
        Reclaimer { room, ..self }
    }

    /// Makes all files overdue in which the next round finds garbage, and the old table too.
    pub fn defragment(&mut self) {
        self.old_table.defragment();
        self.must_defragment = true;
    }

    /// Returns the emptied files that nothing in memory needs any more. Reads that would need them are refused from now on.
    /// `streams` must be all of the store's. A transaction that lasts longer than `delay` may fail.
    pub fn release(&mut self, streams: &mut [&mut Stream], delay: Duration) -> BTreeSet<u32> {
        self.old_table.release(streams, delay);

        let now = Instant::now();
        let mut released = BTreeSet::new();
        for Emptied { files, stage } in &mut self.emptied {
            if matches!(stage, Stage::Found) {
                *stage = Stage::Fenced(streams.iter_mut().map(|it| it.fence_pins()).collect());
            }
            if let Stage::Fenced(fences) = stage {
                streams.iter_mut().for_each(|stream| stream.prune_pins());
                if fences.iter().all(PinFence::is_passed) {
                    let applied = streams.iter().map(|stream| (stream.tag(), stream.version()));
                    *stage = Stage::Waiting(applied.collect(), now);
                }
            }
            if let Stage::Waiting(applied, since) = stage
                && *since + delay <= now
            {
                // On a quiet cluster, the window keeps its versions indefinitely.
                for stream in streams.iter_mut() {
                    let applied = applied.get(&stream.tag()).copied().unwrap_or_default();
                    stream.refuse_reads_below(applied.min(stream.durable().version));
                }
                released.extend(files.iter().copied());
            }
        }

        // The changes that await a flush have no file entries yet.
        if !released.is_empty() {
            for stream in streams {
                for file in stream.window().replaced_files(stream.durable().version) {
                    released.remove(&file);
                }
            }
        }
        released
    }

    /// Removes the files from the latest [`Reclaimer::release`] that no history refers to. Then takes a census if one is
    /// due, which also moves the values out of the files that have the most garbage.
    ///
    /// # Errors
    /// A write fails, or the disk is full. If a stub or a file entry cannot be read, the error is [`StoreError::Corrupt`].
    pub async fn run(
        &mut self,
        released: BTreeSet<u32>,
        space: Space,
    ) -> Result<Round, StoreError> {
        let limits = self.store.files().limits();

        let began = Instant::now();
        let store = Arc::clone(&self.store);
        let referred = self.runtime.unblock(move || referred_files(&*store)).await;
        let mut referred = referred.map_err(tables::unreadable)?;
        let search_time = began.elapsed();
        faults::on_referred_files(&self.runtime, &mut referred);
        let has_removed = self.remove(released, &referred).await?;

        // A removal may have ended the shortage, and another loan would keep commits refused.
        let budget =
            if has_removed && space.is_short { 0 } else { self.move_budget(space, &referred) };
        let sources = self.census.sources(&referred, limits, budget, space);
        if self.must_defragment || self.is_census_due(&sources, limits, space) {
            let turns = self.census.turns(&sources, limits, space);
            self.take_turns(turns).await?;
        }

        self.old_table.run(space).await?;

        let now = Instant::now();
        let overdue = self.deadlines.iter().filter(|(_, deadline)| **deadline <= now);
        let overdue: BTreeSet<u32> = overdue.map(|(file, _)| *file).collect();
        let has_overdue_files = overdue.iter().any(|file| !referred.contains_key(file));
        self.census.set_overdue(overdue);

        for file in self.census.take_files_to_seal(limits, space) {
            self.store.files().seal(file);
        }

        let (expiring, kept) = self.census.expiring(&referred, limits, space);
        Ok(Round {
            expiring,
            kept,
            garbage_bytes: self.census.garbage_where(|_| true),
            referred_garbage_bytes: self.census.garbage_where(|file| referred.contains_key(&file)),
            has_garbage: !self.deadlines.is_empty() || !self.old_table.is_finished(),
            has_overdue_files: has_overdue_files || self.old_table.is_overdue(),
            damage: self.census.damage(),
            search_time,
            is_finished: self.emptied.is_empty()
                && self.old_table.is_idle(space)
                && referred.is_empty()
                && self.census.sources(&referred, limits, u64::MAX, space).is_empty(),
        })
    }

    /// Returns true if it has removed a file.
    async fn remove(
        &mut self,
        mut files: BTreeSet<u32>,
        referred: &ReferredFiles,
    ) -> Result<bool, StoreError> {
        files.retain(|file| !referred.contains_key(file));
        if files.is_empty() {
            return Ok(false);
        }

        // The store first syncs the writes that have ended the references.
        for group in Vec::from_iter(&files).chunks(REMOVED_FILES) {
            let mut batch = Batch::new();
            for &&file in group {
                batch.remove_file(file);
            }
            self.store.rows().write(batch, Durability::Synced).await?;
        }
        self.runtime.mark("storage.removes_value_file");

        // If the store could not unlink a file, the next census finds it again.
        self.census.forget(&files);
        self.deadlines.retain(|file, _| !files.contains(file));
        for emptied in &mut self.emptied {
            emptied.files.retain(|file| !files.contains(file));
        }
        self.emptied.retain(|emptied| !emptied.files.is_empty());
        Ok(true)
    }

    /// Returns the bytes that may be moved now. A disk that is short of space lends most of its
    /// reserve, once the previous loan has returned.
    fn move_budget(&self, space: Space, referred: &ReferredFiles) -> u64 {
        // The history's files are not awaited, because it yields them when the reserve is touched.
        let mut emptied = self.emptied.iter().flat_map(|emptied| &emptied.files);
        if space.is_short && emptied.all(|file| referred.contains_key(file)) {
            return (space.free_bytes / 4 * 3).min((self.room)());
        }
        space.spare_bytes / 2
    }

    fn is_census_due(&self, sources: &BTreeSet<u32>, limits: FileLimits, space: Space) -> bool {
        let written = self.store.files().written_bytes();
        if written.is_none() && sources.is_empty() {
            return false;
        }

        // A census costs little if it can free a good part of what it scans.
        let gain = written.unwrap_or(0) + self.census.garbage_in(sources);
        if gain >= (self.census.covered_bytes() / 4).max(limits.file_bytes.into()) {
            return true;
        }

        // Deletions write next to nothing, so only time makes their garbage known.
        self.counted_at.elapsed() >= self.census.pause(sources, limits, space)
    }

    /// Takes a census for each turn, until the room runs out.
    async fn take_turns(&mut self, turns: Vec<BTreeSet<u32>>) -> Result<(), StoreError> {
        for (index, sources) in turns.into_iter().enumerate() {
            let previous = self.take_census(&sources).await?;
            if index > 0 {
                self.census.keep_failures_of(&previous);
            }
            if self.census.is_out_of_room() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the census that it has replaced.
    async fn take_census(&mut self, sources: &BTreeSet<u32>) -> Result<Census, StoreError> {
        let remaining_bytes = self.census.live_bytes_in(sources);
        let moves = Moves { sources, remaining_bytes, room: &self.room };
        let census = Census::take(&self.store, &self.runtime, moves).await;
        self.counted_at = Instant::now();
        let files = self.store.files();
        let census = census.inspect_err(|_| files.note_write())?;
        let previous = std::mem::replace(&mut self.census, census);

        let lifetime = if self.must_defragment { Duration::ZERO } else { GARBAGE_LIFETIME };
        let latest = self.counted_at + lifetime;
        let deadline =
            |file: u32| self.deadlines.get(&file).map_or(latest, |known| latest.min(*known));
        let deadlines =
            self.census.files_with_garbage().map(|file| (file, deadline(file))).collect();
        self.deadlines = deadlines;
        self.must_defragment = false;

        let mut emptied = self.census.files_without_stubs();
        emptied.retain(|file| self.emptied.iter().all(|known| !known.files.contains(file)));
        files.set_emptied(&emptied);
        if !emptied.is_empty() {
            self.emptied.push(Emptied { files: emptied, stage: Stage::Found });
        }
        Ok(previous)
    }
}
