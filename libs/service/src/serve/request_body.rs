//! Reads to its end the body of an HTTP/2 request that was refused before it had arrived.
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
    /// Discards the body, within the limits of time and size that apply to any body.
    pub(super) async fn discard(mut self) {
        if let Ok(body) = self.0.try_recv() {
            // Boxed, so that the timer does not enlarge the future of every request.
            let _ = Box::pin(timeout(BODY_TIME, discard(&mut Body::new(body)))).await;
        }
    }
}

/// The body of a request.
pub struct RequestBody {
    /// `None` only while it is being dropped.
    body: Option<Incoming>,
    unread: Option<oneshot::Sender<Incoming>>,
    /// False after a read. The handler then decides about the rest, which may have exceeded a time limit already.
    needs_draining: bool,
}

impl RequestBody {
    /// Converts a request for its handler. Returns no `UnreadBody` if the client has nothing to send first.
    pub(super) fn track(
        request: Request<Incoming>,
        may_be_stream: bool,
    ) -> (Request<RequestBody>, Option<UnreadBody>) {
        let is_upload = request.version() == Version::HTTP_2
            && (!may_be_stream || request.body().size_hint().exact().is_some())
            && !request.body().is_end_stream()
            && !request.headers().contains_key(header::EXPECT);
        let (unread, receiver) = is_upload.then(oneshot::channel).unzip();

        let track = |body| RequestBody { body: Some(body), unread, needs_draining: true };
        (request.map(track), receiver.map(UnreadBody))
    }

    /// Leaves the rest of a partly read body to the server, which drains it before it sends the refusal.
    pub fn refuse(mut self) {
        self.needs_draining = true;
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.needs_draining = false;
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(task))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if self.needs_draining
            && let Some((sender, body)) = self.unread.take().zip(self.body.take())
        {
            // The client may have cancelled the request.
            let _ = sender.send(body);
        }
    }
}
