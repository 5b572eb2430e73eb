//! Follows the responses of one connection, to notice a client that has stopped reading.
//!
//! An HTTP/2 client can stall one stream by flow control while its socket stays healthy. hyper then keeps the response and
//! polls nothing of ours. The server frees that memory by closing the connection, after which clients repeat their reads and
//! resume their watches. They take the reset of a stream for final, so a handler must [ask for it](StallPolicy::prefers_reset).
//!
//! A response is *behind* while hyper holds data of it, so a watch that waits for events is not. It *progresses* with
//! every [`PROGRESS_BYTES`] that are written. Only the time without progress is limited, so a large response may take as long
//! as its client needs. One timer serves the connection, and runs only while a response is behind.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use slab::Slab;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};

use super::reset::ResetGuard;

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

/// How soon a client that has stopped reading a response loses it.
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

    /// Returns true if a stall should end only the response's HTTP/2 stream. The connection is still closed if that
    /// frees nothing, as when the socket is full too.
    fn prefers_reset(&self) -> bool {
        false
    }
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
    /// Present while a stall would end only this stream.
    reset: Option<ResetGuard>,
    /// The stream's task, while it waits in [`Exchange::poll_may_end`].
    ending: Option<Waker>,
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
        Exchange { activity: Arc::clone(self), key, is_resettable: false }
    }

    /// Returns true if a request was in flight at any time since the last call.
    pub(super) fn take_was_used(&self) -> bool {
        let mut state = self.state();
        std::mem::take(&mut state.was_used) || !state.responses.is_empty()
    }

    /// Waits until a stalled response requires closing the connection. Poll it after each poll of the connection, in the same task.
    pub(super) async fn until_stalled(&self, client: SocketAddr) {
        loop {
            poll_fn(|task| self.state().poll_behind(task)).await;
            sleep(TICK).await;
            if self.state().tick(client) {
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
        self.watchdog.get_or_insert_with(|| task.waker().clone()).clone_from(task.waker());
        Poll::Pending
    }

    /// Counts one tick, and returns true if the connection must be closed.
    fn tick(&mut self, client: SocketAddr) -> bool {
        let is_slow_reader = self.read_slowly_at.is_some_and(|at| at.elapsed() < SLOW_READER_GRACE);

        for (_, response) in &mut self.responses {
            if response.chunks == 0 || !response.tick(is_slow_reader) {
                continue;
            }
            let Some(reset) = response.reset.take() else { return true };

            // If the reset does not free the chunks, the response stalls again and closes the connection.
            tracing::warn!(%client, "cancelling a response that its client does not read");
            drop(reset);
            response.stalled_for = Duration::ZERO;
        }
        false
    }

    /// Clears the counters of a response that has caught up, and forgets it if it is complete.
    fn settle(&mut self, key: usize) {
        let response = &mut self.responses[key];
        if response.chunks > 0 {
            return;
        }
        (response.written, response.behind_for, response.stalled_for) = Default::default();
        if let Some(task) = response.ending.take() {
            task.wake();
        }

        if response.is_complete {
            self.responses.remove(key);
            self.was_used = true;
        }
    }
}

impl Progress {
    /// Counts one tick of a response that is behind, and returns true if it has stalled for too long.
    fn tick(&mut self, is_slow_reader: bool) -> bool {
        self.behind_for += TICK;
        self.stalled_for += TICK;
        if self.stalled_for < URGENT_STALL_LIMIT {
            return false;
        }

        match self.policy.as_ref().map_or(Urgency::Normal, |policy| policy.urgency()) {
            // The client may still be reading what the buffers on the way have taken.
            Urgency::High if !is_slow_reader => {
                let buffered_mib = self.total.min(BUFFERED_BYTES) as u64 >> 20;
                self.stalled_for >= URGENT_STALL_LIMIT + Duration::from_secs(buffered_mib)
            }
            // A reset harms no other request, so the pause so far counts once the memory is needed.
            Urgency::None if self.reset.is_some() => false,
            // A complete response no longer counts against its handler's limits, so it cannot stay forever.
            Urgency::None if !self.is_complete => {
                self.stalled_for = Duration::ZERO;
                false
            }
            _ => self.stalled_for >= STALL_LIMIT,
        }
    }
}

/// One request, until the body of its response is dropped.
pub(super) struct Exchange {
    activity: Arc<Activity>,
    key: usize,
    is_resettable: bool,
}

impl Exchange {
    /// Call this in the task that sends the response.
    pub(super) fn set_policy(&mut self, policy: Arc<dyn StallPolicy>) {
        let reset = if policy.prefers_reset() { ResetGuard::of_current_stream() } else { None };
        self.is_resettable = reset.is_some();

        let mut state = self.activity.state();
        let response = &mut state.responses[self.key];
        response.policy = Some(policy);
        response.reset = reset;
    }

    /// Waits until hyper may learn that the body has ended. The stream's task ends with the body, and nothing can reset
    /// the stream after that, so a response that prefers a reset first writes all its data.
    pub(super) fn poll_may_end(&self, task: &Context<'_>) -> Poll<()> {
        if !self.is_resettable {
            return Poll::Ready(());
        }

        let mut state = self.activity.state();
        let response = &mut state.responses[self.key];
        if response.chunks == 0 {
            return Poll::Ready(());
        }
        response.ending = Some(task.waker().clone());
        Poll::Pending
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
        let response = &mut state.responses[self.key];
        response.is_complete = true;
        response.reset = None;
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
