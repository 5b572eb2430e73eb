//! Divides the memory for caches between RocksDB's block cache and the stores' range caches.
//!
//! Range caches may take all but what the block cache needs for indexes and filters, which grows with the data. The block
//! cache gets whatever they do not use, for example if most of the data is in other tables.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rocksdb::{Cache, LruCacheOptions};

/// The block cache keeps this fraction of the size of the cached table's files: about three times their indexes and
/// filters, if rows are small.
const CACHED_FRACTION: u64 = 16;
/// The block cache also keeps this fraction of the other tables' size. Their rows are large or seldom read, and it also
/// holds the values from blob files.
const OTHERS_FRACTION: u64 = 128;
/// The block cache keeps this much, or half of a smaller share, for the pinned indexes and filters of level 0.
const LEAST_BLOCK_BYTES: usize = 16 << 20;
/// Either kind of cache is entitled to at least this fraction of the memory.
const LEAST_FRACTION: usize = 8;
/// The block cache follows in steps of at most this size.
const STEP_BYTES: usize = 1 << 20;

/// The block cache has a shard for every so many bytes. A value that exceeds its shard is never cached.
const SHARD_BYTES: usize = 8 << 20;
const MOST_SHARDS: usize = 64;

/// The bytes of a store's table files and blob files.
#[derive(Clone, Copy, Default)]
pub(crate) struct FileSizes {
    /// The size of the table that has the range cache.
    pub(crate) cached: u64,
    pub(crate) others: u64,
}

/// The memory that all stores of a disk share.
pub(crate) struct Memory {
    total: usize,
    blocks: Cache,
    shares: AtomicUsize,
    /// The bytes in all range caches.
    used: AtomicUsize,
}

impl Memory {
    pub(crate) fn new(total: usize) -> Arc<Memory> {
        let mut options = LruCacheOptions::default();
        options.set_capacity(total);
        options.set_num_shard_bits((total / SHARD_BYTES).clamp(1, MOST_SHARDS).ilog2() as i32);
        let (blocks, shares, used) = (Cache::new_lru_cache_opts(&options), 0.into(), 0.into());
        Arc::new(Memory { total, blocks, shares, used })
    }

    pub(crate) fn block_cache(&self) -> Cache {
        self.blocks.clone()
    }
}

/// One range cache's part of the memory.
pub(crate) struct Share {
    memory: Arc<Memory>,
    files: FileSizes,
    /// The bytes that this share has added to [`Memory::used`].
    reported: usize,
}

impl Share {
    pub(crate) fn new(memory: &Arc<Memory>, files: FileSizes) -> Share {
        memory.shares.fetch_add(1, Ordering::Relaxed);
        Share { memory: Arc::clone(memory), files, reported: 0 }
    }

    pub(crate) fn capacity(&self) -> usize {
        let own = self.memory.total / self.memory.shares.load(Ordering::Relaxed);
        let metadata = self.files.cached / CACHED_FRACTION + self.files.others / OTHERS_FRACTION;
        let metadata = usize::try_from(metadata).unwrap_or(usize::MAX);
        let least = own / LEAST_FRACTION;
        own - metadata.max(LEAST_BLOCK_BYTES.min(own / 2)).clamp(least, own - least)
    }

    pub(crate) fn resize(&mut self, files: FileSizes) {
        self.files = files;
    }

    pub(crate) fn set_used(&mut self, bytes: usize) {
        if bytes.abs_diff(self.reported) >= STEP_BYTES.min(self.memory.total / 64) {
            self.report(bytes);
        }
    }

    fn report(&mut self, bytes: usize) {
        let Memory { total, used, .. } = &*self.memory;
        used.fetch_add(bytes, Ordering::Relaxed);
        let previous = std::mem::replace(&mut self.reported, bytes);
        let used = used.fetch_sub(previous, Ordering::Relaxed) - previous;
        // After another store has opened, the older ones exceed their shares until they next write or admit a page.
        let blocks = total.saturating_sub(used).max(total / LEAST_FRACTION);
        self.memory.block_cache().set_capacity(blocks);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.report(0);
        self.memory.shares.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn a_share_shrinks_with_more_data_and_more_stores() {
        let memory = Memory::new(256 * MIB);
        let mut share = Share::new(&memory, FileSizes::default());
        let mut capacity = |(cached, others): (u64, u64)| {
            share.resize(FileSizes { cached: cached << 20, others: others << 20 });
            share.capacity() / MIB
        };
        let sizes_mib = [(0, 0), (512, 0), (1_024, 0), (512, 4_096), (1 << 20, 0)];
        assert_eq!(sizes_mib.map(&mut capacity), [224, 224, 192, 192, 32]);
        let second = Share::new(&memory, FileSizes::default());
        assert_eq!((capacity((0, 0)), second.capacity() / MIB), (112, 112));
        drop(second);
        assert_eq!(capacity((0, 0)), 224);
    }
}
