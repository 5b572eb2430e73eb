//! A stream that gives up on a reader that does not read, or hardly.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use plinth_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// Bytes that a reader takes within the limit at least, where there are so many. One that takes one now and then
/// would hold what it is sent for hours.
const PACE: usize = 256 << 10;

/// Fails with [`io::ErrorKind::TimedOut`] where a reader takes neither all that is written nor 256 KiB
/// of it within `limit`.
pub(super) struct WriteTimeout {
    stream: Stream,
    limit: Duration,
    /// The reader, until its timeout has been logged.
    client: Option<SocketAddr>,
    /// Runs while the reader is behind.
    behind: Option<Pin<Box<Sleep>>>,
    /// Bytes that it has taken since.
    taken: usize,
}

impl WriteTimeout {
    /// Wraps a connection.
    pub(super) fn new(stream: Stream, client: SocketAddr, limit: Duration) -> Self {
        WriteTimeout { stream, limit, client: Some(client), behind: None, taken: 0 }
    }

    /// Of `offered` bytes some were written, or none can be now.
    fn wrote(
        &mut self,
        task: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
        offered: usize,
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = written {
            self.taken += bytes;
            if bytes == offered || self.taken >= PACE {
                self.behind = None;
            }
        }
        self.watch(task, written)
    }

    fn watch<T>(
        &mut self,
        task: &mut Context<'_>,
        progress: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if progress.is_ready() {
            return progress;
        }
        let behind = match &mut self.behind {
            Some(behind) => behind,
            None => {
                self.taken = 0;
                self.behind.insert(Box::pin(sleep(self.limit)))
            }
        };
        ready!(behind.as_mut().poll(task));

        // The error is logged here because hyper may replace it, and a link outlives the connection's task.
        if let Some(client) = self.client.take() {
            let seconds = self.limit.as_secs();
            tracing::warn!(%client, seconds, "closing the connection of a client that does not read from its socket");
        }
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for WriteTimeout {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(task, buffer)
    }
}

impl AsyncWrite for WriteTimeout {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(task, bytes);
        self.wrote(task, written, bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(task, bytes);
        self.wrote(task, written, bytes.iter().map(|slice| slice.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(task);
        if flushed.is_ready() {
            self.behind = None;
        }
        self.watch(task, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let progress = Pin::new(&mut self.stream).poll_shutdown(task);
        self.watch(task, progress)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_is_waited_for_and_a_halted_one_is_not() {
        let limit = Duration::from_secs(30);
        let (near, mut far) = duplex(8);
        let mut stream = WriteTimeout::new(Box::new(near), ([127, 0, 0, 1], 1).into(), limit);
        stream.write_all(b"12345678").await.unwrap();
        for _ in 0..3 {
            let slow = async {
                sleep(limit / 2).await;
                far.read_exact(&mut [0; 8]).await
            };
            let (written, read) = tokio::join!(stream.write_all(b"12345678"), slow);
            written.unwrap();
            read.unwrap();
        }
        let began = Instant::now();
        let error = stream.write_all(b"12345678").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed().as_secs(), limit.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_reads_a_byte_now_and_then_times_out_too() {
        let limit = Duration::from_secs(30);
        let (near, mut far) = duplex(8);
        let mut stream = WriteTimeout::new(Box::new(near), ([127, 0, 0, 1], 1).into(), limit);
        let trickle = async {
            loop {
                sleep(limit / 4).await;
                if far.read_exact(&mut [0; 1]).await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let began = Instant::now();
        let written = tokio::select! {
            written = stream.write_all(&[0; 100]) => written,
            () = trickle => unreachable!(),
        };
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(began.elapsed() <= 2 * limit, "{:?}", began.elapsed());
    }
}
