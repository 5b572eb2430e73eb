//! Fences the primaries that a cluster has replaced, by a forced promotion or by a restore.
//!
//! A restored cluster may be a rehearsal, and a silent primary may be in a short outage. So only an operator makes it a successor.

use std::convert::Infallible;
use std::time::Duration;

use plinth_backup::jobs::{Backup, Claim, Config, Env, JobKind, Original, Rows, WITHIN};
use plinth_backup::{Error, Store, Timeline, newest_of};
use plinth_system_config::backup::{BackupChange, Point, Unfenced};
use tokio::time::sleep;

use super::{SLOW_INTERVALS, is_primary};
use crate::state::StandbyJob;
use crate::succession::{self, Action, Event, Flag, State, Successor, decide};

/// A primary without a standby uploads once a minute while it is idle, so it counts as gone only after this silence.
const IDLE_SILENCE: Duration = Duration::from_secs(150);

async fn own_claim(env: &Env, config: &Config) -> Result<Successor, Error> {
    let version = env.database.read_version(WITHIN).await?;
    let start = Point { version, unix_ms: env.runtime.unix_ms() };
    let job = Rows::read(env).await?.record::<StandbyJob>(JobKind::Standby);
    let parameters = job.map(|it| it.job.own_parameters(config)).unwrap_or_default();

    // A demotion ends the epoch, so a gateway that has just read knows of it.
    let topology = env.topology()?;
    let now = &topology.live.recorded.config;
    if !is_primary(now) || now.tenure() != config.tenure() {
        return Err(Error::Superseded);
    }
    Ok(Successor {
        tenure: config.tenure(),
        is_forced: true,
        needs_handover: false,
        start,
        parameters,
    })
}

/// Claims the succession for a cluster that was promoted while it could not reach the bucket.
pub(super) async fn announce_promotion(
    env: &Env,
    store: &Store,
    config: &Config,
) -> Result<(), Error> {
    let origin = config.backups.origin.as_ref().filter(|it| it.url == store.location.url);
    let Some(promoted) = origin.and_then(|it| it.promoted.as_ref()) else { return Ok(()) };
    succession::force(store, &promoted.replaced, &own_claim(env, config).await?).await.map(drop)
}

/// Claims the succession in the bucket of the primary that is not known to be fenced, and forgets it once it is.
pub(super) async fn fence(env: &Env, config: &Config) -> Result<(), Error> {
    let Some(Unfenced { tenure, backup }) = &config.backups.unfenced else { return Ok(()) };
    let store = env.open(&backup.location).await?;
    succession::force(&store, tenure, &own_claim(env, config).await?).await?;

    if succession::are_fenced(&store, tenure, &config.tenure()).await? {
        env.change(BackupChange::NoteFenced(tenure.clone())).await?;
    }
    Ok(())
}

/// Keeps the job's row in line with the cluster's relation to its original, until that is settled.
pub(super) async fn watch_original(
    env: &Env,
    claim: &Claim<'_, Backup>,
    store: &Store,
) -> Result<Infallible, Error> {
    loop {
        let topology = env.topology()?;
        let config = &topology.live.recorded.config;
        let known = claim.job().await.original;
        if let Ok(original) = find_original(store, config, known).await {
            claim.edit(|job| job.original = original).await;
        }
        sleep(env.limits.segment_interval * SLOW_INTERVALS).await;
    }
}

/// Returns `None` unless the cluster was restored from this backup. `known` is an earlier result, which still holds after the
/// restored timeline has expired.
async fn find_original(
    store: &Store,
    config: &Config,
    known: Option<Original>,
) -> Result<Option<Original>, Error> {
    let Some(origin) = &config.backups.origin else { return Ok(None) };
    let is_same_url = origin.url.trim_end_matches('/') == store.location.url.trim_end_matches('/');
    if !is_same_url || origin.promoted.is_some() {
        return Ok(None);
    }

    let first = match known {
        Some(Original::Settled) => return Ok(Some(Original::Settled)),
        Some(Original::Rival(tenure)) => tenure,
        None => {
            let timelines = plinth_backup::timelines(store).await?;
            let restored = timelines.iter().find(|it| it.id == origin.timeline);
            let original = match restored.and_then(Timeline::cluster) {
                Some(cluster) => newest_of(store, cluster, restored, false).await?,
                None => None,
            };
            let Some(original) = original else { return Ok(Some(Original::Settled)) };

            let tenure = original.tenure();
            if !Flag::Attached.is_raised(store, &tenure).await?
                && succession::successor(store, &tenure).await?.is_none()
            {
                return Ok(Some(Original::Settled));
            }
            tenure
        }
    };

    let mut chain = succession::chain(store, &first).await?;
    if chain.iter().any(|it| it.tenure.cluster == config.cluster_id) {
        return Ok(Some(Original::Settled));
    }
    Ok(Some(Original::Rival(chain.pop().map_or(first, |it| it.tenure))))
}

/// Makes a restored cluster the successor of the primary at its backup's URL, if there is one. The standbys then follow it,
/// and that primary steps down if it returns.
pub(crate) async fn replace_original(env: &Env, config: &Config) -> Result<(), Error> {
    let Some(backup) = &config.backups.continuous else { return Ok(()) };
    let store = env.open(&backup.location).await?;
    let job = Rows::read(env).await?.record::<Backup>(JobKind::Continuous).map(|it| it.job);
    let known = job.filter(|it| it.is_configured(&config.backups)).and_then(|it| it.original);
    let Some(Original::Rival(rival)) = find_original(&store, config, known).await? else {
        return Ok(());
    };

    // This only guards against the operator's mistake, so the clusters' clocks are good enough.
    let default = env.limits.segment_interval;
    let silence = if Flag::Attached.is_raised(&store, &rival).await? {
        default * SLOW_INTERVALS + 2 * backup.interval_ms.map_or(default, Duration::from_millis)
    } else {
        IDLE_SILENCE
    };
    let mut timelines = plinth_backup::timelines(&store).await?;
    timelines.retain(|it| it.cluster() != Some(config.cluster_id) && !it.is_once());
    let last_ms = timelines.iter().filter_map(Timeline::end).map(|end| end.unix_ms).max();
    let age = Duration::from_millis(env.runtime.unix_ms().saturating_sub(last_ms.unwrap_or(0)));

    let event = if age < silence { Event::Contested } else { Event::Abandoned };
    if decide(State::Restored, event) != Action::Succeed {
        return Err(Error::Refused(format!(
            "another cluster has uploaded to this backup {} s ago; stop it, and retry after {} s",
            age.as_secs(),
            silence.as_secs()
        )));
    }
    succession::force(&store, &rival, &own_claim(env, config).await?).await.map(drop)
}
