//! Backups and restores, as the administrator orders and observes them.

mod restore;

use plinth_system_config::backup::{
    BackupChange, BackupError, Continuous, Location, Origin, Point,
};
use plinth_types::{ClusterId, ConfigVersion, Epoch};
use serde::{Deserialize, Serialize};

pub use self::restore::{KeyCounts, PlannedRestore, RestorePlan, RestoreRequest, TtlKeys};
use crate::config::PatchState;
use crate::{Endpoint, ErrorCode, Problem};

/// The default retention period: a week, in milliseconds.
pub const RETENTION_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// A change to the configuration of backups, as forwarded by gateways and coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangeBackup {
    /// The change to apply.
    pub change: BackupChange,
}

/// The result of a change to the configuration of backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupChanged {
    /// The state of the change at the time of the response.
    pub state: PatchState,
    /// The number of the current configuration.
    pub config_version: ConfigVersion,
    /// The epoch that the change was made in.
    pub epoch: Epoch,
}

crate::config::outcome!(BackupChanged);

/// `PUT /v1/backup`: starts the continuous backup.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StartBackup {
    /// The destination. If its URL was used before, omitted settings keep their values. Without a `key_file`, the key of the
    /// cluster's other backups is used. A URL that has only unrelated clusters' backups is refused.
    pub location: Location,
    /// How far back the backup stays restorable, in milliseconds. Defaults to the last setting, or else to a week.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// The interval between uploads while there are changes, from 1,000 to 30,000 ms. Defaults to the current setting, or
    /// else to 2 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// Do not encrypt, although the cluster requires credentials or its other backups are encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_encryption: bool,
}

/// `POST /v1/backup/create`: starts a one-off backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CreateBackup {
    /// Defaults to the destination of the continuous backup. Omitted settings are filled in as for `PUT /v1/backup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    /// Do not encrypt, although the cluster requires credentials or its other backups are encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_encryption: bool,
}

/// The response to `PUT /v1/backup`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupStarted {
    /// The destination, with the settings that were kept from before.
    pub location: Location,
    /// The retention period that now applies, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// Why a trial object could not be deleted. The backup runs, but old objects stay until that is corrected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delete_error: Option<String>,
}

/// The response to `DELETE /v1/backup`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupStopped {
    /// False if commits from before the request are not restorable.
    pub complete: bool,
    /// The newest restorable point of the timeline that has ended.
    pub latest: Option<Point>,
}

/// The response to `POST /v1/backup/finish`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupFinished {
    /// How far the continuous backup reaches. Absent if it is off.
    pub continuous: Option<BackupStopped>,
}

impl BackupStopped {
    /// Describes what is not restorable, if anything.
    #[must_use]
    pub fn missing(&self, describe: impl FnOnce(Point) -> String) -> Option<String> {
        (!self.complete).then(|| match self.latest {
            Some(latest) => format!("commits after {} were not uploaded", describe(latest)),
            None => "its timeline has no complete snapshot, and cannot be restored".to_owned(),
        })
    }
}

/// Identifies the backup that a request applies to.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WhichBackup {
    /// Defaults to the destination of the continuous backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
}

/// The response to a request that starts a job.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct JobStarted {
    /// The job's name in the status.
    pub id: String,
}

/// The last failure of a job. The job is retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct JobError {
    /// The error message.
    pub message: String,
    /// True if retrying cannot help until an operator acts.
    pub needs_operator: bool,
    /// The time of the failure, in Unix milliseconds.
    pub unix_ms: u64,
}

/// The progress of a backup, verification or restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct JobStatus {
    /// The job's random name.
    pub id: String,
    /// The backup's URL.
    pub url: String,
    /// `running`, `done`, `failed` or `cancelled`.
    pub state: String,
    /// The gateway that runs the job or ran it last.
    pub gateway: Option<String>,
    /// Whether a one-off backup is encrypted. Absent for other jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// The rows processed so far.
    pub rows: u64,
    /// The size of the objects written or read so far, in bytes.
    pub bytes: u64,
    /// The estimated progress from 0 to 100, if known.
    pub percent: Option<u32>,
    /// The restorable point of a finished backup, or the point being restored.
    pub point: Option<Point>,
    /// The keys that a prefix restore has left out because they had a lease.
    pub leased_keys: u64,
    /// The keys of a prefix restore: as expected once it has checked the backup, and as restored once it is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeyCounts>,
    /// Anything about a restore's result that the operator may not expect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Why the job has failed. For a verification, the missing and damaged objects.
    pub problems: Vec<String>,
    /// The last failure, unless the job has made progress since.
    pub error: Option<JobError>,
}

