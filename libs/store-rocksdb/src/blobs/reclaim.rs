//! Frees the space of deleted values in the table that has blob files.
//!
//! A flush writes large values to a blob file, and references to them to a table file. Compactions rewrite only the table
//! files, here called the *index*. Each round of the [compactor](crate::compaction) may take two measures:
//!
//! 1. **Compact the index**, if at least its size or half of all values are thought to be garbage. RocksDB learns that a
//!    value is garbage only when a compaction drops its reference.
//!    It then removes the blob files that have no live value.
//! 2. **Relocate** the live values of the oldest blob files, if garbage exceeds a third of all blob bytes. RocksDB cannot
//!    select files other than by age. A pass over all files therefore writes at most twice the bytes that it frees, though
//!    a single step may free none.

use std::sync::atomic::Ordering::Relaxed;

use rocksdb::properties::{LIVE_SST_FILES_SIZE, SSTABLES};

use super::Blobs;
use crate::engine::Engine;
use crate::ffi;

/// Garbage may reach this fraction of the live bytes.
const LIVE_FRACTION: u64 = 2;
/// The tolerated garbage is divided by this while the disk is short of space.
const SHORTAGE_FACTOR: u64 = 4;
/// One put in this many is assumed to have replaced a value.
const PUTS_PER_OVERWRITE: u64 = 8;
/// A step has a read-ahead buffer for each of its files.
const FILES_PER_STEP: usize = 1_024;
/// The compactor's other work waits for at most this many steps.
const STEPS_PER_ROUND: usize = 16;
const LAST_LEVEL: i32 = 6;

/// How an attempt to free space has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    Complete,
    Partial,
    Failed,
}

#[derive(Clone, Copy, Debug)]
struct BlobFile {
    values: u64,
    bytes: u64,
    garbage: u64,
}

/// A table's files at one moment.
struct Layout {
    unit: u64,
    index_bytes: u64,
    /// Oldest first.
    files: Vec<BlobFile>,
}

impl Blobs {
    /// Frees space if that is worth its cost. The table must just have been flushed.
    ///
    /// `goes_on` is asked before each step. For `errors_before`, see
    /// [`DeletedRange::compact`](crate::deleted_ranges::DeletedRange::compact).
    pub(crate) fn reclaim(
        &self,
        engine: &Engine,
        errors_before: u64,
        goes_on: impl Fn() -> bool,
    ) -> Progress {
        let Ok(family) = engine.table(self.table) else { return Progress::Complete };
        if engine.damage().affects(self.table) {
            return Progress::Failed;
        }
        let has_failed = || engine.background_errors() != errors_before;
        let factor = if engine.is_short_of_space() { SHORTAGE_FACTOR } else { 1 };

        let (layout, reported) = (self.layout(engine), self.reported());
        let unknown = if self.is_restarted.load(Relaxed) { layout.sum(BlobFile::live) } else { 0 };
        let suspected = reported.max(unknown);
        // The last values of a table must leave the disk too, however small they are.
        let is_mostly_garbage = suspected > layout.sum(BlobFile::live) / 2;
        if is_mostly_garbage
            || suspected.max(self.estimate(engine, &layout)) >= layout.minimum_gain() / factor
        {
            engine.db().compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
            if has_failed() {
                return Progress::Failed;
            }
            self.reported.fetch_sub(reported, Relaxed);
        }
        self.is_restarted.store(false, Relaxed);

        // Once begun, relocation continues to half the limit, so that it is not due again at once.
        let mut layout = self.layout(engine);
        let limit = layout.waste_limit() / factor;
        if layout.waste() <= limit {
            return Progress::Complete;
        }
        for _ in (0..STEPS_PER_ROUND).take_while(|_| goes_on()) {
            // The old files stay until the step ends. Half of the free space is left to writes.
            let count = layout.next_step(limit / 2, engine.spare_bytes() / 2);
            if count == 0 {
                return Progress::Complete;
            }
            // RocksDB rounds the number of files down.
            let fraction = (count as f64 + 0.5) / layout.files.len() as f64;
            ffi::relocate_blobs(engine.db(), family, fraction.min(1.0));
            if has_failed() {
                return Progress::Failed;
            }
            layout = self.layout(engine);
        }
        Progress::Partial
    }

