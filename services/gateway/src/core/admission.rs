//! Holds writes back before a stop, so that none is acknowledged after the backup's last upload.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// How long the gate stays closed. If the gateway has not stopped by then, it serves writes again.
const CLOSED_FOR: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(crate) struct WriteGate {
    closed_until: Mutex<Option<Instant>>,
    /// Each write in flight has a clone.
    in_flight: Arc<()>,
}

/// Counts as a write in flight until it is dropped.
pub(crate) struct WritePermit {
    _counted: Arc<()>,
}

impl WriteGate {
    pub(crate) fn is_closed(&self) -> bool {
        self.closed_until.lock().is_some_and(|until| Instant::now() < until)
    }

    pub(crate) fn enter(&self) -> Option<WritePermit> {
        // Counted first, so that `close` either sees this write or has made it fail.
        let permit = WritePermit { _counted: Arc::clone(&self.in_flight) };
        (!self.is_closed()).then_some(permit)
    }

    /// Refuses new writes, and waits for at most `limit` for those in flight. Returns false if some remain.
    pub(crate) async fn close(&self, limit: Duration) -> bool {
        let now = Instant::now();
        *self.closed_until.lock() = Some(now + CLOSED_FOR);
        while Arc::strong_count(&self.in_flight) > 1 {
            if now.elapsed() >= limit {
                return false;
            }
            sleep(POLL).await;
        }
        true
    }
}
