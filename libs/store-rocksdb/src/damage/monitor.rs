//! Keeps a store in service after a compaction has met a damaged file.
//!
//! The [listener](crate::ffi) keeps RocksDB from refusing writes, and reports the table. A thread then records the damage
//! in a file and suspends the table's compactions, which would fail once a second until level 0 stopped all writes. The
//! table is still flushed, but frees no space, and its reads slow down as its files accumulate.
//!
//! The thread reads a damaged table when the store is opened, and again at long intervals. If that succeeds, compactions
//! resume. Deleting the rows of a damaged table file does not remove it, because only a compaction can.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use plinth_store::{Direction, ScanLimit, StoreError};
use tokio::time::Instant;

use super::{Findings, State};
use crate::engine::Engine;
use crate::range_cache::successor;
use crate::{files, reader};

/// One line for each damaged table: its name, a tab, and RocksDB's message.
const FILE: &str = ".plinth-damage";
/// The minimum time between two readings of a damaged table.
const RETRY: Duration = Duration::from_secs(600);
/// The time between readings is also at least this multiple of their duration.
const REST_FACTOR: u32 = 20;

/// The thread that acts on damage. Dropping this stops it.
pub(crate) struct DamageMonitor {
    engine: Arc<Engine>,
    thread: Option<JoinHandle<()>>,
}

impl DamageMonitor {
    /// Starts with the damage that an earlier process has recorded.
    pub(crate) fn start(engine: Arc<Engine>) -> Result<Self, StoreError> {
        // If this file is itself damaged, the next compaction finds again what it said.
        let recorded = files::read(&path(&engine))?.unwrap_or_default();
        let recorded = String::from_utf8_lossy(&recorded);
        for (table, error) in recorded.lines().filter_map(|line| line.split_once('\t')) {
            if engine.tables().contains(&table) {
                engine.damage().report(table.to_owned(), error.to_owned());
            }
        }

        let (shared, was_damaged) = (Arc::clone(&engine), !recorded.is_empty());
        let thread = thread::Builder::new().name("store-damage".to_owned());
        let thread = thread
            .spawn(move || run(&shared, was_damaged))
            .map_err(|error| engine.io(format!("cannot start the damage monitor: {error}")))?;
        Ok(DamageMonitor { engine, thread: Some(thread) })
    }
}

impl Drop for DamageMonitor {
    fn drop(&mut self) {
        self.engine.damage().lock().is_closed = true;
        self.engine.damage().changed.notify_one();
        if let Some(thread) = self.thread.take() {
            // A panic there has been reported by the hook.
            let _ = thread.join();
        }
    }
}

fn path(engine: &Engine) -> PathBuf {
    Path::new(&engine.directory).join(FILE)
}

fn run(engine: &Engine, was_damaged: bool) {
    let (damage, retry) = (engine.damage(), RETRY / engine.speed_up);
    let mut applied = Findings::new();
    // The operator may have restored the file while the store was closed.
    let mut pause = if was_damaged { Duration::ZERO } else { retry };
    loop {
        let is_settled = |state: &mut State| state.findings == applied && !state.is_closed;
        let mut state = damage.lock();
        if applied.is_empty() {
            damage.changed.wait_while(&mut state, is_settled);
        } else {
            damage.changed.wait_while_for(&mut state, is_settled, pause);
        }
        let (findings, is_closed) = (state.findings.clone(), state.is_closed);
        drop(state);

        if findings != applied {
            apply(engine, &applied, &findings);
            applied = findings;
        } else if is_closed {
            return;
        } else {
            let started = Instant::now();
            for (table, error) in &applied {
                // Another table that is damaged meanwhile must not wait for the end of this reading.
                let goes_on = || is_settled(&mut damage.lock());
                if is_readable(engine, table, error, goes_on) {
                    damage.lock().findings.remove(table);
                }
            }
            pause = retry.max(started.elapsed() * REST_FACTOR);
        }
    }
}

/// Suspends or resumes the compactions of the tables whose state has changed, and records the new state.
fn apply(engine: &Engine, before: &Findings, now: &Findings) {
    let directory = &engine.directory;
    for table in engine.tables().iter().copied() {
        let is_suspended = match (before.contains_key(table), now.get(table)) {
            (false, Some(error)) => {
                tracing::error!(directory, table, error, "a table is damaged: compactions stop");
                "true"
            }
            (true, None) => {
                tracing::info!(directory, table, "a table is readable again: compactions resume");
                "false"
            }
            _ => continue,
        };
        if let Ok(family) = engine.table(table) {
            // The option takes effect even if RocksDB then cannot write its file of options.
            let options = [("disable_auto_compactions", is_suspended)];
            let _ = engine.db().set_options_cf(family, &options);
        }
    }

    let lines = now.iter().map(|(table, error)| [table, "\t", error, "\n"].concat());
    let recorded = if now.is_empty() {
        files::remove(&path(engine))
    } else {
        files::replace(&path(engine), lines.collect::<String>().as_bytes())
    };
    if let Err(error) = recorded {
        tracing::warn!(%error, "cannot record damage; after a restart, a compaction must find it again");
    }
}

/// Returns true if all that a compaction would read of a table can be read.
fn is_readable(engine: &Engine, table: &str, error: &str, goes_on: impl Fn() -> bool) -> bool {
    let Some(family) = engine.db().cf_handle(table) else { return false };
    // A compaction reads the deleted rows of a table file, but no deleted blobs.
    let is_in_blob = engine.blobs.iter().any(|it| it.table == table) && !error.contains(".sst");
    let mut from = Vec::new();
    while goes_on() {
        let mut options = reader::bulk(rocksdb::ReadOptions::default());
        #[expect(deprecated, reason = "a scan would otherwise seek past deleted ranges")]
        options.set_ignore_range_deletions(!is_in_blob);
        let (range, limit) = ((&from[..], None), ScanLimit::BULK);
        let scanned = reader::scan(engine.db(), family, options, range, Direction::Forward, limit);
        let Ok(scanned) = scanned else { return false };
        let Some((last, _)) = scanned.rows.last().filter(|_| scanned.is_cut) else { return true };
        from = successor(last);
    }
    false
}
