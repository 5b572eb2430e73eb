//! The rules for starting and ending backups and restores.

use std::collections::BTreeMap;
use std::path::Path;

use plinth_types::{ConfigVersion, ServiceRef, UserName, Version};
use serde::{Deserialize, Serialize};

use super::backup_error::BackupError;
use super::standby::{self, PrimarySettings, StandbyChange};
use crate::model::backup::{Backups, Continuous, Origin, ReadOnly};
use crate::model::fence::{Fence, Import};
use crate::model::following::Following;
use crate::model::restore::{Location, Restore};
use crate::model::standby::Tenure;
use crate::{Authentication, ClientTrust, Feature, Issuer, Recorded, Role, SystemConfig, User};

/// The shortest retention period, in milliseconds.
pub const LEAST_RETENTION_MS: u64 = 1_000;

/// The intervals between uploads, in milliseconds. A backup is reported as behind after a minute.
pub const INTERVAL_MS: std::ops::RangeInclusive<u64> = 1_000..=30_000;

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
            Some(("s3" | "gs" | "az", rest)) if !is_plain(rest) => {
                return invalid("the URL must not contain credentials or parameters");
            }
            Some(("s3" | "gs" | "az", rest)) if !rest.is_empty() && !rest.starts_with('/') => {}
            Some(("file", path)) if path.starts_with('/') => {}
            _ => {
                return invalid(
                    "the URL must be s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///absolute/path",
                );
            }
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

/// A change to the configuration of backups. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackupChange {
    /// Starts the continuous backup, or changes its settings.
    Start {
        /// The backup's destination.
        location: Location,
        /// The retention period, in milliseconds.
        retention_ms: u64,
        /// The interval between uploads, in milliseconds, unless it is the default.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        interval_ms: Option<u64>,
    },
    /// Stops the continuous backup.
    Stop,
    /// Begins the restore of a prefix, or an import.
    BeginRestore(Box<Fence>),
    /// Ends a restore, and makes its keys available.
    EndRestore {
        /// The restore's name.
        id: String,
        /// A version at or after the restore's last commit, or 0 for an import that has changed nothing.
        completed: Version,
        /// The users to add.
        users: BTreeMap<UserName, User>,
        /// The issuers to add.
        issuers: BTreeMap<String, Issuer>,
        /// True if the configuration that has these users also has the parameter of this name.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        require_credentials: bool,
        /// The roles to add.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        roles: BTreeMap<String, Role>,
        /// The switch in the configuration that has these users.
        #[serde(default, skip_serializing_if = "Authentication::is_automatic")]
        authentication: Authentication,
        /// The certificates that etcd's clients need in that configuration.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        client_trust: Option<ClientTrust>,
    },
    /// Records whether a standby follows the continuous backup.
    NoteStandby {
        /// The configuration that chose the backup's destination.
        since: ConfigVersion,
        /// True if the destination names a standby.
        has_standby: bool,
    },
    /// Turns the primary into a standby, because another cluster succeeds it, and ends the epoch.
    Demote {
        /// The tenure that ends. A cluster in another one stays as it is.
        tenure: Tenure,
        /// A random name for the standby's restore.
        id: String,
        /// True if the successor waits for the last commits, so that the backup must still upload them.
        keeps_backup: bool,
        /// The backup to follow, instead of the continuous one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backup: Option<Box<Continuous>>,
    },
    /// Records that the replaced primary with this tenure accepts no writes.
    NoteFenced(Tenure),
    /// Forgets the standbys of a backup that was stopped or moved.
    ForgetFollowed,
    /// Gives a rebuilt configuration its role back: that of a standby with this restore, or that of a primary.
    ResumeRole {
        /// The standby's restore.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        restore: Option<Box<Fence>>,
        /// The primary's last promotion, which names its tenure.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        origin: Option<Box<Origin>>,
    },
    /// Changes a standby.
    Standby {
        /// The name of the standby's restore.
        id: String,
        /// The change to apply.
        change: StandbyChange,
    },
    /// Makes the cluster read-only, and ends the epoch.
    RefuseWrites {
        /// The present time, in Unix milliseconds.
        since_ms: u64,
    },
    /// Makes a read-only cluster writable.
    AcceptWrites,
    /// Makes an import follow its etcd, or changes the way to that, and ends the epoch.
    FollowEtcd(Box<Following>),
    /// Lets gateways forward calls to the etcd of the import with this name.
    ForwardToEtcd(String),
    /// Forgets the etcd of the import with this name. The import's fence stays as it is.
    ForgetEtcd(String),
}

