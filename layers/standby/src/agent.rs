//! Starts the tasks of a gateway, reports on a standby, and turns an operator's requests into
//! changes of its configuration.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::standby::{
    ClusterRole, LEASE_GRACE_MS, MAX_LEASE_GRACE_MS, PromoteRequest, StandbyState, StandbyStatus,
};
use plinth_backup::jobs::{
    Agent, Backup, Env, JobKind, Original, Rows, WITHIN, last_settings, refused,
};
use plinth_backup::{Error, JobRunner, format_point};
use plinth_service::Context;
use plinth_system_config::backup::{
    BackupChange, BackupError, Backups, Fence, Promotion, Restore, Standby, StandbyChange, Tenure,
};
use plinth_types::Version;
use tokio::time::timeout;

use crate::state::{self, StandbyJob};
use crate::succession::{self, Flag, Verdict};
use crate::{job, primary};

/// A planned promotion is refused if the standby is further behind than this, plus the interval between uploads. It would
/// pause writes for long, or wait for a primary that is down.
const MAX_BEHIND_MS: u64 = 8_000;
/// How long the dry run of a forced promotion waits for the bucket, which may be lost.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(1);
/// Versions must leave room for the cluster's further life.
const MAX_VERSION: Version = Version(1 << 62);

/// A standby's state, and its part of the configuration.
struct Following {
    status: StandbyStatus,
    restore: Restore,
    standby: Box<Standby>,
}

/// A gateway's part in a standby or its primary.
pub struct StandbyAgent {
    backups: Arc<Agent>,
    env: Arc<Env>,
}

impl StandbyAgent {
    /// Starts the tasks, for as long as the service lives. `backups` must have been started with
    /// [`guard_writer`](crate::guard_writer).
    #[must_use]
    pub fn start(context: &Context, backups: Arc<Agent>, runner: &JobRunner) -> StandbyAgent {
        let (scope, env) = (context.scope(), Arc::clone(runner.env()));
        let hurrying = hurry_switches(Arc::clone(&backups), Arc::clone(&env));
        drop(scope.spawn("hurrying switches", hurrying));
        drop(scope.spawn("watching former backups", primary::watch_former(Arc::clone(&env))));
        drop(scope.spawn("resuming a standby", job::resume(Arc::clone(&env))));
        runner.supervise::<StandbyJob>(scope, JobKind::Standby, |env, claim| {
            Box::pin(job::run(env, claim))
        });
        StandbyAgent { backups, env }
    }

    /// Returns the standby's state as it was read last, or `None` if the cluster is no standby. Never waits.
    #[must_use]
    pub fn last_standby_status(&self) -> Option<StandbyStatus> {
        let rows = self.backups.last_rows();
        let topology = self.env.database.topology()?;
        state::status(&rows, topology.backups(), self.env.runtime.unix_ms())
    }

