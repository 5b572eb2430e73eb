//! The follower's stored rows, and the status that they give.

use std::ops::RangeInclusive;

use plinth_api::follow::{DirectWrites, FollowState, FollowStatus, QUIET_MS};
use plinth_backup::Error;
use plinth_backup::jobs::{Config, Env, Job, JobKind, Record, Rows, WITHIN};
use plinth_client::RawCommit;
use plinth_system_config::backup::{Backups, EtcdSource};
use plinth_types::{BACKUP_KEYS, Key, KeyRange, Mutation, Value, Version};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::continuity::Fingerprint;
use crate::rules::{Event, Stage, advance};
use crate::translate::version;

/// A measurement of the lag that is older than this shows a job that has stopped, in milliseconds.
const FRESH_MS: u64 = 4_000;
/// The longest time that a request for an alarm may be in flight, in milliseconds. TCP gives up much sooner.
const LATE_REQUEST_MS: u64 = 3_600_000;
/// The most keys that the status names for direct writes.
const NAMED_KEYS: usize = 5;
/// The most bytes of a key that it shows.
const SHOWN_BYTES: usize = 100;

/// Returns the key, or the prefix, of some of the follower's rows.
pub(crate) fn own_key(name: &str) -> Key {
    Key::from([BACKUP_KEYS, b"follow/", name.as_bytes()].concat())
}

pub(crate) fn own_rows(name: &str) -> KeyRange {
    KeyRange::of_prefix(&own_key(name))
}

pub(crate) fn set_json(key: Key, row: &impl Serialize) -> Mutation {
    // The rows have no maps with non-string keys, so this cannot fail.
    Mutation::Set { key, value: serde_json::to_vec(row).unwrap_or_default().into() }
}

pub(crate) fn from_json<T: DeserializeOwned>(value: &Value) -> Option<T> {
    serde_json::from_slice(value.as_bytes()).ok()
}

/// The row that decides which store serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Switch {
    /// The name of the import that follows etcd.
    pub(crate) id: String,
    /// etcd's cluster id.
    pub(crate) cluster: u64,
    pub(crate) stage: Stage,
    /// Counts the requests, so that the job cannot finish one with what it has read for another.
    pub(crate) attempt: u64,
    /// A random number. Each attempt raises etcd's alarm for an imaginary member with the id
    /// `alarms + attempt`, so a late request disarms neither a later attempt's alarm nor a real one.
    pub(crate) alarms: u64,
    /// True if the attempt ignores direct writers.
    pub(crate) is_forced: bool,
    /// Why the attempt has ended without success.
    pub(crate) refusal: Option<String>,
    /// The version at which the cluster's history begins, once it has opened.
    pub(crate) completed: Version,
    /// The alarms of moves that were given up, including earlier ones.
    #[serde(default)]
    pub(crate) abandoned: Vec<AbandonedAlarms>,
}

/// The alarms of attempts that have ended without success. A delayed request may still raise one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AbandonedAlarms {
    pub(crate) source: EtcdSource,
    /// etcd's cluster id.
    pub(crate) cluster: u64,
    pub(crate) members: RangeInclusive<u64>,
    /// The Unix time until which gateways look for them, in milliseconds.
    pub(crate) until_ms: u64,
}

impl Switch {
    /// The row is beside those of the jobs, which every gateway polls.
    pub(crate) fn key() -> Key {
        Key::from([JobKind::Follow.key().as_bytes(), b"_switch"].concat())
    }

    /// Returns the current row, if it belongs to the import with this name.
    pub(crate) async fn read(env: &Env, id: &str) -> Result<Switch, Error> {
        let read = env.database.get(&Switch::key(), WITHIN).await?;
        let switch = read.value.as_ref().and_then(from_json::<Switch>);
        switch.filter(|switch| switch.id == id).ok_or(Error::Superseded)
    }

    pub(crate) async fn read_at(env: &Env, version: Version) -> Result<Option<Switch>, Error> {
        let value = env.database.get_raw(&Switch::key(), version, WITHIN).await?;
        Ok(value.as_ref().and_then(from_json))
    }

    /// Returns the row after an event, or `None` if that is refused.
    pub(crate) fn after(&self, event: Event) -> Option<Switch> {
        let stage = advance(self.stage, event)?;
        let attempt = self.attempt + u64::from(event == Event::Request);
        Some(Switch { stage, attempt, refusal: None, ..self.clone() })
    }

