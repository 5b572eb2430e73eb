//! A gateway's part in backups: it takes jobs, and carries out the administrator's requests.

mod restore;
mod settings;

use std::sync::Arc;
use std::time::Duration;

use plinth_api::backup::{self, BackupStatus, BackupStopped, Timelines};
use plinth_api::space::HistoryHolder;
use plinth_client::{ClientError, Database};
use plinth_data::LongReads;
use plinth_data::admission::WriteGate;
use plinth_service::Context;
use plinth_system_config::backup::{BackupChange, BackupError, Backups, Fence, Location};
use plinth_telemetry::MetricError;
use plinth_types::{ClusterId, KeyRange, Mutation};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub use self::settings::Readers;
use super::backup::Backup;
use super::claim::{Job, JobKind, Record};
use super::env::{Env, Limits, Order, OrderChange, WITHIN};
use super::flush::flush;
use super::holds::{FullHold, HoldReporter, HoldSummary};
use super::restore::{Restoring, sweep};
use super::rows::Rows;
use super::runner::JobRunner;
use super::supervisor::poll;
use super::verification::Verify;
use super::writer::WriterHook;
use super::{notices, stored_marks, verification, writer};
use crate::{At, Destinations, Error, Verification};

/// How long a stop waits for the last commits to be uploaded.
pub const LAST_SEGMENT: Duration = Duration::from_secs(10);

/// The gateway's two clients.
#[derive(Clone, Copy)]
pub struct Clients<'a> {
    /// The [client for restores](Database::for_restore), through which jobs read and write.
    pub restorer: &'a Database,
    /// The client that serves users. It hears of every commit, so it shows whether a job may have been added.
    pub ordinary: &'a Database,
}

/// A gateway's part in backups.
pub struct Agent {
    env: Arc<Env>,
    rows: watch::Receiver<Option<Rows>>,
    wake: Arc<Notify>,
    holds: watch::Receiver<HoldSummary>,
}

impl Agent {
    /// Starts taking part in jobs, for as long as the service lives.
    ///
    /// # Errors
    /// The metrics are already registered.
    pub fn start(
        context: &Context,
        clients: Clients<'_>,
        destinations: Arc<dyn Destinations>,
        limits: Limits,
        order: OrderChange,
        long_reads: LongReads,
        hook: WriterHook,
    ) -> Result<(Agent, JobRunner), MetricError> {
        let (scope, metrics) = (context.scope(), context.metrics());
        let failures = metrics.counter_vec(
            "backup_failures_total",
            "Failed attempts at backup jobs on this gateway",
            &["job"],
        )?;
        let env = Arc::new(Env {
            runtime: context.runtime().clone(),
            database: clients.restorer.clone(),
            destinations,
            order,
            limits,
            gateway: context.service().to_string(),
            process: context.runtime().random_u64(),
            uploaded: metrics.counter(
                "backup_uploaded_bytes_total",
                "Bytes that this gateway has written to backups",
            )?,
            marks: Default::default(),
        });
        let ((sender, rows), wake) = (watch::channel(None), Arc::new(Notify::new()));
        let polling = poll(Arc::clone(&env), clients.ordinary.clone(), sender, Arc::clone(&wake));
        drop(scope.spawn("reading backup jobs", polling));
        drop(scope.spawn("removing the rows of restores", sweep(Arc::clone(&env), rows.clone())));
        drop(scope.spawn("storing time marks", stored_marks::keep(Arc::clone(&env), rows.clone())));

        let (sender, holds) = watch::channel(HoldSummary::default());
        let agent = Agent { env: Arc::clone(&env), rows: rows.clone(), wake, holds };
        let runner = JobRunner { env: Arc::clone(&env), rows: rows.clone(), failures };
        for kind in [JobKind::Continuous, JobKind::Create] {
            runner.supervise::<Backup>(scope, kind, move |env, claim| {
                Box::pin(writer::run(env, claim, hook))
            });
        }
        runner.supervise::<Verify>(scope, JobKind::Verify, |env, claim| {
            Box::pin(verification::run(env, claim))
        });
        for kind in [JobKind::Restore, JobKind::DryRun] {
            runner.supervise::<Restoring>(scope, kind, |env, claim| {
                Box::pin(super::restore::run(env, claim))
            });
        }
        drop(scope.spawn("sending users to backups", notices::run(Arc::clone(&env), rows.clone())));

        let gateway = context.service().clone();
        let reporter = HoldReporter::new(env, context.peers().clone(), gateway, sender);
        drop(scope.spawn("holding history", reporter.run(long_reads, rows)));
        Ok((agent, runner))
    }

