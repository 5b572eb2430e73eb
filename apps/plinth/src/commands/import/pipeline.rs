//! Commits batches concurrently, with the same result as committing them in order.
//!
//! A batch is sent only when no batch in flight has any of its keys, so a key's records take effect in order.
//! Batches are awaited oldest first, so the acknowledged records are always a prefix of the file.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{Scope, ScopedJoinHandle};

use plinth_dump::Record;
use plinth_types::Key;

use super::batch::{Batch, commit};
use super::leases::SharedLeases;
use crate::connection::request::{GatewayPool, Refused};
use crate::output::progress::Totals;

pub(super) const BATCHES_IN_FLIGHT: usize = 4;

/// The first batch that could not be committed.
pub(super) struct BatchFailure {
    pub(super) error: Refused,
    pub(super) lines: (u64, u64),
    /// The position of the last record that may have been written, or 0 if no record from this batch on was.
    pub(super) last_uncertain: u64,
}

struct InFlight<'scope> {
    thread: ScopedJoinHandle<'scope, Result<(), Refused>>,
    keys: HashSet<Key>,
    totals: Totals,
    lines: (u64, u64),
    end: u64,
}

pub(super) struct Pipeline<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    pool: &'env GatewayPool<'env>,
    leases: &'env SharedLeases<'env>,
    /// The position up to which all records are committed.
    imported: &'env AtomicU64,
    /// True if existing values are replaced.
    overwrite: bool,
    committed: Totals,
    open: Batch,
    in_flight: VecDeque<InFlight<'scope>>,
}

impl<'scope, 'env> Pipeline<'scope, 'env> {
    pub(super) fn new(
        scope: &'scope Scope<'scope, 'env>,
        pool: &'env GatewayPool<'env>,
        leases: &'env SharedLeases<'env>,
        imported: &'env AtomicU64,
        overwrite: bool,
    ) -> Self {
        let (committed, open, in_flight) = Default::default();
        Pipeline { scope, pool, leases, imported, overwrite, committed, open, in_flight }
    }

    pub(super) fn committed(&self) -> Totals {
        self.committed
    }

    /// Adds the record at a position of the file. Blocks while the cluster is behind.
    pub(super) fn push(
        &mut self,
        record: Record,
        position: u64,
        line: u64,
    ) -> Result<(), BatchFailure> {
        self.open.push(record, position, line, self.leases);
        if self.open.is_full() { self.send() } else { Ok(()) }
    }

    /// Commits all remaining records.
    pub(super) fn finish(mut self) -> Result<Totals, BatchFailure> {
        if !self.open.records.is_empty() {
            self.send()?;
        }
        while !self.in_flight.is_empty() {
            self.await_oldest()?;
        }
        Ok(self.committed)
    }

    fn send(&mut self) -> Result<(), BatchFailure> {
        let Batch { records, totals, lines, end, .. } = std::mem::take(&mut self.open);
        let keys: HashSet<Key> = records.iter().map(|record| record.key.clone()).collect();
        // The first batch goes alone, so that a wrong address or token costs one request.
        while self.in_flight.len() >= if self.committed.keys == 0 { 1 } else { BATCHES_IN_FLIGHT }
            || self.in_flight.iter().any(|batch| !batch.keys.is_disjoint(&keys))
        {
            self.await_oldest()?;
        }
        let (pool, leases, overwrite) = (self.pool, self.leases, self.overwrite);
        let thread = self.scope.spawn(move || commit(&records, pool, leases, overwrite));
        self.in_flight.push_back(InFlight { thread, keys, totals, lines, end });
        Ok(())
    }

    fn await_oldest(&mut self) -> Result<(), BatchFailure> {
        let Some(oldest) = self.in_flight.pop_front() else { return Ok(()) };
        let InFlight { thread, totals, lines, end, .. } = oldest;
        let Err(error) = join(thread) else {
            self.committed.keys += totals.keys;
            self.committed.bytes += totals.bytes;
            self.imported.store(end, Ordering::Relaxed);
            return Ok(());
        };
        let mut last_uncertain = if error.is_unknown() { end } else { 0 };
        for InFlight { thread, end, .. } in self.in_flight.drain(..) {
            if join(thread).err().is_none_or(|error| error.is_unknown()) {
                last_uncertain = end;
            }
        }
        Err(BatchFailure { error, lines, last_uncertain })
    }
}

/// Returns a thread's result, and passes its panic on.
pub(super) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
