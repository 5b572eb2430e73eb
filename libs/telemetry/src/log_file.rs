//! Standard error, and the file behind it where a parent has opened one: such a file is kept short.
//!
//! A parent that starts a process with its output in a file says which one in [`LOG_FILE`]. Once the file is
//! full the process gives it the ending `.1`, in the place of the one before, and goes on in a new one.
//! Standard output and standard error follow as a whole, so that a panic's message and those of libraries
//! are there as well. A file that a user redirects the output to is left alone.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing_subscriber::fmt::MakeWriter;

/// The environment variable that names the file that a process' output goes to.
pub const LOG_FILE: &str = "PLINTH_LOG_FILE";

/// Bytes of a full file. As much again is kept of what was before.
const FULL: u64 = 16 << 20;

/// Writes to standard error.
#[derive(Clone)]
pub(crate) struct Output(Arc<Inner>);

struct Inner {
    file: Option<PathBuf>,
    /// Bytes that may be written before the file is looked at again.
    left: Mutex<u64>,
}

impl Output {
    pub(crate) fn new() -> Output {
        let file = std::env::var_os(LOG_FILE).map(PathBuf::from);
        Output(Arc::new(Inner { file, left: Mutex::new(0) }))
    }

    fn wrote(&self, bytes: usize) {
        let Some(path) = &self.0.file else { return };
        let mut left = self.0.left.lock();
        *left = left.saturating_sub(u64::try_from(bytes).unwrap_or(u64::MAX));
        if *left == 0 {
            // What can't be done now, as on a full disk, is tried again a while later.
            *left = keep_short(path, FULL).unwrap_or(FULL);
        }
    }
}

/// Appends an event to the log file of a worker in this process, and rotates the file once it is full.
///
/// The file is opened each time, so an operator may move or delete it.
pub(crate) fn append(path: &Path, event: &[u8]) -> io::Result<()> {
    let open = || OpenOptions::new().create(true).append(true).open(path);
    let mut file = open()?;
    if file.metadata()?.len() >= FULL {
        std::fs::rename(path, rotated(path))?;
        file = open()?;
    }
    file.write_all(event)
}

fn rotated(path: &Path) -> PathBuf {
    path.with_added_extension("1")
}

/// The file behind a standard stream.
fn behind(stream: impl AsFd) -> io::Result<Metadata> {
    File::from(stream.as_fd().try_clone_to_owned()?).metadata()
}

/// Begins a new file where standard error's is full. Tells how many bytes fit into it yet.
fn keep_short(path: &Path, full: u64) -> io::Result<u64> {
    let here = behind(io::stderr())?;
    let is_here = |there: &Metadata| (there.dev(), there.ino()) == (here.dev(), here.ino());
    let before = rotated(path);
    let is_named = path.metadata().is_ok_and(|there| is_here(&there));
    // Another process that writes to the same file may have begun the next one.
    if !is_named && !before.metadata().is_ok_and(|there| is_here(&there)) {
        // The output goes elsewhere: the variable is a parent's.
        return Ok(u64::MAX);
    }
    if here.len() < full {
        return Ok(full - here.len());
    }
    if is_named {
        std::fs::rename(path, before)?;
    }
    let next = OpenOptions::new().create(true).append(true).open(path)?;
    if behind(io::stdout()).is_ok_and(|output| is_here(&output)) {
        rustix::stdio::dup2_stdout(&next)?;
    }
    rustix::stdio::dup2_stderr(&next)?;
    Ok(full.saturating_sub(next.metadata()?.len()).max(1))
}

impl<'a> MakeWriter<'a> for Output {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line(self)
    }
}

/// What one event is written through.
pub(crate) struct Line<'a>(&'a Output);

impl Write for Line<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = io::stderr().write(bytes)?;
        self.0.wrote(written);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_is_rotated_before_the_next_event() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log-1.log");
        File::create(&path).unwrap().set_len(FULL - 1).unwrap();

        append(&path, b"last\n").unwrap();
        append(&path, b"first\n").unwrap();
        assert!(std::fs::read(directory.path().join("log-1.log.1")).unwrap().ends_with(b"last\n"));
        assert_eq!(std::fs::read(&path).unwrap(), b"first\n");
    }
}
