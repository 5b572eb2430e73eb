//! What waits to be written to a link.

use std::io;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;

/// A buffer larger than this is not kept for the next frames, in bytes.
const KEPT: usize = 1 << 20;

/// Frames that wait to be written. Those that are added while others are written go out together.
#[derive(Default)]
pub(super) struct Outbox {
    waiting: Mutex<Waiting>,
    filled: Notify,
    sent: Notify,
}

#[derive(Default)]
struct Waiting {
    frames: BytesMut,
    is_writing: bool,
}

impl Outbox {
    /// Adds frames.
    pub(super) fn add(&self, put: impl FnOnce(&mut BytesMut)) {
        let was_empty = {
            let mut waiting = self.waiting.lock();
            let was_empty = waiting.frames.is_empty();
            put(&mut waiting.frames);
            was_empty
        };
        if was_empty {
            self.filled.notify_one();
        }
    }

    /// How many bytes wait.
    pub(super) fn len(&self) -> usize {
        self.waiting.lock().frames.len()
    }

    /// Writes what is added, until that fails.
    pub(super) async fn write_to(&self, mut connection: impl AsyncWrite + Unpin) -> io::Error {
        let mut frames = BytesMut::new();
        loop {
            frames.clear();
            if frames.capacity() > KEPT {
                frames = BytesMut::new();
            }
            {
                let mut waiting = self.waiting.lock();
                std::mem::swap(&mut waiting.frames, &mut frames);
                waiting.is_writing = !frames.is_empty();
            }
            self.sent.notify_waiters();
            if frames.is_empty() {
                self.filled.notified().await;
                continue;
            }
            if let Err(error) = connection.write_all(&frames).await {
                return error;
            }
            if let Err(error) = connection.flush().await {
                return error;
            }
        }
    }

    /// Waits until no more than `most` bytes wait.
    pub(super) async fn has_room(&self, most: usize) {
        loop {
            let sent = self.sent.notified();
            if self.len() <= most {
                return;
            }
            sent.await;
        }
    }

    /// Waits until everything is written.
    pub(super) async fn is_sent(&self) {
        loop {
            let sent = self.sent.notified();
            {
                let waiting = self.waiting.lock();
                if waiting.frames.is_empty() && !waiting.is_writing {
                    return;
                }
            }
            sent.await;
        }
    }
}
