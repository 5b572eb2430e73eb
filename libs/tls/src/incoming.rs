//! A connection that somebody has made, from its first bytes on.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use plinth_runtime::Stream;
use rustls::HandshakeKind;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::{Accept, TlsAcceptor};

use crate::plaintext::Plaintext;

/// The first byte of a TLS connection: a handshake record.
const HANDSHAKE: u8 = 0x16;
/// Bytes that are read to tell what a caller speaks.
const FIRST: usize = 1 << 10;

/// The start of the response body by which a client recognizes a port that requires TLS.
pub const PLAINTEXT_REFUSAL: &str = "this port takes TLS";
/// The answer to a client that speaks plain HTTP.
const REFUSAL: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: 42\r\nconnection: close\r\n\r\n\
this port takes TLS: begin with https://\r\n";

/// A stream whose first bytes have been read already.
pub(crate) struct Begun {
    first: Vec<u8>,
    at: usize,
    stream: Stream,
}

impl AsyncRead for Begun {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = self.first.get(self.at..).unwrap_or_default();
        if left.is_empty() {
            return Pin::new(&mut self.stream).poll_read(task, buffer);
        }
        let taken = left.len().min(buffer.remaining());
        buffer.put_slice(&left[..taken]);
        self.at += taken;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Begun {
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

enum State {
    /// Nothing has come yet.
    First(Stream),
    Handshake(Box<Accept<Begun>>),
    Open(Stream),
    /// A caller without TLS is told so, as far as this much of it has been written.
    Refusing(Stream, usize),
    Ended,
}

/// The connection. Its reader drives the handshake.
pub(crate) struct Incoming {
    state: State,
    acceptor: TlsAcceptor,
    plaintext: Plaintext,
    presented: Presented,
}

/// The certificates of a client that has completed its handshake.
#[derive(Default)]
pub(crate) struct Presented {
    /// The client's certificate, followed by any intermediates. Empty if it has sent none.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// True if the chain is that of an earlier connection, and has not been verified again.
    pub(crate) is_resumed: bool,
}

impl Incoming {
    pub(crate) fn new(stream: Stream, acceptor: TlsAcceptor, plaintext: Plaintext) -> Incoming {
        Incoming {
            state: State::First(stream),
            acceptor,
            plaintext,
            presented: Presented::default(),
        }
    }

    /// Completes the handshake, and returns the stream and the client's certificates.
    pub(crate) async fn open(mut self) -> io::Result<(Stream, Presented)> {
        poll_fn(|task| self.poll_open(task).map_ok(drop)).await?;
        let State::Open(stream) = self.state else {
            return Err(io::ErrorKind::ConnectionAborted.into());
        };
        Ok((stream, self.presented))
    }

    /// The stream that carries the caller's words, once it is known. None where it was sent away.
    fn poll_open(&mut self, task: &mut Context<'_>) -> Poll<io::Result<Option<&mut Stream>>> {
        loop {
            match &mut self.state {
                State::First(stream) => {
                    let mut first = [0; FIRST];
                    let mut buffer = ReadBuf::new(&mut first);
                    ready!(Pin::new(stream).poll_read(task, &mut buffer))?;
                    let first = buffer.filled().to_vec();
                    let State::First(stream) = std::mem::replace(&mut self.state, State::Ended)
                    else {
                        return Poll::Ready(Ok(None));
                    };
                    self.state = match (first.first(), self.plaintext) {
                        (None, _) => State::Ended,
                        (Some(&HANDSHAKE), _) => {
                            let begun = Begun { first, at: 0, stream };
                            State::Handshake(Box::new(self.acceptor.accept(begun)))
                        }
                        (Some(_), Plaintext::Accepted | Plaintext::Both) => {
                            State::Open(Box::new(Begun { first, at: 0, stream }))
                        }
                        (Some(_), Plaintext::Refused) => State::Refusing(stream, 0),
                    };
                }
                State::Handshake(accept) => match ready!(Pin::new(accept).poll(task)) {
                    Ok(stream) => {
                        let (_, session) = stream.get_ref();
                        self.presented = Presented {
                            chain: session.peer_certificates().unwrap_or_default().to_vec(),
                            is_resumed: session.handshake_kind() == Some(HandshakeKind::Resumed),
                        };
                        self.state = State::Open(Box::new(stream));
                    }
                    Err(error) => {
                        self.state = State::Ended;
                        return Poll::Ready(Err(error));
                    }
                },
                State::Refusing(stream, written) => {
                    let left = REFUSAL.get(*written..).unwrap_or_default();
                    if left.is_empty() {
                        ready!(Pin::new(stream).poll_shutdown(task))?;
                        self.state = State::Ended;
                    } else {
                        *written += ready!(Pin::new(stream).poll_write(task, left))?;
                    }
                }
                State::Open(_) => break,
                State::Ended => return Poll::Ready(Ok(None)),
            }
        }
        match &mut self.state {
            State::Open(stream) => Poll::Ready(Ok(Some(stream))),
            _ => Poll::Ready(Ok(None)),
        }
    }
}

/// Nothing more can be written.
fn closed<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match ready!(self.poll_open(task))? {
            Some(stream) => Pin::new(stream).poll_read(task, buffer),
            None => Poll::Ready(Ok(())),
        }
    }
}

impl AsyncWrite for Incoming {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match ready!(self.poll_open(task))? {
            Some(stream) => Pin::new(stream).poll_write(task, bytes),
            None => closed(),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match ready!(self.poll_open(task))? {
            Some(stream) => Pin::new(stream).poll_write_vectored(task, slices),
            None => closed(),
        }
    }

    fn is_write_vectored(&self) -> bool {
        // Both kinds of stream take several buffers at once.
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            State::Open(stream) => Pin::new(stream).poll_flush(task),
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            State::Open(stream) => Pin::new(stream).poll_shutdown(task),
            State::First(stream) | State::Refusing(stream, _) => {
                Pin::new(stream).poll_shutdown(task)
            }
            State::Handshake(_) | State::Ended => Poll::Ready(Ok(())),
        }
    }
}
