//! Writes a node's own log to standard error from another thread, so that a reader who stops cannot stall the node.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// Lines that may wait for standard error. Further ones are dropped and counted.
const CAPACITY: usize = 8_192;

/// Returns the name of the service whose task is running, if there is one.
pub type CurrentService = fn() -> Option<String>;

enum Entry {
    Line(Vec<u8>),
    /// Dropped once all earlier lines are written.
    Barrier(mpsc::SyncSender<()>),
}

/// The sending end of the queue. Each write must be one whole event.
#[derive(Clone, Debug)]
pub(crate) struct LogQueue {
    entries: mpsc::SyncSender<Entry>,
    dropped: Arc<AtomicU64>,
    /// If set, each line begins with the name of the current service, or else with this default.
    prefix: Option<(CurrentService, Arc<str>)>,
}

impl LogQueue {
    pub(crate) fn start(prefix: Option<(CurrentService, Arc<str>)>) -> io::Result<LogQueue> {
        let (entries, received) = mpsc::sync_channel(CAPACITY);
        let dropped = Arc::new(AtomicU64::new(0));
        let queue = LogQueue { entries, dropped: Arc::clone(&dropped), prefix };

        let write_all = move || {
            loop {
                // Report the loss only when the queue is empty, or the report could be lost as well.
                let next = received.try_recv().or_else(|_| {
                    let lines = dropped.swap(0, Ordering::Relaxed);
                    if lines > 0 {
                        tracing::warn!(
                            lines,
                            "log lines were dropped, because standard error was blocked"
                        );
                    }
                    received.recv()
                });
                match next {
                    // A closed standard error has no reader to report to.
                    Ok(Entry::Line(line)) => drop(io::stderr().write_all(&line)),
                    Ok(Entry::Barrier(done)) => drop(done),
                    Err(_) => return,
                }
            }
        };
        std::thread::Builder::new().name("log-queue".to_owned()).spawn(write_all)?;
        Ok(queue)
    }

    /// Waits until the queued lines are written, for at most `timeout`.
    pub(crate) fn drain(&self, timeout: Duration) {
        let (done, written) = mpsc::sync_channel(0);
        if self.entries.try_send(Entry::Barrier(done)).is_ok() {
            // Both a disconnect and a timeout end the wait.
            let _ = written.recv_timeout(timeout);
        }
    }
}

impl Write for LogQueue {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut line = Vec::new();
        if let Some((current, default)) = &self.prefix {
            write!(line, "{} | ", current().as_deref().unwrap_or(default))?;
        }
        line.extend_from_slice(bytes);

        if self.entries.try_send(Entry::Line(line)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
