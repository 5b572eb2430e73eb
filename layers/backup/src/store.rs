//! Reads and writes the typed objects of one backup.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use plinth_runtime::Runtime;
use plinth_system_config::backup::Location;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::envelope::{self, OpenError};
use crate::format::Object;
use crate::{Bucket, Destinations, EncryptionKey, Error};

const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// Bounds the threads that a file system that hangs can block.
static OPENING: Semaphore = Semaphore::const_new(8);

/// An open backup. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    /// The backup's place.
    pub location: Location,
    /// The backup's objects, as they are stored.
    pub bucket: Arc<dyn Bucket>,
    /// The source of randomness and of blocking tasks.
    pub runtime: Runtime,
    pub(crate) key: Option<EncryptionKey>,
}

impl Store {
    /// Opens a backup without contacting its server.
    ///
    /// # Errors
    /// As [`Destinations::open`].
    pub async fn open(
        runtime: &Runtime,
        destinations: &Arc<dyn Destinations>,
        location: &Location,
    ) -> Result<Store, Error> {
        Store::open_with(runtime, destinations, location, false).await
    }

    /// Opens a destination for a new backup, and tries each kind of request that the backup will need. Also returns the error
    /// of the deletion, if any: a bucket may forbid that and still hold a backup.
    ///
    /// # Errors
    /// As [`Destinations::open`]; also if it cannot be written, read and listed, or if it overwrites objects.
    pub async fn prepare(
        runtime: &Runtime,
        destinations: &Arc<dyn Destinations>,
        location: &Location,
    ) -> Result<(Store, Option<Error>), Error> {
        let store = Store::open_with(runtime, destinations, location, true).await?;
        let (bucket, name) = (&store.bucket, format!("probe-{:016x}", runtime.random_u64()));

        // A writer reads missing objects when it resumes, and to look for a successor.
        bucket.get(name.clone()).await?;

        bucket.create(name.clone(), "first".into()).await?;
        bucket.create(name.clone(), "second".into()).await?;
        let kept = bucket.get(name.clone()).await;
        let offset = name[..name.len() - 1].to_owned();
        let listed = bucket.list_after(String::new(), Some(offset), 1).await;
        let delete_error = bucket.delete(vec![name.clone()]).await.err();

        let url = &location.url;
        if kept?.as_deref() != Some(b"first") {
            return Err(Error::Settings(format!(
                "{url} overwrites objects in spite of If-None-Match; use a server with conditional writes, \
                 or gs:// for Google Cloud Storage"
            )));
        }

        // Some servers respond to an offset with an empty listing. A long log would seem to have no segments there.
        if listed?.iter().all(|(other, _)| *other != name) {
            return Err(Error::Settings(format!(
                "{url} leaves a new object out of a listing that begins at an offset; use another server"
            )));
        }
        Ok((store, delete_error))
    }

    async fn open_with(
        runtime: &Runtime,
        destinations: &Arc<dyn Destinations>,
        location: &Location,
        create: bool,
    ) -> Result<Store, Error> {
        let (destinations, opened) = (Arc::clone(destinations), location.clone());
        let opening = async {
            let permit = OPENING.acquire().await;
            runtime.unblock(move || (destinations.open(&opened, create), drop(permit)).0).await
        };
        let late = |_| {
            Error::Unavailable(format!(
                "cannot open {}: the file system does not respond",
                location.url
            ))
        };
        let (bucket, key) = timeout(OPEN_TIMEOUT, opening).await.map_err(late)??;
        Ok(Store { location: location.clone(), bucket, runtime: runtime.clone(), key })
    }

