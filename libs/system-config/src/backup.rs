//! The configuration of backups and restores, and the rules for changing it.

use std::collections::BTreeMap;
use std::path::Path;

use plinth_types::{ConfigVersion, Key, KeyRange, UserName, Version};
use serde::{Deserialize, Serialize};

use crate::migration::BACKUP_LEVEL;
use crate::{Issuer, Recorded, User};

/// The shortest retention period, in milliseconds.
pub const LEAST_RETENTION_MS: u64 = 1_000;
/// The intervals between uploads, in milliseconds. A backup is reported as behind after a minute.
pub const INTERVAL_MS: std::ops::RangeInclusive<u64> = 1_000..=30_000;
/// The first format level that stores the interval.
pub const INTERVAL_LEVEL: u32 = 12;

/// Where a backup is kept, and how gateways reach it. Contains no secret, only the paths of files on the gateways' machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupLocation)]
pub struct Location {
    /// `s3://bucket/prefix` or `file:///directory`.
    pub url: String,
    /// The URL of an S3-compatible server. Defaults to `AWS_ENDPOINT_URL`, then to Amazon S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The bucket's region. Defaults to `AWS_REGION`, then to `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// A credentials file in the format of the AWS CLI. Defaults to the `AWS_` variables of the gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<String>,
    /// Use the role of the machine, container or pod instead of an access key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub instance_credentials: bool,
    /// A file with at least 32 random bytes, with which the backup is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<String>,
}

impl Location {
    /// Fills in the omitted settings from `current`, if that has the same URL.
    #[must_use]
    pub fn inheriting(self, current: &Location) -> Location {
        if self.url.trim_end_matches('/') != current.url.trim_end_matches('/') {
            return self;
        }
        let current = current.clone();
        let (credentials_file, instance_credentials) =
            match (self.credentials_file, self.instance_credentials) {
                (None, false) => (current.credentials_file, current.instance_credentials),
                given => given,
            };
        Location {
            url: current.url,
            endpoint: self.endpoint.or(current.endpoint),
            region: self.region.or(current.region),
            credentials_file,
            instance_credentials,
            key_file: self.key_file.or(current.key_file),
        }
    }

    /// Validates the location without accessing it.
    ///
    /// # Errors
    /// [`BackupError::Invalid`]. The message does not repeat a URL, which may contain a secret.
    pub fn check(&self) -> Result<(), BackupError> {
        let invalid = |why: &str| Err(BackupError::Invalid(why.to_owned()));
        let is_plain = |rest: &str| {
            !rest.contains(['?', '#']) && !rest.split('/').next().is_some_and(|it| it.contains('@'))
        };
        match self.url.split_once("://") {
            Some(("s3", rest)) if !is_plain(rest) => {
                return invalid("the URL must not contain credentials or parameters");
            }
            Some(("s3", rest)) if !rest.is_empty() && !rest.starts_with('/') => {}
            Some(("file", path)) if path.starts_with('/') => {}
            _ => return invalid("the URL must be s3://bucket/prefix or file:///absolute/path"),
        }
        match self.endpoint.as_ref().map(|endpoint| endpoint.split_once("://")) {
            None => {}
            Some(Some(("http" | "https", rest))) if is_plain(rest) && !rest.is_empty() => {}
            Some(_) => {
                return invalid("the endpoint must be https://host:port or http://host:port");
            }
        }
        if self.credentials_file.iter().chain(&self.key_file).any(|it| Path::new(it).is_relative())
        {
            return invalid("the key file and the credentials file must be absolute paths");
        }
        Ok(())
    }
}

/// A restorable point: a version, and a time at which it was already committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupPoint)]
pub struct Point {
    /// The version.
    pub version: Version,
    /// Milliseconds since 1970, by a gateway's clock.
    pub unix_ms: u64,
}

/// The settings of the continuous backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupSettings)]
pub struct Continuous {
    /// The configuration that chose this destination and key. A new number begins a new timeline.
    pub since: ConfigVersion,
    /// The destination.
    pub location: Location,
    /// How far back the backup stays restorable, in milliseconds.
    pub retention_ms: u64,
    /// The interval between uploads while there are changes, in milliseconds. Absent for the default of 2 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
}

/// The part of a backup that a prefix restore reads, and where it writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = RestoreTarget)]
pub struct Target {
    /// The prefix in the backup.
    pub prefix: Key,
    /// The prefix that replaces it in the cluster.
    pub into: Key,
    /// True if existing keys below `into` are deleted first.
    pub overwrite: bool,
    /// Restricts the restore to these keys, which keep their names. Needs format level 11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<KeyRange>,
}

/// A restore that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Restore {
    /// A random name.
    pub id: String,
    /// The backup.
    pub location: Location,
    /// The timeline in that backup.
    pub timeline: String,
    /// The snapshot to load.
    pub snapshot: u64,
    /// The last segment to apply.
    pub last_segment: u64,
    /// The state to restore.
    pub point: Point,
    /// The object with the newest configuration of the original cluster.
    pub config_object: String,
    /// A version that the original cluster has not reached. A new cluster begins above it.
    pub version_floor: Version,
    /// The target of a prefix restore. Absent if the whole cluster is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Target>,
}

impl Restore {
    /// Returns the keys that are unavailable until the restore ends.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        let range = |it: &Target| it.range.clone().unwrap_or_else(|| KeyRange::of_prefix(&it.into));
        self.target.as_ref().map_or_else(KeyRange::user_keys, range)
    }
}

