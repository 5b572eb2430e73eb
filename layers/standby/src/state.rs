//! The stored state of a standby, and the status that it gives. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::standby::{StandbyState, StandbyStatus};
use plinth_backup::jobs::{Config, Job, JobKind, Record, Rows, Undoing};
use plinth_data::standby;
use plinth_system_config::Stamp;
use plinth_system_config::backup::{Backups, Fence, Origin, Point, Restore, Standby, Tenure};
use plinth_types::{ClusterId, ConfigVersion, Key, Mutation, Version};
use serde::{Deserialize, Serialize};

use crate::succession::{Handover, Successor, base, chosen_parameters};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    /// A former primary waits for an epoch without clients' commits.
    Fencing,
    /// A former primary uploads its last commits, and then names them in the bucket.
    HandingOver(Option<Handover>),
    /// A former primary keeps the commits that its successor lacks.
    Replaced,
    Following,
    Reloading(Box<Reload>),
    /// The keys are between two states. The staged entries lead to the next, so no bucket is needed.
    Applying(Staged),
    /// The standby has its last state, and opens once its version is above this one.
    Opening(Version),
    Done,
}

/// The state of a primary at one committed version.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PrimaryState {
    pub(crate) cluster: ClusterId,
    /// The version, and the last time at which it is known to have been current.
    pub(crate) point: Point,
    /// No user's key has changed after this version.
    pub(crate) unchanged_since: Version,
}

impl PrimaryState {
    /// Returns the mutation that lets readers see the keys as this state.
    pub(crate) fn show(self) -> Mutation {
        standby::show(self.point.version, self.unchanged_since)
    }
}

/// The place in a timeline's log at which the standby continues.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LogPosition {
    pub(crate) timeline: String,
    /// The number of the next segment. The keys may have its first versions already.
    pub(crate) next: u64,
    /// The token and end of the segment before it, unless a snapshot came in between.
    pub(crate) previous: Option<(u64, Version)>,
    /// The segment whose configuration was taken last. A reload takes the newest, before the segments that lead up to it.
    pub(crate) config_segment: u64,
}

/// The progress of loading a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reload {
    pub(crate) plan: Restore,
    pub(crate) cluster: ClusterId,
    pub(crate) config_segment: u64,
    /// The next object of the plan.
    pub(crate) position: usize,
    /// The first key that has not been compared with the snapshot.
    pub(crate) cursor: Key,
    pub(crate) percent: u32,
}

/// The progress of applying staged entries, and the result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Staged {
    /// The next list to apply.
    pub(crate) next: u64,
    pub(crate) state: PrimaryState,
    pub(crate) log: LogPosition,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StandbyJob {
    /// The name of the fence in the configuration.
    pub(crate) id: String,
    since: ConfigVersion,
    pub(crate) phase: Phase,
    /// The last tenure in the chain of successors that the standby knows.
    pub(crate) primary: Tenure,
    /// The state that the keys have, except in [`Phase::Applying`]. `None` while they have none.
    pub(crate) state: Option<PrimaryState>,
    /// `None` if no segment continues the state.
    pub(crate) log: Option<LogPosition>,
    /// The number of staged lists of entries.
    pub(crate) staged: u64,
    /// The highest version that any primary is known to have had, and its time.
    pub(crate) furthest: Point,
    /// The primary's parameters when they were last compared.
    pub(crate) parameters: Option<BTreeMap<String, u64>>,
    /// The stamp of the newest configuration that was taken from the primary.
    pub(crate) adopted: Option<Stamp>,
    /// The timelines that were passed over for another. A primary that was rolled back has left higher versions in them.
    pub(crate) passed: BTreeSet<String>,
    /// The version that a former primary has handed over, until its successor is known to have it.
    pub(crate) handed_over: Option<Version>,
    /// The version that the primary has handed over to this standby, while the keys are still exactly those of that version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) received: Option<Version>,
    /// This cluster's loss floor when the state was last known to be whole.
    pub(crate) loss_floor: Option<Version>,
    /// The lasting problems, by their subjects.
    pub(crate) warnings: BTreeMap<String, String>,
    /// True if the primary is known to heed the objects `verdict` and `following`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_succession: bool,
    /// A copy of the configuration's fence. Rows from below format level 27 lack it.
    #[serde(rename = "restore", default, skip_serializing_if = "Option::is_none")]
    pub(crate) fence: Option<Box<Fence>>,
    /// A copy of the configuration's record of the promotion. Those rows lack it too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<Box<Origin>>,
}

