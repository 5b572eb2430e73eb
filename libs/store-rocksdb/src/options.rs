//! RocksDB's options, and the limits that they follow from.

use std::path::Path;
use std::sync::Arc;
use std::thread;

use plinth_store::Table;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, DB, DBCompressionType, DBRecoveryMode, LogLevel,
    Options,
};
use rustix::process::{Resource, getrlimit};

use crate::blobs::Blobs;
use crate::engine::file_sizes;
use crate::ingestion::Ingester;
use crate::memory::{Memory, Share};
use crate::range_cache::RangeCache;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// Enough for 2 TB in table files of 64 MiB.
const MOST_OPEN_FILES: i32 = 32_768;

/// Limits that all stores of a [`RocksDisk`](crate::RocksDisk) keep to.
#[derive(Clone, Debug)]
pub struct RocksOptions {
    /// Bytes of rows and blocks that all stores together cache.
    pub cache: usize,
    /// Bytes of a table's newest rows that are kept in memory before they are written out.
    pub write_buffer: usize,
    /// Bytes of write-ahead log that a store keeps at most, and so has to read when it is opened.
    pub log_limit: u64,
    /// Table files and blob files that one store keeps open.
    pub open_files: i32,
    /// Bytes of a journal's segment.
    pub segment_size: u32,
    /// The table that most reads are for. Its rows are cached in key order, and are read after a store is opened if
    /// most of them fit. Of the other tables, only blocks are cached. A large synced batch with nothing but ascending
    /// puts into this table is written directly as a table file.
    pub warm_table: Option<Table>,
    /// The table for large values. Those of 1 KiB or more are kept in blob files, which ordinary compactions do not rewrite.
    pub blob_table: Option<Table>,
    /// Divides the waiting times of background work, such as the minute before space is freed. Above 1 only in tests.
    pub speed_up: u32,
}

impl Default for RocksOptions {
    fn default() -> Self {
        RocksOptions {
            cache: 32 * MIB,
            write_buffer: 16 * MIB,
            log_limit: 64 * MIB as u64,
            open_files: 256,
            segment_size: 16 * MIB as u32,
            warm_table: None,
            blob_table: None,
            speed_up: 1,
        }
    }
}

impl RocksOptions {
    /// Returns the limits for an engine that may use about `bytes` of memory.
    #[must_use]
    pub fn with_memory(bytes: usize) -> RocksOptions {
        let least = RocksOptions::default();
        // Table files stay open, because opening one costs several reads. Half of the descriptors are left for sockets.
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let open_files = i32::try_from(descriptors / 2).unwrap_or(i32::MAX);
        RocksOptions {
            cache: bytes.saturating_sub(3 * least.write_buffer).max(24 * MIB),
            open_files: open_files.clamp(least.open_files, MOST_OPEN_FILES),
            ..least
        }
    }
}

/// The limits and what stores share.
pub(crate) struct Tuning {
    options: RocksOptions,
    memory: Arc<Memory>,
}

impl Tuning {
    pub(crate) fn new(options: RocksOptions) -> Self {
        Tuning { memory: Memory::new(options.cache), options }
    }

    /// The maximum bytes that must stay free after a write: what RocksDB may be writing out at the time.
    pub(crate) fn reserve(&self) -> u64 {
        2 * self.options.write_buffer as u64
    }

    /// Creates the range cache of a store, if that has the table for it.
    pub(crate) fn range_cache(&self, db: &DB, tables: &[Table]) -> Option<RangeCache> {
        let table = self.options.warm_table.filter(|table| tables.contains(table))?;
        Some(RangeCache::new(table, Share::new(&self.memory, file_sizes(db, tables, table))))
    }

    /// Returns the state of a store's blob files, if it has the table for them.
    pub(crate) fn blobs(&self, tables: &[Table]) -> Option<Blobs> {
        let table = self.options.blob_table.filter(|table| tables.contains(table))?;
        Some(Blobs::new(table, self.options.write_buffer as u64))
    }

