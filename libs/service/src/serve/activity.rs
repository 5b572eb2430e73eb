//! Follows the responses of one connection, to notice a client that has stopped reading.
//!
//! An HTTP/2 client can stall one stream by flow control while its socket stays healthy. hyper then keeps the response and
//! polls nothing of ours, so only closing the connection frees the memory.
//!
//! A response is *behind* while hyper holds data of it, so a watch that waits for events is not. It *progresses* with
//! every [`PROGRESS_BYTES`] that are written. Only the time without progress is limited, so a large response may take as long
//! as its client needs. One timer serves the connection, and runs only while a response is behind.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use slab::Slab;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};

/// The longest time without progress.
pub(super) const STALL_LIMIT: Duration = Duration::from_secs(30);
/// The longest time without progress for a response with [`Urgency::High`].
const URGENT_STALL_LIMIT: Duration = Duration::from_secs(2);
/// If every byte counted as progress, a client could hold a response for days.
const PROGRESS_BYTES: usize = 16 << 10;
/// The buffers on the way to a client fill within this time, so later progress shows that the client reads.
const BUFFERING_TIME: Duration = Duration::from_secs(1);
/// No such buffers hold this much, so progress beyond it shows the same.
const BUFFERED_BYTES: usize = 8 << 20;
/// For this long after such progress, [`URGENT_STALL_LIMIT`] does not apply to the connection. A slow reader opens its window
/// in large steps, and its streams wait for each other.
const SLOW_READER_GRACE: Duration = Duration::from_secs(10);
/// Stalls are counted in ticks rather than by the clock, so that a pause of this process is not blamed on the client.
const TICK: Duration = Duration::from_millis(250);

/// How soon a client that has stopped reading a response loses its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Never, as long as its socket stays healthy.
    None,
    /// After 30 s. This applies to a response without a [`StallPolicy`].
    Normal,
    /// After 2 to 10 s, unless it has recently proved to be a slow reader. Others are waiting for the response's memory.
    High,
}

/// Decides how long a response may stay unread. A handler puts an `Arc<dyn StallPolicy>` among the response's extensions.
pub trait StallPolicy: Send + Sync {
    /// Returns the current urgency. The server asks repeatedly while the response makes no progress.
    fn urgency(&self) -> Urgency;
}

/// The requests of one connection, each until the last byte of its response has been written.
#[derive(Default)]
pub(super) struct Activity(Mutex<State>);

#[derive(Default)]
struct State {
    responses: Slab<Progress>,
    /// The sum of [`Progress::chunks`].
    chunks: usize,
    /// True if a response has ended since [`Activity::take_was_used`].
    was_used: bool,
    /// The last progress that buffers alone do not explain.
    read_slowly_at: Option<Instant>,
    /// The connection's task, while its timer is off.
    watchdog: Option<Waker>,
}

#[derive(Default)]
struct Progress {
    /// The permit of an HTTP/2 stream.
    permit: Option<OwnedSemaphorePermit>,
    policy: Option<Arc<dyn StallPolicy>>,
    /// True once no further chunk can come. hyper drops a body long before the client has read its last chunk.
    is_complete: bool,
    /// The chunks that hyper holds.
    chunks: usize,
    /// The bytes written since the last progress.
    written: usize,
    /// All bytes written.
    total: usize,
    behind_for: Duration,
    stalled_for: Duration,
}

impl Activity {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Registers a request, with its permit if it is an HTTP/2 stream.
    pub(super) fn begin(self: &Arc<Self>, permit: Option<OwnedSemaphorePermit>) -> Exchange {
        let key = self.state().responses.insert(Progress { permit, ..Progress::default() });
        Exchange { activity: Arc::clone(self), key }
    }

    /// Returns true if a request was in flight at any time since the last call.
    pub(super) fn take_was_used(&self) -> bool {
        let mut state = self.state();
        std::mem::take(&mut state.was_used) || !state.responses.is_empty()
    }

