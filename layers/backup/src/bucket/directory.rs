//! A directory as a bucket. Listings are made here, because those of `object_store` are unordered and fail on foreign names.
//! So are new objects, because it would create a directory that has gone again, on the disk below the mount point.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use object_store::local::LocalFileSystem;

use super::{Upload, is_plain};
use crate::Error;
use crate::format::is_timeline;

/// No object is below more folders than this. The bound also ends a loop of symbolic links.
const DEPTH: usize = 6;
/// A deletion removes the folders that it leaves empty, so an upload may have to create its folder several times.
const CREATE_ATTEMPTS: usize = 3;
/// The permissions of other users, which no object or folder has. The umask decides about the owner's group.
const OTHERS: u32 = 0o007;

pub(super) struct Directory {
    pub(super) store: LocalFileSystem,
    root: PathBuf,
    /// True once [`restrict`] has been started. Only a writer does that.
    is_restricted: AtomicBool,
}

impl Directory {
    pub(super) fn open(path: &str, create: bool) -> Result<Directory, Error> {
        let unusable = |why: &dyn std::fmt::Display| {
            Error::Settings(format!("cannot use the directory {path}: {why}"))
        };
        if create {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(path)
                .map_err(|error| unusable(&error))?;
        }
        std::fs::read_dir(path).map_err(|error| unusable(&error))?;
        let store = LocalFileSystem::new_with_prefix(path).map_err(|error| unusable(&error))?;
        let store = store.with_fsync(true).with_automatic_cleanup(true);
        Ok(Directory { store, root: path.into(), is_restricted: AtomicBool::new(false) })
    }

    /// Fails if the directory has gone, as after an unmount. `object_store` would report its objects as missing.
    async fn check_root(&self) -> object_store::Result<()> {
        tokio::fs::metadata(&self.root).await.map(drop).map_err(failed)
    }

    pub(super) async fn put(&self, name: String, content: Bytes) -> object_store::Result<Upload> {
        let is_first = !self.is_restricted.swap(true, Ordering::Relaxed);
        self.access(move |root| {
            if is_first {
                restrict(root);
            }

            let mut attempts = 1;
            loop {
                match create(root, &name, &content) {
                    Err(error)
                        if error.kind() == ErrorKind::NotFound && attempts < CREATE_ATTEMPTS =>
                    {
                        attempts += 1;
                    }
                    result => return result,
                }
            }
        })
        .await
    }

    pub(super) async fn get(&self, name: String) -> object_store::Result<Option<Bytes>> {
        let path = object_store::path::Path::from(name.as_str());
        self.access(move |root| {
            refresh(root, &name);
            Ok(())
        })
        .await?;

        match self.store.get(&path).await {
            Err(object_store::Error::NotFound { .. }) => self.check_root().await.map(|()| None),
            result => result?.bytes().await.map(Some),
        }
    }

    pub(super) async fn list_after(
        &self,
        folder: String,
        after: String,
        limit: usize,
    ) -> object_store::Result<Vec<(String, u64)>> {
        self.access(move |root| {
            refresh(root, &folder);
            let mut listed = Vec::new();
            walk(root, &folder, &after, limit, &mut listed).map(|()| listed)
        })
        .await
    }

    pub(super) async fn folders(&self, folder: String) -> object_store::Result<Vec<String>> {
        self.access(move |root| {
            refresh(root, &folder);
            let names = entries(root, &folder)?;
            let folders: BTreeSet<&str> =
                names.iter().filter_map(|name| name.strip_suffix('/')).collect();
            Ok(folders.into_iter().map(str::to_owned).collect())
        })
        .await
    }

    async fn access<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> object_store::Result<T> {
        let root = self.root.clone();
        let result = tokio::task::spawn_blocking(move || operation(&root)).await;
        // A missing folder is empty, unless the whole directory is missing.
        self.check_root().await?;
        result.map_err(io::Error::other).flatten().map_err(failed)
    }
}

fn failed(error: io::Error) -> object_store::Error {
    object_store::Error::Generic { store: "directory", source: error.into() }
}

/// Opens each folder on the way to `name`.
///
/// NFS remembers that a name does not exist until it sees its folder change, which can take a minute. A primary would miss its
/// successor for that long. Opening a folder makes NFS ask the server at once (close-to-open consistency).
fn refresh(root: &Path, name: &str) {
    let mut path = root.to_owned();
    for part in name.split('/') {
        // The access that follows reports any error.
        let _ = std::fs::read_dir(&path);
        path.push(part);
    }
}

/// Closes the backup's own folders in `root` to other users, because release 0.5.0 left that to the umask. `root` is the
/// operator's, and may have other files.
fn restrict(root: &Path) {
    for name in entries(root, "").unwrap_or_default() {
        let Some(folder) = name.strip_suffix('/') else { continue };
        let path = root.join(folder);
        if (is_timeline(folder) || ["users", "standby"].contains(&folder))
            && let Ok(metadata) = std::fs::symlink_metadata(&path)
            && metadata.is_dir()
            && metadata.permissions().mode() & OTHERS != 0
        {
            // Another user may own the folder, and some file systems have no modes. Neither must stop the backup.
            let mode = metadata.permissions().mode() & !OTHERS;
            let _ = std::fs::set_permissions(&path, Permissions::from_mode(mode));
        }
    }
}