/// The backup from which a cluster was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupOrigin)]
pub struct Origin {
    /// The backup's URL.
    pub url: String,
    /// The restored timeline.
    pub timeline: String,
    /// The restored state.
    pub point: Point,
    /// The version at which the restore was complete. The cluster has no history before it.
    pub completed: Version,
}

/// Everything that the configuration stores about backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Backups {
    /// The continuous backup, if it is on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub continuous: Option<Continuous>,
    /// The restore in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// Present if the cluster was created from a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

impl Backups {
    /// Returns true if there is nothing to store.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.continuous.is_none() && self.restore.is_none() && self.origin.is_none()
    }

    /// Returns the restore of the whole cluster, while it is in progress.
    #[must_use]
    pub fn whole_restore(&self) -> Option<&Restore> {
        self.restore.as_ref().filter(|restore| restore.target.is_none())
    }
}

/// A change to [`Backups`]. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackupChange {
    /// Starts the continuous backup, or changes its settings.
    Start {
        /// The destination.
        location: Location,
        /// The retention period, in milliseconds.
        retention_ms: u64,
        /// The interval between uploads, in milliseconds, unless it is the default.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        interval_ms: Option<u64>,
    },
    /// Stops the continuous backup.
    Stop,
    /// Begins the restore of a prefix.
    BeginRestore(Box<Restore>),
    /// Ends a restore, and makes its keys available.
    EndRestore {
        /// The restore's name.
        id: String,
        /// A version at or after the restore's last commit.
        completed: Version,
        /// The users to add.
        users: BTreeMap<UserName, User>,
        /// The issuers to add.
        issuers: BTreeMap<String, Issuer>,
    },
}

impl BackupChange {
    /// Describes the change for the audit log.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            BackupChange::Start { location, .. } => format!("backup to {} starts", location.url),
            BackupChange::Stop => "backup stops".to_owned(),
            BackupChange::BeginRestore(it) => format!("restore from {} begins", it.location.url),
            BackupChange::EndRestore { id, .. } => format!("restore {id} ends"),
        }
    }
}

/// Why a [`BackupChange`] is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// A setting is invalid.
    #[error("{0}")]
    Invalid(String),
    /// Another restore is in progress.
    #[error("a restore from {0} is in progress; follow it with `plinth backup status`")]
    Restoring(String),
    /// The cluster's format level is too low.
    #[error(
        "backups need format level {BACKUP_LEVEL}, and the cluster has level {0}: run `plinth config raise`"
    )]
    Level(u32),
}

/// Validates the interval between uploads for a cluster of a format level.
///
/// # Errors
/// [`BackupError::Invalid`].
pub fn check_interval(interval_ms: Option<u64>, level: u32) -> Result<(), BackupError> {
    let (least, most) = INTERVAL_MS.into_inner();
    let why = match interval_ms {
        Some(it) if !INTERVAL_MS.contains(&it) => {
            format!("interval_ms is {it}, but must be from {least} to {most}")
        }
        Some(_) if level < INTERVAL_LEVEL => {
            format!("interval_ms needs format level {INTERVAL_LEVEL}: run `plinth config raise`")
        }
        _ => return Ok(()),
    };
    Err(BackupError::Invalid(why))
}

impl Recorded {
    /// Returns the next configuration, or `None` if the change is already in force.
    ///
    /// # Errors
    /// Why the change is refused.
    pub fn with_backup(&self, change: &BackupChange) -> Result<Option<Recorded>, BackupError> {
        let mut next = self.clone();
        let config = &mut next.config;
        let restoring = |it: &Restore| Err(BackupError::Restoring(it.location.url.clone()));
        match change.clone() {
            BackupChange::Start { location, retention_ms, interval_ms } => {
                location.check()?;
                check_interval(interval_ms, config.format_level)?;
                if retention_ms < LEAST_RETENTION_MS {
                    let why = format!("retention_ms must be at least {LEAST_RETENTION_MS}");
                    return Err(BackupError::Invalid(why));
                }
                config.backups.whole_restore().map_or(Ok(()), restoring)?;
                let is_same = |old: &Continuous| {
                    (&old.location.url, &old.location.key_file)
                        == (&location.url, &location.key_file)
                };
                let old = config.backups.continuous.take().filter(is_same);
                let since = old.map_or(config.config_version.next(), |old| old.since);
                config.backups.continuous =
                    Some(Continuous { since, location, retention_ms, interval_ms });
            }
            BackupChange::Stop => config.backups.continuous = None,
            BackupChange::BeginRestore(restore) => {
                restore.location.check()?;
                if restore.target.is_none() {
                    let why = "only a new cluster can be restored as a whole".to_owned();
                    return Err(BackupError::Invalid(why));
                }
                let other = config.backups.restore.as_ref().filter(|it| it.id != restore.id);
                other.map_or(Ok(()), restoring)?;
                config.backups.restore = Some(*restore);
            }
            BackupChange::EndRestore { id, completed, users, issuers } => {
                let ended = config.backups.restore.take_if(|restore| restore.id == id);
                if let Some(Restore { location, timeline, point, target: None, .. }) = ended {
                    let url = location.url;
                    config.backups.origin = Some(Origin { url, timeline, point, completed });
                    // Entries that the administrator has made during the restore are newer.
                    config.users = users.into_iter().chain(config.users.clone()).collect();
                    config.issuers = issuers.into_iter().chain(config.issuers.clone()).collect();
                }
            }
        }
        if next == *self {
            return Ok(None);
        }
        next.number_after(self).map_err(BackupError::Level)?;
        Ok(Some(next))
    }
}
