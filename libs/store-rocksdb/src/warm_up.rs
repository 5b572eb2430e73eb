//! Fills the range cache after a store is opened.
//!
//! A cold cache otherwise fills by one random read per request, each on another thread, which takes minutes. A sequential
//! scan takes a second or two. It is skipped if the table's files are over twice the capacity, because the first keys are
//! no more likely to be read than any others.
//!
//! An empty table is scanned too: the cache then follows its writes from the start.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use plinth_store::{Direction, ScanLimit};
use rocksdb::ReadOptions;

use crate::engine::Engine;
use crate::range_cache::{RangeCache, successor};
use crate::reader;

/// The scan waits this long, so that it does not slow down the recovery that follows a start.
const DELAY: Duration = Duration::from_secs(1);
/// One step of the scan. It must fit between two writes.
const STEP: ScanLimit = ScanLimit { rows: 4_096, bytes: 256 << 10 };
/// A step that overlaps so many writes is left out. One across many deleted rows might never fit.
const ATTEMPTS: usize = 4;
/// How often the scan looks whether a write has ended.
const POLL: Duration = Duration::from_millis(5);

/// The scanning thread. Dropping this stops it.
pub(crate) struct WarmUp {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl WarmUp {
    /// Starts the scan if it is worthwhile. A failure only leaves the cache cold.
    pub(crate) fn start(engine: &Arc<Engine>) -> Option<WarmUp> {
        let cache = engine.ranges.as_ref()?;
        if engine.file_sizes(cache.table()).cached > 2 * cache.capacity() as u64 {
            return None;
        }
        let (engine, is_stopped) = (Arc::clone(engine), Arc::new(AtomicBool::new(false)));
        let stop = Arc::clone(&is_stopped);
        let thread = thread::Builder::new().name("store-warm-up".to_owned()).spawn(move || {
            thread::park_timeout(DELAY);
            engine.ranges.iter().for_each(|cache| fill(&engine, cache, &stop));
        });
        Some(WarmUp { is_stopped, thread: Some(thread.ok()?) })
    }
}

fn fill(engine: &Engine, cache: &RangeCache, is_stopped: &AtomicBool) {
    let Ok(family) = engine.table(cache.table()) else { return };
    let (mut from, mut attempts) = (Vec::new(), 0);
    while !cache.is_full() && !is_stopped.load(Ordering::Relaxed) {
        let (ticket, range) = (cache.ticket(), (&from[..], None));
        if !cache.is_current(ticket) {
            thread::park_timeout(POLL);
            continue;
        }
        let options = reader::bulk(ReadOptions::default());
        let scanned = reader::scan(engine.db(), family, options, range, Direction::Forward, STEP);
        let Ok(scanned) = scanned else { return };
        attempts += 1;
        if !cache.offer(ticket, range, Direction::Forward, &scanned) && attempts < ATTEMPTS {
            continue;
        }
        let Some((last, _)) = scanned.rows.last().filter(|_| scanned.is_cut) else { return };
        (from, attempts) = (successor(last), 0);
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
