//! A bucket that fails, stalls, refuses uploads with 409 and loses responses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_backup::{Bucket, Destinations, EncryptionKey, Error, MemoryBucket, Upload};
use plinth_runtime::Runtime;
use plinth_system_config::backup::Location;
use tokio::time::sleep;

const STALL: Duration = Duration::from_secs(4);

#[derive(Clone)]
pub(super) struct Faulty {
    pub(super) bucket: MemoryBucket,
    pub(super) runtime: Runtime,
}

impl std::fmt::Debug for Faulty {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a faulty bucket")
    }
}

impl Faulty {
    /// `operation` takes effect between the request's and the response's delay.
    async fn request<'a, T>(
        &self,
        operation: impl FnOnce() -> BoxFuture<'a, Result<T, Error>>,
    ) -> Result<T, Error> {
        let latency = || Duration::from_millis(self.runtime.random_u64() % 20);
        sleep(if self.runtime.fault("bucket.stalls") { STALL } else { latency() }).await;
        if self.runtime.fault("bucket.fails") {
            return Err(Error::Unavailable("the bucket failed".to_owned()));
        }
        let result = operation().await;
        sleep(latency()).await;
        if self.runtime.fault("bucket.loses_response") {
            return Err(Error::Unavailable("the response was lost".to_owned()));
        }
        result
    }
}

impl Bucket for Faulty {
    fn put(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<Upload, Error>> {
        // S3 responds with 409 and stores nothing while another request for the name is in flight.
        self.request(|| match self.runtime.fault("bucket.conflicts") {
            true => std::future::ready(Ok(Upload::Conflict)).boxed(),
            false => self.bucket.put(name, content),
        })
        .boxed()
    }

    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>> {
        self.request(|| self.bucket.get(name)).boxed()
    }

    fn list_after(
        &self,
        folder: String,
        after: Option<String>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(String, u64)>, Error>> {
        self.request(move || self.bucket.list_after(folder, after, limit)).boxed()
    }

    fn folders(&self, folder: String) -> BoxFuture<'_, Result<Vec<String>, Error>> {
        self.request(|| self.bucket.folders(folder)).boxed()
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), Error>> {
        self.request(|| self.bucket.delete(names)).boxed()
    }
}

impl Destinations for Faulty {
    fn open(
        &self,
        location: &Location,
        create: bool,
    ) -> Result<(Arc<dyn Bucket>, Option<EncryptionKey>), Error> {
        Ok((Arc::new(self.clone()), self.bucket.open(location, create)?.1))
    }
}
