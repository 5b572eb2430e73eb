//! The limit on a service's incoming connections, and the signal that closes them.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Connections served at a time; more wait in the system's queue.
pub(crate) const CONNECTIONS: usize = 4096;

/// The connections of a service that others have made.
#[derive(Clone)]
pub(crate) struct Connections {
    pub(crate) closing: CancellationToken,
    pub(crate) slots: Arc<Semaphore>,
}

impl Connections {
    pub(crate) fn new() -> Connections {
        Connections {
            closing: CancellationToken::new(),
            slots: Arc::new(Semaphore::new(CONNECTIONS)),
        }
    }

    /// Waits until no more is taken from them: what is under way is finished.
    pub(crate) async fn closing(&self) {
        self.closing.cancelled().await;
    }

    /// The place of a connection that has become something else than HTTP.
    pub(crate) fn slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.slots).try_acquire_owned().ok()
    }
}
