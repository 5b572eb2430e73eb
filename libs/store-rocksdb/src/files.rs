//! Small files, directories and locks.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use plinth_store::{DirectoryLock, StoreError};

/// What this crate puts beside the caller's files begins with this and is not listed.
const OWN: &str = ".plinth-";
const LOCK: &str = ".plinth-lock";
const BALLAST: &str = ".plinth-ballast";
/// The lock of a store: it may be in a directory that is locked.
pub(crate) const STORE_LOCK: &str = ".plinth-open";

pub(crate) fn read(path: &Path) -> Result<Option<Bytes>, StoreError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes.into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(path, &error)),
    }
}

pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
    let (Some(name), Some(directory)) = (path.file_name(), path.parent()) else {
        return Err(failed(
            path,
            &io::Error::new(ErrorKind::InvalidInput, "is not the name of a file"),
        ));
    };
    create_directory(directory)?;
    let mut temporary_name = std::ffi::OsString::from(OWN);
    temporary_name.push(name);
    let temporary = directory.join(temporary_name);
    write_and_rename(&temporary, path, directory, bytes).map_err(|error| {
        // It may not be there; and if it can't be removed, the next replacement overwrites it.
        let _ = fs::remove_file(&temporary);
        failed(path, &error)
    })
}

fn write_and_rename(
    temporary: &Path,
    path: &Path,
    directory: &Path,
    bytes: &[u8],
) -> io::Result<()> {
    let mut file = File::create(temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    drop(file);
    fs::rename(temporary, path)?;
    sync_directory(directory)
}

/// Returns the length of all readable files below a directory. It follows no symbolic link.
pub(crate) fn size(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

pub(crate) fn ballast(directory: &Path) -> u64 {
    fs::metadata(directory.join(BALLAST)).map_or(0, |metadata| metadata.len())
}

/// The file's length is its only state, and any length is valid, so nothing is synced.
pub(crate) fn set_ballast(directory: &Path, bytes: u64) -> Result<(), StoreError> {
    let path = directory.join(BALLAST);
    let resize = || {
        let file = File::options().create(true).truncate(false).write(true).open(&path)?;
        let before = file.metadata()?.len();
        if bytes <= before {
            return file.set_len(bytes);
        }

        let result = plinth_os::reserve_space(&file, bytes);
        if result.is_err() {
            // A failed allocation may have taken the last free blocks.
            file.set_len(before)?;
        }
        result
    };
    resize().map_err(|error| failed(&path, &error))
}

pub(crate) fn list(directory: &Path) -> Result<Vec<String>, StoreError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failed(directory, &error)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry.map_err(|error| failed(directory, &error))?.file_name();
        let name = name.to_string_lossy();
        if !name.starts_with(OWN) {
            names.push(name.into_owned());
        }
    }
    names.sort();
    Ok(names)
}

/// Each directory that is made is synced into the one above it.
pub(crate) fn create_directory(directory: &Path) -> Result<(), StoreError> {
    if directory.as_os_str().is_empty() || directory.is_dir() {
        return Ok(());
    }
    let above = parent(directory);
    create_directory(&above)?;
    match fs::DirBuilder::new().mode(0o700).create(directory) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::AlreadyExists && directory.is_dir() => {}
        Err(error) => return Err(failed(directory, &error)),
    }
    sync_directory(&above).map_err(|error| failed(&above, &error))
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), StoreError> {
    fs::rename(from, to).map_err(|error| failed(from, &error))?;
    let (left, entered) = (parent(from), parent(to));
    sync_directory(&entered).map_err(|error| failed(&entered, &error))?;
    if left != entered {
        sync_directory(&left).map_err(|error| failed(&left, &error))?;
    }
    Ok(())
}

pub(crate) fn remove(path: &Path) -> Result<(), StoreError> {
    let is_directory = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata.is_dir(),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(path, &error)),
    };
    let removed = if is_directory { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.map_err(|error| failed(path, &error))?;
    let above = parent(path);
    sync_directory(&above).map_err(|error| failed(&above, &error))
}

pub(crate) fn lock(directory: &Path) -> Result<Box<dyn DirectoryLock>, StoreError> {
    lock_by(directory, LOCK)
}

/// Takes a directory by a file of this name in it.
///
/// The lock is the kernel's, on an open file that is closed when a child process starts: it ends
/// with this process, however that ends, and no child keeps it.
pub(crate) fn lock_by(directory: &Path, name: &str) -> Result<Box<dyn DirectoryLock>, StoreError> {
    create_directory(directory)?;
    let path = directory.join(name);
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(|error| failed(&path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(Box::new(HeldLock(file))),
        Err(TryLockError::WouldBlock) => {
            Err(StoreError::Locked { path: directory.display().to_string() })
        }
        Err(TryLockError::Error(error)) => Err(failed(&path, &error)),
    }
}

/// Closing the file frees the lock.
struct HeldLock(#[expect(dead_code, reason = "held for its drop")] File);

impl DirectoryLock for HeldLock {}

/// Syncs the files with this ending, and drops them from the page cache. Pages whose earlier sync failed are cached but
/// not on the disk, and must not be read back as if they were.
pub(crate) fn sync_files(directory: &Path, ending: &str) -> Result<(), StoreError> {
    for name in list(directory)?.iter().filter(|name| name.ends_with(ending)) {
        let path = directory.join(name);
        File::open(&path)
            .and_then(|file| {
                file.sync_data()?;
                plinth_os::drop_cached_pages(&file)
            })
            .map_err(|error| failed(&path, &error))?;
    }
    Ok(())
}

pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => PathBuf::from("."),
        Some(parent) => parent.to_path_buf(),
        None => PathBuf::from("/"),
    }
}

pub(crate) fn failed(path: &Path, error: &io::Error) -> StoreError {
    let path = path.display().to_string();
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreError::Full { path },
        _ => StoreError::Io { path, detail: error.to_string() },
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_ballast_takes_blocks_until_it_shrinks_and_is_not_listed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        for mib in [1, 3, 2, 0] {
            set_ballast(path, mib << 20).unwrap();
            let allocated = 512 * fs::metadata(path.join(BALLAST)).unwrap().blocks();
            assert_eq!((ballast(path), allocated >> 20), (mib << 20, mib));
        }
        assert!(list(path).unwrap().is_empty());
    }
}
