//! A primary's part in a switch: it notices that it has a standby, and that the standby has been promoted.

use std::convert::Infallible;
use std::time::Duration;

use plinth_system_config::Feature;
use plinth_system_config::backup::{BackupChange, Point};
use tokio::time::{Instant, sleep, timeout};

use super::claim::{Config, JobKind};
use super::env::{Env, WITHIN};
use super::restore::standby::StandbyJob;
use super::rows::Rows;
use crate::succession::{self, End, Successor};
use crate::{Error, Store, faults};

/// A primary without a standby reads the bucket at this many segment intervals.
const SLOW_INTERVALS: u32 = 5;
/// A promoted cluster looks often for this many intervals, because another standby may have been promoted at the same time.
const EAGER_INTERVALS: u32 = 15;
/// A primary forgets its standby once none has been attached for this many intervals. That leaves a standby that runs the
/// time to attach itself again, even if its gateway has just failed.
const FORGET_INTERVALS: u32 = 4 * succession::ATTACH_INTERVALS;
/// How long a gateway that has just started waits for the bucket, before it serves without an answer.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a demotion is ordered again.
const RETRY: Duration = Duration::from_millis(200);

/// Keeps the configuration in line with the objects of the cluster's tenure, for as long as it writes its backup.
///
/// The writer reports outages of the bucket, so they are only waited out here.
pub(super) async fn watch(env: &Env, store: &Store) -> Result<Infallible, Error> {
    let (interval, mut is_announced) = (env.limits.segment_interval, false);
    let (mut next_attachment, mut reported) = (Instant::now(), None);
    let began = Instant::now();
    // The last time at which a standby may have been attached.
    let mut attached = began;
    loop {
        let topology = env.topology()?;
        let config = &topology.live.recorded.config;
        let is_new =
            config.backups.promoted().is_some() && began.elapsed() < interval * EAGER_INTERVALS;
        let mut result = Ok(());
        if is_primary(config) {
            result = demote_if_succeeded(env, store, config).await;
            if result.is_ok() && !is_announced {
                result = announce(env, store, config).await;
                is_announced = result.is_ok();
            }
            if result.is_ok() && (is_new || Instant::now() >= next_attachment) {
                next_attachment = Instant::now() + interval * SLOW_INTERVALS;
                result = note_attachment(env, store, config, &mut attached).await;
            }
        }
        if result.is_err() {
            attached = Instant::now();
        }

        // The backup must continue, even if it no longer protects against a second primary.
        let problem = result.err().filter(Error::needs_operator).map(|it| it.to_string());
        if let Some(error) = problem.as_ref().filter(|_| problem != reported) {
            tracing::warn!(error, "cannot tell whether a standby has been promoted");
        }
        reported = problem;

        let is_eager = is_new || env.topology()?.backups().has_standby;
        sleep(if is_eager { interval / 4 } else { interval * SLOW_INTERVALS }).await;
    }
}

fn is_primary(config: &Config) -> bool {
    config.supports(Feature::Standbys) && config.backups.standby().is_none()
}

/// Makes the cluster a standby if its tenure has a successor. Returns once this gateway has that configuration.
pub(super) async fn demote_if_succeeded(
    env: &Env,
    store: &Store,
    config: &Config,
) -> Result<(), Error> {
    if !is_primary(config) {
        return Ok(());
    }
    match find_demotion(env, store, config).await? {
        Some(demotion) => demote(env, demotion).await,
        None => Ok(()),
    }
}

async fn find_demotion(
    env: &Env,
    store: &Store,
    config: &Config,
) -> Result<Option<BackupChange>, Error> {
    let tenure = config.tenure();
    let successor = succession::successor(store, &tenure).await?;
    let Some(successor) = faults::on_successor(&env.runtime, successor) else {
        return Ok(None);
    };

    // Uploads after a forced promotion would make this timeline look as recent as the successor's.
    let keeps_backup =
        !successor.is_forced && succession::end(store, &tenure).await? != Some(End::Forced);
    tracing::warn!(successor = %successor.tenure.cluster, "a standby succeeds this primary");
    Ok(Some(BackupChange::Demote { tenure, id: env.random_id(), keeps_backup }))
}

async fn demote(env: &Env, demotion: BackupChange) -> Result<(), Error> {
    env.change(demotion).await?;
    let _ = timeout(WITHIN, env.await_config(|it| it.backups.standby().is_some())).await;
    Ok(())
}

/// Claims the succession for a cluster that was promoted while it could not reach the bucket.
async fn announce(env: &Env, store: &Store, config: &Config) -> Result<(), Error> {
    let origin = config.backups.origin.as_ref().filter(|it| it.url == store.location.url);
    let Some(promoted) = origin.and_then(|it| it.promoted.as_ref()) else { return Ok(()) };

    let version = env.database.read_version(WITHIN).await?;
    let start = Point { version, unix_ms: env.runtime.unix_ms() };
    let job = Rows::read(env).await?.record::<StandbyJob>(JobKind::Standby);
    let parameters = job.map(|it| it.job.own_parameters(config)).unwrap_or_default();
    let own = Successor { tenure: config.tenure(), is_forced: true, start, parameters };
    succession::force(store, &promoted.replaced, &own).await.map(drop)
}

async fn note_attachment(
    env: &Env,
    store: &Store,
    config: &Config,
    attached: &mut Instant,
) -> Result<(), Error> {
    let has_standby = succession::is_attached(store, &config.tenure()).await?;
    if has_standby {
        *attached = Instant::now();
    } else if attached.elapsed() < env.limits.segment_interval * FORGET_INTERVALS {
        return Ok(());
    }

    match &config.backups.continuous {
        Some(settings) if has_standby != config.backups.has_standby => {
            env.change(BackupChange::NoteStandby { since: settings.since, has_standby }).await
        }
        _ => Ok(()),
    }
}

/// Looks for a successor once, when a gateway starts. A primary that returns after a promotion then accepts no write, although
/// its backup takes some seconds to resume.
pub(super) async fn confirm(env: &Env) {
    env.await_config(|_| true).await;
    let Ok(topology) = env.topology() else { return };
    let config = &topology.live.recorded.config;
    let settings = config.backups.continuous.as_ref();
    let Some(settings) = settings.filter(|_| config.backups.has_standby) else { return };

    let search = async {
        loop {
            let found =
                async { find_demotion(env, &env.open(&settings.location).await?, config).await };
            match found.await {
                Ok(found) => return found,
                Err(_) => sleep(RETRY).await,
            }
        }
    };
    let Ok(Some(demotion)) = timeout(CONFIRM_TIMEOUT, search).await else { return };

    // The backup may have been stopped meanwhile, or the cluster demoted and promoted again.
    let is_due = |now: &Config| {
        is_primary(now) && now.tenure() == config.tenure() && now.backups.continuous.is_some()
    };
    while env.topology().is_ok_and(|it| is_due(&it.live.recorded.config)) {
        let _ = demote(env, demotion.clone()).await;
        sleep(RETRY).await;
    }
}