/// Creates an object atomically and durably, with the folders between it and `root`. Never creates `root`.
fn create(root: &Path, name: &str, content: &[u8]) -> io::Result<Upload> {
    let (mut folders, path) = (vec![root.to_owned()], root.join(name));
    for part in Path::new(name).parent().into_iter().flatten() {
        let folder = folders[folders.len() - 1].join(part);
        match DirBuilder::new().mode(0o777 & !OTHERS).create(&folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => folders.push(folder),
        }
    }

    // Unlike a rename, a link fails if the name exists.
    let (mut file, staged) = create_staged(root, name)?;
    let linked = (file.write_all(content))
        .and_then(|()| file.sync_all())
        .and_then(|()| std::fs::hard_link(&staged, path));
    let _ = std::fs::remove_file(&staged);
    let upload = match linked {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Upload::Exists,
        result => result.map(|()| Upload::Created)?,
    };

    // An existing object or folder may be from an attempt that ended before this step.
    folders.iter().rev().try_for_each(|folder| File::open(folder)?.sync_all())?;
    Ok(upload)
}

/// Creates an empty file beside an object. Its name is not plain, so listings leave it out.
fn create_staged(root: &Path, name: &str) -> io::Result<(File, PathBuf)> {
    let mut number = 1_u64;
    loop {
        let path = root.join(format!("{name}#{number}"));
        match File::options().write(true).create_new(true).mode(0o666 & !OTHERS).open(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            result => return result.map(|file| (file, path)),
        }
    }
}

/// Returns `None` for a file or folder that does not exist, since expiry may delete it during a listing.
fn unless_missing<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

/// Returns the plain names in a folder, unordered. Those of folders end in a slash, so that they sort as their objects do.
fn entries(root: &Path, folder: &str) -> io::Result<Vec<String>> {
    let (path, mut names) = (root.join(folder), Vec::new());
    for entry in unless_missing(&path, std::fs::read_dir(&path))?.into_iter().flatten() {
        let entry = entry?;
        let Some(name) = entry.file_name().into_string().ok().filter(|it| is_plain(it)) else {
            continue;
        };
        let Some(kind) = unless_missing(&path, entry.file_type())? else { continue };
        let is_folder = kind.is_dir() || (kind.is_symlink() && entry.path().is_dir());
        names.push(if is_folder { name + "/" } else { name });
    }
    Ok(names)
}

/// Appends the objects below `folder` that sort after `after`, until `listed` has `limit` of them.
fn walk(
    root: &Path,
    folder: &str,
    after: &str,
    limit: usize,
    listed: &mut Vec<(String, u64)>,
) -> io::Result<()> {
    let mut names = entries(root, folder)?;
    names.iter_mut().for_each(|name| name.insert_str(0, folder));
    names.retain(|name| name.as_str() > after || (name.ends_with('/') && after.starts_with(name)));
    names.sort_unstable();
    for name in names {
        if listed.len() == limit {
            break;
        }
        if !name.ends_with('/') {
            let path = root.join(&name);
            let metadata = unless_missing(&path, std::fs::metadata(&path))?;
            listed.extend(metadata.map(|metadata| (name, metadata.len())));
        } else if name.matches('/').count() <= DEPTH {
            walk(root, &name, after, limit, listed)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_users_can_read_neither_new_objects_nor_earlier_timelines() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path();
        for existing in ["00000000000000ab", "users", "notes"] {
            std::fs::create_dir(root.join(existing)).unwrap();
            std::fs::set_permissions(root.join(existing), Permissions::from_mode(0o755)).unwrap();
        }

        let directory = Directory::open(root.to_str().unwrap(), false).unwrap();
        directory.put("new/log/1".to_owned(), Bytes::new()).await.unwrap();

        let mode = |name| std::fs::metadata(root.join(name)).unwrap().permissions().mode() & 0o777;
        for name in ["new", "new/log", "new/log/1"] {
            assert_eq!(mode(name) & OTHERS, 0, "{name}");
        }
        assert_eq!(["00000000000000ab", "users", "notes"].map(mode), [0o750, 0o750, 0o755]);
    }

    #[test]
    fn an_upload_creates_its_folders_but_never_the_directory() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("backup");
        assert_eq!(create(&root, "a/b/c", b"1").unwrap_err().kind(), ErrorKind::NotFound);
        assert!(!root.exists());

        std::fs::create_dir(&root).unwrap();
        assert_eq!(create(&root, "a/b/c", b"1").unwrap(), Upload::Created);
        assert_eq!(create(&root, "a/b/c", b"2").unwrap(), Upload::Exists);
        assert_eq!(std::fs::read(root.join("a/b/c")).unwrap(), b"1");
        assert_eq!(std::fs::read_dir(root.join("a/b")).unwrap().count(), 1);
    }
}
