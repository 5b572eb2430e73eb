//! Writes a timeline, for the continuous backup and for one-off backups.

mod audit;
mod expiry;
mod segments;
mod snapshots;

use std::convert::Infallible;

use futures::future::BoxFuture;
use plinth_api::backup::JobError;
use tokio::sync::Notify;

use super::backup::{Backup, Mode};
use super::claim::Claim;
use super::clock::SKEW_MS;
use super::env::Env;
use super::timeline::TimelineState;
use crate::{Error, Store};

/// Runs the writer of the continuous backup, which is the last argument. The hook may delay it,
/// work beside it under the same claim, or end it.
pub type WriterHook = for<'a> fn(
    &'a Env,
    &'a Claim<'a, Backup>,
    &'a Store,
    BoxFuture<'a, Result<(), Error>>,
) -> BoxFuture<'a, Result<(), Error>>;

pub(super) async fn run(
    env: &Env,
    claim: &Claim<'_, Backup>,
    hook: WriterHook,
) -> Result<(), Error> {
    claim.edit(|job| job.started_ms = job.started_ms.or(Some(env.runtime.unix_ms()))).await;
    let job = claim.job().await;
    let store = env.open(&job.location).await?;
    if !matches!(job.mode, Mode::Continuous { .. }) {
        return write_timelines(env, claim, &store, &job).await;
    }

    let writing = async {
        if !job.is_configured(env.topology()?.backups()) {
            return Ok(());
        }
        write_timelines(env, claim, &store, &job).await
    };
    hook(env, claim, &store, Box::pin(writing)).await
}

/// Writes a timeline, and a new one whenever it is interrupted.
async fn write_timelines(
    env: &Env,
    claim: &Claim<'_, Backup>,
    store: &Store,
    job: &Backup,
) -> Result<(), Error> {
    loop {
        let id = match claim.job().await.timeline {
            Some(timeline) => timeline.id,
            None => {
                // The job's row is committed by now, so from this version on every storage records the system keys too.
                let timeline = TimelineState::new(env.random_id(), env.mark().await?);
                // A new timeline has no earlier times with which to compare the clock. A one-off backup must not vouch
                // for it, since this gateway may write the continuous one too.
                if matches!(job.mode, Mode::Continuous { .. }) {
                    env.clock().confirm();
                }
                let id = timeline.id.clone();
                tracing::info!(timeline = id, url = job.location.url, "a backup timeline begins");
                claim.save(|job| job.timeline = Some(timeline)).await.map(|_| id)?
            }
        };
        let writer = Writer {
            env,
            claim,
            store,
            job,
            id,
            segment_wanted: Notify::new(),
            segment_written: Notify::new(),
        };
        let result = tokio::select! {
            biased;
            result = writer.write_segments() => result,
            result = writer.write_snapshots() => result,
            Err(error) = writer.expire() => Err(error),
            Err(error) = audit::run(&writer) => Err(error),
        };
        let Err(Error::Interrupted(why)) = result else { return result };
        let message = format!("timeline {} has ended, because {why}", writer.id);
        tracing::warn!(message);
        env.runtime.mark("backup.interrupted");
        let interruption =
            Some(JobError { message, needs_operator: false, unix_ms: env.runtime.unix_ms() });
        let restart = |job: &mut Backup| {
            let restorable = job.timeline.take().filter(|it| it.last_snapshot.is_some());
            job.started_ms = restorable.map(|it| it.checked.unix_ms).or(job.started_ms);
            job.interruption = interruption;
        };
        claim.save(restart).await?;
        // A bucket that keeps losing objects must not cause a busy loop.
        tokio::time::sleep(env.limits.segment_interval).await;
    }
}

/// The holder of one timeline.
struct Writer<'a> {
    env: &'a Env,
    claim: &'a Claim<'a, Backup>,
    store: &'a Store,
    /// The job as it was taken, for its settings.
    job: &'a Backup,
    id: String,
    /// Notified when a snapshot has all its pages, and lacks only the segment that reaches their versions.
    segment_wanted: Notify,
    /// Notified after each segment. A snapshot waits for one before its first page and after its last.
    segment_written: Notify,
}

impl Writer<'_> {
    async fn state(&self) -> Result<TimelineState, Error> {
        self.claim.job().await.timeline.ok_or(Error::Superseded)
    }

    /// Changes the state in memory.
    async fn edit(&self, change: impl FnOnce(&mut TimelineState)) {
        self.claim.edit(|job| job.timeline.as_mut().map_or((), change)).await;
    }

    async fn save(&self, change: impl FnOnce(&mut TimelineState)) -> Result<(), Error> {
        self.claim.save(|job| job.timeline.as_mut().map_or((), change)).await.map(drop)
    }

    /// Returns the time, unless the clock is in doubt or behind the timeline.
    fn trusted_time(&self, state: &TimelineState) -> Option<u64> {
        self.env.clock().trusted().filter(|now_ms| now_ms + SKEW_MS >= state.mark.unix_ms)
    }

    /// Returns the retention period, unless this is a one-off backup.
    const fn retention_ms(&self) -> Option<u64> {
        match self.job.mode {
            Mode::Continuous { retention_ms, .. } => Some(retention_ms),
            Mode::Once { .. } => None,
        }
    }

    async fn expire(&self) -> Result<Infallible, Error> {
        match self.retention_ms() {
            Some(retention_ms) => expiry::run(self, retention_ms).await,
            None => std::future::pending().await,
        }
    }
}
