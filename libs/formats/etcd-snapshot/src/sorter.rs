//! A stable merge sort of keys with values.
//!
//! Entries are sorted in memory and appended to one temporary file as *runs*. The file has no name, so it vanishes with
//! the process. An entry is the lengths of its key and value, in four bytes each, and then both.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};

const LENGTHS_BYTES: usize = 8;
const SMALLEST_BUFFER: usize = 4 << 10;
const LARGEST_BUFFER: usize = 256 << 10;

/// The resources for sorting.
#[derive(Clone, Debug)]
pub struct Scratch {
    /// The directory for a temporary file. It is not used if the data fits in memory.
    pub directory: PathBuf,
    /// The bytes that are sorted at a time. A merge takes as much, but at least 4 KiB for each such part.
    pub memory_bytes: usize,
}

pub(crate) struct Entry {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

pub(crate) struct Sorter {
    scratch: Scratch,
    /// The entries of the next run.
    buffer: Vec<u8>,
    /// Their positions in `buffer`.
    starts: Vec<usize>,
    file: Option<TemporaryFile>,
    runs: Vec<Range<u64>>,
}

impl Sorter {
    pub(crate) fn new(scratch: Scratch) -> Sorter {
        Sorter { scratch, buffer: Vec::new(), starts: Vec::new(), file: None, runs: Vec::new() }
    }

    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let used = self.buffer.len() + size_of_val(&self.starts[..]);
        if used > 0 && used + LENGTHS_BYTES + key.len() + value.len() > self.scratch.memory_bytes {
            self.spill()?;
        }

        self.starts.push(self.buffer.len());
        for part in [key, value] {
            self.buffer.extend(u32::try_from(part.len()).map_err(io::Error::other)?.to_be_bytes());
        }
        self.buffer.extend_from_slice(key);
        self.buffer.extend_from_slice(value);
        Ok(())
    }

    pub(crate) fn uses_disk(&self) -> bool {
        self.file.is_some()
    }

    pub(crate) fn finish(mut self) -> io::Result<Sorted> {
        if self.uses_disk() {
            self.spill()?;
        }

        let Some(file) = self.file.take() else {
            let mut run = Vec::with_capacity(self.buffer.len());
            self.write_run(&mut run)?;
            return Ok(Sorted(Runs::Memory(run.into())));
        };
        let buffer_bytes =
            (self.scratch.memory_bytes / self.runs.len()).clamp(SMALLEST_BUFFER, LARGEST_BUFFER);
        Ok(Sorted(Runs::Disk { file: Arc::new(file), runs: self.runs, buffer_bytes }))
    }

    fn spill(&mut self) -> io::Result<()> {
        self.append_run().map_err(|error| {
            let directory = self.scratch.directory.display();
            io::Error::new(
                error.kind(),
                format!("cannot write a temporary file in {directory}: {error}"),
            )
        })
    }

    fn append_run(&mut self) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => TemporaryFile(Some(tempfile::tempfile_in(&self.scratch.directory)?)),
        };
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + self.buffer.len() as u64);
        self.write_run(BufWriter::with_capacity(LARGEST_BUFFER, file.get()))?;

        // Gigabytes of dirty pages would delay the fsyncs of a log on the same disk.
        file.get().sync_data()?;
        self.file = Some(file);
        Ok(())
    }

    /// Sorts the buffer into `output`, and empties it.
    fn write_run(&mut self, mut output: impl Write) -> io::Result<()> {
        let buffer = &self.buffer;
        self.starts
            .sort_by_key(|start| &buffer[start + LENGTHS_BYTES..][..lengths(&buffer[*start..]).0]);

        for start in self.starts.drain(..) {
            let (key, value) = lengths(&buffer[start..]);
            output.write_all(&buffer[start..][..LENGTHS_BYTES + key + value])?;
        }
        self.buffer.clear();
        output.flush()
    }
}

fn lengths(mut entry: &[u8]) -> (usize, usize) {
    (entry.get_u32() as usize, entry.get_u32() as usize)
}

/// A file that is closed on another thread, because freeing gigabytes takes seconds and an async task may drop it.
struct TemporaryFile(Option<File>);

impl TemporaryFile {
    fn get(&self) -> &File {
        self.0.as_ref().unwrap_or_else(|| unreachable!("the file is taken only when it is dropped"))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        let file = self.0.take();
        // If no thread can start, the file is closed here.
        let _ = std::thread::Builder::new().spawn(move || drop(file));
    }
}

/// Sorted entries, which can be read several times.
pub(crate) struct Sorted(Runs);

enum Runs {
    Memory(Bytes),
    Disk { file: Arc<TemporaryFile>, runs: Vec<Range<u64>>, buffer_bytes: usize },
}

impl Sorted {
    pub(crate) fn merge(&self) -> io::Result<Merge> {
        let mut merge = Merge { runs: Vec::new(), heads: BinaryHeap::new() };
        match &self.0 {
            Runs::Memory(run) => merge.runs.push(Box::new(run.clone().reader())),
            Runs::Disk { file, runs, buffer_bytes } => {
                for run in runs {
                    let reader = RunReader { file: Arc::clone(file), unread: run.clone() };
                    merge.runs.push(Box::new(BufReader::with_capacity(*buffer_bytes, reader)));
                }
            }
        }

        (0..merge.runs.len()).try_for_each(|run| merge.read_head(run))?;
        Ok(merge)
    }
}

struct RunReader {
    file: Arc<TemporaryFile>,
    unread: Range<u64>,
}

impl Read for RunReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.unread.end - self.unread.start).min(buffer.len() as u64);
        self.file.get().read_exact_at(&mut buffer[..length as usize], self.unread.start)?;
        self.unread.start += length;
        Ok(length as usize)
    }
}

/// A run's next entry. Its value stays unread, or a merge of large values would hold one for each run.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    key: Vec<u8>,
    run: usize,
    value_bytes: usize,
}

/// One pass over sorted entries, which yields one entry for each key.
pub(crate) struct Merge {
    runs: Vec<Box<dyn io::BufRead + Send>>,
    heads: BinaryHeap<Reverse<Head>>,
}

impl Merge {
    /// Returns the next key, with the last of its values that is not empty, if there is one.
    pub(crate) fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut value = Vec::new();
        while let Some(Reverse(Head { key, run, value_bytes })) = self.heads.pop() {
            if value_bytes > 0 {
                value = vec![0; value_bytes];
                self.runs[run].read_exact(&mut value)?;
            }

            self.read_head(run)?;
            if self.heads.peek().is_none_or(|next| next.0.key != key) {
                return Ok(Some(Entry { key, value }));
            }
        }
        Ok(None)
    }

    fn read_head(&mut self, run: usize) -> io::Result<()> {
        let input = &mut self.runs[run];
        if input.fill_buf()?.is_empty() {
            return Ok(());
        }

        let mut header = [0; LENGTHS_BYTES];
        input.read_exact(&mut header)?;
        let (key_bytes, value_bytes) = lengths(&header);
        let mut key = vec![0; key_bytes];
        input.read_exact(&mut key)?;
        self.heads.push(Reverse(Head { key, run, value_bytes }));
        Ok(())
    }
}
