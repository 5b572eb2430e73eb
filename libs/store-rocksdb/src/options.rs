//! How RocksDB is set up.
//!
//! The options are given as the text of an options file, RocksDB's own format: the bindings for the release that
//! Debian has can't set them all. The file lies in a directory of the store, and is written anew where it says
//! anything else.

use std::path::Path;
use std::sync::Arc;

use plinth_store::{StoreError, Table};
use rocksdb::{ColumnFamilyDescriptor, DB, DEFAULT_COLUMN_FAMILY_NAME, Env, Options};
use rustix::process::{Resource, getrlimit};

use crate::engine::{classify, file_sizes};
use crate::files;
use crate::memory::{Memory, Share};
use crate::range_cache::RangeCache;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// Enough for 2 TB in table files of 64 MiB.
const MOST_OPEN_FILES: i32 = 32_768;
/// The directory of the options file, and its name, below the store's directory.
const DIRECTORY: &str = "plinth-options";
const FILE: &str = "OPTIONS-000001";

/// Limits that all stores of a [`RocksDisk`](crate::RocksDisk) keep to.
#[derive(Clone, Debug)]
pub struct RocksOptions {
    /// Bytes of rows and blocks that all stores together cache.
    pub cache: usize,
    /// Bytes of a table's newest rows that are kept in memory before they are written out.
    pub write_buffer: usize,
    /// Bytes of write-ahead log that a store keeps at most, and so has to read when it is opened.
    pub log_limit: u64,
    /// Files that one store keeps open.
    pub open_files: i32,
    /// Bytes of a journal's segment.
    pub segment_size: u32,
    /// The table that most reads are for. Its rows are cached in key order, and are read after a store is opened if
    /// most of them fit. Of the other tables, only blocks are cached.
    pub warm_table: Option<Table>,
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
    /// If the cache could not be created, opening a store reports the error.
    memory: Result<Arc<Memory>, rocksdb::Error>,
}

impl Tuning {
    pub(crate) fn new(options: RocksOptions) -> Self {
        Tuning { memory: Memory::new(options.cache), options }
    }

    /// Bytes that must be free for a write: what RocksDB may be writing out at the time.
    pub(crate) fn reserve(&self) -> u64 {
        2 * self.options.write_buffer as u64
    }

    /// Creates the range cache of a store, if that has the table for it.
    pub(crate) fn range_cache(&self, db: &DB, tables: &[Table]) -> Option<RangeCache> {
        let table = self.options.warm_table.filter(|table| tables.contains(table))?;
        Some(RangeCache::new(
            table,
            Share::new(self.memory.as_ref().ok()?, file_sizes(db, tables, table)),
        ))
    }

    pub(crate) fn segment_size(&self) -> u32 {
        self.options.segment_size
    }

