//! Bounds the bytes of the rows that have been read and not yet sent.
//!
//! A read learns its size only by reading. It reserves memory as it goes, and if there is none it drops all that it has,
//! waits for the memory, and begins again. A read that waits holds nothing, so reads cannot block each other for ever.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Responses up to this size reserve nothing, so large values never delay small ones. The number of requests bounds them.
const SMALL_BYTES: usize = 16 << 10;

/// The memory for responses. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ResponseMemory {
    free: Arc<Semaphore>,
    total: u32,
}

/// A part of the memory, which is freed when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Reservation(Option<OwnedSemaphorePermit>);

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Frees whatever exceeds `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let excess = self.bytes().saturating_sub(bytes);
        drop(self.0.as_mut().and_then(|permit| permit.split(excess)));
    }
}

impl ResponseMemory {
    pub(crate) fn new(bytes: usize) -> ResponseMemory {
        let total = u32::try_from(bytes).unwrap_or(u32::MAX);
        ResponseMemory { free: Arc::new(Semaphore::new(total as usize)), total }
    }

    /// A response that is larger than the whole memory reserves all of it.
    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes).unwrap_or(u32::MAX).min(self.total)
    }

    /// Grows a reservation to `bytes` without waiting. Fails while others wait, so that they are served in order.
    pub(crate) fn grow(&self, reservation: &mut Reservation, bytes: usize) -> bool {
        let missing = self.permits(bytes).saturating_sub(self.permits(reservation.bytes()));
        if bytes <= SMALL_BYTES || missing == 0 {
            return true;
        }
        let Ok(more) = Arc::clone(&self.free).try_acquire_many_owned(missing) else { return false };
        match &mut reservation.0 {
            Some(permit) => permit.merge(more),
            None => reservation.0 = Some(more),
        }
        true
    }

    /// Waits for memory, and returns `None` if that takes longer than `wait`.
    pub(crate) async fn reserve(&self, bytes: usize, wait: Duration) -> Option<Reservation> {
        let permit = Arc::clone(&self.free).acquire_many_owned(self.permits(bytes));
        Some(Reservation(Some(timeout(wait, permit).await.ok()?.ok()?)))
    }
}