    /// Estimates the garbage that nobody has reported, from the changes that have not reached the last level.
    fn estimate(&self, engine: &Engine, layout: &Layout) -> u64 {
        let mut index = engine.db().live_files().unwrap_or_default();
        index.retain(|file| file.column_family_name == self.table);

        // The table files of earlier releases contain the values themselves.
        let inline = index.iter().filter_map(|it| (it.size as u64).checked_div(it.num_entries));
        let in_blobs = layout.sum(|it| it.bytes).checked_div(layout.sum(|it| it.values));
        let value_bytes = inline.chain(in_blobs).max().unwrap_or(0);

        let changes = index.iter().filter(|file| file.level < LAST_LEVEL).map(|file| {
            let puts = file.num_entries.saturating_sub(file.num_deletions);
            file.num_deletions * PUTS_PER_OVERWRITE + puts
        });
        changes.sum::<u64>().saturating_mul(value_bytes) / PUTS_PER_OVERWRITE
    }

    fn layout(&self, engine: &Engine) -> Layout {
        // Only this listing has the garbage of each blob file.
        let family = engine.db().cf_handle(self.table);
        let listing = family.and_then(|it| engine.db().property_value_cf(it, SSTABLES).ok()?);
        let files = listing.unwrap_or_default().lines().filter_map(BlobFile::parse).collect();
        let index_bytes = engine.property(self.table, LIVE_SST_FILES_SIZE);
        Layout { unit: self.unit, index_bytes, files }
    }
}

impl BlobFile {
    fn parse(line: &str) -> Option<BlobFile> {
        let field = |name| line.split_once(name)?.1.split(' ').next()?.parse().ok();
        Some(BlobFile {
            values: field(" total_blob_count: ")?,
            bytes: field(" total_blob_bytes: ")?,
            garbage: field(" garbage_blob_bytes: ")?,
        })
    }

    fn live(&self) -> u64 {
        self.bytes.saturating_sub(self.garbage)
    }
}

impl Layout {
    fn sum(&self, figure: impl Fn(&BlobFile) -> u64) -> u64 {
        self.files.iter().map(figure).sum()
    }

    /// Returns the least garbage that is worth a compaction of the whole index.
    fn minimum_gain(&self) -> u64 {
        // An index that is most of the table holds an earlier release's values. Its compaction moves them to blob files,
        // so this cost arises only once.
        let total = self.index_bytes + self.sum(|file| file.bytes);
        self.index_bytes.min(total / 8).max(self.unit / 4)
    }

    /// Each file also counts as a little garbage. Occasional writes would otherwise leave ever more tiny files.
    fn waste_of(&self, file: &BlobFile) -> u64 {
        file.garbage + self.unit / 256
    }

    fn waste(&self) -> u64 {
        self.sum(|file| self.waste_of(file))
    }

    fn waste_limit(&self) -> u64 {
        self.minimum_gain().max(self.sum(BlobFile::live) / LIVE_FRACTION)
    }

    /// Returns the number of oldest files to relocate, in order to reduce the waste to `goal` within `space` bytes.
    fn next_step(&self, goal: u64, space: u64) -> usize {
        // Each step rewrites the index, so it moves several times as much.
        let budget = (16 * self.unit).max(8 * self.index_bytes).min(space);
        let (mut waste, mut moved) = (self.waste(), 0);
        let is_taken = |file: &&BlobFile| {
            let is_needed = waste > goal;
            waste -= self.waste_of(file);
            moved += file.live();
            is_needed && moved <= budget
        };
        self.files.iter().take(FILES_PER_STEP).take_while(is_taken).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn layout(count: usize, bytes: u64, garbage: u64) -> Layout {
        let files = vec![BlobFile { values: 1, bytes, garbage }; count];
        Layout { unit: 16 * MIB, index_bytes: MIB, files }
    }

    #[test]
    fn relocation_is_due_above_a_third_and_a_few_megabytes_or_for_many_tiny_files() {
        let is_due = |layout: Layout| layout.waste() > layout.waste_limit();
        assert!(!is_due(layout(100, 16 * MIB, 5 * MIB)));
        assert!(is_due(layout(100, 16 * MIB, 6 * MIB)));
        assert!(!is_due(layout(1, 3 * MIB, 2 * MIB)));
        assert_eq!([50, 100].map(|count| is_due(layout(count, 4_000, 0))), [false, true]);
    }

    #[test]
    fn a_step_ends_at_its_budget_the_free_space_or_the_goal() {
        let layout = layout(100, 16 * MIB, 8 * MIB);
        assert_eq!(layout.next_step(0, u64::MAX), 32);
        assert_eq!([20 * MIB, MIB].map(|space| layout.next_step(0, space)), [2, 0]);
        assert_eq!(layout.next_step(layout.waste() - 20 * MIB, u64::MAX), 3);
    }
}
