//! Opens the file of an import, and recognizes a snapshot of etcd.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::os::fd::AsFd as _;
use std::path::Path;

use flate2::read::MultiGzDecoder;
use plinth_dump::Reader;
use plinth_etcd_snapshot::{Scratch, Snapshot};
use plinth_runtime::Runtime;

use crate::connection::request::Refused;
use crate::output::{FAILURE, USAGE};

/// Enough for a gzip header with a file name, and the first bytes of its contents.
const HEAD_BYTES: u64 = 1_024;
/// The memory in which a snapshot's keys are sorted.
const SORT_BYTES: usize = 16 << 20;

/// Returns true if a file is an export or a snapshot without keys, and false if it has any or is unreadable.
pub(crate) fn lacks_keys(path: &Path) -> bool {
    let Ok(file) = InputFile::open(path) else { return false };
    if file.is_snapshot() {
        return file.into_snapshot().is_ok_and(|snapshot| snapshot.key_count() == 0);
    }
    matches!(Reader::new(file.into_reader(), None).and_then(|mut reader| reader.read()), Ok(None))
}

/// A file or standard input, whose first bytes have been read.
pub(crate) struct InputFile {
    pub(crate) name: String,
    /// The size in bytes, or 0 for a pipe.
    pub(crate) size: u64,
    pub(crate) is_regular: bool,
    head: Vec<u8>,
    file: File,
}

impl InputFile {
    pub(crate) fn open(path: &Path) -> Result<InputFile, Refused> {
        let (name, file) = if path == Path::new("-") {
            ("standard input".to_owned(), io::stdin().as_fd().try_clone_to_owned().map(File::from))
        } else {
            (path.display().to_string(), File::open(path))
        };
        let file =
            file.map_err(|error| Refused::new(USAGE, format!("cannot read {name}: {error}")))?;
        let regular = file.metadata().ok().filter(std::fs::Metadata::is_file);
        let size = regular.as_ref().map_or(0, std::fs::Metadata::len);

        let mut head = Vec::new();
        if let Err(error) = (&file).take(HEAD_BYTES).read_to_end(&mut head) {
            return Err(Refused::new(
                FAILURE,
                format!("cannot read {name}: {error}\nnothing was imported"),
            ));
        }
        Ok(InputFile { name, size, is_regular: regular.is_some(), head, file })
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        if !self.is_compressed() {
            return plinth_etcd_snapshot::is_snapshot(&self.head);
        }
        let mut start = [0; 32];
        MultiGzDecoder::new(&self.head[..]).read_exact(&mut start).is_ok()
            && plinth_etcd_snapshot::is_snapshot(&start)
    }

    pub(crate) fn is_named_as_snapshot(&self) -> bool {
        let name = self.name.strip_suffix(".gz").unwrap_or(&self.name);
        [".db", ".snap", ".snapshot"].iter().any(|suffix| name.ends_with(suffix))
    }

    /// Returns true if the file has no bytes, or none after decompression.
    pub(crate) fn is_empty(&self) -> bool {
        if !self.is_compressed() {
            return self.head.is_empty();
        }
        (self.head.len() as u64) < HEAD_BYTES
            && matches!(MultiGzDecoder::new(&self.head[..]).read(&mut [0; 1]), Ok(0))
    }

    fn is_compressed(&self) -> bool {
        self.head.starts_with(b"\x1f\x8b")
    }

    /// Returns all bytes as they are.
    pub(crate) fn into_reader(self) -> Box<dyn Read> {
        // A terminal reports its end only once.
        let limit = if (self.head.len() as u64) < HEAD_BYTES { 0 } else { u64::MAX };
        Box::new(Cursor::new(self.head).chain(self.file.take(limit)))
    }

    /// Checks the whole file as a snapshot.
    pub(crate) fn into_snapshot(self) -> io::Result<Snapshot> {
        let scratch = Scratch { directory: std::env::temp_dir(), memory_bytes: SORT_BYTES };
        Snapshot::open(self.into_seekable()?, &scratch)
    }

    /// Returns an uncompressed snapshot as a regular file, which is a temporary copy if need be.
    fn into_seekable(self) -> io::Result<File> {
        let mut contents: Box<dyn Read> = match (self.is_compressed(), self.size) {
            (true, _) => Box::new(MultiGzDecoder::new(self.into_reader())),
            (false, 0) => self.into_reader(),
            (false, _) => return Ok(self.file),
        };

        // Neither an endless pipe nor compressed padding may take more space than the snapshot says it has.
        let mut head = Vec::new();
        contents.by_ref().take(plinth_etcd_snapshot::HEAD_BYTES as u64).read_to_end(&mut head)?;
        let size = plinth_etcd_snapshot::stated_bytes(&head)?;
        check_free_space(size)?;
        let mut contents = Cursor::new(head).chain(contents).take(size.saturating_add(1));

        let copied = tempfile::tempfile()
            .and_then(|mut copy| io::copy(&mut contents, &mut copy).map(|bytes| (copy, bytes)));
        let (copy, bytes) = copied.map_err(|error| {
            io::Error::other(format!(
                "cannot unpack it into {} (TMPDIR): {error}",
                std::env::temp_dir().display()
            ))
        })?;
        if bytes > size {
            let message = format!(
                "the snapshot is longer than the {size} bytes that it states: it is damaged, or was not made by `etcdctl \
                 snapshot save`"
            );
            return Err(io::Error::other(message));
        }
        Ok(copy)
    }
}

/// Refuses a copy that would take nearly all free space. A header can state any size, and a node may share the disk.
fn check_free_space(size: u64) -> io::Result<()> {
    let directory = std::env::temp_dir();
    match Runtime::real().disk_space(&directory) {
        Some(space) if size > space.free / 10 * 9 => Err(io::Error::other(format!(
            "it states a size of {size} bytes, and {} (TMPDIR) has only {} free; unpack it elsewhere, or set TMPDIR",
            directory.display(),
            space.free
        ))),
        _ => Ok(()),
    }
}