impl BackupChange {
    /// Returns the change that lifts the fence of an import. The keys have no history before `completed`.
    #[must_use]
    pub fn end_import(fence: &str, completed: Version) -> BackupChange {
        BackupChange::EndRestore {
            id: fence.to_owned(),
            completed,
            users: BTreeMap::new(),
            issuers: BTreeMap::new(),
            client_trust: None,
            roles: BTreeMap::new(),
            authentication: Authentication::default(),
            require_credentials: false,
        }
    }

    /// Describes the change for the audit log.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            BackupChange::Start { location, .. } => format!("backup to {} starts", location.url),
            BackupChange::Stop => "backup stops".to_owned(),
            BackupChange::BeginRestore(fence) => match &**fence {
                Fence::Import(_) => "import begins".to_owned(),
                Fence::Restore(restore) | Fence::Standby { restore, .. } => {
                    format!("restore from {} begins", restore.location.url)
                }
            },
            BackupChange::EndRestore { id, .. } if Import::is_name(id) => "import ends".to_owned(),
            BackupChange::EndRestore { id, .. } => format!("restore {id} ends"),
            BackupChange::NoteStandby { has_standby: true, .. } => {
                "a standby follows the backup".to_owned()
            }
            BackupChange::NoteStandby { .. } => "no standby follows the backup".to_owned(),
            BackupChange::Demote { .. } => "a standby succeeds this primary".to_owned(),
            BackupChange::NoteFenced(it) => format!("the old primary {} is fenced", it.cluster),
            BackupChange::ForgetFollowed => "no standby follows the earlier backup".to_owned(),
            BackupChange::ResumeRole { restore: None, .. } => {
                "the cluster is no standby".to_owned()
            }
            BackupChange::ResumeRole { .. } => "the cluster is a standby again".to_owned(),
            BackupChange::Standby { change, .. } => change.describe(),
            BackupChange::FollowEtcd(following) => {
                format!("the cluster follows etcd at {}", following.source.endpoints.join(", "))
            }
            BackupChange::ForwardToEtcd(_) => "gateways forward calls to etcd".to_owned(),
            BackupChange::ForgetEtcd(_) => "the cluster no longer contacts etcd".to_owned(),
            BackupChange::RefuseWrites { .. } => "the cluster becomes read-only".to_owned(),
            BackupChange::AcceptWrites => "the cluster becomes writable".to_owned(),
        }
    }

    /// Returns true if the change takes full effect only in a new epoch. Every commit names its epoch, so an epoch that
    /// begins after a demotion has no commits of clients that do not know of it. Likewise, no gateway expires
    /// the leases of a followed etcd.
    #[must_use]
    pub const fn begins_epoch(&self) -> bool {
        matches!(
            self,
            BackupChange::Demote { .. }
                | BackupChange::FollowEtcd(_)
                | BackupChange::RefuseWrites { .. }
                | BackupChange::Standby { change: StandbyChange::RaiseVersion(_), .. }
        )
    }
}

/// Validates the interval between uploads.
///
/// # Errors
/// [`BackupError::Invalid`].
pub fn check_interval(interval_ms: Option<u64>) -> Result<(), BackupError> {
    let (least, most) = INTERVAL_MS.into_inner();
    match interval_ms {
        Some(interval) if !INTERVAL_MS.contains(&interval) => Err(BackupError::Invalid(format!(
            "interval_ms is {interval}, but must be from {least} to {most}"
        ))),
        _ => Ok(()),
    }
}

/// Imported keys have no history, so reads and watches must not begin earlier. An existing origin keeps its timeline, which
/// tells where the cluster's users came from.
fn mark_import(backups: &mut Backups, import: &Import, completed: Version) {
    if import.prefix.is_some() {
        backups.note_imported(import.range(), completed);
        return;
    }

    let (url, timeline, point) = ("import".to_owned(), String::new(), import.point);
    let origin = Origin { url, timeline, point, completed, promoted: None };
    backups.origin.get_or_insert(origin).completed = completed;
}

impl Fence {
    /// Returns the refusal of a change that conflicts with this fence.
    fn refusal(&self, backups: &Backups) -> BackupError {
        match self {
            Fence::Restore(restore) => BackupError::Restoring(restore.location.url.clone()),
            Fence::Import(_) if backups.following().is_some() => BackupError::Following,
            Fence::Import(_) => BackupError::Importing,
            Fence::Standby { .. } => BackupError::Standby,
        }
    }
}

impl Backups {
    /// Checks that the cluster's keys and leases are its own, so that it can back them up.
    ///
    /// # Errors
    /// The cluster is a standby, or is being restored or imported as a whole.
    pub fn check_no_whole_fence(&self) -> Result<(), BackupError> {
        match &self.fence {
            Some(fence) if fence.is_whole() => Err(fence.refusal(self)),
            _ => Ok(()),
        }
    }
}

