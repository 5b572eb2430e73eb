//! Divides a fetch among threads, by how long recent lookups took.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use plinth_runtime::Runtime;
use plinth_store::{Store, Table};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::{Cuts, LargeTurn, Prefetched, View};
use crate::shard::response_memory::{Reservation, ResponseMemory};
use crate::shard::stream::Stream;
use crate::shard::window::Lookup;

/// Threads that wait for the disk at a time.
const THREADS: usize = 32;
/// Further threads for reads that hold memory for their response, so that they free it soon.
const RESERVED_THREADS: usize = 4;
/// The work given to one thread at a time. Lookups in the page cache are far quicker than waking a thread, so many go
/// together; slow ones each get a thread and overlap.
const TASK_TIME: Duration = Duration::from_millis(1);
/// The time of a lookup that waits for nothing. A fetch gets one thread for each multiple of this that its lookups take.
/// Further threads would only compete with the driver for processors, and the allocator keeps memory for each.
const CACHED_LOOKUP: Duration = Duration::from_micros(4);
/// A longer lookup counts as this long. Otherwise one preemption would make a thousand lookups seem to wait for the disk.
const LONGEST_LOOKUP: Duration = Duration::from_millis(4);
/// Bytes that one fetch reads beyond the lookup that missed. Whatever is left out misses again.
const READ_AHEAD_BYTES: usize = 8 << 20;
/// The delay of the fault `storage.slow_read`.
const SLOW_READ: Duration = Duration::from_millis(20);

impl Prefetched {
    /// Returns a reader of the fetched rows and, behind them, the store's cache.
    pub(crate) fn over<'a>(&'a self, fetcher: &'a Fetcher) -> View<'a> {
        let cache = (!fetcher.runtime.fault("storage.cache_miss")).then(|| fetcher.store.cache());
        View { prefetched: self, cache, memory: &fetcher.memory, misses: RefCell::default() }
    }
}

/// Runs lookups on other threads. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Fetcher {
    runtime: Runtime,
    store: Arc<dyn Store>,
    threads: Arc<Semaphore>,
    reserved_threads: Arc<Semaphore>,
    large_turn: Arc<Semaphore>,
    memory: ResponseMemory,
    /// The moving average of a lookup's duration, in nanoseconds.
    lookup_ns: Arc<AtomicU64>,
}

impl Fetcher {
    pub(crate) fn new(runtime: Runtime, store: Arc<dyn Store>, response_bytes: usize) -> Fetcher {
        let [threads, reserved_threads, large_turn] =
            [THREADS, RESERVED_THREADS, 1].map(Semaphore::new).map(Arc::new);
        let (memory, lookup_ns) =
            (ResponseMemory::new(response_bytes), Arc::new(AtomicU64::new(100_000)));
        Fetcher { runtime, store, threads, reserved_threads, large_turn, memory, lookup_ns }
    }

    /// Waits until no other shard is fetching a large transaction. Values are fetched whole up to `value_bytes`, and
    /// come with scans of headers up to `header_limit`.
    pub(crate) fn take_large_turn(
        &self,
        value_bytes: usize,
        header_limit: usize,
    ) -> impl Future<Output = Prefetched> + use<> {
        let turn = Arc::clone(&self.large_turn);
        // Fetched rows also have headers, which the budget does not count.
        let row_limit = value_bytes.saturating_add(READ_AHEAD_BYTES);
        async move {
            let permit = turn.acquire_owned().await.ok();
            let large_turn = permit.map(|_permit| LargeTurn { _permit, row_limit, header_limit });
            Prefetched { large_turn, ..Prefetched::default() }
        }
    }

