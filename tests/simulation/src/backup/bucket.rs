//! A bucket that fails, stalls, refuses uploads with 409 and loses responses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_backup::format::Object;
use plinth_backup::{Bucket, Destinations, EncryptionKey, Error, MemoryBucket, Upload};
use plinth_runtime::Runtime;
use plinth_system_config::backup::Location;
use tokio::time::sleep;

/// The fault point of an outage, in which every request fails.
pub(crate) const UNREACHABLE: &str = "bucket.unreachable";
/// The fault point at which uploads of segments wait until it is switched off.
pub(crate) const HOLDS_SEGMENTS: &str = "bucket.holds_segments";
/// The fault point at which reads of all pages of a snapshot but the first wait until it is switched off.
pub(crate) const HOLDS_PAGES: &str = "bucket.holds_pages";

const STALL: Duration = Duration::from_secs(4);
/// How often a request that is held checks its fault point.
const HOLD_POLL: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(crate) struct Faulty {
    pub(crate) bucket: MemoryBucket,
    pub(crate) runtime: Runtime,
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
        if self.runtime.fault(UNREACHABLE) || self.runtime.fault("bucket.fails") {
            return Err(Error::Unavailable("the bucket failed".to_owned()));
        }
        let result = operation().await;
        sleep(latency()).await;
        if self.runtime.fault("bucket.loses_response") {
            return Err(Error::Unavailable("the response was lost".to_owned()));
        }
        result
    }

    /// Begins `request` once a fault point is off.
    fn hold<'a, T: Send + 'a>(
        &'a self,
        point: Option<&'static str>,
        request: BoxFuture<'a, T>,
    ) -> BoxFuture<'a, T> {
        let Some(point) = point else { return request };
        Box::pin(async move {
            while self.runtime.fault(point) {
                sleep(HOLD_POLL).await;
            }
            request.await
        })
    }
}

impl Bucket for Faulty {
    fn put(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<Upload, Error>> {
        let is_segment = matches!(Object::parse(&name), Some((_, Object::Segment(_))));

        // S3 responds with 409 and stores nothing while another request for the name is in flight.
        let upload = self.request(|| match self.runtime.fault("bucket.conflicts") {
            true => std::future::ready(Ok(Upload::Conflict)).boxed(),
            false => self.bucket.put(name, content),
        });
        self.hold(is_segment.then_some(HOLDS_SEGMENTS), upload.boxed())
    }

    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>> {
        let is_later_page =
            matches!(Object::parse(&name), Some((_, Object::Page { number: 1.., .. })));
        let read = self.request(|| self.bucket.get(name));
        self.hold(is_later_page.then_some(HOLDS_PAGES), read.boxed())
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
