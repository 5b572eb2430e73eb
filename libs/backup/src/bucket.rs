//! The operations that a backup needs of its destination.

mod credentials;
mod memory;
mod real;

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use plinth_system_config::backup::Location;

pub use self::memory::MemoryBucket;
pub use self::real::RealDestinations;
use crate::{EncryptionKey, Error};

/// A set of immutable objects. Names are relative to the backup's URL.
pub trait Bucket: Send + Sync {
    /// Creates an object atomically and durably. Returns false if it exists. After an error it may still be created.
    fn create(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<bool, Error>>;

    /// Returns an object's content, or `None` if it does not exist.
    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>>;

    /// Returns the names and sizes of all objects, in any order.
    fn list(&self) -> BoxFuture<'_, Result<Vec<(String, u64)>, Error>>;

    /// Deletes objects, in any order. Those that do not exist are ignored.
    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), Error>>;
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