    /// The options of the store in a directory, and those of each of its tables.
    ///
    /// # Errors
    /// The file can't be written, or RocksDB does not know an option, which another release of it may not.
    pub(crate) fn rocksdb(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> Result<(Options, Vec<ColumnFamilyDescriptor>), StoreError> {
        let (own, text) = (directory.join(DIRECTORY), self.text(tables));
        if files::read(&own.join(FILE))?.as_deref() != Some(text.as_bytes()) {
            files::create_directory(&own)?;
            files::replace(&own.join(FILE), text.as_bytes())?;
        }
        let failed = |error| classify(&own.display().to_string(), error);
        let env = Env::new().map_err(failed)?;
        let cache = self.memory.clone().map_err(failed)?.block_cache();
        let (mut options, families) =
            Options::load_latest(&own, env, false, cache).map_err(failed)?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        Ok((options, families))
    }

    fn text(&self, tables: &[Table]) -> String {
        let mut text = format!(
            "[Version]\n  rocksdb_version=7.8.3\n  options_file_version=1.1\n[DBOptions]\n{}",
            self.database()
        );
        // RocksDB wants its own family first.
        let others = tables.iter().filter(|table| **table != DEFAULT_COLUMN_FAMILY_NAME);
        for table in [DEFAULT_COLUMN_FAMILY_NAME].iter().chain(others) {
            let (family, blocks) = (self.family(table), BLOCKS);
            text += &format!(
                "[CFOptions \"{table}\"]\n{family}[TableOptions/BlockBasedTable \"{table}\"]\n{blocks}"
            );
        }
        text
    }

    fn database(&self) -> String {
        let RocksOptions { write_buffer, log_limit, open_files, .. } = self.options;
        format!(
            "\
  # A power cut leaves the pages of the last records new, old or zero. Whatever it was, replay ends there, and
  # what is opened is the store as it was at one moment: for all tables alike, or it is refused. That something
  # synced is gone, Plinth's own mark finds out.
  wal_recovery_mode=kPointInTimeRecovery
  paranoid_checks=true
  # A log file that is missing, or shorter than when it was closed, is reported too.
  track_and_verify_wals_in_manifest=true
  # What a log brings back stays in memory: opening after a crash writes no table files, which a full disk could
  # not take.
  avoid_flush_during_recovery=true
  # A failed write is not tried again unseen: it ends the store. A full disk is another matter, and not ruled
  # by this.
  max_bgerror_resume_count=0
  # fdatasync rather than fsync.
  use_fsync=false
  max_total_wal_size={log_limit}
  # One thread writes to a store, so nothing is gained by what lets several of them share the work.
  allow_concurrent_memtable_write=false
  enable_write_thread_adaptive_yield=false
  db_write_buffer_size={}
  max_open_files={open_files}
  max_background_jobs=2
  # No periodic work on an idle store.
  stats_dump_period_sec=0
  stats_persist_period_sec=0
  skip_stats_update_on_db_open=true
  # Debian's RocksDB has its assertions: where the disk is full, its second message to its own log ends the process.
  # So it writes there when it is opened, and no more. What fails is told by Plinth.
  info_log_level=HEADER_LEVEL
  keep_log_file_num=2
  max_log_file_size={MIB}
  max_manifest_file_size={}
",
            2 * write_buffer,
            4 * MIB
        )
    }

    fn family(&self, table: Table) -> String {
        let write_buffer = self.options.write_buffer;
        let deletions =
            if self.options.warm_table == Some(table) { WARM_DELETIONS } else { DELETIONS };
        format!(
            "\
  write_buffer_size={write_buffer}
  max_write_buffer_number=2
  arena_block_size={}
  # Too far behind, writes stop until it has caught up; they are not slowed down before. The writer's attempts
  # would each count against the rate that a slowdown allows.
  level0_slowdown_writes_trigger=32
  level0_stop_writes_trigger=32
  soft_pending_compaction_bytes_limit={COMPACTION_STOP}
  hard_pending_compaction_bytes_limit={COMPACTION_STOP}
  # Level sizes follow from the last level, which bounds dead rows to about a tenth of the data at any size.
  level_compaction_dynamic_level_bytes=true
  # Each compaction of level 0 rewrites the whole next level, so twice the default halves that work. The range cache
  # spares most reads the additional files.
  level0_file_num_compaction_trigger={LEVEL_0_FILES}
  # As large as level 0, so that this compaction rewrites no more than it adds.
  max_bytes_for_level_base={}
  # Most lookups are for keys that were not written lately. The filter saves them the search of the memtable.
  memtable_prefix_bloom_size_ratio=0.02
  memtable_whole_key_filtering=true
  # No memtable_insert_with_hint_prefix_extractor: in 7.8.3 it corrupts a memtable that has deleted ranges.
  # The newest levels are rewritten soon; compressing them is wasted work.
  compression_per_level=kNoCompression:kNoCompression:kLZ4Compression:kLZ4Compression:kLZ4Compression:\
kLZ4Compression:kLZ4Compression
  # A table file of which half is deletions is compacted soon, and so is one with many of them close together.
  table_properties_collectors={{{{id=CompactOnDeletionCollector;window_size={};deletion_trigger={deletions};\
deletion_ratio=0.5;}}}}
  table_factory=BlockBasedTable
",
            256 * KIB,
            LEVEL_0_FILES * write_buffer,
            2 * deletions
        )
    }
}

/// The files at which level 0 is compacted.
const LEVEL_0_FILES: usize = 8;
/// A table file is compacted if it has this many deletions among twice as many entries.
const DELETIONS: usize = 1_000;
/// The number of deletions that triggers this compaction in the table with the range cache. The compactor finds shorter
/// runs there itself: see `deleted_runs`.
const WARM_DELETIONS: usize = 100_000;
/// Bytes that wait to be compacted at which writes stop.
const COMPACTION_STOP: usize = 64 << 30;

/// Indexes and filters are split into blocks of 4 KiB. Whole ones grow with their file until the cache cannot hold
/// them, and then every lookup reads megabytes. Only their small top levels stay in memory.
const BLOCKS: &str = "\
  block_size=4096
  filter_policy=bloomfilter:10:false
  index_type=kTwoLevelIndexSearch
  partition_filters=true
  metadata_block_size=4096
  cache_index_and_filter_blocks=true
  cache_index_and_filter_blocks_with_high_priority=true
  pin_top_level_index_and_filter=true
  pin_l0_filter_and_index_blocks_in_cache=true
  format_version=5
";
