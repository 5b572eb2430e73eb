//! Counts the garbage in the table that has blob files. [`reclaim`] frees it.

pub(crate) mod reclaim;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use plinth_store::Table;

pub(crate) struct Blobs {
    pub(crate) table: Table,
    /// The size of a memtable, and so of the usual blob file. All limits follow from it.
    unit: u64,
    /// The garbage that was reported since the index was last compacted.
    reported: AtomicU64,
    /// True until the first round, because the reports to an earlier process are lost.
    is_restarted: AtomicBool,
}

impl Blobs {
    pub(crate) fn new(table: Table, unit: u64) -> Blobs {
        Blobs { table, unit, reported: AtomicU64::new(0), is_restarted: AtomicBool::new(true) }
    }

    pub(crate) fn report(&self, bytes: u64) {
        self.reported.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn reported(&self) -> u64 {
        self.reported.load(Relaxed)
    }
}
