//! Sends the responses that are ready at the same time in one system call.
//!
//! h2 flushes the socket after every data frame of more than 256 bytes, and that write costs about half as much as the rest
//! of a request. Here its flushes take effect only when the connection has nothing more to do, so nothing waits for a timer
//! or for another request.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use plinth_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Each connection has such a buffer. Two HTTP/2 frames of the largest usual size fit.
const BUFFER_BYTES: usize = 36 << 10;

/// A socket whose flushes are left to [`Cork::drive`]. A clone is the same socket.
#[derive(Clone)]
pub(super) struct Cork(Arc<Mutex<Socket>>);

struct Socket {
    stream: BufWriter<Stream>,
    /// True if the last write is waiting for the client to read.
    is_blocked: bool,
}

impl Socket {
    fn poll_write(
        &mut self,
        write: impl FnOnce(Pin<&mut BufWriter<Stream>>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let written = write(Pin::new(&mut self.stream));
        self.is_blocked = written.is_pending();
        written
    }

    fn poll_flush(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The connection repeats that write when it is woken. If the write has bypassed the buffer, a flush would succeed
        // meanwhile, and reset the stream's write timeout.
        if self.is_blocked {
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_flush(task)
    }
}

impl Cork {
    pub(super) fn new(stream: Stream) -> Cork {
        let stream = BufWriter::with_capacity(BUFFER_BYTES, stream);
        Cork(Arc::new(Mutex::new(Socket { stream, is_blocked: false })))
    }

    fn lock(&self) -> MutexGuard<'_, Socket> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the future that writes to this socket, and flushes whenever that waits. Cancel-safe.
    pub(super) async fn drive<E: From<io::Error>>(
        &self,
        mut connection: Pin<&mut impl Future<Output = Result<(), E>>>,
    ) -> Result<(), E> {
        poll_fn(|task| {
            let polled = connection.as_mut().poll(task);
            // A connection that ends normally has shut the socket down, which waits for the buffer. After an error,
            // this one attempt sends what the client is to be told.
            match self.lock().poll_flush(task) {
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
        Pin::new(&mut self.lock().stream).poll_read(task, buffer)
    }
}

impl AsyncWrite for Cork {
    fn poll_write(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.lock().poll_write(|stream| stream.poll_write(task, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.lock().poll_write(|stream| stream.poll_write_vectored(task, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().stream).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures::FutureExt as _;
    use plinth_service::WriteTimeout;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn flushes_take_effect_when_the_connection_waits() {
        // The client takes four bytes at a time, so the last flush must be resumed.
        let (near, mut far) = duplex(4);
        let cork = Cork::new(Box::new(near));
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
        let limit = Duration::from_secs(30);
        for bytes in [100, 3 * BUFFER_BYTES] {
            let (near, _far) = duplex(4);
            let cork = Cork::new(Box::new(WriteTimeout::new(Box::new(near), limit)));
            let mut socket = cork.clone();
            let connection = pin!(async {
                socket.write_all(&vec![0; bytes]).await?;
                std::future::pending::<io::Result<()>>().await
            });
            let result = tokio::time::timeout(2 * limit, cork.drive(connection)).await;
            assert_eq!(result.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }
}
