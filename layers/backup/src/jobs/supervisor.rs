//! Polls the jobs' rows, and takes the jobs that nobody runs.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_api::backup::JobError;
use plinth_client::{ClientError, Database};
use plinth_telemetry::Counter;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::backup::Backup;
use super::claim::{Claim, Job, JobKind, Record};
use super::env::Env;
use super::rows::Rows;
use crate::Error;

const POLL: Duration = Duration::from_secs(1);
/// An idle cluster without backups reads the rows at one poll in this many.
const IDLE_POLLS: u32 = 10;
/// A job whose row has not changed for this long is taken over.
const TAKEOVER: Duration = Duration::from_secs(3);
/// The longest pause after failures. It gives other gateways a turn, whose credentials or network may be better.
const LONGEST_PAUSE: Duration = Duration::from_secs(8);

/// Works until a job is done.
type Work<J> =
    dyn for<'a> Fn(&'a Env, &'a Claim<'a, J>) -> BoxFuture<'a, Result<(), Error>> + Send + Sync;

/// Publishes the rows every second, and whenever `wake` is notified. `ordinary` is the gateway's ordinary client.
pub(super) async fn poll(
    env: Arc<Env>,
    ordinary: Database,
    rows: watch::Sender<Option<Rows>>,
    wake: Arc<Notify>,
) {
    loop {
        let version = ordinary.last_seen_version();
        let mut has_jobs = true;
        match Rows::read(&env).await {
            Ok(read) => {
                // By the time this gateway takes over, an outage may have made the holder's reading too old to compare.
                let backup = read.record::<Backup>(JobKind::Continuous);
                if let Some(timeline) = backup.and_then(|it| it.job.timeline) {
                    timeline.confirm(&mut env.clock());
                }
                has_jobs = !read.is_empty();
                rows.send_replace(Some(read));
            }
            Err(error) => tracing::debug!(%error, "cannot read the state of backups"),
        }

        // A first job takes a commit, which the ordinary client's lease clock notices. The jobs' own client has none.
        let is_idle = || {
            let is_unused = env
                .database
                .topology()
                .is_some_and(|it| it.backups().continuous.is_none() && it.fence().is_none());
            !has_jobs && is_unused && ordinary.last_seen_version() == version
        };
        for _ in 0..IDLE_POLLS {
            if timeout(POLL, wake.notified()).await.is_ok() || !is_idle() {
                break;
            }
        }
    }
}

/// Runs the jobs of one kind whenever no other gateway does.
pub(super) async fn supervise<J: Job>(
    env: Arc<Env>,
    kind: JobKind,
    mut rows: watch::Receiver<Option<Rows>>,
    failures: Counter,
    work: Box<Work<J>>,
) {
    let (mut seen, mut since, mut pause) = (None, Instant::now(), Duration::ZERO);
    while rows.changed().await.is_ok() {
        let value =
            rows.borrow_and_update().as_ref().and_then(|rows| rows.get(&kind.key()).cloned());
        if value != seen {
            (seen, since) = (value.clone(), Instant::now());
        }
        let stored: Option<Record<J>> = value.as_ref().and_then(Record::decode);
        let is_held =
            stored.as_ref().is_some_and(|it| it.holder.is_some_and(|holder| holder != env.process));
        // A row that cannot be decoded was written by a newer release.
        let Some(topology) =
            env.database.topology().filter(|_| value.is_some() == stored.is_some())
        else {
            continue;
        };
        let is_barred = topology.backups().standby().is_some() && !kind.runs_on_standby();
        if is_barred || (is_held && since.elapsed() < TAKEOVER) {
            continue;
        }
        let Some(job) = J::pending(
            kind,
            &topology.live.recorded.config,
            stored.as_ref().map(|it| it.job.clone()),
        ) else {
            continue;
        };
        let error =
            stored.filter(|stored| stored.job.id() == job.id()).and_then(|stored| stored.error);
        let Ok(claim) = Claim::take(&env, kind, value, Record { error, ..Record::new(job) }).await
        else {
            continue;
        };
        let started = Instant::now();
        if let Some(error) = run(&env, &claim, &*work).await {
            tracing::warn!(job = kind.name(), error, "an attempt at a backup job failed");
            failures.inc();
            pause = if started.elapsed() > LONGEST_PAUSE {
                POLL / 2
            } else {
                (2 * pause).clamp(POLL / 2, LONGEST_PAUSE)
            };

            // A promotion, for example, must not wait for a bucket that is failing.
            let changed = env.await_config(|it| it.backups != *topology.backups());
            let _ = timeout(pause, changed).await;
        } else {
            pause = Duration::ZERO;
        }
    }
}

/// Runs a job and releases it. Returns its failure, unless that is only an outage of the cluster or a takeover.
async fn run<J: Job>(env: &Env, claim: &Claim<'_, J>, work: &Work<J>) -> Option<String> {
    // Both futures are dropped before the release, since either may hold the claim's lock.
    let result = tokio::select! {
        biased;
        result = work(env, claim) => result,
        Err(error) = claim.heartbeat() => Err(error),
    };
    let error = match &result {
        Ok(()) => None,
        Err(Error::Superseded) => return None,
        Err(Error::Cluster(error)) if !matches!(error, ClientError::Refused(_)) => return None,
        Err(error) => {
            let message = error.to_string();
            let needs_operator = error.needs_operator() || error.is_lost_data();
            Some(JobError { message, needs_operator, unix_ms: env.runtime.unix_ms() })
        }
    };
    let message = error.as_ref().map(|error| error.message.clone());
    // If this fails, the job is taken over a little later.
    let release = |record: &mut Record<J>| {
        (record.holder, record.error) = (None, error);
        if let Err(failure) = &result {
            record.job.end_if_hopeless(failure);
        }
    };
    let _ = claim.commit(Vec::new(), release).await;
    message
}
