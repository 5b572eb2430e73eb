//! The output of an export. A file appears under its name only when it is complete and durable.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::output;
use crate::shared::input_file::lacks_keys;
use crate::signals::on_interrupt;

pub(super) enum Destination {
    /// Standard output, a pipe or a device.
    Stream(Box<dyn Write>),
    /// A temporary file beside `target`, which is removed unless it is committed.
    File { temporary: NamedTempFile, target: PathBuf },
}

impl Destination {
    /// Opens a file, or standard output for `None`.
    pub(super) fn open(path: Option<&Path>) -> io::Result<Destination> {
        let Some(path) = path.filter(|path| *path != Path::new("/dev/stdout")) else {
            return Ok(Destination::Stream(Box::new(output::stdout())));
        };
        // Renaming would replace a device or named pipe instead of writing to it.
        if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
            let device = File::options().write(true).open(path)?;
            return Ok(Destination::Stream(Box::new(output::Stream::new(device))));
        }
        // Follow a symbolic link, as a redirection would.
        let path = std::path::absolute(path)?;
        let dangling = || fs::read_link(&path).map(|to| directory_of(&path).join(to));
        let target = fs::canonicalize(&path).or_else(|_| dangling()).unwrap_or(path);
        let temporary = tempfile::Builder::new()
            .prefix(".plinth-export-")
            .suffix(".partial")
            .tempfile_in(fs::canonicalize(directory_of(&target))?)?;
        let partial = temporary.path().to_owned();
        on_interrupt(move || {
            let _ = fs::remove_file(partial);
            "the export was interrupted".to_owned()
        });
        Ok(Destination::File { temporary, target })
    }

    /// Ends an export of so many `keys`. A mistyped prefix or an empty cluster must not cost the last good file.
    pub(super) fn commit(self, keys: u64) -> io::Result<()> {
        match self {
            Destination::Stream(mut stream) => stream.flush(),
            Destination::File { target, .. }
                if keys == 0 && target.exists() && !lacks_keys(&target) =>
            {
                Err(io::Error::other(
                    "the export has no keys, so the existing file is kept\n\
                     hint: check the prefix and --url; to replace the file anyway, remove it first",
                ))
            }
            Destination::File { temporary, target } => {
                temporary.as_file().sync_all()?;
                temporary.persist(&target)?;
                File::open(directory_of(&target))?.sync_all()
            }
        }
    }

    fn output(&mut self) -> &mut dyn Write {
        match self {
            Destination::Stream(stream) => stream,
            Destination::File { temporary, .. } => temporary.as_file_mut(),
        }
    }
}

impl Write for Destination {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output().flush()
    }
}

fn directory_of(absolute: &Path) -> &Path {
    absolute.parent().unwrap_or(absolute)
}