    /// Adds the row to a commit, which then conflicts if the row has changed since its read version.
    pub(crate) fn store(&self, commit: &mut RawCommit) {
        commit.reads.push(KeyRange::single(&Switch::key()));
        commit.mutations.push(set_json(Switch::key(), self));
    }

    /// Returns the members in whose names the attempts so far may have raised alarms.
    pub(crate) const fn alarm_members(&self) -> RangeInclusive<u64> {
        self.alarms..=self.alarms + self.attempt
    }

    /// Returns the alarms of the attempts so far, if there were any and all have failed.
    pub(crate) fn failed_alarms(
        &self,
        source: &EtcdSource,
        now_ms: u64,
    ) -> Option<AbandonedAlarms> {
        if self.attempt == 0 || !matches!(self.stage, Stage::Forwarding | Stage::Stopped) {
            return None;
        }
        Some(AbandonedAlarms {
            source: source.clone(),
            cluster: self.cluster,
            members: self.alarm_members(),
            until_ms: now_ms + LATE_REQUEST_MS,
        })
    }
}

/// Changes whenever etcd's users, roles or authentication do. Later states are greater: only
/// turning authentication on leaves the revision as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AuthStamp {
    pub(crate) revision: u64,
    pub(crate) is_enabled: bool,
}

/// The part of etcd's keys that the cluster has not compared with its own yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Load {
    /// The first such key. Each earlier one is current.
    pub(crate) from: Key,
    pub(crate) loaded_keys: u64,
    pub(crate) remaining_keys: u64,
}

/// The job's row.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FollowJob {
    id: String,
    /// The revision up to which etcd's events are applied, or 0 before the first load.
    pub(crate) revision: i64,
    /// True while the keys also have a part of the next revision, which was too large for one commit.
    pub(crate) is_partial: bool,
    /// The newest event that etcd has sent since the load began.
    pub(crate) newest_event: Option<Fingerprint>,
    pub(crate) load: Option<Load>,
    /// The cluster's loss floor when the load began. A manual recovery may have emptied shards since.
    pub(crate) loss_floor: Option<Version>,
    /// True if there may be rows below `unfit/`.
    pub(crate) had_unfit_keys: bool,
    /// The state of etcd's users that the cluster has.
    pub(crate) accounts: Option<AuthStamp>,
    pub(crate) key_obstacles: Vec<String>,
    pub(crate) lease_obstacle: Option<String>,
    pub(crate) account_obstacle: Option<String>,
    /// The downloads of etcd's users that have failed in a row.
    pub(crate) failed_downloads: u32,
    /// The last result of the check for direct renewals. Only a dry run uses it: a switch measures again.
    pub(crate) renewal_obstacle: Option<String>,
    pub(crate) warnings: Vec<String>,
    /// The last measurement of the lag, and its Unix time, in milliseconds.
    pub(crate) lag_ms: u64,
    pub(crate) measured_ms: u64,
    pub(crate) direct_writes: Option<DirectWrites>,
    pub(crate) refused_calls: u64,
    pub(crate) refused_call: Option<String>,
}

impl FollowJob {
    /// Returns true if the keys are exactly etcd's at `revision`.
    pub(crate) const fn is_consistent(&self) -> bool {
        self.revision > 0 && self.load.is_none() && !self.is_partial
    }

    pub(crate) fn obstacles(&self) -> Vec<String> {
        let others = self.lease_obstacle.iter().chain(&self.account_obstacle);
        self.key_obstacles.iter().chain(others).cloned().collect()
    }

    /// Counts revisions that no gateway has caused, and remembers some of their keys.
    pub(crate) fn note_direct(&mut self, count: u64, keys: &[Key], now_ms: u64) {
        let writes = self.direct_writes.get_or_insert_default();
        writes.count += count;
        writes.unix_ms = now_ms;

        for key in keys.iter().rev().take(NAMED_KEYS) {
            let shown = Key(key.0.slice(..key.0.len().min(SHOWN_BYTES))).to_string();
            writes.keys.retain(|known| *known != shown);
            writes.keys.insert(0, shown);
        }
        writes.keys.truncate(NAMED_KEYS);
    }