/// Raises the fence of an import, or of the restore of a prefix.
fn raise(backups: &mut Backups, fence: Fence) -> Result<(), BackupError> {
    let invalid = |why: &str| Err(BackupError::Invalid(why.to_owned()));
    match &fence {
        Fence::Restore(restore) if restore.target.is_some() => restore.location.check()?,
        Fence::Restore(_) | Fence::Standby { .. } => {
            return invalid("only a new cluster can be restored as a whole");
        }
        Fence::Import(import) if import.prefix.is_none() && backups.continuous.is_some() => {
            return invalid("the continuous backup must be off during an import");
        }
        Fence::Import(_) => {}
    }

    if backups.read_only.is_some() {
        return Err(BackupError::ReadOnly);
    }
    if let Some(other) = &backups.fence
        && other.id() != fence.id()
    {
        return Err(other.refusal(backups));
    }
    backups.fence = Some(fence);
    Ok(())
}

/// Makes the cluster read-only, unless a restore, an import or a standby is writing its keys.
fn refuse_writes(config: &mut SystemConfig<ServiceRef>, since_ms: u64) -> Result<(), BackupError> {
    config.require(Feature::ReadOnly)?;
    if let Some(fence) = &config.backups.fence {
        return Err(fence.refusal(&config.backups));
    }
    config.backups.read_only.get_or_insert(ReadOnly { since_ms, last_epoch: config.epoch });
    Ok(())
}

/// Makes the import behind the fence follow its etcd.
fn follow(
    config: &mut SystemConfig<ServiceRef>,
    mut following: Box<Following>,
) -> Result<(), BackupError> {
    config.require(Feature::Following).map_err(|why| BackupError::Invalid(why.to_string()))?;
    if config.backups.whole_import().is_none_or(|import| import.id() != following.fence) {
        return Err(BackupError::Invalid("the import has ended meanwhile".to_owned()));
    }

    let earlier = config.backups.etcd.as_ref().filter(|earlier| earlier.id == following.id);
    following.is_forwarding = earlier.is_some_and(|earlier| earlier.is_forwarding);
    config.backups.etcd = Some(following);
    Ok(())
}

/// Starts the continuous backup, or changes its settings.
fn start(
    config: &mut SystemConfig<ServiceRef>,
    location: Location,
    retention_ms: u64,
    interval_ms: Option<u64>,
) -> Result<(), BackupError> {
    location.check()?;
    check_interval(interval_ms)?;
    if retention_ms < LEAST_RETENTION_MS {
        let why = format!("retention_ms must be at least {LEAST_RETENTION_MS}");
        return Err(BackupError::Invalid(why));
    }

    config.backups.check_no_whole_fence()?;

    let is_same = |old: &Continuous| {
        (&old.location.url, &old.location.key_file) == (&location.url, &location.key_file)
    };
    let old = config.backups.continuous.take_if(|it| is_same(it));
    if old.is_none() {
        let has_returned = config.backups.followed.take_if(|it| is_same(it)).is_some();
        stop(config);
        config.backups.has_standby = has_returned;
    }
    let since = old.map_or(config.config_version.next(), |old| old.since);
    config.backups.continuous = Some(Continuous { since, location, retention_ms, interval_ms });
    Ok(())
}

/// Stops the continuous backup, and remembers it if a standby follows it.
fn stop(config: &mut SystemConfig<ServiceRef>) {
    let stopped = config.backups.continuous.take();
    if std::mem::take(&mut config.backups.has_standby) {
        config.backups.followed = stopped;
    }
}