    /// Reserves memory for a response without waiting.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let mut reservation = Reservation::default();
        self.memory.grow(&mut reservation, bytes).then_some(reservation)
    }

    /// Pins the windows, and fetches the row that a request missed together with the others that it is likely to need.
    pub(crate) fn fetch_missed<'a>(
        &self,
        mut prefetched: Prefetched,
        streams: impl Iterator<Item = &'a mut Stream>,
        miss: (Table, Lookup),
        mut likely: Vec<(Table, Lookup)>,
    ) -> BoxFuture<'static, Prefetched> {
        prefetched.pin(streams);
        likely.retain(|(table, lookup)| !prefetched.has(table, lookup));
        // The miss goes first, which guarantees progress. Rows before it were in the cache.
        match likely.iter().position(|(table, it)| *table == miss.0 && it.starts_like(&miss.1)) {
            Some(index) => drop(likely.drain(..index)),
            None => likely.insert(0, miss),
        }
        let fetcher = self.clone();
        Box::pin(async move {
            fetcher.fetch(&mut prefetched, likely).await;
            prefetched
        })
    }

    /// Adds the rows of `lookups` to `prefetched`. The first lookup is always read, the others within limits of bytes and time.
    async fn fetch(&self, prefetched: &mut Prefetched, lookups: Vec<(Table, Lookup)>) {
        if let Some(&(_, Lookup::Memory { bytes, wait })) = lookups.first() {
            // The request waits without rows, pins or memory.
            *prefetched = Prefetched::default();
            match self.memory.reserve(bytes, wait).await {
                Some(reservation) => *prefetched.reservation.get_mut() = reservation,
                None => prefetched.has_timed_out = true,
            }
            return;
        }
        let is_reserved = prefetched.reservation.get_mut().bytes() > 0;
        let threads = if is_reserved { &self.reserved_threads } else { &self.threads };
        let cuts = prefetched.cuts();
        let average = Duration::from_nanos(self.lookup_ns.load(Ordering::Relaxed));
        let per_task = lookups_per_task(lookups.len(), average);
        // Each fetch is followed by another attempt from the beginning, so a large transaction takes fewer and larger ones.
        let read_ahead =
            if prefetched.is_large() { 4 * READ_AHEAD_BYTES } else { READ_AHEAD_BYTES };
        let bytes = Arc::new(AtomicIsize::new(read_ahead.cast_signed()));
        let (mut lookups, mut tasks) = (lookups.into_iter(), Vec::new());
        while lookups.len() > 0 {
            let part = lookups.by_ref().take(per_task).collect();
            tasks.push(self.run(
                threads,
                part,
                average,
                Arc::clone(&bytes),
                tasks.is_empty(),
                cuts,
            ));
        }
        join_all(tasks).await.into_iter().for_each(|part| prefetched.merge(part));
    }

    async fn run(
        &self,
        threads: &Semaphore,
        lookups: Vec<(Table, Lookup)>,
        planned: Duration,
        bytes_left: Arc<AtomicIsize>,
        mut is_needed: bool,
        cuts: Cuts,
    ) -> Prefetched {
        let _thread = threads.acquire().await;
        let (store, lookup_ns) = (Arc::clone(&self.store), Arc::clone(&self.lookup_ns));
        let read = move || {
            let (mut previous, mut part) = (Instant::now(), Prefetched::default());
            let (mut time, mut count) = (Duration::ZERO, 0_u32);
            for (table, lookup) in lookups {
                if !std::mem::take(&mut is_needed)
                    && (bytes_left.load(Ordering::Relaxed) < 0 || is_overdue(time, planned * count))
                {
                    break;
                }
                bytes_left.fetch_sub(
                    part.read(&*store, table, lookup, cuts).cast_signed(),
                    Ordering::Relaxed,
                );
                let now = Instant::now();
                (time, count, previous) =
                    (time + LONGEST_LOOKUP.min(now - previous), count + 1, now);
            }
            if let Some(each) = time.as_nanos().checked_div(count.into()) {
                let average = lookup_ns.load(Ordering::Relaxed);
                let each = u64::try_from(each).unwrap_or(u64::MAX);
                lookup_ns.store(average - average / 16 + each / 16, Ordering::Relaxed);
            }
            part
        };
        let part = self.runtime.unblock(read).await;
        // After the read, so that flushes can make its rows stale.
        if self.runtime.fault("storage.slow_read") {
            sleep(SLOW_READ).await;
        }
        part
    }
}

/// Returns how many lookups of a fetch share a thread, given the average time of one.
fn lookups_per_task(lookups: usize, average: Duration) -> usize {
    let nanos = |time: Duration| usize::try_from(time.as_nanos()).unwrap_or(usize::MAX).max(1);
    let threads = nanos(average).div_ceil(nanos(CACHED_LOOKUP));
    (nanos(TASK_TIME) / nanos(average)).max(lookups.div_ceil(threads))
}

/// Returns true if the lookups of a task have become much slower than the average that divided its fetch. The task then
/// ends. Its remaining lookups miss again, and the next fetch gives them more threads.
fn is_overdue(time: Duration, expected: Duration) -> bool {
    time > 4 * (expected + LONGEST_LOOKUP)
}

#[cfg(test)]
mod tests {
    use plinth_store::{Batch, Direction, Durability, Reader, ScanLimit, Scanned, StoreError};
    use plinth_types::Key;

    use super::*;
    use crate::format::tables::USER;
    use crate::shard::prefetch::Row;

    #[test]
    fn only_lookups_that_wait_get_many_threads() {
        let tasks = |lookups: usize, micros| {
            lookups.div_ceil(lookups_per_task(lookups, Duration::from_micros(micros)))
        };
        assert_eq!([0, 5, 100, 1_000].map(|micros| tasks(8_000, micros)), [1, 2, 25, 250]);
        assert_eq!([0, 5, 100, 1_000].map(|micros| tasks(30, micros)), [1, 1, 3, 30]);
    }

    /// An empty store whose lookups take a millisecond.
    struct SlowStore;

    impl Reader for SlowStore {
        fn get(&self, _: Table, _: &[u8]) -> Row {
            std::thread::park_timeout(Duration::from_millis(1));
            Ok(None)
        }

        fn scan_part(
            &self,
            _: Table,
            _: &[u8],
            _: Option<&[u8]>,
            _: Direction,
            _: ScanLimit,
        ) -> Result<Scanned, StoreError> {
            unreachable!("the test only looks keys up")
        }
    }

    impl Store for SlowStore {
        fn cache(&self) -> &dyn Reader {
            self
        }

        fn write(&self, _: Batch, _: Durability) -> BoxFuture<'static, Result<(), StoreError>> {
            unreachable!("the test only looks keys up")
        }
    }

    #[tokio::test]
    async fn a_fetch_is_divided_again_when_the_disk_turns_slow() {
        let fetcher = Fetcher::new(Runtime::real(), Arc::new(SlowStore), 0);
        fetcher.lookup_ns.store(1_000, Ordering::Relaxed);
        let lookup = |number: u32| (USER, Lookup::Row(Key::from(&number.to_be_bytes()[..])));
        let mut prefetched = Prefetched::default();
        fetcher.fetch(&mut prefetched, (0..2_000).map(lookup).collect()).await;
        assert!((1..50).contains(&prefetched.rows[USER].len()));
        let average = Duration::from_nanos(fetcher.lookup_ns.load(Ordering::Relaxed));
        assert!(lookups_per_task(2_000, average) < 200, "{average:?}");
    }
}
