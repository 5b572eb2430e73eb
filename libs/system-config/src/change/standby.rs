//! The rules for becoming a standby, following a primary, and being promoted.

use std::collections::BTreeMap;

use plinth_types::{ServiceRef, UserName, Version};
use serde::{Deserialize, Serialize};

use super::backup_error::BackupError;
use crate::model::backup::{Continuous, Origin, Unfenced};
use crate::model::fence::Fence;
use crate::model::restore::{Point, Restore};
use crate::model::standby::{Promoted, Promotion, Standby, Tenure};
use crate::{Authentication, ClientTrust, Issuer, Role, SystemConfig, User};

type Config = SystemConfig<ServiceRef>;

/// The part of a primary's configuration that its standby copies as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PrimarySettings {
    /// The users, by name.
    pub users: BTreeMap<UserName, User>,
    /// The identity providers.
    pub issuers: BTreeMap<String, Issuer>,
    /// The roles, by name.
    pub roles: BTreeMap<String, Role>,
    /// The switch that decides whether users are checked.
    pub authentication: Authentication,
    /// True if the parameter of this name is set. It must not take effect later than the users.
    pub require_credentials: bool,
    /// The certificates that etcd's clients need.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_trust: Option<ClientTrust>,
    /// The settings of the continuous backup, if it is on.
    pub backup: Option<Continuous>,
    /// The replaced primary that may still accept writes. Every successor inherits it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfenced: Option<Unfenced>,
}

impl PrimarySettings {
    /// Returns the settings of a primary with this configuration.
    #[must_use]
    pub fn of(config: &Config) -> PrimarySettings {
        PrimarySettings {
            users: config.users.clone(),
            issuers: config.issuers.clone(),
            roles: config.roles.clone(),
            authentication: config.authentication,
            require_credentials: config.parameters.require_credentials != 0,
            client_trust: config.client_trust.clone(),
            backup: config.backups.continuous.clone(),
            unfenced: config.backups.unfenced.clone(),
        }
    }
}

/// A change to the configuration of a standby. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StandbyChange {
    /// Replaces the users with the primary's.
    Follow {
        /// A version of this cluster at which the caller held the standby's job. It orders the changes of different holders.
        at: Version,
        /// The primary's settings.
        settings: Box<PrimarySettings>,
    },
    /// Stops the backup of a former primary.
    StopBackup,
    /// Lets a former primary discard the commits that its successor lacks.
    Discard,
    /// Begins a promotion, or forces the one in progress.
    RequestPromotion(Promotion),
    /// Ends a planned promotion with this name, because it was cancelled or another standby was faster.
    WithdrawPromotion(String),
    /// Ends even a forced promotion with this name, because another cluster has replaced this one meanwhile.
    AbandonPromotion(String),
    /// Makes later epochs begin above a version, and ends the current one.
    RaiseVersion(Version),
    /// Makes the cluster the primary, and starts its backup.
    Promote {
        /// The timeline that the standby has followed last.
        timeline: String,
        /// The primary's state that it has.
        point: Point,
        /// A version at or after the standby's last commit.
        completed: Version,
        /// The promotion.
        promoted: Promoted,
    },
}

impl StandbyChange {
    pub(super) fn describe(&self) -> String {
        match self {
            StandbyChange::Follow { .. } => "the standby takes its primary's settings".to_owned(),
            StandbyChange::StopBackup => "backup stops".to_owned(),
            StandbyChange::Discard => "the former primary may discard its last commits".to_owned(),
            StandbyChange::RequestPromotion(it) if it.is_forced => {
                "a forced promotion begins".to_owned()
            }
            StandbyChange::RequestPromotion(_) => "a planned promotion begins".to_owned(),
            StandbyChange::WithdrawPromotion(_) | StandbyChange::AbandonPromotion(_) => {
                "the promotion is given up".to_owned()
            }
            StandbyChange::RaiseVersion(floor) => format!("versions continue above {floor}"),
            StandbyChange::Promote { point, .. } => {
                format!(
                    "the standby becomes the primary, with the state of version {}",
                    point.version
                )
            }
        }
    }
}

/// Turns a primary into a standby, unless it is no longer in `tenure`. The restore gets the name `id`.
pub(super) fn demote(
    config: &mut Config,
    tenure: &Tenure,
    id: String,
    keeps_backup: bool,
    backup: Option<Continuous>,
) -> Result<(), BackupError> {
    if config.backups.standby().is_some() || config.tenure() != *tenure {
        return Ok(());
    }
    let Some(Continuous { location, retention_ms, interval_ms, .. }) =
        backup.or_else(|| config.backups.continuous.clone())
    else {
        return Err(BackupError::Invalid("the continuous backup is off".to_owned()));
    };

    let standby = Standby {
        since: config.config_version.next(),
        primary: tenure.clone(),
        demoted_in: Some(config.epoch),
        discards: false,
        users_at: Some(Version::ZERO),
        retention_ms,
        interval_ms,
        promotion: None,
    };

    let restore = Restore {
        id,
        location,
        timeline: String::new(),
        snapshot: 0,
        last_segment: 0,
        point: Point::default(),
        config_object: String::new(),
        version_floor: Version::ZERO,
        target: None,
    };

    // This replaces any restore of a prefix. The next primary undoes what that has written.
    config.backups.fence = Some(Fence::Standby { restore, standby: Box::new(standby) });
    config.backups.has_standby = false;
    config.backups.followed = None;
    // A standby refuses its clients' writes anyway, and must apply those of its primary.
    config.backups.read_only = None;
    config.backups.continuous.take_if(|_| !keeps_backup);
    Ok(())
}

