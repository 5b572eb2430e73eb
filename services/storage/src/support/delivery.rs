//! Passes a read's result from the driver to its route.
//!
//! A link stops running its calls while its peer does not read. Their results would then keep the response memory that
//! all readers share, until the link times out. A large result is therefore dropped unless its route takes it promptly.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_runtime::Scope;
use tokio::time::sleep;

use crate::refusal::Refusal;
use crate::shard::query::Found;

/// How long a large result waits for its route. Well below the time that a client waits for one replica.
const CLAIM_TIME: Duration = Duration::from_millis(500);

pub(crate) enum Delivery {
    /// A result that has reserved no memory.
    Small(Found),
    Large(Arc<Mutex<Option<Found>>>),
}

impl Delivery {
    pub(crate) fn new(found: Found, scope: &Scope) -> Delivery {
        if found.memory.bytes() == 0 {
            return Delivery::Small(found);
        }
        let slot = Arc::new(Mutex::new(Some(found)));
        let unclaimed = Arc::downgrade(&slot);
        drop(scope.spawn("expiring a result", async move {
            sleep(CLAIM_TIME).await;
            drop(unclaimed.upgrade().and_then(|slot| take(&slot)));
        }));
        Delivery::Large(slot)
    }

    /// Returns the result, or a retryable refusal if it has been dropped.
    pub(crate) fn claim(self) -> Result<Found, Refusal> {
        match self {
            Delivery::Small(found) => Ok(found),
            Delivery::Large(slot) => take(&slot).ok_or(Refusal::NoMemory),
        }
    }
}

fn take(slot: &Mutex<Option<Found>>) -> Option<Found> {
    slot.lock().take()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::response_memory::{Reservation, ResponseMemory};

    #[tokio::test(start_paused = true)]
    async fn an_unclaimed_result_frees_its_memory() {
        const BYTES: usize = 1 << 20;
        let ((scope, _end), memory) = (Scope::new(), ResponseMemory::new(BYTES));
        let deliver = || {
            let mut found = Found::default();
            assert!(memory.grow(&mut found.memory, BYTES), "the memory is free");
            Delivery::new(found, &scope)
        };
        let late = deliver();
        assert!(!memory.grow(&mut Reservation::default(), BYTES));
        sleep(2 * CLAIM_TIME).await;
        let prompt = deliver();
        assert!(matches!(late.claim(), Err(Refusal::NoMemory)));
        assert!(prompt.claim().is_ok());
    }
}