impl Recorded {
    /// Returns the next configuration, or `None` if the change is already in force.
    ///
    /// # Errors
    /// Why the change is refused.
    pub fn with_backup(&self, change: &BackupChange) -> Result<Option<Recorded>, BackupError> {
        let mut next = self.clone();
        let config = &mut next.config;
        match change.clone() {
            BackupChange::ResumeRole { restore, origin } => {
                standby::resume(config, restore, origin)
            }
            _ if config.backups.is_role_unknown => return Err(BackupError::UnknownRole),
            BackupChange::Start { location, retention_ms, interval_ms } => {
                start(config, location, retention_ms, interval_ms)?;
            }
            // A former primary must still upload its last commits.
            BackupChange::Stop if config.backups.standby().is_some() => {
                return Err(BackupError::Standby);
            }
            BackupChange::Stop => stop(config),
            BackupChange::BeginRestore(fence) => raise(&mut config.backups, *fence)?,
            BackupChange::EndRestore {
                id,
                completed,
                users,
                issuers,
                require_credentials,
                roles,
                authentication,
                client_trust,
            } => {
                let accounts = PrimarySettings {
                    users,
                    issuers,
                    roles,
                    authentication,
                    require_credentials,
                    client_trust,
                    backup: None,
                    unfenced: None,
                };
                self.end_restore(config, &id, completed, accounts);
            }
            BackupChange::NoteStandby { since, has_standby } => {
                let is_current =
                    config.backups.continuous.as_ref().is_some_and(|it| it.since == since);
                if is_current && config.backups.standby().is_none() {
                    config.backups.has_standby = has_standby;
                }
            }
            BackupChange::Demote { tenure, id, keeps_backup, backup } => {
                standby::demote(config, &tenure, id, keeps_backup, backup.map(|it| *it))?;
            }
            BackupChange::NoteFenced(tenure) => {
                config.backups.unfenced.take_if(|it| it.tenure == tenure);
            }
            BackupChange::ForgetFollowed => config.backups.followed = None,
            BackupChange::Standby { id, change } => standby::apply(config, &id, change)?,
            BackupChange::FollowEtcd(following) => follow(config, following)?,
            BackupChange::ForwardToEtcd(id) => {
                if let Some(following) = config.backups.etcd.as_mut().filter(|it| it.id == id) {
                    following.is_forwarding = true;
                }
            }
            BackupChange::ForgetEtcd(id) => drop(config.backups.etcd.take_if(|it| it.id == id)),
            BackupChange::RefuseWrites { since_ms } => refuse_writes(config, since_ms)?,
            BackupChange::AcceptWrites => config.backups.read_only = None,
        }
        if next == *self {
            return Ok(None);
        }
        next.config.config_version = self.config.config_version.next();
        Ok(Some(next))
    }

    /// Lifts the fence with the name `id` from `next`. A restored cluster gets the original's users.
    fn end_restore(
        &self,
        next: &mut SystemConfig<ServiceRef>,
        id: &str,
        completed: Version,
        original: PrimarySettings,
    ) {
        let ended = next.backups.fence.take_if(|it| it.id() == id && it.standby().is_none());
        if let Some(Fence::Import(import)) = &ended
            && completed > Version::ZERO
        {
            mark_import(&mut next.backups, import, completed);
        }
        let Some(Fence::Restore(Restore { location, timeline, point, target: None, .. })) = ended
        else {
            return;
        };
        let url = location.url;
        next.backups.origin = Some(Origin { url, timeline, point, completed, promoted: None });

        let was_checked =
            original.authentication.is_on(|| original.users.values().any(|user| !user.from_etcd));

        // Entries from the founding or from during the restore are newer.
        next.users = self.merge_restored_users(original.users);
        next.issuers = original.issuers.into_iter().chain(next.issuers.clone()).collect();
        self.restore_roles(next, original.roles, original.authentication, was_checked);

        // The founding parameters can be older than the users, all of whom may have been removed since.
        if original.require_credentials {
            next.parameters.require_credentials = 1;
        }

        // Authorities that the new cluster already has are newer, unless they are only from a flag that an administrator had
        // overruled. A revoked certificate stays revoked.
        if let Some(trust) = original.client_trust {
            let own = next.client_trust.get_or_insert_with(|| trust.clone());
            if trust.set_by_administrator && !own.set_by_administrator {
                own.authorities = trust.authorities;
                own.set_by_administrator = true;
            }
            own.revoked.extend(trust.revoked);
        }
    }

    /// Adds the restored roles to `next`, which has the restored users. The original's switch can close this cluster, but
    /// never opens it. `was_checked` is true if the original checked its users.
    fn restore_roles(
        &self,
        next: &mut SystemConfig<ServiceRef>,
        roles: BTreeMap<String, Role>,
        authentication: Authentication,
        was_checked: bool,
    ) {
        next.roles = roles.into_iter().chain(self.config.roles.clone()).collect();
        if was_checked && next.authentication != Authentication::On {
            next.authentication = authentication;
        }
        next.settle_switch(&self.config, false);
    }

    /// Adds this cluster's users to the restored ones. None of them owns anything yet, because the cluster has served no
    /// request, so their salts can still change.
    fn merge_restored_users(
        &self,
        mut users: BTreeMap<UserName, User>,
    ) -> BTreeMap<UserName, User> {
        for (name, mut user) in self.config.users.clone() {
            match users.remove(&name) {
                // Both entries describe one user. Without a token of its own, it keeps those that its clients have.
                Some(restored) => {
                    user.salt = restored.salt;
                    if user.tokens.is_empty() {
                        user.tokens = restored.tokens;
                    }
                }
                // The backup may have leases of a namesake whom the original has removed.
                None => user.salt = Some(self.new_salt()),
            }
            users.insert(name, user);
        }
        users
    }
}