/// The state of the continuous backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ContinuousStatus {
    /// The settings of the continuous backup.
    pub settings: Continuous,
    /// The current timeline, once it has begun.
    pub timeline: Option<String>,
    /// The oldest restorable point of the timeline. Absent until its first snapshot is complete.
    pub earliest: Option<Point>,
    /// The newest restorable point. While nothing is written, its time advances without an upload.
    pub latest: Option<Point>,
    /// The age of the newest restorable point in milliseconds, or the time since the start if there is none.
    pub behind_ms: u64,
    /// The rows of the snapshot in progress, if there is one.
    pub snapshot_rows: Option<u64>,
    /// The size of all objects uploaded to this timeline, in bytes.
    pub uploaded_bytes: u64,
    /// The gateway that runs the backup or ran it last.
    pub gateway: Option<String>,
    /// The last failure, unless an upload has succeeded since.
    pub error: Option<JobError>,
    /// Why the previous timeline ended, unless an operator ended it.
    pub interruption: Option<JobError>,
}

/// The state of the continuous backup and of the latest backup jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupStatus {
    /// The continuous backup, if it is on.
    pub continuous: Option<ContinuousStatus>,
    /// The latest one-off backup.
    pub create: Option<JobStatus>,
    /// The latest verification.
    pub verify: Option<JobStatus>,
    /// The latest restore.
    pub restore: Option<JobStatus>,
    /// The latest dry run of a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<JobStatus>,
    /// Present if the cluster was created from a backup.
    pub origin: Option<Origin>,
    /// The backups that a change of users has not reached, so that a restore from them could revive revoked tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated_users: Vec<JobError>,
}

/// One unbroken history in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TimelineSummary {
    /// The timeline's name.
    pub id: String,
    /// The cluster that wrote the timeline, if any of its objects is readable.
    pub cluster: Option<ClusterId>,
    /// True for a one-off backup, which never expires.
    pub once: bool,
    /// The oldest restorable point. Absent if there is no complete snapshot.
    pub earliest: Option<Point>,
    /// The newest restorable point. If a segment after the last snapshot is missing, the point before it.
    pub latest: Option<Point>,
    /// The number of complete snapshots.
    pub snapshots: u64,
    /// The number of objects.
    pub objects: u64,
    /// The total size of the objects, in bytes.
    pub bytes: u64,
    /// True if the timeline is long, so that only samples of it were examined. The three numbers are then estimates.
    #[serde(default)]
    pub sampled: bool,
    /// Missing and unreadable objects, as far as they show without reading everything.
    pub problems: Vec<String>,
    /// True if an object is unreadable because it is encrypted, and no key was given.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_key: bool,
}

/// The timelines of a backup.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Timelines {
    /// The backup's timelines, oldest first.
    pub timelines: Vec<TimelineSummary>,
}

/// Converts the refusal of a change.
#[must_use]
pub fn refused(error: &BackupError) -> Problem {
    let code = match error {
        BackupError::Invalid(_) => ErrorCode::InvalidRequest,
        BackupError::Restoring(_)
        | BackupError::Importing
        | BackupError::Following
        | BackupError::Standby
        | BackupError::ReadOnly
        | BackupError::Unsupported(_)
        | BackupError::NoStandby => ErrorCode::Unsatisfiable,
        BackupError::UnknownRole => ErrorCode::NotReady,
    };
    Problem::new(code, error.to_string())
}

/// The errors of a change, beside those of every request to the coordinators.
pub const REFUSALS: &[ErrorCode] =
    &[ErrorCode::Overloaded, ErrorCode::Unsatisfiable, ErrorCode::CommitUnknownResult];

/// `PUT /v1/backups`, of coordinators and directors.
pub const CHANGE_BACKUP: Endpoint<ChangeBackup, BackupChanged> = Endpoint::put("/v1/backups");
