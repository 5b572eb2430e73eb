//! The gateway that runs a standby's job, with the configuration under which it takes one step.

use std::time::Duration;

use plinth_backup::jobs::{Claim, Config, Env};
use plinth_backup::{Error, Store};
use plinth_data::standby;
use plinth_system_config::backup::{BackupChange, Fence, Restore, Standby, StandbyChange};
use plinth_types::{BACKUP_KEYS, Key, KeyRange, Mutation};

use crate::state::{Phase, StandbyJob};

pub(crate) struct Holder<'a> {
    pub(crate) env: &'a Env,
    pub(crate) claim: &'a Claim<'a, StandbyJob>,
    pub(crate) config: &'a Config,
    pub(crate) restore: &'a Restore,
    pub(crate) standby: &'a Standby,
}

/// Returns the prefix of the staged lists of entries.
pub(crate) fn staged_prefix() -> Key {
    Key::from([BACKUP_KEYS, b"standby/staged/"].concat())
}

pub(crate) fn clear_staged() -> Mutation {
    Mutation::ClearRange(KeyRange::of_prefix(&staged_prefix()))
}

impl<'a> Holder<'a> {
    /// Returns `None` unless the configuration is that of the standby with the name `id`.
    pub(crate) fn new(
        env: &'a Env,
        claim: &'a Claim<'a, StandbyJob>,
        config: &'a Config,
        id: &str,
    ) -> Option<Holder<'a>> {
        match &config.backups.fence {
            Some(Fence::Standby { restore, standby }) if restore.id == id => {
                Some(Holder { env, claim, config, restore, standby })
            }
            _ => None,
        }
    }

    /// Waits until an operator's request or the end of the standby calls for another step.
    pub(crate) async fn until_outdated(&self) {
        let requests = |it: &Standby| (it.since, it.discards, it.promotion.clone());
        let known = Some(requests(self.standby));
        self.env.await_config(|it| it.backups.standby().map(requests) != known).await;
    }

    pub(crate) async fn open(&self) -> Result<Store, Error> {
        self.env.open(&self.restore.location).await
    }

    /// Returns the interval at which the primary uploads a segment.
    pub(crate) fn upload_interval(&self) -> Duration {
        self.standby.interval_ms.map_or(self.env.limits.segment_interval, Duration::from_millis)
    }

    pub(crate) async fn change(&self, change: StandbyChange) -> Result<(), Error> {
        self.env.change(BackupChange::Standby { id: self.restore.id.clone(), change }).await
    }

    /// Commits mutations together with a change of the job, which counts as progress.
    pub(crate) async fn commit(
        &self,
        mutations: Vec<Mutation>,
        change: impl FnOnce(&mut StandbyJob),
    ) -> Result<(), Error> {
        let committed = self.claim.commit(mutations, |record| {
            change(&mut record.job);
            record.error = None;
        });
        committed.await.map(drop)
    }

    /// Begins another phase, without any staged entries.
    pub(crate) async fn enter(&self, phase: Phase) -> Result<(), Error> {
        self.commit(vec![clear_staged()], |job| (job.phase, job.staged) = (phase, 0)).await
    }

    /// Keeps a copy of the standby's configuration in the row, in case that is rebuilt.
    pub(crate) async fn remember_config(&self) {
        let edit = self.claim.edit(|job| {
            job.fence = self.config.backups.fence.clone().map(Box::new);

            // A configuration that was rebuilt has no users, and must take the primary's settings again.
            if self.standby.users_at.is_none() {
                job.adopted = None;
            }
        });
        edit.await;
    }

    /// Makes the standby reload after a manual recovery of this cluster, which may have emptied shards.
    pub(crate) async fn check_losses(&self) -> Result<(), Error> {
        let (job, loss_floor) = (self.claim.job().await, self.config.versions.loss_floor);
        if job.loss_floor == loss_floor {
            return Ok(());
        }

        // A former primary's keys are its own state, whatever it has lost.
        if matches!(
            job.phase,
            Phase::Fencing | Phase::HandingOver(_) | Phase::Replaced | Phase::Opening(_)
        ) {
            let note = |job: &mut StandbyJob| {
                job.loss_floor = loss_floor;
                job.received = None;
            };
            return self.commit(Vec::new(), note).await;
        }
        let forget = |job: &mut StandbyJob| {
            (job.phase, job.state, job.log, job.staged) = (Phase::Following, None, None, 0);
            job.loss_floor = loss_floor;
        };
        self.commit(vec![clear_staged(), standby::remove()], forget).await
    }
}