    /// Returns the direct writes, if the last one is recent.
    pub(crate) fn recent_writes(&self, now_ms: u64) -> Option<&DirectWrites> {
        self.direct_writes.as_ref().filter(|writes| now_ms < writes.unix_ms + QUIET_MS)
    }

    /// Returns the reason why the cluster cannot take over now, as far as this row tells.
    pub(crate) fn refusal(&self, is_forced: bool, now_ms: u64) -> Option<String> {
        if self.revision == 0 || self.load.is_some() {
            return Some(
                "the cluster is still loading etcd's keys; see `plinth follow`".to_owned(),
            );
        }
        let obstacles = self.obstacles();
        if !obstacles.is_empty() {
            let listed = obstacles.join("; ");
            return Some(format!(
                "the cluster cannot hold all of etcd: {listed}; change that in etcd"
            ));
        }

        let writes = self.recent_writes(now_ms).filter(|_| !is_forced)?;
        Some(format!(
            "clients still write to etcd directly, lately to '{}'; give them this cluster's endpoints and wait {} s, \
             or add --force to let their writes fail",
            writes.keys.join("', '"),
            QUIET_MS / 1_000
        ))
    }
}

impl Job for FollowJob {
    fn pending(_: JobKind, config: &Config, stored: Option<FollowJob>) -> Option<FollowJob> {
        let id = &config.backups.etcd.as_ref()?.id;
        let stored = stored.filter(|job| job.id == *id);
        Some(stored.unwrap_or_else(|| FollowJob { id: id.clone(), ..FollowJob::default() }))
    }

    fn id(&self) -> String {
        self.id.clone()
    }

    fn is_running(&self) -> bool {
        true
    }

    /// The switch's row and the configuration end this job.
    fn cancel(&mut self) {}
}

/// Returns the job's row, if it belongs to the import with this name.
pub(crate) fn job_record(rows: &Rows, id: &str) -> Record<FollowJob> {
    let record = rows.record::<FollowJob>(JobKind::Follow).filter(|record| record.job.id == id);
    record.unwrap_or_else(|| Record::new(FollowJob::default()))
}

/// Returns the follower's state, or `None` if the configuration names no etcd.
pub(crate) fn status(rows: &Rows, backups: &Backups, now_ms: u64) -> Option<FollowStatus> {
    let following = backups.etcd.as_ref()?;
    let switch = rows.get(&Switch::key()).and_then(from_json::<Switch>);
    let switch = switch.filter(|switch| switch.id == following.id);
    let record = job_record(rows, &following.id);
    let job = &record.job;

    let is_fenced = backups.following().is_some();
    let stage = switch.as_ref().map_or(Stage::Forwarding, |switch| switch.stage);
    let state = match stage {
        _ if !is_fenced => FollowState::Switched,
        Stage::Requested | Stage::Closing | Stage::Opened(_) => FollowState::Switching,
        _ if job.revision == 0 || job.load.is_some() || !following.is_forwarding => {
            FollowState::Loading
        }
        _ => FollowState::Following,
    };

    let began_ms = backups.whole_import().map_or(now_ms, |import| import.point.unix_ms);
    let age_ms = now_ms.saturating_sub(job.measured_ms.max(began_ms));
    let behind_ms = if age_ms < FRESH_MS { job.lag_ms } else { job.lag_ms + age_ms };
    let percent = job.load.as_ref().map(|load| {
        (load.loaded_keys * 100 / (load.loaded_keys + load.remaining_keys).max(1)) as u32
    });

    // A gateway may learn of the opening before it has read the rows again.
    let is_outdated = !is_fenced && !matches!(stage, Stage::Opened(_));
    Some(FollowStatus {
        state,
        endpoints: following.source.endpoints.clone(),
        is_forwarding: is_fenced && following.is_forwarding,
        revision: version(job.revision),
        percent,
        behind_ms: if is_fenced { behind_ms } else { 0 },
        gateway: record.gateway.clone(),
        error: record.error.clone(),
        direct_writes: job.direct_writes.clone().filter(|_| !is_outdated),
        has_direct_writers: !is_outdated && job.recent_writes(now_ms).is_some(),
        refused_calls: job.refused_calls,
        refused_call: job.refused_call.clone(),
        obstacles: job.obstacles(),
        warnings: job.warnings.clone(),
        refusal: switch.and_then(|switch| switch.refusal),
    })
}