    /// Returns whether the cluster is a primary or a standby, and its current state.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn role(&self) -> Result<ClusterRole, Error> {
        let rows = Rows::read(&self.env).await?;
        self.role_from(&rows).map(|(role, _)| role)
    }

    /// Returns the role as it was read last. Never waits.
    #[must_use]
    pub fn last_role(&self) -> Option<ClusterRole> {
        let rows = self.backups.last_rows();
        self.role_from(&rows).ok().map(|(role, _)| role)
    }

    fn role_from(&self, rows: &Rows) -> Result<(ClusterRole, Backups), Error> {
        let backups = self.env.topology()?.backups().clone();
        let standby = state::status(rows, &backups, self.env.runtime.unix_ms());
        if standby.is_some() {
            return Ok((ClusterRole { standby, ..ClusterRole::default() }, backups));
        }

        let origin = backups.origin.as_ref().filter(|it| it.promoted.is_some());
        let promotion = rows.record::<StandbyJob>(JobKind::Standby).filter(|_| origin.is_some());
        let backup = rows.record::<Backup>(JobKind::Continuous).map(|it| it.job);
        let backup = backup.filter(|it| it.is_configured(&backups));
        let role = ClusterRole {
            standby: None,
            has_standby: backups.has_standby,
            promoted_at: origin.map(|it| it.point),
            promotion_warnings: promotion.map(|it| it.job.promotion_warnings()).unwrap_or_default(),
            unfenced: backups.unfenced.as_ref().map(|it| it.tenure.cluster),
            rival: match backup.as_ref().and_then(|it| it.original.as_ref()) {
                Some(Original::Rival(tenure)) => Some(tenure.cluster),
                Some(Original::Settled) | None => None,
            },
            is_standby_silent: backups.has_standby && backup.is_some_and(|it| it.is_standby_silent),
            has_etcd: backups.etcd.is_some(),
        };
        Ok((role, backups))
    }

    fn require_standby(&self, rows: &Rows) -> Result<Following, Error> {
        let (role, backups) = self.role_from(rows)?;
        match (role.standby, backups.fence) {
            (Some(status), Some(Fence::Standby { restore, standby })) => {
                Ok(Following { status, restore, standby })
            }
            _ => Err(refused(&BackupError::NoStandby)),
        }
    }

    /// Begins or cancels a promotion, which any gateway continues. Returns the standby's state before it.
    ///
    /// # Errors
    /// The cluster is no standby or has no consistent state, or a planned promotion finds it too far behind.
    pub async fn promote(&self, request: PromoteRequest) -> Result<StandbyStatus, Error> {
        let promotion = Promotion {
            name: self.env.random_id(),
            is_forced: request.force,
            lease_grace_ms: request.lease_grace_ms.unwrap_or(LEASE_GRACE_MS),
            min_version: request.min_version.unwrap_or_default(),
        };
        if promotion.lease_grace_ms > MAX_LEASE_GRACE_MS || promotion.min_version >= MAX_VERSION {
            return Err(Error::Settings(format!(
                "lease_grace_ms must be at most {MAX_LEASE_GRACE_MS}, and min_version below {MAX_VERSION}"
            )));
        }

        let rows = Rows::read(&self.env).await?;
        let Following { mut status, restore, standby } = self.require_standby(&rows)?;
        if request.cancel {
            if let Some(promotion) = standby.promotion {
                self.cancel_promotion(&rows, restore, promotion, request.dry_run).await?;
            }
            return Ok(status);
        }

        let default_ms = self.env.limits.segment_interval.as_millis() as u64;
        let interval_ms = standby.interval_ms.unwrap_or(default_ms);
        let unnoticed = StandbyJob::unnoticed(&rows, &restore);
        check_promotion(&status, unnoticed, request.force, MAX_BEHIND_MS + interval_ms)?;

        if request.force && request.dry_run {
            let newer = timeout(FORECAST_TIMEOUT, self.newer_state(&restore)).await;
            status.warnings.extend(newer.ok().and_then(Result::ok).flatten());
        }
        if !request.dry_run {
            let change = StandbyChange::RequestPromotion(promotion);
            self.backups.order(BackupChange::Standby { id: restore.id, change }).await?;
        }
        Ok(status)
    }

    /// Ends a planned promotion, unless the primary has accepted it.
    async fn cancel_promotion(
        &self,
        rows: &Rows,
        restore: Restore,
        promotion: Promotion,
        is_dry_run: bool,
    ) -> Result<(), Error> {
        let refuse = |why: &str| Err(Error::Refused(why.to_owned()));
        if promotion.is_forced {
            return refuse("a forced promotion cannot be cancelled");
        }
        if !rows.record::<StandbyJob>(JobKind::Standby).is_some_and(|it| it.job.has_succession) {
            return refuse(
                "a switch can be cancelled only if the primary has format level 27, and has not begun to hand over",
            );
        }
        if is_dry_run {
            return Ok(());
        }

        let store = self.env.open(&restore.location).await?;
        let own = Tenure {
            cluster: self.env.topology()?.live.recorded.config.cluster_id,
            name: promotion.name,
        };
        if succession::propose_verdict(&store, &own, Verdict::Cancelled).await? == Verdict::Accepted
        {
            return refuse(
                "the primary has accepted the switch; let it finish, or run `plinth promote --force` at the cluster that should be the primary",
            );
        }
        Flag::Fenced.raise(&store, &own).await?;
        let change = StandbyChange::WithdrawPromotion(own.name);
        self.backups.order(BackupChange::Standby { id: restore.id, change }).await
    }

    /// Returns a warning if the bucket has a newer state than the standby's timeline. A forced promotion does not load it.
    async fn newer_state(&self, restore: &Restore) -> Result<Option<String>, Error> {
        let job = Rows::read(&self.env).await?.record::<StandbyJob>(JobKind::Standby);
        let Some((own, version)) = job.and_then(|it| it.job.position()) else { return Ok(None) };
        let timelines = plinth_backup::timelines(&self.env.open(&restore.location).await?).await?;

        let (followed, others): (Vec<_>, Vec<_>) =
            timelines.iter().partition(|it| Some(&it.id) == own.as_ref());
        let reachable =
            followed.iter().filter_map(|it| Some(it.end()?.version)).fold(version, Version::max);
        let ends =
            others.into_iter().filter(|it| !it.is_once()).filter_map(|it| Some(it.span()?.1));
        Ok(ends.filter(|end| end.version > reachable).max_by_key(|end| end.version).map(|end| {
            format!(
                "the bucket has a newer state, of {}, which a forced promotion leaves out; to keep it, wait until this cluster is following again",
                format_point(end)
            )
        }))
    }

    /// Lets a primary that was replaced by force discard its last commits, and follow its successor.
    ///
    /// # Errors
    /// The cluster is no standby.
    pub async fn demote(&self) -> Result<StandbyStatus, Error> {
        let rows = Rows::read(&self.env).await?;
        let Following { status, restore, .. } = self.require_standby(&rows)?;
        self.backups
            .order(BackupChange::Standby { id: restore.id, change: StandbyChange::Discard })
            .await?;
        Ok(status)
    }

    /// Makes a primary refuse writes without any claim in a bucket. It keeps its commits, like one that was replaced by force.
    ///
    /// # Errors
    /// The cluster has never had a continuous backup, or is unavailable.
    pub async fn fence(&self) -> Result<StandbyStatus, Error> {
        let topology = self.env.topology()?;
        let config = &topology.live.recorded.config;
        if config.backups.standby().is_none() {
            // The standby that has replaced it is most likely at the backup that it has followed.
            let known = config.backups.followed.as_ref().or(config.backups.continuous.as_ref());
            let backup = match known {
                Some(known) => Some(known.clone()),
                None => last_settings(&self.env).await?,
            };
            if backup.is_none() {
                let why =
                    "this cluster has never had a continuous backup, so no standby has replaced it";
                return Err(Error::Refused(why.to_owned()));
            }

            let demotion = BackupChange::Demote {
                tenure: config.tenure(),
                id: self.env.random_id(),
                keeps_backup: false,
                backup: backup.map(Box::new),
            };
            self.backups.order(demotion).await?;
            let _ =
                timeout(WITHIN, self.env.await_config(|it| it.backups.standby().is_some())).await;
        }
        self.last_standby_status().ok_or(Error::Superseded)
    }

    /// Takes an operator's word that the primary before this one is gone for good. A restored cluster then succeeds it.
    ///
    /// # Errors
    /// The cluster is a standby or is unavailable, or a restored cluster's original still uploads.
    pub async fn forget_old_primary(&self) -> Result<(), Error> {
        let topology = self.env.topology()?;
        match self.backups.backups()?.unfenced {
            Some(unfenced) => self.backups.order(BackupChange::NoteFenced(unfenced.tenure)).await,
            None => primary::replace_original(&self.env, &topology.live.recorded.config).await,
        }
    }

    /// Withdraws the standbys' notice from the bucket. The primary forgets them unless one attaches itself again soon.
    ///
    /// # Errors
    /// The cluster is a standby or has no backup, or it or the bucket is unavailable.
    pub async fn detach(&self) -> Result<(), Error> {
        let refuse = |why: &str| Err(Error::Refused(why.to_owned()));
        if self.role().await?.standby.is_some() {
            return refuse(
                "this cluster is a standby; stop it for good, and then detach it at its primary",
            );
        }

        let topology = self.env.topology()?;
        let config = &topology.live.recorded.config;
        if config.backups.followed.is_some() {
            self.backups.order(BackupChange::ForgetFollowed).await?;
        }
        let Some(settings) = &config.backups.continuous else {
            return match config.backups.followed {
                Some(_) => Ok(()),
                None => refuse("the continuous backup is off, and has no standby"),
            };
        };
        let store = self.env.open(&settings.location).await?;
        primary::cancel_old_claim(&store, &config.tenure()).await?;
        Flag::Attached.lower(&store, &config.tenure()).await
    }

    /// Returns once a gateway that has just started may serve: no standby has been promoted meanwhile, the bucket does not
    /// tell, or the cluster has become a standby.
    pub async fn confirm_role(&self) {
        primary::confirm(&self.env).await;
    }
}

