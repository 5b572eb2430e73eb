//! The way from the routes to the task that makes changes of the configuration, one after the other.

use std::sync::Arc;

use plinth_api::ErrorCode;
use plinth_api::config_change::ConfigChanged;
use plinth_service::{ChangeRequest, Failure};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc, oneshot};
use tokio::time::Instant;

use crate::config::WAITING_CHANGES;

/// A change that somebody waits for.
pub(crate) struct WaitingChange {
    pub(crate) request: ChangeRequest,
    pub(crate) queued_at: Instant,
    pub(crate) reply: oneshot::Sender<Result<ConfigChanged, Failure>>,
}

/// The changes that wait. A clone is the same queue.
#[derive(Clone)]
pub(crate) struct ChangeQueue {
    sender: mpsc::Sender<WaitingChange>,
    receiver: Arc<Mutex<mpsc::Receiver<WaitingChange>>>,
}

impl ChangeQueue {
    pub(crate) fn new() -> ChangeQueue {
        let (sender, receiver) = mpsc::channel(WAITING_CHANGES);
        ChangeQueue { sender, receiver: Arc::new(Mutex::new(receiver)) }
    }

    /// The end at which changes come, for as long as it is kept.
    pub(crate) async fn take(&self) -> OwnedMutexGuard<mpsc::Receiver<WaitingChange>> {
        Arc::clone(&self.receiver).lock_owned().await
    }

    /// Asks for a change, and waits until it is made.
    ///
    /// # Errors
    /// The change is refused, there are too many at once, or the director ends before it has been
    /// made, so that nobody knows whether it will be.
    pub(crate) async fn make(&self, request: ChangeRequest) -> Result<ConfigChanged, Failure> {
        let (reply, answer) = oneshot::channel();
        let waiting = WaitingChange { request, queued_at: Instant::now(), reply };
        if self.sender.try_send(waiting).is_err() {
            return Err(Failure::new(ErrorCode::Overloaded, "too many changes at once"));
        }
        answer.await.unwrap_or_else(|_| {
            let detail = "the director exited during the change: read the configuration to see whether the change was made";
            Err(Failure::new(ErrorCode::CommitUnknownResult, detail))
        })
    }
}