    /// Returns the ingester of a store, if that has the table for it.
    pub(crate) fn ingester(&self, directory: &Path, tables: &[Table]) -> Option<Ingester> {
        let table = self.options.warm_table.filter(|table| tables.contains(table))?;
        Some(Ingester::open(directory, table, self.family(table), self.options.write_buffer / 4))
    }

    /// Returns the number of data files that a store keeps open, beside RocksDB's own.
    pub(crate) fn open_data_files(&self) -> usize {
        self.options.open_files.unsigned_abs() as usize / 4
    }

    pub(crate) fn speed_up(&self) -> u32 {
        self.options.speed_up.max(1)
    }

    pub(crate) fn segment_size(&self) -> u32 {
        self.options.segment_size
    }

    /// Returns the options that apply to a whole store.
    pub(crate) fn database(&self) -> Result<Options, rocksdb::Error> {
        let RocksOptions { write_buffer, log_limit, open_files, .. } = self.options;

        // The bindings have no setters for these.
        let mut options = Options::default().get_options_from_string(concat!(
            // Replayed rows stay in memory, so that a store opens on a full disk.
            "avoid_flush_during_recovery=true;",
            // A failed write stops the store instead of being retried. This does not apply to a full disk.
            "max_bgerror_resume_count=0;",
            // A file's writer waits for its previous `SYNC_BYTES`, so it cannot run ahead of the disk.
            "strict_bytes_per_sync=true;",
            // Each new write-ahead log would take more than a write buffer of space at once, which
            // `check_room` does not keep free. On ext4, even a failed attempt keeps what it got.
            "allow_fallocate=false;",
        ))?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);

        // After a power cut, replay stops at the first incomplete record, so all tables are as they were at one moment.
        // The module `mark` detects whether a synced write was lost.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        options.set_paranoid_checks(true);
        // Report a write-ahead log that is missing, or shorter than when it was closed.
        options.set_track_and_verify_wals_in_manifest(true);

        // Only one thread writes to a store.
        options.set_allow_concurrent_memtable_write(false);
        options.set_enable_write_thread_adaptive_yield(false);

        // A file that is synced only when it is complete holds up every other sync on the disk, including the commit log's.
        options.set_bytes_per_sync(SYNC_BYTES);
        options.set_wal_bytes_per_sync(SYNC_BYTES);
        // Otherwise a reader removes the obsolete files that its scan was the last to use.
        options.set_avoid_unnecessary_blocking_io(true);

        // A quarter of the jobs are flushes. Two compactions are the minimum, so that a long one leaves a thread for level 0.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        options.set_max_background_jobs(cores.clamp(3, 8) as i32);

        options.set_max_total_wal_size(log_limit);
        options.set_db_write_buffer_size(2 * write_buffer);
        options.set_max_open_files(open_files);
        options.set_max_manifest_file_size(4 * MIB);

        // An idle store does no periodic work.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);

