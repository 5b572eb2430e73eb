//! Sends the responses that are ready at the same time in one system call.
//!
//! h2 flushes the socket after every data frame of more than 256 bytes, and that write costs about half as much as the rest
//! of a request. Here its flushes take effect only when the connection has nothing more to do, so nothing waits for a timer
//! or for another request.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::preface::Preface;
use super::write_timeout::WriteTimeout;

/// The largest batch. Two HTTP/2 frames of the largest usual size fit.
const BUFFER_BYTES: usize = 36 << 10;
/// The largest buffer that a connection keeps between batches. Thousands of connections may be idle.
const IDLE_BUFFER_BYTES: usize = 512;

/// A socket whose flushes can be left to [`Cork::drive`]. A clone is the same socket.
#[derive(Clone)]
pub(super) struct Cork(Arc<Mutex<Socket>>);

struct Socket {
    stream: WriteTimeout,
    preface: Preface,
    buffer: Vec<u8>,
    /// The bytes at the start of `buffer` that the stream has taken.
    sent: usize,
    defers_flushes: bool,
    /// True if the last write is waiting for the client to read.
    is_blocked: bool,
}

impl Socket {
    fn poll_write(
        &mut self,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Slices are also joined for a stream that would send each in a packet of its own.
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        let must_join = slices.len() > 1 && !self.stream.is_write_vectored();
        let is_buffered = (self.defers_flushes || must_join) && bytes <= BUFFER_BYTES;

        if !is_buffered || self.buffer.len() + bytes > BUFFER_BYTES {
            ready!(self.poll_send_buffer(task))?;
        }
        if !is_buffered {
            return match slices {
                [only] => Pin::new(&mut self.stream).poll_write(task, only),
                _ => Pin::new(&mut self.stream).poll_write_vectored(task, slices),
            };
        }

        let is_small = self.buffer.len() + bytes <= IDLE_BUFFER_BYTES;
        let capacity = if is_small { IDLE_BUFFER_BYTES } else { BUFFER_BYTES };
        self.buffer.reserve_exact(capacity - self.buffer.len());
        slices.iter().for_each(|slice| self.buffer.extend_from_slice(slice));
        Poll::Ready(Ok(bytes))
    }

    fn poll_send_buffer(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(task, &self.buffer[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.sent += bytes,
            }
        }
        self.buffer.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_buffer(task))?;
        if self.buffer.capacity() > IDLE_BUFFER_BYTES {
            self.buffer = Vec::new();
        }
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_deferred_flush(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The connection repeats a blocked write when it is woken. If that write has bypassed the buffer, a flush would
        // succeed meanwhile, and reset the stream's write timeout.
        if !self.defers_flushes || self.is_blocked {
            return Poll::Ready(Ok(()));
        }
        self.poll_flush(task)
    }
}

impl Cork {
    pub(super) fn new(stream: WriteTimeout) -> Cork {
        let socket = Socket {
            stream,
            preface: Preface::Partial(0),
            buffer: Vec::new(),
            sent: 0,
            defers_flushes: false,
            is_blocked: false,
        };
        Cork(Arc::new(Mutex::new(socket)))
    }

    /// Leaves all further flushes to [`Cork::drive`].
    pub(super) fn defer_flushes(&self) {
        self.lock().defers_flushes = true;
    }

    fn lock(&self) -> MutexGuard<'_, Socket> {
        self.0.lock()
    }

    /// Runs the future that writes to this socket, and flushes whenever that waits. Cancel-safe.
    pub(super) async fn drive<E: From<io::Error>>(
        &self,
        mut connection: Pin<&mut impl Future<Output = Result<(), E>>>,
    ) -> Result<(), E> {
        let mut has_yielded = false;
        poll_fn(|task| {
            let polled = connection.as_mut().poll(task);

            // Tokio runs a task right after the one that wakes it, so each stream would get a write of its own. A task that
            // wakes itself queues behind the streams that are ready.
            has_yielded = !has_yielded && polled.is_pending() && !self.lock().buffer.is_empty();
            if has_yielded {
                task.waker().wake_by_ref();
                return Poll::Pending;
            }

            // A connection that ends normally has shut the socket down, which waits for the buffer. After an error,
            // this one attempt sends what the client is to be told.
            match self.lock().poll_deferred_flush(task) {
                Poll::Ready(Err(error)) if polled.is_pending() => Poll::Ready(Err(error.into())),
                _ => polled,
            }
        })
        .await
    }
}

impl AsyncRead for Cork {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Socket { stream, preface, .. } = &mut *self.lock();
        preface.poll_read(stream, task, buffer)
    }
}

impl AsyncWrite for Cork {
    fn poll_write(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(task, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut socket = self.lock();
        let written = socket.poll_write(task, slices);
        socket.is_blocked = written.is_pending();
        written
    }

    /// Otherwise hyper would copy a whole HTTP/1 response into its own buffer, where no budget counts it.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.lock();
        if socket.defers_flushes { Poll::Ready(Ok(())) } else { socket.poll_flush(task) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.lock();
        ready!(socket.poll_send_buffer(task))?;
        Pin::new(&mut socket.stream).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    fn corked(stream: DuplexStream) -> Cork {
        let cork =
            Cork::new(WriteTimeout::new(Box::new(stream), ([127, 0, 0, 1], 1).into(), LIMIT));
        cork.defer_flushes();
        cork
    }

    #[tokio::test]
    async fn flushes_take_effect_when_the_connection_waits() {
        // The client takes four bytes at a time, so the last flush must be resumed.
        let (near, mut far) = duplex(4);
        let cork = corked(near);
        let mut socket = cork.clone();
        for part in ["first", "second"] {
            socket.write_all(part.as_bytes()).await.unwrap();
            socket.flush().await.unwrap();
        }
        assert!(far.read_u8().now_or_never().is_none());

        let (idle, mut received) = (pin!(std::future::pending::<io::Result<()>>()), [0; 11]);
        let mut driven = pin!(cork.drive(idle));
        tokio::select! {
            biased;
            result = &mut driven => panic!("{result:?}"),
            result = far.read_exact(&mut received) => result.unwrap(),
        };
        assert_eq!(&received, b"firstsecond");

        drop(far);
        socket.write_all(b"late").await.unwrap();
        assert_eq!(driven.await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_reads_times_out() {
        for bytes in [100, 3 * BUFFER_BYTES] {
            let (near, _far) = duplex(4);
            let cork = corked(near);
            let mut socket = cork.clone();
            let connection = pin!(async {
                socket.write_all(&vec![0; bytes]).await?;
                std::future::pending::<io::Result<()>>().await
            });
            let result = tokio::time::timeout(2 * LIMIT, cork.drive(connection)).await;
            assert_eq!(result.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }
}
