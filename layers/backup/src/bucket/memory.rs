//! A bucket in memory, for tests and simulations.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use parking_lot::{Mutex, MutexGuard};
use plinth_system_config::backup::Location;

use super::{Bucket, Destinations, Upload, is_plain};
use crate::{EncryptionKey, Error};

/// A bucket that fails only on request. Clones share their objects.
#[derive(Clone, Debug, Default)]
pub struct MemoryBucket {
    objects: Arc<Mutex<BTreeMap<String, Bytes>>>,
    /// The number of uploads that will conflict.
    conflicts: Arc<AtomicU32>,
    upload_ms: Arc<AtomicU64>,
}

impl MemoryBucket {
    /// Gives direct access to the objects.
    pub fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.objects.lock()
    }

    /// Makes the next `uploads` uploads end in [`Upload::Conflict`].
    pub fn conflict(&self, uploads: u32) {
        self.conflicts.store(uploads, Relaxed);
    }

    /// Delays the response to every further upload.
    pub fn set_upload_ms(&self, milliseconds: u64) {
        self.upload_ms.store(milliseconds, Relaxed);
    }
}

impl Bucket for MemoryBucket {
    fn put(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<Upload, Error>> {
        let mut objects = self.objects();
        // The lock on the objects also guards the counter.
        let conflicts = self.conflicts.load(Relaxed);
        self.conflict(conflicts.saturating_sub(1));
        let upload = match objects.entry(name) {
            _ if conflicts > 0 => Upload::Conflict,
            Entry::Occupied(_) => Upload::Exists,
            Entry::Vacant(entry) => {
                entry.insert(content);
                Upload::Created
            }
        };
        match self.upload_ms.load(Relaxed) {
            0 => ready(Ok(upload)).boxed(),
            ms => tokio::time::sleep(Duration::from_millis(ms)).map(move |()| Ok(upload)).boxed(),
        }
    }

    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>> {
        ready(Ok(self.objects().get(&name).cloned())).boxed()
    }

    fn list_after(
        &self,
        folder: String,
        after: Option<String>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(String, u64)>, Error>> {
        // No object has the name of a folder, so the folder is an exclusive bound too.
        let (objects, start) = (self.objects(), after.unwrap_or_default().max(folder.clone()));
        let listed = (objects.range((Excluded(start), Unbounded)))
            .take_while(|(name, _)| name.starts_with(&folder))
            .filter(|(name, _)| is_plain(name))
            .map(|(name, content)| (name.clone(), content.len() as u64));
        ready(Ok(listed.take(limit).collect())).boxed()
    }

    fn folders(&self, folder: String) -> BoxFuture<'_, Result<Vec<String>, Error>> {
        let objects = self.objects();
        let folders: BTreeSet<&str> = (objects.keys())
            .filter_map(|name| Some(name.strip_prefix(&folder)?.split_once('/')?.0))
            .collect();
        let plain = folders.into_iter().filter(|name| is_plain(name));
        ready(Ok(plain.map(str::to_owned).collect())).boxed()
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), Error>> {
        let mut objects = self.objects();
        names.iter().for_each(|name| drop(objects.remove(name)));
        ready(Ok(())).boxed()
    }
}

/// Every location is this bucket. The path of a key file stands for its content.
impl Destinations for MemoryBucket {
    fn open(
        &self,
        location: &Location,
        _: bool,
    ) -> Result<(Arc<dyn Bucket>, Option<EncryptionKey>), Error> {
        let key = location.key_file.as_ref().map(|path| EncryptionKey::new(path.as_bytes()));
        Ok((Arc::new(self.clone()), key))
    }
}
