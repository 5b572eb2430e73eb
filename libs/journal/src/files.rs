//! The files that a journal is kept in, as it sees them, and those of the operating system.

use std::fs::{self, File as SystemFile};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;

/// A file of a fixed size.
pub trait File: Send + Sync {
    /// Bytes from an offset on: as many as were asked for, or an error.
    ///
    /// # Errors
    /// They can't be read.
    fn read_at(&self, offset: u32, length: u32) -> io::Result<Vec<u8>>;

    /// Writes bytes at an offset.
    ///
    /// # Errors
    /// They can't be written; any part of them may have been.
    fn write_at(&self, offset: u32, bytes: &[u8]) -> io::Result<()>;

    /// Makes durable what was written.
    ///
    /// # Errors
    /// It can't. What of it is on the disk can't be known then.
    fn sync(&self) -> io::Result<()>;
}

/// The directory of a journal.
pub trait Files: Send + Sync {
    /// The names in it.
    ///
    /// # Errors
    /// They can't be read.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens a file, and says how many bytes it has.
    ///
    /// # Errors
    /// It can't be opened.
    fn open(&self, name: &str) -> io::Result<(Arc<dyn File>, u64)>;

    /// Makes a file of zeros in place of any of that name, with room on the disk for all of it.
    ///
    /// # Errors
    /// There is no room, or any other refusal.
    fn create(&self, name: &str, size: u32) -> io::Result<Arc<dyn File>>;

    /// Renames a file, durably.
    ///
    /// # Errors
    /// It can't be renamed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Its space may become free a little later. After the loss of power it may be there again.
    ///
    /// # Errors
    /// It can't be removed.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// A directory of the operating system.
#[derive(Clone, Debug)]
pub struct SystemFiles {
    directory: PathBuf,
    /// Passes removed files to the thread that closes them.
    closer: mpsc::Sender<SystemFile>,
}

impl SystemFiles {
    /// The files of a directory, which must exist.
    #[must_use]
    pub fn new(directory: &Path) -> SystemFiles {
        // The thread ends with the last sender. If it cannot start, sending fails, and `remove` closes the file itself.
        let (closer, removed) = mpsc::channel();
        let thread = thread::Builder::new().name("journal-closer".to_owned());
        let _ = thread.spawn(move || removed.into_iter().for_each(drop));
        SystemFiles { directory: directory.to_path_buf(), closer }
    }
}

impl Files for SystemFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.directory)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    fn open(&self, name: &str) -> io::Result<(Arc<dyn File>, u64)> {
        let file = SystemFile::options().read(true).write(true).open(self.directory.join(name))?;
        let size = file.metadata()?.len();
        Ok((Arc::new(file), size))
    }

    fn create(&self, name: &str, size: u32) -> io::Result<Arc<dyn File>> {
        let mut options = SystemFile::options();
        options.read(true).write(true).create(true).truncate(true);
        let file = options.open(self.directory.join(name))?;
        plinth_os::reserve_space(&file, u64::from(size))?;
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.directory.join(from), self.directory.join(to))?;
        SystemFile::open(&self.directory)?.sync_all()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        // The system frees a file's pages and blocks when it is both unlinked and closed. That takes milliseconds for each
        // segment, and a storage that catches up releases many at once, so commits must not wait for it.
        let path = self.directory.join(name);
        let file = SystemFile::open(&path);
        fs::remove_file(&path)?;
        if let Ok(file) = file {
            let _ = self.closer.send(file);
        }
        Ok(())
    }
}

impl File for SystemFile {
    fn read_at(&self, offset: u32, length: u32) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length as usize];
        self.read_exact_at(&mut bytes, u64::from(offset))?;
        Ok(bytes)
    }

    fn write_at(&self, offset: u32, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, u64::from(offset))
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}