/// Ends the wait for the next poll at each step of a switch between clusters, since clients wait for those.
async fn hurry_switches(backups: Arc<Agent>, env: Arc<Env>) {
    let (mut layouts, mut seen) = (env.database.layouts(), None);
    while layouts.changed().await.is_ok() {
        let step = layouts
            .borrow_and_update()
            .as_ref()
            .and_then(|it| it.backups().standby().map(|standby| (it.epoch(), standby.clone())));
        if std::mem::replace(&mut seen, step) != seen {
            backups.wake();
        }
    }
}

/// Refuses a promotion that cannot succeed. The error of a planned one reports what a forced one would lose.
fn check_promotion(
    status: &StandbyStatus,
    unnoticed: Option<String>,
    force: bool,
    max_behind_ms: u64,
) -> Result<(), Error> {
    let Some(point) = status.point else {
        let why =
            "the standby has no complete copy of the primary yet; follow it with `plinth status`";
        return Err(Error::Refused(why.to_owned()));
    };
    let seconds = status.behind_ms / 1_000;
    let obstacle = match (status.state, &status.error) {
        _ if force => return Ok(()),
        (StandbyState::Promoting, _) => return Ok(()),
        _ if let Some(warning) = &unnoticed => warning.clone(),
        (_, Some(error)) => format!("the standby cannot follow its primary: {}", error.message),
        (StandbyState::Following, None) if status.behind_ms <= max_behind_ms => return Ok(()),
        (StandbyState::Following, None) => {
            format!("the standby has had nothing newer from its primary for {seconds} s")
        }
        (state, None) => format!("the standby's state is `{}`", state.as_str()),
    };
    Err(Error::Refused(format!(
        "a planned switch is not possible, because {obstacle}. `plinth promote --force` may lose every commit after {}",
        format_point(point)
    )))
}

