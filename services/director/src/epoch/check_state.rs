//! The state of the replica check, which the checker advances, the routes show and the distributor acts on.

use plinth_api::check::CheckStatus;
use tokio::sync::watch;

/// Owns the state of the replica check. There is none until it has been restored from the previous epoch. A clone refers
/// to the same state.
#[derive(Clone)]
pub(crate) struct CheckState(watch::Sender<Option<CheckStatus>>);

impl CheckState {
    pub(crate) fn new() -> CheckState {
        CheckState(watch::Sender::new(None))
    }

    pub(crate) fn restore(&self, status: CheckStatus) {
        self.0.send_replace(Some(status));
    }

    pub(crate) fn current(&self) -> Option<CheckStatus> {
        self.0.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<CheckStatus>> {
        self.0.subscribe()
    }

    /// Changes the state, unless it has not been restored yet. Subscribers are woken only if it differs afterwards.
    pub(crate) fn update(&self, change: impl FnOnce(&mut CheckStatus)) {
        self.0.send_if_modified(|status| {
            let Some(status) = status else { return false };
            let before = status.clone();
            change(status);
            *status != before
        });
    }
}