    /// Creates an object in JSON, outside any timeline, unless it exists. Returns its content in
    /// either case, so that all who try agree on it.
    ///
    /// # Errors
    /// The bucket fails, or the object is unreadable.
    pub async fn settle<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        content: &T,
    ) -> Result<T, Error> {
        if let Some(existing) = self.load_settled(name).await? {
            return Ok(existing);
        }

        let salt = self.runtime.random_u128().to_be_bytes();
        let sealed = (serde_json::to_vec(content).ok())
            .and_then(|json| envelope::seal(name, &json, self.key.as_ref(), salt))
            .ok_or_else(|| Error::Refused(format!("cannot encode {name}")))?;
        self.bucket.create(name.to_owned(), sealed).await?;

        let created = self.load_settled(name).await?;
        created.ok_or_else(|| {
            Error::Unavailable(format!("{name} was written, but cannot be read yet"))
        })
    }

    /// Returns an object of [`Store::settle`], if it exists.
    ///
    /// # Errors
    /// The bucket fails, or the object is unreadable.
    pub async fn load_settled<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let Some(sealed) = self.bucket.get(name.to_owned()).await? else { return Ok(None) };
        let content = envelope::open(name, &sealed, self.key.as_ref())
            .and_then(|json| serde_json::from_slice(&json).map_err(|_| OpenError::Malformed));

        let url = self.location.url.trim_end_matches('/');
        content
            .map(Some)
            .map_err(|error| Error::Settings(format!("cannot read {url}/{name}: {error}")))
    }

    fn url(&self, timeline: &str, object: Object) -> String {
        format!("{}/{}", self.location.url.trim_end_matches('/'), object.name(timeline))
    }

    pub(crate) fn missing(&self, timeline: &str, object: Object) -> Error {
        Error::Missing(self.url(timeline, object))
    }

    /// Returns the error for an object that cannot be used.
    pub fn damaged(&self, timeline: &str, object: Object, detail: impl ToString) -> Error {
        Error::Damaged { object: self.url(timeline, object), detail: detail.to_string() }
    }

    /// Returns the stored form of an object.
    pub(crate) async fn seal<T: Serialize + Send + 'static>(
        &self,
        timeline: &str,
        object: Object,
        content: T,
    ) -> Result<Bytes, Error> {
        let (name, key, salt) =
            (object.name(timeline), self.key.clone(), self.runtime.random_u128());
        let seal = move || {
            envelope::seal(
                &name,
                &postcard::to_vec(&content).ok()?,
                key.as_ref(),
                salt.to_be_bytes(),
            )
        };
        self.runtime
            .unblock(seal)
            .await
            .ok_or_else(|| self.damaged(timeline, object, "it cannot be encoded"))
    }

    /// Creates an object. Returns its size, and false if it already existed.
    ///
    /// # Errors
    /// The bucket fails. The object may still be created.
    pub async fn create<T: Serialize + Send + 'static>(
        &self,
        timeline: &str,
        object: Object,
        content: T,
    ) -> Result<(u64, bool), Error> {
        let sealed = self.seal(timeline, object, content).await?;
        Ok((sealed.len() as u64, self.bucket.create(object.name(timeline), sealed).await?))
    }

    /// Returns an object's content and its stored size.
    ///
    /// # Errors
    /// The bucket fails, the object is missing or damaged, or the key does not fit.
    pub async fn load<T: DeserializeOwned + Send + 'static>(
        &self,
        timeline: &str,
        object: Object,
    ) -> Result<(T, u64), Error> {
        let (name, key) = (object.name(timeline), self.key.clone());
        let sealed =
            self.bucket.get(name.clone()).await?.ok_or_else(|| self.missing(timeline, object))?;
        let open = move || {
            let content = envelope::open(&name, &sealed, key.as_ref())?;
            Ok((
                postcard::from_bytes(&content).map_err(|_| OpenError::Malformed)?,
                sealed.len() as u64,
            ))
        };
        self.runtime.unblock(open).await.map_err(|error| {
            let message = format!("cannot read {}: {error}", self.url(timeline, object));
            match error {
                OpenError::Checksum | OpenError::Malformed => self.damaged(timeline, object, error),
                OpenError::NeedsKey => Error::NeedsKey(message),
                _ => Error::Settings(message),
            }
        })
    }
}
