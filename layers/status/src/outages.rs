//! Measures outages for the history of events.
//!
//! A director knows only its own recovery, and samples of the findings are too coarse. So whenever the director is in
//! doubt, the gateway times a request for a read version. Like a commit, that needs a commit proxy and a quorum of the logs.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::events::Outage;
use plinth_types::Epoch;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::readiness::Readiness;

/// The time limit of one probe, within which the client retries.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest pause between two probes.
const PAUSE: Duration = Duration::from_millis(200);

/// An outage that has ended, by this gateway's monotonic clock.
pub(super) struct OutageSpan {
    epoch: Epoch,
    began: Instant,
    ended: Instant,
}

impl OutageSpan {
    pub(super) fn report(&self) -> Outage {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Outage {
            epoch: self.epoch,
            duration_ms: ms(self.ended - self.began),
            ended_ms_ago: ms(self.ended.elapsed()),
        }
    }
}

/// Sends each outage that ends in a new epoch, unless the channel is full. Never returns.
pub(super) async fn measure(readiness: Arc<Readiness>, outages: mpsc::Sender<OutageSpan>) {
    // A gateway that starts during an outage does not know when it began.
    let mut last_epoch = until_available(&readiness).await;
    loop {
        readiness.database().until_director_in_doubt().await;
        let began = Instant::now();
        let epoch = until_available(&readiness).await;

        if epoch > last_epoch && began.elapsed() >= Duration::from_millis(Outage::SHORTEST_MS) {
            let _ = outages.try_send(OutageSpan { epoch, began, ended: Instant::now() });
        }
        last_epoch = epoch;
        sleep(PAUSE).await;
    }
}

/// Waits for a read version, and returns the current epoch.
async fn until_available(readiness: &Readiness) -> Epoch {
    while readiness.read_version(TIMEOUT).await.is_err() {
        sleep(PAUSE).await;
    }
    readiness.topology().map_or(Epoch::ZERO, |topology| topology.epoch())
}