impl StandbyJob {
    fn new(restore: &Restore, standby: &Standby, loss_floor: Option<Version>) -> StandbyJob {
        StandbyJob {
            id: restore.id.clone(),
            since: standby.since,
            phase: if standby.demoted_in.is_some() { Phase::Fencing } else { Phase::Following },
            primary: standby.primary.clone(),
            state: None,
            log: None,
            staged: 0,
            furthest: restore.point,
            parameters: None,
            adopted: None,
            passed: BTreeSet::new(),
            handed_over: None,
            received: None,
            loss_floor,
            warnings: BTreeMap::new(),
            has_succession: false,
            fence: None,
            origin: None,
        }
    }

    /// Returns the timeline that continues the standby's state, if any, and that state's version.
    pub(crate) fn position(self) -> Option<(Option<String>, Version)> {
        Some((self.log.map(|it| it.timeline), self.state?.point.version))
    }

    /// Notes that a primary has had a version at a time. Its versions may have advanced with the clock since.
    pub(crate) fn note(&mut self, point: Point) {
        if point.version > self.furthest.version {
            self.furthest = point;
        }
    }

    /// Records that a successor has become the primary.
    pub(crate) fn succeed(&mut self, successor: Successor) {
        self.note(successor.start);

        // A value that the successor has chosen for itself is no change of the primary's.
        self.parameters.get_or_insert_default().extend(successor.parameters);
        if base(&successor.tenure) != base(&self.primary) {
            (self.adopted, self.has_succession) = (None, false);
        }
        self.primary = successor.tenure;
    }

    /// Returns the parameters in which this cluster differs from its primary.
    pub(crate) fn own_parameters(&self, config: &Config) -> BTreeMap<String, u64> {
        let mut own = chosen_parameters(&config.parameters);
        own.retain(|name, value| {
            self.parameters.as_ref().and_then(|it| it.get(name)) != Some(value)
        });
        own
    }

    /// Records that the keys have reached a state.
    pub(crate) fn reach(&mut self, state: PrimaryState, log: LogPosition) {
        (self.state, self.log, self.phase) = (Some(state), Some(log), Phase::Following);
    }

    /// The subject of the warning that the standby cannot announce itself in the bucket.
    pub(crate) const ATTACHED: &str = "attached";

    /// The subject of the warning that another cluster than the primary writes the backup.
    pub(crate) const STRANGER: &str = "stranger";

    /// The subjects of the warnings that a forced promotion has not written its claim, and has not read everything.
    pub(crate) const UNCLAIMED: &str = "unclaimed";
    pub(crate) const UNREAD: &str = "unread";

    /// Returns the warnings of the promotion that has ended this job.
    pub(crate) fn promotion_warnings(mut self) -> Vec<String> {
        let subjects = [StandbyJob::UNCLAIMED, StandbyJob::UNREAD];
        subjects.into_iter().filter_map(|it| self.warnings.remove(it)).collect()
    }

    /// Returns the warning that the primary will not notice the standby of this restore, if there is one.
    pub(crate) fn unnoticed(rows: &Rows, restore: &Restore) -> Option<String> {
        let mut job = rows.record::<StandbyJob>(JobKind::Standby)?.job;
        job.warnings.remove(StandbyJob::ATTACHED).filter(|_| job.id == restore.id)
    }

    /// Sets or removes the warning about a subject.
    pub(crate) fn warn(&mut self, subject: &str, warning: Option<String>) {
        self.warnings.remove(subject);
        self.warnings.extend(warning.map(|it| (subject.to_owned(), it)));
    }
}