    /// Returns the jobs' rows as they were read last, or none before the first read. Never waits.
    #[must_use]
    pub fn last_rows(&self) -> Rows {
        self.rows.borrow().clone().unwrap_or_default()
    }

    /// Makes the gateway look for jobs now, instead of at its next poll.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Returns the storage that is closest to giving up held history, as of the last report. Never waits.
    #[must_use]
    pub fn full_hold(&self) -> Option<FullHold> {
        self.holds.borrow().full.clone()
    }

    /// Returns the holder of the oldest history, as of the last report. Never waits.
    #[must_use]
    pub fn history_holder(&self) -> Option<HistoryHolder> {
        self.holds.borrow().holder.clone()
    }

    /// Returns the status as it was read last, usually within a second. Never waits.
    #[must_use]
    pub fn last_status(&self) -> Option<BackupStatus> {
        let (rows, topology) = (self.rows.borrow().clone()?, self.env.database.topology()?);
        Some(super::status::of(&rows, topology.backups(), self.env.runtime.unix_ms()))
    }

    /// Returns the current status.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn status(&self) -> Result<BackupStatus, Error> {
        let rows = Rows::read(&self.env).await?;
        Ok(super::status::of(&rows, self.env.topology()?.backups(), self.env.runtime.unix_ms()))
    }

    /// Returns the configuration of backups, unless the cluster cannot run any job.
    ///
    /// # Errors
    /// The cluster is a standby, is being restored or imported as a whole, or is unavailable.
    pub fn backups(&self) -> Result<Backups, Error> {
        let topology = self.env.topology()?;
        let backups = topology.backups();
        backups.check_no_whole_fence().map_err(|error| refused(&error))?;
        Ok(backups.clone())
    }

    /// Changes the configuration of backups for an administrator.
    ///
    /// # Errors
    /// The coordinators refuse the change, or are unavailable.
    pub async fn order(&self, change: BackupChange) -> Result<(), Error> {
        let result = (self.env.order)(Order::Backup(change)).await;
        self.wake.notify_one();
        Ok(result.map_err(ClientError::Refused)?)
    }

    /// Waits briefly until all earlier commits are restorable, and then stops the continuous backup in any case.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn stop_backup(&self) -> Result<BackupStopped, Error> {
        self.backups()?;
        let stopped = self.flush(LAST_SEGMENT).await;
        // Also without a backup, since this gateway's configuration may be out of date.
        self.order(BackupChange::Stop).await?;
        Ok(stopped.unwrap_or(BackupStopped { complete: true, latest: None }))
    }

    /// Returns true if the continuous backup is on, as far as this gateway knows.
    #[must_use]
    pub fn is_continuous(&self) -> bool {
        self.env.topology().is_ok_and(|it| it.backups().continuous.is_some())
    }

    /// Waits for at most `limit` until all earlier commits are restorable. Returns `None` if the continuous backup is off.
    pub async fn flush(&self, limit: Duration) -> Option<BackupStopped> {
        let settings = self.env.topology().ok()?.backups().continuous.clone()?;
        let known = self.rows.borrow().clone();
        Some(flush(&self.env, &settings, known, limit).await)
    }

    /// Stops acknowledging writes, and waits until the backup has the earlier ones. Takes at most
    /// `limit`. Does nothing and returns `None` if the continuous backup is off.
    pub async fn finish(&self, gate: &WriteGate, limit: Duration) -> Option<BackupStopped> {
        if !self.is_continuous() {
            return None;
        }
        let began = Instant::now();
        let is_drained = gate.close(limit / 2).await;
        let flushed = self.flush(limit.saturating_sub(began.elapsed())).await?;
        // A write that was still in flight may be acknowledged after the upload.
        Some(BackupStopped { complete: flushed.complete && is_drained, ..flushed })
    }

    fn cluster(&self) -> Result<ClusterId, Error> {
        Ok(self.env.topology()?.live.recorded.config.cluster_id)
    }

    /// Lists the timelines of a backup.
    ///
    /// # Errors
    /// The backup is unreachable.
    pub async fn list(&self, location: Option<Location>) -> Result<Timelines, Error> {
        // A standby runs no other job, but knows the backup that it follows.
        let location = match (self.env.topology()?.fence().cloned(), location) {
            (Some(Fence::Standby { restore, .. }), None) => restore.location,
            (Some(Fence::Standby { restore, .. }), Some(given)) => {
                given.inheriting(&restore.location)
            }
            (_, given) => self.location(given).await?,
        };
        location.check().map_err(|error| refused(&error))?;
        let store = self.env.open(&location).await?;
        Ok(Timelines { timelines: crate::list(&store).await? })
    }

    /// Starts a verification, and returns the job's id.
    ///
    /// # Errors
    /// The location is unusable, or another verification is running.
    pub async fn verify(&self, location: Option<Location>) -> Result<String, Error> {
        let location = self.env.open(&self.location(location).await?).await?.location;
        let (id, result) = (self.env.random_id(), Verification::default());
        self.submit(
            JobKind::Verify,
            Verify { id, location, result, is_done: false, is_cancelled: false },
        )
        .await
    }

    /// Replaces a point after the last segment by that segment's end, if nothing has changed in between.
    async fn resolve_idle(&self, location: &Location, at: At) -> Result<At, Error> {
        let backup = Rows::read(&self.env).await?.record::<Backup>(JobKind::Continuous);
        let timeline =
            backup.filter(|it| it.job.location.url == location.url).and_then(|it| it.job.timeline);
        Ok(timeline.map_or(at, |it| it.resolve_idle(at)))
    }

    /// Cancels the running job of a kind, if there is one. A restore puts its target back as it was.
    ///
    /// # Errors
    /// The whole cluster is being restored, or is unavailable.
    pub async fn cancel(&self, kind: JobKind) -> Result<(), Error> {
        fn cancelled<J: Job>(job: Option<J>) -> Result<Option<J>, Error> {
            let mut job = job.filter(J::is_running);
            job.iter_mut().for_each(J::cancel);
            Ok(job)
        }
        self.backups()?;
        match kind {
            JobKind::Continuous => self.stop_backup().await.map(drop),
            JobKind::Create => self.replace(kind, cancelled::<Backup>).await,
            JobKind::Verify => self.replace(kind, cancelled::<Verify>).await,
            JobKind::Restore | JobKind::DryRun => self.replace(kind, cancelled::<Restoring>).await,
            JobKind::Standby => Err(refused(&BackupError::NoStandby)),
            JobKind::Follow => Err(refused(&BackupError::Importing)),
        }
    }

    async fn submit<J: Job>(&self, kind: JobKind, job: J) -> Result<String, Error> {
        let replace = |stored: Option<J>| match stored {
            // An earlier attempt of this request has committed.
            Some(stored) if stored.id() == job.id() => Ok(None),
            Some(stored) if stored.is_running() => Err(busy(kind)),
            _ => Ok(Some(job.clone())),
        };
        self.replace(kind, replace).await.map(|()| job.id())
    }

    /// Replaces a job's row, which takes it from its holder. `change` returns `None` to leave the row alone.
    async fn replace<J: Job>(
        &self,
        kind: JobKind,
        change: impl Fn(Option<J>) -> Result<Option<J>, Error>,
    ) -> Result<(), Error> {
        let (database, key, deadline) = (&self.env.database, kind.key(), Instant::now() + WITHIN);
        loop {
            let version = database.read_version(WITHIN).await?;
            let stored = database.get_raw(&key, version, WITHIN).await?;
            let Some(job) = change(stored.as_ref().and_then(Record::decode).map(|it| it.job))?
            else {
                return Ok(());
            };
            let set = Mutation::Set { key: key.clone(), value: Record::new(job).encode(&self.env) };
            match database
                .commit_raw(version, vec![KeyRange::single(&key)], vec![set], WITHIN)
                .await
            {
                Err(error) if error.is_retryable() && Instant::now() < deadline => {}
                result => {
                    self.wake.notify_one();
                    return Ok(result.map(drop)?);
                }
            }
        }
    }
}

/// Returns the error of a request that the configuration does not allow.
#[must_use]
pub fn refused(error: &BackupError) -> Error {
    ClientError::Refused(Box::new(backup::refused(error))).into()
}

fn busy(kind: JobKind) -> Error {
    let command = match kind {
        JobKind::Restore => "restore".to_owned(),
        _ => format!("backup {}", kind.name()),
    };
    Error::Refused(format!(
        "another `plinth {command}` is in progress; wait for it, or end it with `plinth {command} --cancel`"
    ))
}
