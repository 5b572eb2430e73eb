//! Fills the block cache after a store is opened.
//!
//! A cold cache otherwise fills by one random read of 4 KiB per request, each on another thread, which takes minutes. A
//! sequential scan takes a second or two. It is skipped if most of the table would not fit, because the first keys are no
//! more likely to be read than any others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use plinth_store::Table;
use rocksdb::ReadOptions;
use rocksdb::properties::TOTAL_SST_FILES_SIZE;

use crate::engine::Engine;

/// The scan waits this long, so that it does not slow down the recovery that follows a start.
const DELAY: Duration = Duration::from_secs(1);
const READ_AHEAD: usize = 2 << 20;

/// The scanning thread. Dropping this stops it.
pub(crate) struct WarmUp {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl WarmUp {
    /// Starts the scan if it is worthwhile. A failure only leaves the cache cold.
    pub(crate) fn start(engine: &Arc<Engine>, table: Table, cache_bytes: usize) -> Option<WarmUp> {
        let size = engine
            .db()
            .property_int_value_cf(engine.table(table).ok()?, TOTAL_SST_FILES_SIZE)
            .ok()??;
        if size == 0 || size > 2 * cache_bytes as u64 {
            return None;
        }
        let (engine, is_stopped) = (Arc::clone(engine), Arc::new(AtomicBool::new(false)));
        let stop = Arc::clone(&is_stopped);
        let thread = thread::Builder::new().name("store-warm-up".to_owned()).spawn(move || {
            thread::park_timeout(DELAY);
            scan(&engine, table, cache_bytes, &stop);
        });
        Some(WarmUp { is_stopped, thread: Some(thread.ok()?) })
    }
}

fn scan(engine: &Engine, table: Table, cache_bytes: usize, is_stopped: &AtomicBool) {
    let Ok(family) = engine.table(table) else { return };
    let mut options = ReadOptions::default();
    options.set_readahead_size(READ_AHEAD);
    let (mut cursor, mut bytes) = (engine.db().raw_iterator_cf_opt(family, options), 0);
    cursor.seek_to_first();
    while bytes < cache_bytes
        && !is_stopped.load(Ordering::Relaxed)
        && let Some((key, value)) = cursor.item()
    {
        bytes += key.len() + value.len();
        cursor.next();
    }
}

impl Drop for WarmUp {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // A panic there has been reported by the hook.
            let _ = thread.join();
        }
    }
}
