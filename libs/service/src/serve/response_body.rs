//! A response body that reports its progress as hyper writes it, without copying or allocating.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use bytes::{Buf, Bytes};
use http_body::{Body, Frame, SizeHint};

use super::activity::{ChunkMeter, Exchange};

/// A handler's body, or none for a response to HEAD.
pub(super) struct ResponseBody<B> {
    body: Option<B>,
    exchange: Exchange,
}

impl<B> ResponseBody<B> {
    pub(super) fn new(body: Option<B>, exchange: Exchange) -> ResponseBody<B> {
        ResponseBody { body, exchange }
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for ResponseBody<B> {
    type Data = Chunk;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, BoxError>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(task));

        let track = |data| Chunk { data, meter: self.exchange.add_chunk() };
        Poll::Ready(frame.map(|frame| frame.map(|it| it.map_data(track)).map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(B::is_end_stream)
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
