//! Cloud storage and directories, through `object_store`.

use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use object_store::ObjectStore;
use object_store::path::Path;
use parking_lot::Mutex;
use plinth_service::decode_text;
use plinth_system_config::backup::Location;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::cloud::Cloud;
use super::directory::Directory;
use super::{Bucket, Destinations, Upload, failure};
use crate::{EncryptionKey, Error};

/// The time limit for creating or reading an object, with retries.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(45);
/// The time limit for listing or deleting, which take many requests.
const BULK_TIMEOUT: Duration = Duration::from_secs(1_800);
const KEY_BYTES: usize = 32;

/// Buckets have their own threads and a bounded number of operations. A file system that hangs therefore cannot use up the
/// threads or memory of a storage in the same process (invariant 2).
static THREADS: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).thread_name("backup").enable_all().build()
});
static OPERATIONS: Semaphore = Semaphore::const_new(32);
/// The open buckets that use instance credentials.
static SHARED: Mutex<Vec<(Location, Weak<Backend>)>> = Mutex::new(Vec::new());

/// Opens `s3://`, `gs://`, `az://` and `file://` locations.
#[derive(Clone, Copy, Debug)]
pub struct RealDestinations;

impl Destinations for RealDestinations {
    fn open(
        &self,
        location: &Location,
        create: bool,
    ) -> Result<(Arc<dyn Bucket>, Option<EncryptionKey>), Error> {
        location.check().map_err(|error| Error::Settings(error.to_string()))?;
        let key = location.key_file.as_deref().map(read_key).transpose()?;
        let url = location.url.trim_end_matches('/').to_owned();
        let backend = match location.url.strip_prefix("file://") {
            Some(path) => Arc::new(Backend::Directory(Directory::open(path, create)?)),
            None if location.instance_credentials => open_shared(location)?,
            None => Arc::new(Backend::Cloud(Cloud::open(location)?)),
        };
        Ok((Arc::new(RealBucket { url, backend }), key))
    }
}

/// Opens a bucket, unless it is open already. The client keeps its instance credentials until they expire, and the audit of a
/// backup would otherwise fetch new ones at each check. A job that fails closes its bucket, so its next attempt gets new ones.
fn open_shared(location: &Location) -> Result<Arc<Backend>, Error> {
    let shared = || SHARED.lock();
    shared().retain(|(_, backend)| backend.strong_count() > 0);
    let known = shared().iter().find(|(known, _)| known == location).map(|(_, weak)| weak.clone());
    if let Some(backend) = known.as_ref().and_then(Weak::upgrade) {
        return Ok(backend);
    }

    // This reads files, so it must not hold the lock.
    let backend = Arc::new(Backend::Cloud(Cloud::open(location)?));
    shared().push((location.clone(), Arc::downgrade(&backend)));
    Ok(backend)
}

fn read_key(path: &str) -> Result<EncryptionKey, Error> {
    let unusable = |why: &dyn std::fmt::Display| {
        Error::Settings(format!("cannot use the key file {path}: {why}"))
    };
    // A device such as /dev/urandom would never end.
    if !std::fs::metadata(path).map_err(|error| unusable(&error))?.is_file() {
        return Err(unusable(&"it is not a regular file"));
    }

    // Not `read_user_file`: it changes the line endings inside a key, which existing backups were encrypted with.
    let bytes = std::fs::read(path).map_err(|error| unusable(&error))?;
    // A key in text must survive being copied with another encoding or line ending.
    let text = decode_text(&bytes).filter(|text| text.is_ascii());
    let secret = text.as_ref().map_or(&bytes[..], |text| text.trim().as_bytes());
    if secret.len() < KEY_BYTES {
        return Err(unusable(
            &"it has fewer than 32 bytes; create one with `openssl rand -hex 32`",
        ));
    }
    Ok(EncryptionKey::new(secret))
}

enum Backend {
    Directory(Directory),
    Cloud(Cloud),
}

impl Backend {
    fn store(&self) -> &dyn ObjectStore {
        match self {
            Backend::Directory(directory) => &directory.store,
            Backend::Cloud(cloud) => &*cloud.store,
        }
    }
}

struct RealBucket {
    url: String,
    backend: Arc<Backend>,
}

impl RealBucket {
    async fn run<T: Send + 'static>(
        &self,
        action: String,
        limit: Duration,
        operation: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<T, Error> {
        let failed =
            |why: &dyn std::fmt::Display| Error::Unavailable(format!("cannot {action}: {why}"));
        let threads = THREADS.as_ref().map_err(|error| failed(error))?;
        let running = async {
            let permit = OPERATIONS.acquire().await;
            // The permit is held until the operation ends, even if the caller has given up.
            threads.spawn(operation.map(move |result| (result, drop(permit)).0)).await
        };
        match timeout(limit, running).await {
            Ok(Ok(result)) => result.map_err(|error| failure::explain(&action, &error)),
            Ok(Err(panic)) => Err(failed(&panic)),
            Err(_) => Err(failed(&format!("no response within {} s", limit.as_secs()))),
        }
    }
}

impl Bucket for RealBucket {
    fn put(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<Upload, Error>> {
        let (backend, action) = (Arc::clone(&self.backend), format!("write {}/{name}", self.url));
        let put = async move {
            match &*backend {
                Backend::Directory(directory) => directory.put(name, content).await,
                Backend::Cloud(cloud) => cloud.put(name, content).await,
            }
        };
        self.run(action, OBJECT_TIMEOUT, put).boxed()
    }

    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>> {
        let (backend, action) = (Arc::clone(&self.backend), format!("read {}/{name}", self.url));
        let get = async move {
            match &*backend {
                Backend::Directory(directory) => directory.get(name).await,
                Backend::Cloud(cloud) => cloud.get(name).await,
            }
        };
        self.run(action, OBJECT_TIMEOUT, get).boxed()
    }

    fn list_after(
        &self,
        folder: String,
        after: Option<String>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(String, u64)>, Error>> {
        let backend = Arc::clone(&self.backend);
        let list = async move {
            let after = after.unwrap_or_default();
            match &*backend {
                Backend::Directory(directory) => directory.list_after(folder, after, limit).await,
                Backend::Cloud(cloud) => cloud.list_after(&folder, &after, limit).await,
            }
        };
        self.run(format!("list {}", self.url), BULK_TIMEOUT, list).boxed()
    }

    fn folders(&self, folder: String) -> BoxFuture<'_, Result<Vec<String>, Error>> {
        let backend = Arc::clone(&self.backend);
        let list = async move {
            match &*backend {
                Backend::Directory(directory) => directory.folders(folder).await,
                Backend::Cloud(cloud) => cloud.folders(&folder).await,
            }
        };
        self.run(format!("list {}", self.url), BULK_TIMEOUT, list).boxed()
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), Error>> {
        let backend = Arc::clone(&self.backend);
        let delete = async move {
            let paths = futures::stream::iter(names).map(|name| Ok(Path::from(name)));
            let mut results = backend.store().delete_stream(paths.boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok(())
        };
        self.run(format!("delete from {}", self.url), BULK_TIMEOUT, delete).boxed()
    }
}
