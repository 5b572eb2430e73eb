//! Joins the pieces of HTTP/2's preface.
//!
//! hyper begins each connection as HTTP/1, and switches only if it has the whole preface when its parser fails. A preface
//! that arrives in pieces would get the response 400.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The state of a connection's first bytes.
pub(super) enum Preface {
    /// So many bytes have been read and held back. They are the start of the preface.
    Partial(usize),
    /// The reader has got the whole preface, or bytes that differ from it.
    Decided,
}

impl Preface {
    /// Reads from the stream. Until the protocol is decided, the buffer must have room for the preface.
    pub(super) fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while let Preface::Partial(held) = *self {
            assert!(buffer.remaining() >= PREFACE.len(), "hyper's first buffer has kilobytes");
            let filled = buffer.filled().len();
            buffer.put_slice(&PREFACE[..held]);
            let polled = Pin::new(&mut *stream).poll_read(task, buffer);
            if !matches!(polled, Poll::Ready(Ok(()))) {
                buffer.set_filled(filled);
                return polled;
            }

            let start = &buffer.filled()[filled..];
            let has_ended = start.len() == held;
            if has_ended || start == PREFACE || !PREFACE.starts_with(start) {
                *self = Preface::Decided;
                return polled;
            }
            *self = Preface::Partial(start.len());
            buffer.set_filled(filled);
        }
        Pin::new(stream).poll_read(task, buffer)
    }
}