        // RocksDB's own file LOG explains write stalls and failed compactions.
        options.set_log_level(LogLevel::Warn);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(MIB);
        Ok(options)
    }

    /// Returns the options of a table's column family.
    pub(crate) fn family(&self, table: Table) -> Options {
        let write_buffer = self.options.write_buffer;
        let mut options = Options::default();
        options.set_block_based_table_factory(&self.table_files());

        options.set_write_buffer_size(write_buffer);
        options.set_max_write_buffer_number(2);
        options.set_arena_block_size(256 * KIB);
        // Most lookups are for keys that were not written lately. The filter saves them the search of the memtable.
        options.set_memtable_prefix_bloom_ratio(0.02);
        options.set_memtable_whole_key_filtering(true);

        // When compactions fall too far behind, writes stop without being slowed down first. Each of the writer's
        // attempts would count against the rate that a slowdown allows.
        options.set_level_zero_slowdown_writes_trigger(32);
        options.set_level_zero_stop_writes_trigger(32);
        options.set_soft_pending_compaction_bytes_limit(COMPACTION_STOP);
        options.set_hard_pending_compaction_bytes_limit(COMPACTION_STOP);

        // Level sizes follow from the last level, which bounds dead rows to about a tenth of the data at any size.
        options.set_level_compaction_dynamic_level_bytes(true);
        // Each compaction of level 0 rewrites the whole next level, so twice the default halves that work. The range
        // cache spares most reads the additional files.
        options.set_level_zero_file_num_compaction_trigger(LEVEL_0_FILES.into());
        // The next level is as large as level 0, so that this compaction rewrites no more than it adds.
        options.set_max_bytes_for_level_base(u64::from(LEVEL_0_FILES) * write_buffer as u64);

        // The newest levels are rewritten soon, so compressing them would be wasted work.
        let mut compression = [DBCompressionType::Lz4; 7];
        compression[..2].fill(DBCompressionType::None);
        options.set_compression_per_level(&compression);
        // The default depends on the libraries that RocksDB was compiled with, and every build must read every store.
        options.set_compression_type(DBCompressionType::Lz4);

        if self.options.blob_table == Some(table) {
            self.add_blob_files(&mut options);
            return options;
        }

        // A table file is compacted soon if half of it is deletions, or if many of them lie close together.
        let deletions =
            if self.options.warm_table == Some(table) { MANY_DELETIONS } else { DELETIONS };
        options.add_compact_on_deletion_collector_factory(2 * deletions, deletions, 0.5);
        options
    }

    /// RocksDB's own collection of garbage stays off, because it moves old values in every compaction. See `blobs`.
    fn add_blob_files(&self, options: &mut Options) {
        let write_buffer = self.options.write_buffer as u64;
        options.set_enable_blob_files(true);
        options.set_min_blob_size(KIB as u64);
        options.set_blob_file_size(2 * write_buffer);
        options.set_blob_compression_type(DBCompressionType::Lz4);
        options.set_blob_compaction_readahead_size(64 * KIB as u64);
        // Values enter the cache with the lowest priority, so they do not displace indexes and filters.
        options.set_blob_cache(&self.memory.block_cache());

        // The files of level 0 hold only references, so the next level must be small too.
        options.set_max_bytes_for_level_base(write_buffer);
        options.set_target_file_size_base(write_buffer / 2);
        // When values are replaced, half of every new file is deletions. That is no reason to compact it.
        options.add_compact_on_deletion_collector_factory(2 * MANY_DELETIONS, MANY_DELETIONS, 0.0);
    }

    fn table_files(&self) -> BlockBasedOptions {
        let mut options = BlockBasedOptions::default();
        options.set_block_cache(&self.memory.block_cache());
        options.set_block_size(4 * KIB);
        options.set_bloom_filter(10.0, false);

        // Indexes and filters are split into blocks. Whole ones grow with their file until the cache cannot hold them,
        // and then every lookup reads megabytes. Only their small top levels stay in memory.
        options.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        options.set_partition_filters(true);
        options.set_metadata_block_size(4 * KIB);
        options.set_cache_index_and_filter_blocks(true);
        options.set_cache_index_and_filter_blocks_with_high_priority(true);
        options.set_pin_top_level_index_and_filter(true);
        options.set_pin_l0_filter_and_index_blocks_in_cache(true);
        options
    }
}

/// A file is handed to the disk in pieces of this size while it is written.
const SYNC_BYTES: u64 = MIB as u64;
/// The files at which level 0 is compacted.
const LEVEL_0_FILES: u8 = 8;
/// A table file is compacted if it has this many deletions among twice as many entries.
const DELETIONS: usize = 1_000;
/// The number of deletions that triggers this compaction in the tables where the compactor handles fewer itself: see
/// `deleted_runs` and `blobs`.
const MANY_DELETIONS: usize = 100_000;
/// Bytes that wait to be compacted at which writes stop.
const COMPACTION_STOP: usize = 64 << 30;
