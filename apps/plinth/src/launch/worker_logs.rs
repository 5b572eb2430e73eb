//! Copies the workers' log files to the node's standard error.
//!
//! Workers write to files and not to a pipe, so they depend neither on the foreman nor on the reader of its output. The
//! positions are saved, so that the next foreman forwards what was written in between.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use plinth_types::{NodeId, ServiceKind, ServiceName};
use serde::{Deserialize, Serialize};

use crate::flags::LogFormat;

const POSITIONS: &str = "forwarded-logs.json";
const INTERVAL: Duration = Duration::from_millis(200);
/// How long an exiting node waits for standard error to take the last lines.
const DRAIN: Duration = Duration::from_millis(500);

/// Forwards the logs until it is dropped.
pub(super) struct Forwarding {
    stop: mpsc::Sender<()>,
    done: mpsc::Receiver<()>,
}

impl Forwarding {
    pub(super) fn start(
        directory: &Path,
        node: NodeId,
        format: LogFormat,
    ) -> io::Result<Forwarding> {
        let mut logs = WorkerLogs::open(directory, node, format);
        let ((stop, stopped), (finished, done)) = (mpsc::channel(), mpsc::channel());
        std::thread::Builder::new().name("worker-logs".to_owned()).spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                logs.forward(&mut io::stderr());
            }
            logs.forward(&mut io::stderr());
            drop(finished);
        })?;
        Ok(Forwarding { stop, done })
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        // Lines that are not forwarded in time remain for the next start.
        let _ = self.stop.send(());
        let _ = self.done.recv_timeout(DRAIN);
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    inode: u64,
    offset: u64,
}

struct WorkerLogs {
    directory: PathBuf,
    node: NodeId,
    format: LogFormat,
    positions: BTreeMap<ServiceName, Position>,
}

impl WorkerLogs {
    fn open(directory: &Path, node: NodeId, format: LogFormat) -> WorkerLogs {
        // Without saved positions, as after an upgrade, the files' history is skipped.
        let saved = std::fs::read(directory.join(POSITIONS)).ok();
        let saved = saved.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let positions = saved.or_else(|| ends(directory)).unwrap_or_default();
        WorkerLogs { directory: directory.to_owned(), node, format, positions }
    }

    /// Writes all new lines. After an error, the next call continues with the failed line.
    fn forward(&mut self, output: &mut dyn Write) {
        let Some(ends) = ends(&self.directory) else { return };
        let before = self.positions.clone();
        for (name, end) in ends {
            let mut position = before.get(&name).copied().unwrap_or_default();
            if position != end {
                let _ = self.follow(name, &mut position, output);
                self.positions.insert(name, position);
            }
        }

        if self.positions != before
            && let Ok(bytes) = serde_json::to_vec(&self.positions)
        {
            // Lost positions only affect which lines the next foreman forwards, so they are not synced.
            let _ = std::fs::write(self.directory.join(POSITIONS), bytes);
        }
    }

    fn follow(
        &self,
        name: ServiceName,
        position: &mut Position,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let file = File::open(self.directory.join(format!("{name}.log")))?;
        let metadata = file.metadata()?;

        // If the worker has rotated its log, finish the previous file first.
        if metadata.ino() != position.inode || metadata.len() < position.offset {
            if let Ok(previous) = File::open(self.directory.join(format!("{name}.log.1")))
                && previous.metadata()?.ino() == position.inode
            {
                self.copy(name, previous, &mut position.offset, output)?;
            }
            *position = Position { inode: metadata.ino(), offset: 0 };
        }
        self.copy(name, file, &mut position.offset, output)
    }

    /// Copies complete lines up to the file's present end, so that a busy worker does not starve the others.
    fn copy(
        &self,
        name: ServiceName,
        mut file: File,
        offset: &mut u64,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let unread = file.metadata()?.len().saturating_sub(*offset);
        file.seek(SeekFrom::Start(*offset))?;
        let mut reader = BufReader::new(file.take(unread));

        let (service, mut line) = (format!("{name}@{}", self.node), Vec::new());
        while reader.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            let text = String::from_utf8_lossy(&line);
            let labelled = match self.format {
                LogFormat::Text => format!("{service} | {text}"),
                LogFormat::Json if text.starts_with('{') => text.into_owned(),
                // A panic or a library has written plain text.
                LogFormat::Json => format!(
                    "{}\n",
                    serde_json::json!({"service": service, "message": text.trim_end()})
                ),
            };
            output.write_all(labelled.as_bytes())?;
            *offset += line.len() as u64;
            line.clear();
        }
        Ok(())
    }
}

/// Returns the end of each worker's log file, or `None` if the directory cannot be read.
fn ends(directory: &Path) -> Option<BTreeMap<ServiceName, Position>> {
    let ends = std::fs::read_dir(directory).ok()?.flatten().filter_map(|entry| {
        let name: ServiceName = entry.file_name().to_str()?.strip_suffix(".log")?.parse().ok()?;
        // The foreman's file may be standard error itself.
        let metadata = entry.metadata().ok().filter(|_| name.kind != ServiceKind::Foreman)?;
        Some((name, Position { inode: metadata.ino(), offset: metadata.len() }))
    });
    Some(ends.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_forwarded_once_across_errors_restarts_and_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log-1.log");
        let append = |text: &str| {
            let mut file = File::options().create(true).append(true).open(&path).unwrap();
            file.write_all(text.as_bytes()).unwrap();
        };
        let open = |format| WorkerLogs::open(directory.path(), "a".parse().unwrap(), format);
        let mut output = Vec::new();

        append("history\n");
        let mut logs = open(LogFormat::Text);
        append("one\ntw");
        logs.forward(&mut io::Cursor::new([0_u8; 0]));
        logs.forward(&mut output);
        append("o\n");
        std::fs::rename(&path, path.with_extension("log.1")).unwrap();
        append("three\n");
        open(LogFormat::Text).forward(&mut output);
        assert_eq!(output, b"log-1@a | one\nlog-1@a | two\nlog-1@a | three\n");

        append("{}\npanic\n");
        output.clear();
        open(LogFormat::Json).forward(&mut output);
        let wrapped = serde_json::json!({"service": "log-1@a", "message": "panic"});
        assert_eq!(output, format!("{{}}\n{wrapped}\n").as_bytes());
    }
}
