//! Writes a node's log from other threads, so that neither a reader who stops nor a stalled disk can stall the node.
//!
//! The foreman's lines go to standard error. A worker in the same process has a log file, as it would in its own process,
//! and the node forwards that. A blocked standard error therefore loses none of its lines, such as those of the audit log.
//! Lines that the file cannot take, as on a full disk, go to standard error directly.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::log_file;

/// Lines that may wait in each queue.
const CAPACITY: usize = 8_192;

/// Returns the name of the service whose task is running, such as `log-1@node-1`, if there is one.
pub type CurrentService = fn() -> Option<String>;

struct Line {
    service: String,
    text: Vec<u8>,
}

enum Entry {
    Line(Line),
    /// Dropped once all earlier lines are written.
    Barrier(mpsc::SyncSender<()>),
}

/// The queues of a node's log. Each write must be one whole event.
#[derive(Clone, Debug)]
pub(crate) struct LogQueue {
    current: CurrentService,
    /// The process's own service, which also gets the lines from outside any service.
    own_service: Arc<str>,
    stderr: StderrQueue,
    /// The queue for the workers' files, if workers run in this process.
    files: Option<mpsc::SyncSender<Entry>>,
}

impl LogQueue {
    /// Starts the threads. With `has_prefix`, each line on standard error begins with its service.
    pub(crate) fn start(
        current: CurrentService,
        own_service: &str,
        has_prefix: bool,
        directory: Option<PathBuf>,
    ) -> io::Result<LogQueue> {
        let stderr = StderrQueue::start(has_prefix)?;
        let files = directory.map(|path| start_files(path, stderr.clone())).transpose()?;
        Ok(LogQueue { current, own_service: own_service.into(), stderr, files })
    }

    /// Waits until the workers' queued lines are in their files, for at most `timeout`.
    pub(crate) fn drain_files(&self, timeout: Duration) {
        if let Some(files) = &self.files {
            drain(files, timeout);
        }
    }

    /// Waits until the lines that are queued for standard error are written, for at most `timeout`.
    pub(crate) fn drain_stderr(&self, timeout: Duration) {
        drain(&self.stderr.entries, timeout);
    }

    /// Sends the message of a worker's panic to its file. Rust would write it to standard error in place, and a blocked
    /// one would then stop every service on that thread.
    pub(crate) fn capture_worker_panics(&self) {
        let (queue, default) = (self.clone(), std::panic::take_hook());
        std::panic::set_hook(Box::new(move |panic| {
            let service = queue.service();
            if queue.files_of(&service).is_none() {
                return default(panic);
            }

            let backtrace = Backtrace::capture();
            let text = match backtrace.status() {
                BacktraceStatus::Captured => format!("{panic}\n{backtrace}\n"),
                _ => format!("{panic}\n"),
            };
            queue.push(Line { service, text: text.into_bytes() });
        }));
    }

    fn service(&self) -> String {
        (self.current)().unwrap_or_else(|| self.own_service.to_string())
    }

    fn files_of(&self, service: &str) -> Option<&mpsc::SyncSender<Entry>> {
        self.files.as_ref().filter(|_| service != &*self.own_service)
    }

    fn push(&self, line: Line) {
        let Some(files) = self.files_of(&line.service) else {
            return self.stderr.push(Entry::Line(line));
        };
        if let Err(mpsc::TrySendError::Full(entry) | mpsc::TrySendError::Disconnected(entry)) =
            files.try_send(Entry::Line(line))
        {
            self.stderr.push(entry);
        }
    }
}

impl Write for LogQueue {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(Line { service: self.service(), text: bytes.to_vec() });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The queue for standard error. Lines that do not fit are dropped and counted.
#[derive(Clone, Debug)]
struct StderrQueue {
    entries: mpsc::SyncSender<Entry>,
    dropped: Arc<AtomicU64>,
}

impl StderrQueue {
    fn start(has_prefix: bool) -> io::Result<StderrQueue> {
        let (entries, received) = mpsc::sync_channel(CAPACITY);
        let dropped = Arc::new(AtomicU64::new(0));
        let queue = StderrQueue { entries, dropped: Arc::clone(&dropped) };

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
                    Ok(Entry::Line(Line { service, text })) => {
                        let prefix =
                            if has_prefix { format!("{service} | ") } else { String::new() };
                        // A closed standard error has no reader to report to.
                        let _ = io::stderr().write_all(&[prefix.as_bytes(), &text[..]].concat());
                    }
                    Ok(Entry::Barrier(done)) => drop(done),
                    Err(_) => return,
                }
            }
        };
        std::thread::Builder::new().name("log-queue".to_owned()).spawn(write_all)?;
        Ok(queue)
    }

    fn push(&self, entry: Entry) {
        if self.entries.try_send(entry).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Starts the thread that writes the workers' files, such as `log-1.log`, and returns its queue.
fn start_files(directory: PathBuf, stderr: StderrQueue) -> io::Result<mpsc::SyncSender<Entry>> {
    let (entries, received) = mpsc::sync_channel(CAPACITY);
    let write_all = move || {
        for entry in received {
            let Entry::Line(line) = entry else { continue };
            let name = line.service.split('@').next().unwrap_or_default();
            if log_file::append(&directory.join(format!("{name}.log")), &line.text).is_err() {
                stderr.push(Entry::Line(line));
            }
        }
    };
    std::thread::Builder::new().name("log-files".to_owned()).spawn(write_all)?;
    Ok(entries)
}

fn drain(queue: &mpsc::SyncSender<Entry>, timeout: Duration) {
    let (done, written) = mpsc::sync_channel(0);
    if queue.try_send(Entry::Barrier(done)).is_ok() {
        // Both a disconnect and a timeout end the wait.
        let _ = written.recv_timeout(timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workers_line_goes_to_its_file_or_else_to_standard_error() {
        let directory = tempfile::tempdir().unwrap();
        let (entries, on_stderr) = mpsc::sync_channel(CAPACITY);
        let stderr = StderrQueue { entries, dropped: Arc::default() };
        let files = Some(start_files(directory.path().to_owned(), stderr.clone()).unwrap());
        let queue = LogQueue { current: || None, own_service: "foreman-1@a".into(), stderr, files };

        // A directory in the place of its file makes the storage's write fail.
        std::fs::create_dir(directory.path().join("storage-1.log")).unwrap();
        for service in ["foreman-1@a", "log-1@a", "storage-1@a"] {
            queue.push(Line { service: service.to_owned(), text: b"line\n".to_vec() });
        }
        queue.drain_files(Duration::from_secs(60));

        assert_eq!(std::fs::read(directory.path().join("log-1.log")).unwrap(), b"line\n");
        let services = on_stderr.try_iter().filter_map(|entry| match entry {
            Entry::Line(line) => Some(line.service),
            Entry::Barrier(_) => None,
        });
        assert_eq!(services.collect::<Vec<_>>(), ["foreman-1@a", "storage-1@a"]);
    }
}
