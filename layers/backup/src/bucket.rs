//! The operations that a backup needs of its destination.

mod cloud;
mod credentials;
mod directory;
mod failure;
mod memory;
mod real;
#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_system_config::backup::Location;
use tokio::time::sleep;

pub use self::memory::MemoryBucket;
pub use self::real::RealDestinations;
use crate::{EncryptionKey, Error};

/// The pauses between the attempts at an upload that conflicts, in milliseconds.
const CONFLICT_PAUSES_MS: [u64; 4] = [50, 200, 500, 1_000];

/// The outcome of one conditional upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upload {
    /// The object was stored.
    Created,
    /// An object with this name exists, and is unchanged.
    Exists,
    /// Nothing was stored, because another request for the name was in flight: S3's 409 `ConditionalRequestConflict`.
    Conflict,
}

/// A set of immutable objects. Names are relative to the backup's URL.
///
/// Listings have only *plain* names, whose parts consist of letters, digits, `_`, `-` and `.` and do not begin with a dot.
/// Other objects are somebody else's. A *folder* is empty, or a name followed by `/`.
pub trait Bucket: Send + Sync {
    /// Makes one attempt to create an object atomically and durably. After an error it may still be created.
    fn put(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<Upload, Error>>;

    /// Returns an object's content, or `None` if it does not exist.
    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>>;

    /// Returns the full names and sizes of the first `limit` objects at any depth below `folder` whose names sort after
    /// `after`, in ascending order. Fewer than `limit` means that there are no more.
    fn list_after(
        &self,
        folder: String,
        after: Option<String>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(String, u64)>, Error>>;

    /// Returns the folders directly below `folder` in ascending order, each without `folder` and without a slash. A
    /// directory may report one that has no objects.
    fn folders(&self, folder: String) -> BoxFuture<'_, Result<Vec<String>, Error>>;

    /// Deletes objects, in any order. Those that do not exist are ignored.
    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), Error>>;

    /// Creates an object, and retries conflicts. Returns false if it exists. After an error it may still be created.
    fn create(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<bool, Error>> {
        let create = async move {
            let mut pauses = CONFLICT_PAUSES_MS.into_iter();
            loop {
                match (self.put(name.clone(), content.clone()).await?, pauses.next()) {
                    (Upload::Created, _) => return Ok(true),
                    (Upload::Exists, _) => return Ok(false),
                    (Upload::Conflict, Some(pause)) => sleep(Duration::from_millis(pause)).await,
                    (Upload::Conflict, None) => {
                        return Err(Error::Unavailable(format!(
                            "cannot write {name}: the bucket keeps reporting a conflicting request"
                        )));
                    }
                }
            }
        };
        create.boxed()
    }
}

/// Returns true if Plinth could have written an object with this name.
fn is_plain(name: &str) -> bool {
    name.split('/').all(|part| {
        part.bytes().next().is_some_and(|first| first != b'.')
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
    })
}

/// Opens destinations. A simulation supplies its own.
pub trait Destinations: Debug + Send + Sync {
    /// Returns a location's bucket and key. May block. A missing directory is created only with `create`, so that a
    /// backup does not continue on the local disk when a mount is gone.
    ///
    /// # Errors
    /// [`Error::Settings`] if the location, its credentials or its key cannot be used.
    fn open(
        &self,
        location: &Location,
        create: bool,
    ) -> Result<(Arc<dyn Bucket>, Option<EncryptionKey>), Error>;
}
