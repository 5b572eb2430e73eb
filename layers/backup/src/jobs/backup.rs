//! The stored state of a continuous or one-off backup.

use plinth_api::backup::JobError;
use plinth_system_config::backup::{Backups, Location, Tenure};
use plinth_types::{ConfigVersion, Version};
use serde::{Deserialize, Serialize};

use super::claim::{Config, Job, JobKind};
use super::timeline::TimelineState;
use super::uptime::Uptime;
use crate::Error;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Mode {
    Continuous { since: ConfigVersion, retention_ms: u64 },
    Once { id: String, is_cancelled: bool },
}

/// The relation of a restored cluster to the primary in the bucket that it was restored from.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Original {
    /// The cluster has succeeded that primary, or no standby has ever followed it.
    Settled,
    /// The standbys still follow this primary, which may accept writes.
    Rival(Tenure),
}

/// The job that writes a continuous or a one-off backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backup {
    pub(super) mode: Mode,
    pub(super) location: Location,
    /// When the first gateway took the job, or the last restorable point of an interrupted timeline.
    pub(super) started_ms: Option<u64>,
    pub(super) timeline: Option<TimelineState>,
    pub(super) interruption: Option<JobError>,
    pub(super) expiry_error: Option<JobError>,
    /// Rows of release 0.3.0 lack this field, which only delays expiry.
    #[serde(default)]
    pub(super) uptime: Uptime,
    /// The relation of a restored cluster to the one that wrote its backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<Original>,
    /// True if a standby is attached, but none follows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standby_silent: bool,
}

impl Backup {
    pub(super) fn new(mode: Mode, location: Location) -> Backup {
        Backup {
            mode,
            location,
            started_ms: None,
            timeline: None,
            interruption: None,
            expiry_error: None,
            uptime: Uptime::default(),
            original: None,
            is_standby_silent: false,
        }
    }

    /// Returns the version after which the job has yet to upload the changes, unless it has ended.
    pub(super) fn needed_version(&self, config: &Config) -> Option<Version> {
        let is_wanted = match self.mode {
            // Other settings continue the timeline, and this gateway's configuration may be out of date.
            Mode::Continuous { since, .. } => {
                since > config.config_version
                    || config.backups.continuous.as_ref().is_some_and(|it| it.since == since)
            }
            Mode::Once { .. } => self.is_running(),
        };
        self.timeline.as_ref().filter(|_| is_wanted).map(|timeline| timeline.to)
    }

    /// Returns false if this is a continuous backup whose settings have changed since.
    pub fn is_configured(&self, backups: &Backups) -> bool {
        let Mode::Continuous { since, retention_ms } = self.mode else { return true };
        let settings = backups.continuous.as_ref();
        settings.is_some_and(|it| {
            (it.since, it.retention_ms, &it.location) == (since, retention_ms, &self.location)
        })
    }
}

impl Job for Backup {
    fn pending(kind: JobKind, config: &Config, stored: Option<Backup>) -> Option<Backup> {
        if kind != JobKind::Continuous {
            return stored.filter(Backup::is_running);
        }
        let settings = config.backups.continuous.clone()?;
        let mode = Mode::Continuous { since: settings.since, retention_ms: settings.retention_ms };
        let since = stored.as_ref().and_then(|stored| match stored.mode {
            Mode::Continuous { since, .. } => Some(since),
            Mode::Once { .. } => None,
        });
        match stored {
            // This gateway's configuration is out of date.
            _ if since > Some(config.config_version) => None,
            Some(stored) if since == Some(settings.since) => {
                Some(Backup { mode, location: settings.location, ..stored })
            }
            // A backup that is stopped and started within every retention period must expire its old timelines too.
            stored => {
                let uptime = stored.map(|it| it.uptime).unwrap_or_default();
                Some(Backup { uptime, ..Backup::new(mode, settings.location) })
            }
        }
    }

    fn id(&self) -> String {
        match &self.mode {
            Mode::Continuous { since, .. } => since.to_string(),
            Mode::Once { id, .. } => id.clone(),
        }
    }

    fn is_running(&self) -> bool {
        let is_complete = self.timeline.as_ref().is_some_and(|it| it.last_snapshot.is_some());
        !matches!(self.mode, Mode::Once { is_cancelled, .. } if is_cancelled || is_complete)
    }

    fn cancel(&mut self) {
        if let Mode::Once { is_cancelled, .. } = &mut self.mode {
            *is_cancelled = true;
        }
    }

    /// A one-off backup fails on lost data. The continuous one waits until those keys are deleted or restored.
    fn end_if_hopeless(&mut self, error: &Error) {
        if error.is_lost_data() {
            self.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::{ErrorCode, Problem};
    use plinth_client::ClientError;

    use super::*;

    #[test]
    fn only_a_one_off_backup_ends_and_only_for_lost_data() {
        let once = Mode::Once { id: "1".to_owned(), is_cancelled: false };
        let continuous = Mode::Continuous { since: ConfigVersion(1), retention_ms: 1 };
        for (mode, code, is_running) in [
            (&once, ErrorCode::Damaged, false),
            (&once, ErrorCode::DiskFull, true),
            (&continuous, ErrorCode::Damaged, true),
        ] {
            let location = serde_json::from_str(r#"{"url": "file:///backup"}"#).unwrap();
            let mut job = Backup::new(mode.clone(), location);
            job.end_if_hopeless(&ClientError::Refused(Box::new(Problem::new(code, ""))).into());
            assert_eq!(job.is_running(), is_running, "{mode:?} after {code:?}");
        }
    }
}
