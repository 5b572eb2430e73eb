//! Removes `:authority` from the requests of an HTTP/2 connection.
//!
//! `h2` resets every stream whose authority it cannot parse, and gRPC's clients send whatever their target is. The C core
//! sends a list of addresses, and Go's client of etcd 3.5.0 sends `#initially=[http://…]`. This port has no use for the
//! authority, and `h2` accepts a request without one.
//!
//! `frames` finds the header blocks among a connection's bytes, and `hpack` rewrites each of them. Every request passes
//! through here, so `in_place` edits the server's own buffer, and a usual request needs no allocation.

mod frames;
mod hpack;
mod in_place;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use plinth_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use frames::FrameFilter;

/// A connection whose HTTP/2 requests have no authority. HTTP/1 is left unchanged.
pub(super) struct WithoutAuthority {
    stream: Stream,
    filter: FrameFilter,
    /// Filtered bytes that the server has yet to read.
    unread: Bytes,
}

impl WithoutAuthority {
    pub(super) fn new(stream: Stream) -> WithoutAuthority {
        WithoutAuthority { stream, filter: FrameFilter::default(), unread: Bytes::new() }
    }
}

impl AsyncRead for WithoutAuthority {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        while self.unread.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(task, buffer))?;
            let received = &mut buffer.filled_mut()[before..];
            if received.is_empty() {
                return Poll::Ready(Ok(()));
            }

            let (length, overflow) = self.filter.process(received);
            self.unread = overflow.into();
            buffer.set_filled(before + length);
            // An empty read would mean the end of the connection.
            if length > 0 {
                return Poll::Ready(Ok(()));
            }
        }

        // An idle connection must not keep the allocation.
        let mut unread = std::mem::take(&mut self.unread);
        let count = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..count]);
        if count < unread.len() {
            unread.advance(count);
            self.unread = unread;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WithoutAuthority {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(task, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(task, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(task)
    }
}
