//! Decides how long a node keeps running after the signal to stop, while the others take over its roles. Pure.

use std::time::Duration;

use plinth_api::handover::{HANDOVER_TIMEOUT, Handover};
use tokio::time::Instant;

/// The longest wait for a response from the coordinators' leader. It outlasts an election.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The shortest time that the gateway keeps serving if the cluster continues. It fails its readiness within a second, and
/// load balancers need a moment to send new connections elsewhere.
const GATEWAY_NOTICE: Duration = Duration::from_secs(2);
/// The time for requests that waited for the recovery to finish, before the gateway stops.
const AFTER_RECOVERY: Duration = Duration::from_millis(300);

/// A planned stop in progress.
pub(crate) struct PlannedStop {
    began: Instant,
    stop_at: Instant,
    progress: Handover,
}

impl PlannedStop {
    pub(crate) fn begin(now: Instant) -> PlannedStop {
        PlannedStop { began: now, stop_at: now + LEADER_TIMEOUT, progress: Handover::Pending }
    }

    /// Records a coordinator's response. The first that is not pending is final.
    pub(crate) fn record(&mut self, now: Instant, progress: Handover) {
        if self.progress != Handover::Pending {
            return;
        }

        let stop_at = match progress {
            Handover::Pending => now + LEADER_TIMEOUT,
            Handover::Complete => (now + AFTER_RECOVERY).max(self.began + GATEWAY_NOTICE),
            Handover::Declined(_) => now,
        };
        self.stop_at = stop_at.min(self.began + HANDOVER_TIMEOUT);
        self.progress = progress;
    }

    /// Returns the time at which the workers are stopped.
    pub(crate) const fn stop_at(&self) -> Instant {
        self.stop_at
    }

    /// Returns the reason why the node has not handed over, if it has not.
    pub(crate) fn obstacle(&self) -> Option<&str> {
        match &self.progress {
            Handover::Complete => None,
            Handover::Declined(reason) => Some(reason),
            Handover::Pending => Some("the coordinators' leader has not confirmed it in time"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handover_that_stays_pending_ends_at_the_timeout() {
        let began = Instant::now();
        let mut stop = PlannedStop::begin(began);
        for second in 0..20 {
            stop.record(began + Duration::from_secs(second), Handover::Pending);
        }

        assert_eq!(stop.stop_at(), began + HANDOVER_TIMEOUT);
        assert!(stop.obstacle().is_some());
    }
}
