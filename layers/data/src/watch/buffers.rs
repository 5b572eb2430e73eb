//! The memory that all range watches share.
//!
//! Each response from a storage becomes one [`Batch`], which is charged once however many watchers refer to it. When
//! the budget is exhausted, the oldest batches are evicted. Eviction empties a batch in place, because a watcher whose
//! client has stopped reading is never polled and so cannot release anything itself.
//!
//! A version is never divided, so a batch can exceed the budget. One such batch is kept beside the others. If they competed,
//! any write would evict it before a watcher had read it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use plinth_api::storage::RowChange;
use plinth_service::{ByteBudget, HeldBytes};
use plinth_types::Version;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

/// The age below which a batch is not evicted, so that watchers that do read make progress under pressure.
const GRACE: Duration = Duration::from_secs(1);
/// The age below which an oversized batch is not evicted by another one.
const OVERSIZED_GRACE: Duration = Duration::from_secs(5);
/// The longest wait for the readers of an oversized batch, so that a slow client cannot stall the others.
const READERS_WAIT: Duration = Duration::from_secs(30);
/// The interval between attempts to find free space.
const RETRY: Duration = Duration::from_millis(10);
/// The assumed size of a storage's response before it arrives. A response holds at least one whole commit.
const FETCH_BYTES: usize = 16 << 20;
/// The bytes of events that are completed and encoded at a time, about.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// Changes in commit order.
pub(super) struct Batch {
    /// The batch is complete up to this version.
    pub(super) version: Version,
    contents: RwLock<Option<(Vec<RowChange>, HeldBytes)>>,
    is_oversized: bool,
    /// True if a watcher has read the batch since [`wait_for_readers`] last looked.
    was_read: AtomicBool,
}

impl Batch {
    /// Calls `read` with the changes, unless the batch was evicted.
    pub(super) fn with<T>(&self, read: impl FnOnce(&[RowChange]) -> T) -> Option<T> {
        self.was_read.store(true, Ordering::Relaxed);
        self.contents.read().as_ref().map(|(changes, _)| read(changes))
    }
}

/// Waits while a batch is being read, if it is one that the next oversized batch would evict.
pub(super) async fn wait_for_readers(batch: &Weak<Batch>) {
    let began = Instant::now();
    let mut last_read = began;
    while began.elapsed() < READERS_WAIT && last_read.elapsed() < OVERSIZED_GRACE {
        match batch.upgrade().filter(|batch| batch.is_oversized) {
            Some(batch) if batch.was_read.swap(false, Ordering::Relaxed) => {
                last_read = Instant::now()
            }
            Some(_) => {}
            None => return,
        }
        sleep(RETRY).await;
    }
}

/// Returns the memory used by a change.
pub(super) fn size(change: &RowChange) -> usize {
    let values = change.row.iter().chain(&change.previous).map(|row| row.value.0.len());
    let keys = change.to.iter().chain([&change.key]).map(|key| key.0.len());
    size_of::<RowChange>() + values.chain(keys).sum::<usize>()
}

/// Returns the memory that is needed to send some changes, including one piece of their omitted values.
pub(super) fn memory_to_send<'a>(changes: impl Iterator<Item = &'a RowChange>) -> usize {
    let (mut present, mut omitted) = (0, 0);
    for change in changes {
        present += size(change);
        omitted += change.omitted_bytes();
    }
    present + omitted.min(PIECE_BYTES)
}

pub(super) struct Buffers {
    ordinary: Pool,
    oversized: Pool,
    fetches: Semaphore,
}

impl Buffers {
    /// Half of `bytes` is for stored batches, and half for responses whose size is not known yet.
    pub(super) fn new(bytes: usize) -> Buffers {
        Buffers {
            ordinary: Pool::new(bytes / 2, GRACE),
            // Each batch takes all of it.
            oversized: Pool::new(1, OVERSIZED_GRACE),
            fetches: Semaphore::new((bytes / 2 / FETCH_BYTES).max(2)),
        }
    }

    /// Returns the bytes of past changes that one round collects. A client that stops reading keeps four rounds, which
    /// leaves half of the budget to the others.
    pub(super) fn round_bytes(&self) -> usize {
        (self.ordinary.budget.bytes() / 8).min(FETCH_BYTES / 2)
    }

    /// Returns the number of fetches that could begin now.
    pub(super) fn free_fetches(&self) -> usize {
        self.fetches.available_permits()
    }

