//! The thread that writes to a store. It takes all that is queued, writes it as one and, if any of
//! it asked, syncs it once; meanwhile the next group collects. So a lone write waits for no timer
//! and a thousand at once share one sync.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::{Batch, Change, Durability, StoreError};

/// A group takes no further batch once it holds this many bytes, so that a single write is never
/// behind more than one long one.
const GROUP_BYTES: usize = 8 << 20;

/// What a group is written to.
pub trait Engine: Send + Sync + 'static {
    /// Writes batches in their order, and syncs them where it is asked to. Blocks.
    ///
    /// # Errors
    /// None of them has happened.
    fn write(&self, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError>;

    /// Whatever can wait until a group was answered; `is_idle` where no other one waits.
    fn tidy(&self, _is_idle: bool) {}

    /// The directory, for errors.
    fn directory(&self) -> &str;
}

type Outcome = Result<(), StoreError>;

struct Job {
    batch: Batch,
    durability: Durability,
    done: oneshot::Sender<Outcome>,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    closed: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

impl Shared {
    /// Nothing that holds the queue can panic half-way through a change of it.
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn is_idle(&self) -> bool {
        self.lock().jobs.is_empty()
    }

    /// Waits for the next group. Returns `None` once the queue is closed and empty.
    fn next_group(&self) -> Option<Vec<Job>> {
        let is_quiet = |queue: &mut Queue| queue.jobs.is_empty() && !queue.closed;
        let mut queue = self.lock();
        self.changed.wait_while(&mut queue, is_quiet);
        if queue.jobs.is_empty() {
            return None;
        }
        let mut bytes = 0;
        let fitting = queue.jobs.iter().take_while(|job| {
            let before = bytes;
            bytes += job.batch.0.iter().map(Change::size).sum::<usize>();
            before < GROUP_BYTES
        });
        let count = fitting.count();
        if count == queue.jobs.len() {
            return Some(mem::take(&mut queue.jobs).into());
        }
        Some(queue.jobs.drain(..count).collect())
    }
}

/// The queue's near end. Dropping it lets the thread write what is queued, and waits for its end.
pub struct GroupCommit {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    engine: Arc<dyn Engine>,
}

impl GroupCommit {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system has no thread to give.
    pub fn start(engine: Arc<impl Engine>) -> Result<Self, StoreError> {
        let shared = Arc::new(Shared::default());
        let far_end = FarEnd(Arc::clone(&shared));
        let directory = engine.directory().to_owned();
        let of_thread = Arc::clone(&engine);
        let thread = thread::Builder::new()
            .name("store-writer".to_owned())
            .spawn(move || run(&far_end, &*of_thread));
        let thread = thread.map_err(|error| StoreError::Io {
            path: directory.clone(),
            detail: format!("its writer can't be started: {error}"),
        })?;
        Ok(GroupCommit { shared, thread: Some(thread), engine })
    }

    /// Queues a batch; the call does, not the first poll.
    pub fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let (done, outcome) = oneshot::channel();
        let mut queue = self.shared.lock();
        if !queue.closed {
            queue.jobs.push_back(Job { batch, durability, done });
            // It sleeps only on an empty queue.
            if queue.jobs.len() == 1 {
                self.shared.changed.notify_one();
            }
        }
        drop(queue);
        let path = self.engine.directory().to_owned();
        async move {
            outcome.await.unwrap_or_else(|_| {
                Err(StoreError::Io { path, detail: "its writer has ended".to_owned() })
            })
        }
        .boxed()
    }
}

impl Drop for GroupCommit {
    fn drop(&mut self) {
        self.shared.lock().closed = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            // A panic there has been reported by the hook, and waiting callers have been told.
            let _ = thread.join();
        }
    }
}

/// The thread's end of the queue: when the thread ends, by a panic too, nobody waits in vain.
struct FarEnd(Arc<Shared>);

impl Drop for FarEnd {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        queue.closed = true;
        queue.jobs.clear();
    }
}

fn run(far_end: &FarEnd, engine: &impl Engine) {
    while let Some(jobs) = far_end.0.next_group() {
        let batches: Vec<&Batch> = jobs.iter().map(|job| &job.batch).collect();
        let is_synced = jobs.iter().any(|job| job.durability == Durability::Synced);
        let outcome = engine.write(&batches, is_synced);
        for job in jobs {
            // Nobody may be waiting any more.
            let _ = job.done.send(outcome.clone());
        }
        engine.tidy(far_end.0.is_idle());
    }
}