    /// Waits until a response has made no progress for too long. Poll it after each poll of the connection, in the same task.
    pub(super) async fn until_stalled(&self) {
        loop {
            poll_fn(|task| self.state().poll_behind(task)).await;
            sleep(TICK).await;
            if self.state().tick() {
                return;
            }
        }
    }
}

impl State {
    fn poll_behind(&mut self, task: &Context<'_>) -> Poll<()> {
        if self.chunks > 0 {
            self.watchdog = None;
            return Poll::Ready(());
        }
        self.watchdog.get_or_insert_with(|| task.waker().clone());
        Poll::Pending
    }

    /// Counts one tick, and returns true if the connection must be closed.
    fn tick(&mut self) -> bool {
        let is_slow_reader = self.read_slowly_at.is_some_and(|at| at.elapsed() < SLOW_READER_GRACE);
        let mut behind = self.responses.iter_mut().filter(|(_, response)| response.chunks > 0);

        behind.any(|(_, response)| {
            response.behind_for += TICK;
            response.stalled_for += TICK;
            if response.stalled_for < URGENT_STALL_LIMIT {
                return false;
            }

            match response.policy.as_ref().map_or(Urgency::Normal, |policy| policy.urgency()) {
                // The client may still be reading what the buffers on the way have taken.
                Urgency::High if !is_slow_reader => {
                    let buffered_mib = response.total.min(BUFFERED_BYTES) as u64 >> 20;
                    response.stalled_for >= URGENT_STALL_LIMIT + Duration::from_secs(buffered_mib)
                }
                // A complete response no longer counts against its handler's limits, so it cannot stay forever.
                Urgency::None if !response.is_complete => {
                    response.stalled_for = Duration::ZERO;
                    false
                }
                _ => response.stalled_for >= STALL_LIMIT,
            }
        })
    }

    /// Resets a response that has caught up, and forgets it if it is complete.
    fn settle(&mut self, key: usize) {
        let response = &mut self.responses[key];
        if response.chunks > 0 {
            return;
        }
        (response.written, response.behind_for, response.stalled_for) = Default::default();

        if response.is_complete {
            self.responses.remove(key);
            self.was_used = true;
        }
    }
}

/// One request, until the body of its response is dropped.
pub(super) struct Exchange {
    activity: Arc<Activity>,
    key: usize,
}

impl Exchange {
    pub(super) fn set_policy(&self, policy: Arc<dyn StallPolicy>) {
        self.activity.state().responses[self.key].policy = Some(policy);
    }

    /// Registers a chunk that is handed to hyper.
    pub(super) fn add_chunk(&self) -> ChunkMeter {
        let mut state = self.activity.state();
        state.chunks += 1;
        let response = &mut state.responses[self.key];
        response.chunks += 1;

        // An HTTP/2 stream has its own task, and does not wake the connection's if its window is closed.
        if response.permit.is_some()
            && let Some(watchdog) = state.watchdog.take()
        {
            drop(state);
            watchdog.wake();
        }
        ChunkMeter { activity: Arc::clone(&self.activity), key: self.key }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let mut state = self.activity.state();
        state.responses[self.key].is_complete = true;
        state.settle(self.key);
    }
}

/// Counts the written bytes of one chunk. The response is behind until this is dropped.
pub(super) struct ChunkMeter {
    activity: Arc<Activity>,
    key: usize,
}

impl ChunkMeter {
    pub(super) fn count(&self, bytes: usize) {
        let mut state = self.activity.state();
        let response = &mut state.responses[self.key];
        response.written += bytes;
        response.total += bytes;
        if response.written < PROGRESS_BYTES {
            return;
        }

        (response.written, response.stalled_for) = (0, Duration::ZERO);
        if response.behind_for >= BUFFERING_TIME || response.total > BUFFERED_BYTES {
            state.read_slowly_at = Some(Instant::now());
        }
    }
}

impl Drop for ChunkMeter {
    fn drop(&mut self) {
        let mut state = self.activity.state();
        state.chunks -= 1;
        state.responses[self.key].chunks -= 1;
        state.settle(self.key);
    }
}
