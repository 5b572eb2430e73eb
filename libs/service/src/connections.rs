//! The count of a port's open connections, and the signal that closes them.

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The incoming connections of one port. A clone is the same set.
#[derive(Clone, Default)]
pub(crate) struct Connections {
    closing: CancellationToken,
    open: watch::Sender<usize>,
}

/// Counts as one open connection until it is dropped.
pub(crate) struct Slot(watch::Sender<usize>);

impl Connections {
    /// Asks all connections to finish their requests in flight, and to accept no more.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    /// Waits until [`Connections::close`] has been called.
    pub(crate) async fn closing(&self) {
        self.closing.cancelled().await;
    }

    /// Waits until no connection is open.
    pub(crate) async fn closed(&self) {
        // This fails only without a sender, and `self` is one.
        let _ = self.open.subscribe().wait_for(|open| *open == 0).await;
    }

    pub(crate) fn count(&self) -> usize {
        *self.open.borrow()
    }

    pub(crate) fn slot(&self) -> Slot {
        self.open.send_modify(|open| *open += 1);
        Slot(self.open.clone())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.send_modify(|open| *open -= 1);
    }
}