/// Gives a rebuilt configuration its role back. A late order does nothing.
pub(super) fn resume(config: &mut Config, fence: Option<Box<Fence>>, origin: Option<Box<Origin>>) {
    if !std::mem::take(&mut config.backups.is_role_unknown) {
        return;
    }

    config.backups.origin = origin.map(|origin| *origin);
    if let Some(mut fence) = fence
        && let Fence::Standby { standby, .. } = &mut *fence
    {
        // The users were lost too.
        standby.users_at = None;
        config.backups.fence = Some(*fence);
    }
}

/// Applies a change to the standby whose restore has the name `id`.
pub(super) fn apply(
    config: &mut Config,
    id: &str,
    change: StandbyChange,
) -> Result<(), BackupError> {
    let is_repeated = matches!(&change, StandbyChange::Promote { promoted, .. }
        if config.backups.promoted().is_some_and(|it| it.name == promoted.name));
    if is_repeated {
        return Ok(());
    }
    let fence = config.backups.fence.take_if(|fence| fence.id() == id);
    let Some(Fence::Standby { mut restore, mut standby }) = fence else {
        return Err(BackupError::NoStandby);
    };

    match change {
        StandbyChange::Follow { at, settings } => follow(config, &mut standby, at, *settings),
        StandbyChange::StopBackup => config.backups.continuous = None,
        StandbyChange::Discard => standby.discards = true,
        StandbyChange::RequestPromotion(request) => match &mut standby.promotion {
            Some(current) if request.is_forced && !current.is_forced => {
                // The name changes too, because the primary may have cancelled the planned claim.
                *current = request;
            }
            Some(_) => {}
            None => standby.promotion = Some(request),
        },
        StandbyChange::WithdrawPromotion(name) => {
            standby.promotion.take_if(|it| it.name == name && !it.is_forced);
        }
        StandbyChange::AbandonPromotion(name) => {
            standby.promotion.take_if(|it| it.name == name);
        }
        StandbyChange::RaiseVersion(floor) => {
            restore.version_floor = restore.version_floor.max(floor);
        }
        StandbyChange::Promote { timeline, point, completed, promoted } => {
            // After a planned switch, the old primary follows.
            config.backups.has_standby = standby.promotion.as_ref().is_some_and(|it| !it.is_forced);
            let (Restore { location, .. }, Standby { retention_ms, interval_ms, .. }) =
                (restore, *standby);
            let (url, since) = (location.url.clone(), config.config_version.next());
            let backup = Continuous { since, location, retention_ms, interval_ms };
            note_replaced(config, &promoted.replaced, &backup);
            config.backups.origin =
                Some(Origin { url, timeline, point, completed, promoted: Some(promoted) });
            config.backups.continuous = Some(backup);
            return Ok(());
        }
    }
    config.backups.fence = Some(Fence::Standby { restore, standby });
    Ok(())
}

/// Records the oldest primary that may still accept writes after a promotion. The later ones follow it in the bucket.
fn note_replaced(config: &mut Config, replaced: &Tenure, backup: &Continuous) {
    let has_handed_over = config.backups.has_standby;
    if let Some(inherited) = &mut config.backups.unfenced
        && inherited.backup.location.is_same_place(&backup.location)
    {
        // The paths of the key and the credentials were the primary's.
        inherited.backup = backup.clone();
    } else if !has_handed_over {
        config.backups.unfenced =
            Some(Unfenced { tenure: replaced.clone(), backup: backup.clone() });
    }
}

fn follow(config: &mut Config, standby: &mut Standby, at: Version, settings: PrimarySettings) {
    // The order of a former holder of the job has come late.
    if Some(at) < standby.users_at {
        return;
    }

    let before = (PrimarySettings::of(config), standby.clone());
    let PrimarySettings {
        users,
        issuers,
        roles,
        authentication,
        require_credentials,
        client_trust,
        backup,
        unfenced,
    } = settings;
    (config.users, config.issuers, config.roles) = (users, issuers, roles);

    // A standby that was founded open stays so until its primary has decided. A primary below format level 28 need never.
    let is_undecided = authentication.is_automatic() && !config.has_own_users();
    if !is_undecided || config.authentication != Authentication::Off {
        config.authentication = authentication;
    }
    config.client_trust = client_trust;
    config.backups.unfenced = unfenced;
    config.parameters.require_credentials |= u32::from(require_credentials);
    if let Some(backup) = backup {
        (standby.retention_ms, standby.interval_ms) = (backup.retention_ms, backup.interval_ms);
    }
    standby.demoted_in = None;

    // Most of the primary's configurations differ only in their layout, and need no change here.
    if standby.users_at.is_none() || before != (PrimarySettings::of(config), standby.clone()) {
        standby.users_at = Some(at);
    }
}
