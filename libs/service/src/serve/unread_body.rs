//! Reads to its end the body of an HTTP/2 request that was refused without a look at it.
//!
//! hyper would send the response and reset the stream. That is valid, but some clients, such as Python's httpx, read no
//! response until they have sent the whole body, and wait forever for a larger window.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::extract::{BODY_TIME, discard};

/// Receives a request's body if its handler drops it unread.
pub(super) struct UnreadBody(oneshot::Receiver<Incoming>);

impl UnreadBody {
    /// Converts a request for the router. Returns no `UnreadBody` if the client has nothing to send first.
    pub(super) fn track(request: Request<Incoming>) -> (Request<Body>, Option<UnreadBody>) {
        if request.version() != Version::HTTP_2
            || request.body().is_end_stream()
            || request.headers().contains_key(header::EXPECT)
        {
            return (request.map(Body::new), None);
        }
        let (sender, receiver) = oneshot::channel();
        let track = |body| Body::new(TrackedBody { body: Some(body), if_unread: Some(sender) });
        (request.map(track), Some(UnreadBody(receiver)))
    }

    /// Discards the body, within the limits of time and size that apply to any body.
    pub(super) async fn discard(mut self) {
        if let Ok(body) = self.0.try_recv() {
            // Boxed, so that the timer does not enlarge the future of every request.
            let _ = Box::pin(timeout(BODY_TIME, discard(&mut Body::new(body)))).await;
        }
    }
}

struct TrackedBody {
    /// `None` only while it is being dropped.
    body: Option<Incoming>,
    /// `None` after the first read: a handler that begins to read also discards the rest.
    if_unread: Option<oneshot::Sender<Incoming>>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.if_unread = None;
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(task))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        if let Some((sender, body)) = self.if_unread.take().zip(self.body.take()) {
            // The client may have cancelled the request.
            let _ = sender.send(body);
        }
    }
}
