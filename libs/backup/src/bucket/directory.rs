//! A directory as a bucket. Listings are made here, because those of `object_store` are unordered and fail on foreign names.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use object_store::local::LocalFileSystem;

use super::is_plain;
use crate::Error;

/// No object is below more folders than this. The bound also ends a loop of symbolic links.
const DEPTH: usize = 6;

pub(super) struct Directory {
    pub(super) store: LocalFileSystem,
    root: PathBuf,
}

impl Directory {
    pub(super) fn open(path: &str, create: bool) -> Result<Directory, Error> {
        let unusable = |why: &dyn std::fmt::Display| {
            Error::Settings(format!("cannot use the directory {path}: {why}"))
        };
        if create {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(path)
                .map_err(|error| unusable(&error))?;
        }
        std::fs::read_dir(path).map_err(|error| unusable(&error))?;
        let store = LocalFileSystem::new_with_prefix(path).map_err(|error| unusable(&error))?;
        let store = store.with_fsync(true).with_automatic_cleanup(true);
        Ok(Directory { store, root: path.into() })
    }

    /// Fails if the directory has gone, as after an unmount. `object_store` would create it again on the disk below, and
    /// report its objects as missing.
    pub(super) async fn check_root(&self) -> object_store::Result<()> {
        tokio::fs::metadata(&self.root).await.map(drop).map_err(failed)
    }

    pub(super) async fn list_after(
        &self,
        folder: String,
        after: String,
        limit: usize,
    ) -> object_store::Result<Vec<(String, u64)>> {
        self.read(move |root| {
            let mut listed = Vec::new();
            walk(root, &folder, &after, limit, &mut listed).map(|()| listed)
        })
        .await
    }

    pub(super) async fn folders(&self, folder: String) -> object_store::Result<Vec<String>> {
        self.read(move |root| {
            let names = entries(root, &folder)?;
            let folders: BTreeSet<&str> =
                names.iter().filter_map(|name| name.strip_suffix('/')).collect();
            Ok(folders.into_iter().map(str::to_owned).collect())
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> object_store::Result<T> {
        let root = self.root.clone();
        let result = tokio::task::spawn_blocking(move || read(&root)).await;
        // A missing folder is empty, unless the whole directory is missing.
        self.check_root().await?;
        result.map_err(io::Error::other).flatten().map_err(failed)
    }
}

fn failed(error: io::Error) -> object_store::Error {
    object_store::Error::Generic { store: "directory", source: error.into() }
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
