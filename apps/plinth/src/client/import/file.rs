//! Opens the file of an import, and recognizes a snapshot of etcd.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::os::fd::AsFd as _;
use std::path::Path;

use flate2::read::MultiGzDecoder;

use crate::connection::request::Refused;
use crate::output::{FAILURE, USAGE};

/// Enough for a gzip header with a file name, and the first bytes of its contents.
const HEAD_BYTES: u64 = 1_024;

/// A file or standard input, whose first bytes have been read.
pub(super) struct InputFile {
    pub(super) name: String,
    /// The size in bytes, or 0 for a pipe.
    pub(super) size: u64,
    head: Vec<u8>,
    file: File,
}

impl InputFile {
    pub(super) fn open(path: &Path) -> Result<InputFile, Refused> {
        let (name, file) = if path == Path::new("-") {
            ("standard input".to_owned(), io::stdin().as_fd().try_clone_to_owned().map(File::from))
        } else {
            (path.display().to_string(), File::open(path))
        };
        let file =
            file.map_err(|error| Refused::new(USAGE, format!("cannot read {name}: {error}")))?;
        let size = file.metadata().ok().filter(std::fs::Metadata::is_file).map_or(0, |it| it.len());

        let mut head = Vec::new();
        if let Err(error) = (&file).take(HEAD_BYTES).read_to_end(&mut head) {
            return Err(Refused::new(
                FAILURE,
                format!("cannot read {name}: {error}\nnothing was imported"),
            ));
        }
        Ok(InputFile { name, size, head, file })
    }

    pub(super) fn is_snapshot(&self) -> bool {
        if !self.is_compressed() {
            return plinth_etcd_snapshot::is_snapshot(&self.head);
        }
        let mut start = [0; 32];
        MultiGzDecoder::new(&self.head[..]).read_exact(&mut start).is_ok()
            && plinth_etcd_snapshot::is_snapshot(&start)
    }

    fn is_compressed(&self) -> bool {
        self.head.starts_with(b"\x1f\x8b")
    }

    /// Returns all bytes as they are.
    pub(super) fn into_reader(self) -> Box<dyn Read> {
        // A terminal reports its end only once.
        let limit = if (self.head.len() as u64) < HEAD_BYTES { 0 } else { u64::MAX };
        Box::new(Cursor::new(self.head).chain(self.file.take(limit)))
    }

    /// Returns the uncompressed contents as a regular file, which is a temporary copy if need be.
    pub(super) fn into_seekable(self) -> io::Result<File> {
        let mut contents: Box<dyn Read> = match (self.is_compressed(), self.size) {
            (true, _) => Box::new(MultiGzDecoder::new(self.into_reader())),
            (false, 0) => self.into_reader(),
            (false, _) => return Ok(self.file),
        };

        let copy = tempfile::tempfile()
            .and_then(|mut copy| io::copy(&mut contents, &mut copy).map(|_| copy));
        copy.map_err(|error| {
            io::Error::other(format!(
                "cannot unpack it into {} (TMPDIR): {error}",
                std::env::temp_dir().display()
            ))
        })
    }
}
