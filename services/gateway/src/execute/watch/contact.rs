//! Detects that the gateway has lost the cluster. A stream would otherwise look just like one whose keys are quiet.

use std::time::Duration;

use plinth_client::Database;
use plinth_types::Key;
use tokio::sync::watch;
use tokio::time::sleep;

/// The pause between probes.
const PAUSE: Duration = Duration::from_secs(1);
/// The time limit for a probe. An ordinary recovery takes less, and is not reported.
const WITHIN: Duration = Duration::from_secs(3);

/// Holds the reason while the cluster cannot be read.
#[derive(Clone, Default)]
pub(super) struct ContactMonitor(watch::Sender<Option<String>>);

/// One stream's view of the monitor.
pub(crate) struct Contact(watch::Receiver<Option<String>>);

impl ContactMonitor {
    /// Probes while any stream is open. A strict read needs a current epoch and a storage that keeps up with it.
    pub(super) async fn run(self, database: Database) {
        loop {
            sleep(PAUSE).await;
            let mut reason = None;
            if self.0.receiver_count() > 0 {
                reason = database.get(&Key::default(), WITHIN).await.err().map(|e| e.to_string());
            }
            self.0.send_if_modified(|known| {
                let has_changed = known.is_some() != reason.is_some();
                *known = reason;
                has_changed
            });
        }
    }

    pub(super) fn subscribe(&self) -> Contact {
        Contact(self.0.subscribe())
    }
}

impl Contact {
    /// Returns the reason if contact is lost.
    pub(crate) fn lost(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    /// Waits until contact is lost or regained.
    pub(crate) async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}
