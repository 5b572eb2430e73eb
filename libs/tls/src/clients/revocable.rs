//! A connection that can be cut off from outside.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use plinth_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Fails every read and write once a future has completed.
pub(super) struct Revocable {
    stream: Stream,
    /// `None` once it has completed.
    revocation: Option<BoxFuture<'static, ()>>,
}

impl Revocable {
    pub(super) fn new(stream: Stream, revocation: BoxFuture<'static, ()>) -> Revocable {
        Revocable { stream, revocation: Some(revocation) }
    }

    /// Returns the stream, and has the task woken by the revocation.
    fn stream(&mut self, task: &mut Context<'_>) -> io::Result<Pin<&mut Stream>> {
        self.revocation.take_if(|revocation| revocation.as_mut().poll(task).is_ready());
        match self.revocation {
            Some(_) => Ok(Pin::new(&mut self.stream)),
            None => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

impl AsyncRead for Revocable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream(task)?.poll_read(task, buffer)
    }
}

impl AsyncWrite for Revocable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream(task)?.poll_write(task, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream(task)?.poll_write_vectored(task, slices)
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
