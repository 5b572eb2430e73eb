//! Bounds the number of HTTP/2 streams, and the time for which their responses may stay unread.
//!
//! With HTTP/1, the limit on connections bounds the requests, and a client that does not read stalls the socket. An
//! HTTP/2 client can instead stall one stream by flow control. hyper then keeps the response and polls nothing of ours,
//! so only closing the connection frees its memory.
//!
//! No stream has a timer. Unsent data holds a reference to the connection's current *period*, and one timer begins a
//! new period every [`PERIOD`]. A period that still has references when the next one ends means a stalled stream.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

/// A connection is closed after one to two periods of being idle or stalled.
pub(super) const PERIOD: Duration = Duration::from_secs(30);

/// Why a connection must be closed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Neglect {
    /// It has had no request for a period.
    Idle,
    /// A piece of a response has not been read for a period.
    Stalled,
}

/// The streams of one connection.
pub(super) struct Streams {
    /// Shared by all connections of the service.
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    open: usize,
    /// True if a stream has ended in this period.
    was_used: bool,
    period: Arc<()>,
}

impl Streams {
    pub(super) fn new(permits: Arc<Semaphore>) -> Arc<Streams> {
        Arc::new(Streams { permits, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a new stream. Returns `None` if the service has too many.
    pub(super) fn open(self: &Arc<Self>) -> Option<OpenStream> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        self.state().open += 1;
        Some(OpenStream { streams: Arc::clone(self), _permit: permit })
    }

    /// Waits until the connection must be closed.
    pub(super) async fn until_neglected(&self) -> Neglect {
        loop {
            let previous = {
                let mut state = self.state();
                state.was_used = false;
                std::mem::take(&mut state.period)
            };
            sleep(PERIOD).await;
            let state = self.state();
            if Arc::strong_count(&previous) > 1 {
                return Neglect::Stalled;
            }
            if state.open == 0 && !state.was_used {
                return Neglect::Idle;
            }
        }
    }
}

/// A stream, counted until the last byte of its response has been written.
pub(super) struct OpenStream {
    streams: Arc<Streams>,
    _permit: OwnedSemaphorePermit,
}

impl OpenStream {
    /// Ties the stream to the body of its response.
    pub(super) fn send(self, body: Body) -> Body {
        Body::new(WatchedBody { body, unpolled: Some(self.period()), stream: Arc::new(self) })
    }

    fn period(&self) -> Arc<()> {
        Arc::clone(&self.streams.state().period)
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut state = self.streams.state();
        state.open -= 1;
        state.was_used = true;
    }
}

struct WatchedBody {
    body: Body,
    stream: Arc<OpenStream>,
    /// Set while the connection has yet to ask for the next frame. A watch that waits for events is not stalled.
    unpolled: Option<Arc<()>>,
}

/// Data that the connection has taken. It drops the body with the last frame, long before the client has read that.
struct Unsent {
    data: Bytes,
    _stream: Arc<OpenStream>,
    _period: Arc<()>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl http_body::Body for WatchedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.unpolled = None;
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let (stream, period) = (Arc::clone(&self.stream), self.stream.period());
        self.unpolled = Some(Arc::clone(&period));
        let track = |data| Bytes::from_owner(Unsent { data, _stream: stream, _period: period });
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(track))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
