//! What the director shows: the phases of its recovery, why it waits, and the latest results of the epoch's tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::diagnosis::Blocker;
use plinth_api::director::{CopyProgress, DataEstimate, PhaseTime, RateStatus, Status};
use plinth_api::shards::Shards;
use plinth_api::shortcomings::{Shortcoming, sentences};
use plinth_system_config::{PhaseDuration, RecoveryPhase};
use plinth_types::{Epoch, NodeId, StoreId};
use tokio::sync::watch;

/// The state shown before an appointment.
pub(crate) const STANDBY: &str = "standby";

#[derive(Default)]
struct Timeline {
    epoch: Epoch,
    /// The reason why the current phase waits.
    blocker: Option<Blocker>,
    phases: Vec<(RecoveryPhase, Duration, Option<Duration>)>,
    rate: Option<RateStatus>,
    copies: Vec<CopyProgress>,
    data: Option<DataEstimate>,
    checked_unix_ms: Option<u64>,
    damage: Vec<Shortcoming>,
    redundancy: Vec<Shortcoming>,
    disks: Vec<Shortcoming>,
    /// The storages that have commits which a recovery has discarded.
    losses: BTreeMap<StoreId, Shortcoming>,
}

/// The course of a recovery. Times count from the appointment.
#[derive(Default)]
pub(crate) struct Progress {
    timeline: Mutex<Timeline>,
    shards: watch::Sender<Option<Shards>>,
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Progress {
    /// Subscribes to the distributor's latest description of the shards.
    pub(crate) fn shards(&self) -> watch::Receiver<Option<Shards>> {
        self.shards.subscribe()
    }

    pub(crate) fn show_shards(&self, shards: Shards) {
        self.shards.send_replace(Some(shards));
    }

    pub(crate) fn appointed(&self, epoch: Epoch) {
        self.timeline.lock().epoch = epoch;
    }

    pub(crate) fn enter(&self, phase: RecoveryPhase, at: Duration) {
        self.timeline.lock().phases.push((phase, at, None));
    }

    /// The phase that was entered last has ended.
    pub(crate) fn leave(&self, at: Duration) {
        let mut timeline = self.timeline.lock();
        timeline.blocker = None;
        if let Some((_, since, took @ None)) = timeline.phases.last_mut() {
            *took = Some(at.saturating_sub(*since));
        }
    }

    /// Why the phase waits, or that it goes on. Answers the phase if the reason has changed.
    pub(crate) fn stall(&self, blocker: Option<Blocker>) -> Option<RecoveryPhase> {
        let mut timeline = self.timeline.lock();
        let has_changed = timeline.blocker != blocker;
        timeline.blocker = blocker;
        timeline.phases.last().filter(|_| has_changed).map(|(phase, ..)| *phase)
    }

    /// Returns the nodes that the current phase waits for, if it is stalled.
    pub(crate) fn awaited_nodes(&self) -> BTreeSet<NodeId> {
        self.timeline
            .lock()
            .blocker
            .as_ref()
            .map(|blocker| blocker.nodes.clone())
            .unwrap_or_default()
    }

    pub(crate) fn has_entered(&self, phase: RecoveryPhase) -> bool {
        self.timeline.lock().phases.iter().any(|(entered, ..)| *entered == phase)
    }

    pub(crate) fn data(&self) -> Option<DataEstimate> {
        self.timeline.lock().data
    }

    pub(crate) fn show_data(&self, data: DataEstimate) {
        self.timeline.lock().data = Some(data);
    }

    /// Shows the damaged replicas, and when the check last finished a pass.
    pub(crate) fn show_check(&self, damage: Vec<Shortcoming>, checked_unix_ms: Option<u64>) {
        let mut timeline = self.timeline.lock();
        (timeline.damage, timeline.checked_unix_ms) = (damage, checked_unix_ms);
    }

    /// How many transactions may begin.
    pub(crate) fn rate(&self, rate: RateStatus) {
        self.timeline.lock().rate = Some(rate);
    }

    /// Shows the disks that have too little free space.
    pub(crate) fn show_disks(&self, disks: Vec<Shortcoming>) {
        self.timeline.lock().disks = disks;
    }

    /// How far the copies are, and where copies are lacking. What has changed is logged.
    pub(crate) fn show_copies(&self, copies: Vec<CopyProgress>, lacking: Vec<Shortcoming>) {
        let mut timeline = self.timeline.lock();
        if timeline.redundancy != lacking {
            if lacking.is_empty() {
                tracing::info!("every copy is there");
            } else {
                tracing::warn!(degraded = sentences(&lacking).join("; "), "copies are lacking");
            }
        }
        timeline.copies = copies;
        timeline.redundancy = lacking;
    }

    /// Shows for the rest of the epoch that a storage has discarded commits. Returns false if that was shown already.
    pub(crate) fn show_loss(&self, storage: StoreId, loss: Shortcoming) -> bool {
        self.timeline.lock().losses.insert(storage, loss).is_none()
    }

    pub(crate) fn status(&self) -> Status {
        let timeline = self.timeline.lock();
        let phase = timeline.phases.last().map_or(STANDBY, |(phase, ..)| phase.as_str());
        let others = timeline.redundancy.iter().chain(&timeline.disks).chain(&timeline.damage);
        let shortcomings: Vec<_> = others.chain(timeline.losses.values()).cloned().collect();
        Status {
            epoch: timeline.epoch,
            phase: phase.to_owned(),
            stalled: timeline.blocker.as_ref().map(|blocker| blocker.description.clone()),
            blocker: timeline.blocker.clone(),
            rate: timeline.rate.clone(),
            data: timeline.data,
            checked_unix_ms: timeline.checked_unix_ms,
            copies: timeline.copies.clone(),
            degraded: sentences(&shortcomings),
            shortcomings,
            phases: timeline
                .phases
                .iter()
                .map(|(phase, since, took)| PhaseTime {
                    name: phase.as_str().to_owned(),
                    started_ms: ms(*since),
                    duration_ms: took.map(ms),
                })
                .collect(),
        }
    }

    /// The phases that have ended.
    pub(crate) fn durations(&self) -> Vec<PhaseDuration> {
        let timeline = self.timeline.lock();
        let ended = timeline.phases.iter().filter_map(|(name, _, took)| {
            Some(PhaseDuration { name: *name, duration_ms: ms((*took)?) })
        });
        ended.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_tells_phases_with_times() {
        let progress = Progress::default();
        assert_eq!(progress.status().phase, STANDBY);
        progress.appointed(Epoch(7));
        progress.enter(RecoveryPhase::ReadingLayout, Duration::from_millis(1));
        progress.leave(Duration::from_millis(5));
        progress.enter(RecoveryPhase::Locking, Duration::from_millis(5));
        assert!(progress.stall(Some(Blocker::new("no logs"))).is_some());
        assert_eq!(progress.stall(Some(Blocker::new("no logs"))), None);
        let status = progress.status();
        assert_eq!((status.epoch, status.phase.as_str()), (Epoch(7), "locking"));
        assert_eq!(status.stalled.as_deref(), Some("no logs"));
        let times: Vec<_> = status.phases.iter().map(|p| (p.started_ms, p.duration_ms)).collect();
        assert_eq!(times, [(1, Some(4)), (5, None)]);
        assert_eq!(progress.durations().len(), 1);
        progress.leave(Duration::from_millis(9));
        assert_eq!(progress.status().stalled, None);
    }
}
