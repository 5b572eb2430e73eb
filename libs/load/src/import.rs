//! Writes every key of a load once, in batches.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::{Mutex, MutexGuard};
use plinth_runtime::{Runtime, Scope};
use tokio::time::{Instant, sleep};

use crate::data::shuffled;
use crate::session::{Request, Session, Setup, Verdict};
use crate::{Load, LoadError, Protocol};

/// The most bytes of values in a batch, unless one value is larger.
const BATCH_BYTES: usize = 256 << 10;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A batch is retried for this many request timeouts.
const RETRY_TIMEOUTS: u32 = 12;

/// The order in which an [`Import`] writes its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Ascending.
    Sorted,
    /// Shuffled: every batch is spread over the whole key range.
    Random,
}

/// An import of the keys `0..keys`. It can be run in stages and observed while it runs.
#[derive(Debug)]
pub struct Import {
    keys: u64,
    order: Order,
    progress: Mutex<Progress>,
}

/// Positions count keys in the order in which they are written.
#[derive(Debug, Default)]
struct Progress {
    next: u64,
    /// The first position of each batch that is not yet acknowledged.
    in_flight: BTreeSet<u64>,
    retries: BTreeMap<String, u64>,
}

impl Import {
    /// An import that has written nothing yet.
    #[must_use]
    pub fn new(keys: u64, order: Order) -> Import {
        Import { keys: keys.max(1), order, progress: Mutex::default() }
    }

    /// Returns this import as it was after `count` keys.
    #[must_use]
    pub fn after(&self, count: u64) -> Import {
        let earlier = Import::new(self.keys, self.order);
        earlier.progress().next = count;
        earlier
    }

    /// The number of keys up to the first one that is not yet acknowledged.
    pub fn written(&self) -> u64 {
        let progress = self.progress();
        progress.in_flight.first().copied().unwrap_or(progress.next)
    }

    /// The number of batches that were retried, by error code.
    pub fn retries(&self) -> BTreeMap<String, u64> {
        self.progress().retries.clone()
    }

    /// Continues until `count` keys are written, with the servers, values and timeout of `load`.
    ///
    /// # Errors
    /// The load is invalid, or a batch kept failing.
    pub async fn write_until(
        &self,
        runtime: &Runtime,
        load: &Load,
        count: u64,
    ) -> Result<(), LoadError> {
        let addresses = load.check()?;
        let (batch, writers) = match load.protocol {
            Protocol::Plinth | Protocol::RustClient => (1_000, 4),
            // By default etcd allows 128 operations in a transaction.
            Protocol::Etcd | Protocol::EtcdGrpc => (128, 16),
            Protocol::Zookeeper => (1, load.connections),
        };
        let batch = (BATCH_BYTES / load.value_size.max(1)).clamp(1, batch) as u64;
        // Repeat any batches that a failed or cancelled stage left unacknowledged.
        let (next, retries) = (self.written(), self.retries());
        *self.progress() = Progress { next, retries, in_flight: BTreeSet::new() };

        let (scope, _guard) = Scope::new();
        let setup = Arc::new(Setup::new(runtime, &scope, load.clone(), addresses));
        let writers = (0..writers.min(load.connections)).map(|number| {
            let mut session = Session::new(Arc::clone(&setup), number);
            async move {
                while let Some(positions) = self.claim(batch, count.min(self.keys)) {
                    self.write(&mut session, positions, load.timeout).await?;
                }
                Ok(())
            }
        });
        try_join_all(writers).await.map(drop)
    }

    pub(crate) fn key_at(&self, position: u64) -> u64 {
        match self.order {
            Order::Sorted => position,
            Order::Random => shuffled(position, self.keys),
        }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }

    fn claim(&self, batch: u64, end: u64) -> Option<Range<u64>> {
        let mut progress = self.progress();
        let start = progress.next;
        if start >= end {
            return None;
        }
        progress.in_flight.insert(start);
        progress.next = end.min(start + batch);
        Some(start..progress.next)
    }

    async fn write(
        &self,
        session: &mut Session,
        positions: Range<u64>,
        timeout: Duration,
    ) -> Result<(), LoadError> {
        let keys: Vec<u64> = positions.clone().map(|position| self.key_at(position)).collect();
        let started = Instant::now();
        while let Verdict::Failed(code) = session.send(Request::PutAll(&keys)).await {
            // Give up sooner if nothing has ever succeeded: the address or the token is probably wrong.
            let written = self.written();
            let patience = if written == 0 { timeout } else { timeout * RETRY_TIMEOUTS };
            if started.elapsed() >= patience {
                return Err(LoadError::Import { written, code });
            }
            *self.progress().retries.entry(code).or_default() += 1;
            sleep(RETRY_PAUSE).await;
        }
        self.progress().in_flight.remove(&positions.start);
        Ok(())
    }
}