impl Job for StandbyJob {
    fn pending(_: JobKind, config: &Config, stored: Option<StandbyJob>) -> Option<StandbyJob> {
        if config.backups.is_role_unknown {
            return None;
        }
        let Some(Fence::Standby { restore, standby }) = &config.backups.fence else {
            // The promotion is in force, and the row must still say so.
            return stored.filter(|it| matches!(it.phase, Phase::Opening(_)));
        };
        match stored {
            Some(stored) if stored.id == restore.id => stored.is_running().then_some(stored),
            // This gateway's configuration is out of date.
            Some(stored) if stored.since > standby.since => None,
            _ => Some(StandbyJob::new(restore, standby, config.versions.loss_floor)),
        }
    }

    fn id(&self) -> String {
        self.id.clone()
    }

    fn is_running(&self) -> bool {
        !matches!(self.phase, Phase::Done)
    }

    /// Only a promotion ends a standby.
    fn cancel(&mut self) {}
}

impl Undoing for StandbyJob {}

/// Returns the state of a standby, or `None` if the cluster is none.
pub(crate) fn status(rows: &Rows, backups: &Backups, now_ms: u64) -> Option<StandbyStatus> {
    let Some(Fence::Standby { restore, standby }) = &backups.fence else { return None };
    let stored = rows.record::<StandbyJob>(JobKind::Standby).filter(|it| it.job.id == restore.id);
    let Record { job, gateway, error, .. } =
        stored.unwrap_or_else(|| Record::new(StandbyJob::new(restore, standby, None)));

    let state = match &job.phase {
        _ if standby.promotion.is_some() => StandbyState::Promoting,
        Phase::Opening(_) | Phase::Done => StandbyState::Promoting,
        Phase::Fencing | Phase::HandingOver(_) => StandbyState::Demoting,
        Phase::Replaced => StandbyState::Replaced,
        _ if job.state.is_none() => StandbyState::Loading,
        Phase::Reloading(_) => StandbyState::Reloading,
        Phase::Following | Phase::Applying(_) => match job.log {
            Some(_) => StandbyState::Following,
            None => StandbyState::Reloading,
        },
    };
    let percent = match (&job.phase, state) {
        (Phase::Reloading(reload), _) => Some(reload.percent),
        (Phase::Applying(_), StandbyState::Reloading) => Some(99),
        (_, StandbyState::Loading | StandbyState::Reloading) => Some(0),
        _ => None,
    };

    // A primary that has just been demoted has no point yet.
    let point = job.state.map(|it| it.point);
    let as_of_ms = point.unwrap_or(restore.point).unix_ms;
    Some(StandbyStatus {
        state,
        url: restore.location.url.clone(),
        primary: job.primary.cluster,
        point,
        behind_ms: if as_of_ms == 0 { 0 } else { now_ms.saturating_sub(as_of_ms) },
        percent,
        is_forced: standby.promotion.as_ref().is_some_and(|it| it.is_forced),
        gateway,
        error,
        warnings: job.warnings.into_values().collect(),
    })
}

#[cfg(test)]
mod tests {
    use plinth_system_config::decode_stored;

    use super::*;

    #[test]
    fn readers_find_the_primary_in_the_row_of_the_job() {
        assert_eq!(standby::job_key(), JobKind::Standby.key());

        let stored =
            include_bytes!("../../../libs/system-config/tests/golden/config-level-22.json");
        let config: Config = decode_stored(stored).unwrap();
        let mut record = Record::new(StandbyJob::pending(JobKind::Standby, &config, None).unwrap());
        let shown = |record: &Record<StandbyJob>| {
            standby::shown_cluster(&serde_json::to_vec(record).unwrap().into())
        };
        assert_eq!(shown(&record), None);

        let (cluster, point) = (ClusterId(7), Point::default());
        record.job.state = Some(PrimaryState { cluster, point, unchanged_since: Version::ZERO });
        assert_eq!(shown(&record), Some(cluster));
    }
}
