//! A response body that reports its progress as hyper writes it, without copying or allocating.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use bytes::{Buf, Bytes};
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};

use super::activity::{ChunkMeter, Exchange};

/// A handler's body.
pub(super) struct ResponseBody<B> {
    /// `None` after its last data, and for a response to HEAD.
    body: Option<B>,
    trailers: Option<HeaderMap>,
    exchange: Exchange,
}

impl<B> ResponseBody<B> {
    pub(super) fn new(body: Option<B>, exchange: Exchange) -> ResponseBody<B> {
        ResponseBody { body, trailers: None, exchange }
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for ResponseBody<B> {
    type Data = Chunk;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, BoxError>>> {
        if let Some(body) = &mut self.body {
            match ready!(Pin::new(body).poll_frame(task)) {
                Some(Ok(frame)) if frame.is_data() => {
                    let track = |data| Chunk { data, meter: self.exchange.add_chunk() };
                    return Poll::Ready(Some(Ok(frame.map_data(track))));
                }
                Some(Ok(frame)) => self.trailers = frame.into_trailers().ok(),
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => {}
            }
            self.body = None;
        }

        ready!(self.exchange.poll_may_end(task));
        Poll::Ready(self.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.trailers.is_none() && self.body.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), B::size_hint)
    }
}

/// Data that hyper has taken. It advances the chunk as it writes, and drops it after the last byte.
pub(super) struct Chunk {
    data: Bytes,
    meter: ChunkMeter,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, bytes: usize) {
        self.data.advance(bytes);
        self.meter.count(bytes);
    }
}
