//! Limits the past changes that one client can leave unread.

use std::sync::Arc;

use tokio::sync::watch;

/// The rounds of past changes that one group may be fetching or have left unread.
const ROUNDS: usize = 4;

/// Watches that one client reads. They take part in only a few rounds at a time, so that a client which opens thousands and
/// reads slowly does not fill the buffers of all others.
#[derive(Clone, Default)]
pub struct WatchGroup(Arc<watch::Sender<usize>>);

/// A group's part in one round. All its watches in that round share it.
pub(super) struct GroupPermit(WatchGroup);

impl WatchGroup {
    /// Returns a number that no other living group has. Its order differs between runs.
    pub(super) fn identity(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    pub(super) fn try_permit(&self) -> Option<Arc<GroupPermit>> {
        let mut is_free = false;
        // Nobody waits for the count to rise.
        self.0.send_if_modified(|rounds| {
            is_free = *rounds < ROUNDS;
            *rounds += usize::from(is_free);
            false
        });
        is_free.then(|| Arc::new(GroupPermit(self.clone())))
    }

    /// Waits until a permit is free, without taking it.
    pub(super) async fn until_free(&self) {
        let _ = self.0.subscribe().wait_for(|rounds| *rounds < ROUNDS).await;
    }
}

impl Drop for GroupPermit {
    fn drop(&mut self) {
        self.0.0.send_modify(|rounds| *rounds -= 1);
    }
}