#[cfg(test)]
mod tests {
    use plinth_api::backup::JobError;
    use plinth_system_config::backup::Point;
    use plinth_types::ClusterId;

    use super::*;

    #[test]
    fn only_a_current_standby_is_promoted_without_force_and_an_empty_one_never() {
        let current = StandbyStatus {
            state: StandbyState::Following,
            url: String::new(),
            primary: ClusterId(1),
            point: Some(Point::default()),
            behind_ms: 10,
            percent: None,
            is_forced: false,
            gateway: None,
            error: None,
            warnings: Vec::new(),
        };
        let error = JobError { message: String::new(), needs_operator: false, unix_ms: 0 };
        let allows = |status: StandbyStatus| {
            [false, true].map(|force| check_promotion(&status, None, force, 10).is_ok())
        };

        assert_eq!(allows(current.clone()), [true, true]);
        assert_eq!(allows(StandbyStatus { behind_ms: 11, ..current.clone() }), [false, true]);
        assert_eq!(allows(StandbyStatus { error: Some(error), ..current.clone() }), [false, true]);
        let state = StandbyState::Reloading;
        assert_eq!(allows(StandbyStatus { state, ..current.clone() }), [false, true]);
        assert_eq!(allows(StandbyStatus { point: None, ..current }), [false, false]);
    }
}
