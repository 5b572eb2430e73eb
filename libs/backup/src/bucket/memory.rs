//! A bucket in memory, for tests and simulations.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use plinth_system_config::backup::Location;

use super::{Bucket, Destinations};
use crate::{EncryptionKey, Error};

/// A bucket that never fails. Clones share their objects.
#[derive(Clone, Debug, Default)]
pub struct MemoryBucket(Arc<Mutex<BTreeMap<String, Bytes>>>);

impl MemoryBucket {
    /// Gives direct access to the objects.
    pub fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Bucket for MemoryBucket {
    fn create(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<bool, Error>> {
        let mut objects = self.objects();
        let is_new = !objects.contains_key(&name);
        objects.entry(name).or_insert(content);
        ready(Ok(is_new)).boxed()
    }

    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>> {
        ready(Ok(self.objects().get(&name).cloned())).boxed()
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<(String, u64)>, Error>> {
        let objects = self.objects();
        ready(Ok(objects.iter().map(|(name, it)| (name.clone(), it.len() as u64)).collect()))
            .boxed()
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
