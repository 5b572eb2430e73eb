//! Makes the continuous backup upload at once, before the backup or the cluster stops.
//!
//! The writer may run in another gateway, so the request is a row with the version that the backup should reach.

use std::time::Duration;

use plinth_api::backup::BackupStopped;
use plinth_system_config::backup::Continuous;
use plinth_types::{BACKUP_KEYS, Key, KeyRange, Mutation, Version};
use tokio::time::{sleep, timeout};

use super::backup::Backup;
use super::claim::{Job as _, JobKind};
use super::env::{Env, WITHIN};
use super::rows::Rows;
use super::timeline::TimelineState;
use crate::Error;
use crate::format::{Manifest, Object};

const POLL: Duration = Duration::from_millis(50);

fn key() -> Key {
    Key::from([BACKUP_KEYS, b"flush"].concat())
}

/// Returns the version that the last request waits for.
pub(super) async fn requested(env: &Env, version: Version) -> Result<Version, Error> {
    let value = env.database.get_raw(&key(), version, WITHIN).await?;
    let bytes = value.and_then(|it| it.as_bytes().try_into().ok());
    Ok(Version(bytes.map_or(0, u64::from_be_bytes)))
}

/// Waits for at most `limit` until all earlier commits are restorable. `known` are the rows as they were read last, which
/// give the newest restorable point if the cluster is unavailable.
pub async fn flush(
    env: &Env,
    settings: &Continuous,
    known: Option<Rows>,
    limit: Duration,
) -> BackupStopped {
    let timeline = |rows: &Rows| {
        let job = rows.record::<Backup>(JobKind::Continuous)?.job;
        (job.id() == settings.since.to_string()).then_some(job.timeline)?
    };
    let (mut latest, mut wanted) = (known.and_then(|rows| timeline(&rows)?.latest()), None);
    let waiting = async {
        loop {
            // Errors pass with a recovery, so everything is retried until the limit.
            if wanted.is_none() {
                wanted = request(env).await.ok();
            }
            if let Ok(Some(state)) = Rows::read(env).await.map(|rows| timeline(&rows)) {
                latest = state.latest();
                if latest.is_some() && wanted.is_some_and(|it| it <= state.checked.version) {
                    if !has_lost_snapshot(env, settings, &state).await {
                        return;
                    }
                    // The writer notices this too, and begins a new timeline.
                    latest = None;
                }
            }
            sleep(POLL).await;
        }
    };
    let complete = timeout(limit, waiting).await.is_ok();
    BackupStopped { complete, latest }
}

/// Returns the timeline of the continuous backup, and the version that its uploads reach.
///
/// # Errors
/// The cluster is unavailable.
pub async fn reached(env: &Env) -> Result<Option<(String, Version)>, Error> {
    let backup = Rows::read(env).await?.record::<Backup>(JobKind::Continuous);
    Ok(backup.and_then(|it| it.job.timeline).map(|it| (it.id, it.to)))
}

/// Returns true if the newest manifest is missing or damaged, as after the bucket was emptied.
async fn has_lost_snapshot(env: &Env, settings: &Continuous, state: &TimelineState) -> bool {
    // A gateway that cannot reach the bucket believes the writer.
    let (Some(snapshot), Ok(store)) = (state.last_snapshot, env.open(&settings.location).await)
    else {
        return false;
    };
    let loaded = store.load::<Manifest>(&state.id, Object::Manifest(snapshot.number)).await;
    loaded.is_err_and(|error| error.is_damage())
}

/// Asks for the latest version, and returns it. Of concurrent requests the highest stays, because each reads the row.
async fn request(env: &Env) -> Result<Version, Error> {
    let version = env.database.read_version(WITHIN).await?;
    let set = Mutation::Set { key: key(), value: version.0.to_be_bytes().to_vec().into() };
    let reads = vec![KeyRange::single(&key())];
    env.database.commit_raw(version, reads, vec![set], WITHIN).await?;
    Ok(version)
}