    /// Waits for permission to fetch changes. Keep it until [`Buffers::store`] has returned.
    pub(super) async fn fetch_permit(&self, within: Duration) -> Option<SemaphorePermit<'_>> {
        timeout(within, self.fetches.acquire()).await.ok()?.ok()
    }

    /// Charges changes to the budget, evicting older batches if necessary.
    pub(super) async fn store(&self, changes: Vec<RowChange>, version: Version) -> Arc<Batch> {
        let bytes = changes.iter().map(size).sum::<usize>();
        let is_oversized = bytes > self.ordinary.budget.bytes() * 3 / 4;
        let pool = if is_oversized { &self.oversized } else { &self.ordinary };

        let batch = |held| Batch {
            version,
            contents: RwLock::new(Some((changes, held))),
            is_oversized,
            was_read: AtomicBool::new(false),
        };
        pool.store(bytes.min(pool.budget.bytes()), batch).await
    }
}

/// Batches that compete for one budget.
struct Pool {
    budget: ByteBudget,
    /// The age below which a batch is not evicted.
    grace: Duration,
    /// Batches with their creation times, oldest first.
    batches: Mutex<VecDeque<(Instant, Weak<Batch>)>>,
    /// Serves waiters in order, so that small batches cannot starve a large one.
    turn: tokio::sync::Mutex<()>,
}

impl Pool {
    fn new(bytes: usize, grace: Duration) -> Pool {
        // Rounded because the budget counts whole KiB, and an oversized batch asks for all of it.
        let budget = ByteBudget::new(bytes.next_multiple_of(1 << 10));
        Pool { budget, grace, batches: Mutex::default(), turn: tokio::sync::Mutex::default() }
    }

    async fn store(&self, bytes: usize, batch: impl FnOnce(HeldBytes) -> Batch) -> Arc<Batch> {
        let _turn = self.turn.lock().await;
        let held = loop {
            match self.budget.try_hold(bytes) {
                Some(held) => break held,
                None if self.evict_oldest() => {}
                None => sleep(RETRY).await,
            }
        };

        let batch = Arc::new(batch(held));
        let mut batches = self.batches.lock();
        if batches.len() == batches.capacity() {
            // Drop finished batches in amortized constant time.
            batches.retain(|(_, batch)| batch.strong_count() > 0);
            let live = batches.len();
            batches.reserve(live);
        }
        batches.push_back((Instant::now(), Arc::downgrade(&batch)));
        batch
    }

    /// Returns false if no batch is old enough.
    fn evict_oldest(&self) -> bool {
        let mut batches = self.batches.lock();
        let is_old = batches.front().is_some_and(|(created, _)| created.elapsed() >= self.grace);
        if is_old && let Some(batch) = batches.pop_front().and_then(|(_, batch)| batch.upgrade()) {
            *batch.contents.write() = None;
        }
        is_old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(bytes: usize) -> Vec<RowChange> {
        vec![RowChange {
            version: Version(1),
            key: "k".into(),
            row: Some(plinth_types::Row::new(vec![0; bytes].into(), None)),
            previous: None,
            is_previous_lost: false,
            to: None,
        }]
    }

    #[tokio::test(start_paused = true)]
    async fn batches_that_nobody_finishes_are_evicted_oldest_first() {
        let (buffers, start) = (Buffers::new(200_001), Instant::now());
        let stalled = buffers.store(changes(40_000), Version(1)).await;
        for _ in 0..100 {
            buffers.store(changes(40_000), Version(1)).await;
        }
        let second = buffers.store(changes(40_000), Version(1)).await;
        assert_eq!((stalled.with(<[_]>::len), start.elapsed()), (Some(1), Duration::ZERO));
        let third = buffers.store(changes(40_000), Version(1)).await;
        assert!(start.elapsed() >= GRACE);
        assert_eq!(
            [&stalled, &second, &third].map(|batch| batch.with(<[_]>::len)),
            [None, Some(1), Some(1)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_another_oversized_batch_evicts_one() {
        let buffers = Buffers::new(200_001);
        let oversized = buffers.store(changes(1 << 20), Version(1)).await;
        let mut stalled = Vec::new();
        for _ in 0..30 {
            stalled.push(buffers.store(changes(40_000), Version(1)).await);
        }
        assert_eq!(oversized.with(<[_]>::len), Some(1));

        let next = buffers.store(changes(1 << 20), Version(1)).await;
        assert_eq!([&oversized, &next].map(|batch| batch.with(<[_]>::len)), [None, Some(1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_readers_of_an_oversized_batch_are_awaited_and_not_for_ever() {
        for (bytes, reads, waited_seconds) in
            [(40_000, 100, 0), (1 << 20, 0, 5), (1 << 20, 18, 22), (1 << 20, 100, 30)]
        {
            let start = Instant::now();
            let batch = Buffers::new(200_001).store(changes(bytes), Version(1)).await;
            let read = async {
                for _ in 0..reads {
                    batch.with(<[_]>::len);
                    sleep(Duration::from_secs(1)).await;
                }
            };
            let wait = async {
                wait_for_readers(&Arc::downgrade(&batch)).await;
                start.elapsed().as_secs()
            };

            assert_eq!(tokio::join!(read, wait).1, waited_seconds, "{bytes} bytes, {reads} reads");
        }
    }
}
