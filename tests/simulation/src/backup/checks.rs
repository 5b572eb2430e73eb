//! Compares the backup with the recorded states, once the cluster has healed.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use plinth_api::backup::BackupStatus;
use plinth_backup::format::{Manifest, Object};
use plinth_backup::{At, Error, MemoryBucket, Store, list, plan, verify};
use plinth_client::{ClientError, Database};
use plinth_runtime::Scope;
use plinth_system_config::backup::{Point, Restore};
use tokio::time::{Instant, sleep};

use super::states::{self, State, difference};
use super::workload::{self, STATUS};
use super::{Backup, NAME, clocks};
use crate::scene::Scene;

/// How long the backup may take to catch up. The bucket never heals.
const CONVERGENCE: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(300);

pub(crate) async fn inspect(scene: &Scene, backup: &Backup) {
    if let Err(error) = check(scene, backup).await {
        scene.findings.report(NAME, format!("{error:#}"));
    }
}

async fn check(scene: &Scene, backup: &Backup) -> anyhow::Result<()> {
    let (scope, _guard) = Scope::new();
    let (last, status) = converge(scene, backup, &scene.database(&scope)).await?;
    // The backup goes on, and expires objects.
    let bucket = MemoryBucket::default();
    bucket.objects().clone_from(&backup.bucket.objects());
    let store = backup.open(&scene.runtime, &bucket).await?;
    let states = std::mem::take(&mut backup.recorded().states);
    let attempt = backup.recorded().attempt.take();
    attempt.map_or(Ok(()), |attempt| attempt.check(scene, status.restore.as_ref(), &last))?;
    let mut restorable = Vec::new();
    let timelines = list(&store).await?;
    for timeline in &timelines {
        let Some((first, latest)) = timeline.earliest.zip(timeline.latest) else { continue };
        for state in states
            .iter()
            .chain([&last])
            .filter(|it| (first.version..=latest.version).contains(&it.version))
        {
            let restore =
                plan(&store, Some(&timeline.id), At::Version(state.version)).await?.restore;
            if let Some(difference) =
                difference(&state.rows, &states::replay(&store, &restore).await?)
            {
                bail!("at version {}, {difference}", state.version);
            }
            scene.runtime.mark("backup.state_checked");
            restorable.push((restore, state.clone()));
        }
    }
    let (newest, _) =
        restorable.iter().find(|(_, state)| state.version == last.version).with_context(|| {
            format!("the last state, {}, is not in {timelines:?}; {status:?}", last.version)
        })?;
    if backup.recorded().has_wrong_clocks {
        let reads = std::mem::take(&mut backup.recorded().reads);
        clocks::check(&store, &reads, restorable[0].1.version).await?;
    }
    check_inside_snapshot(&store, newest, &states).await?;
    let problems = verify(&store, |_| {}).await?.problems;
    // An interrupted timeline may be half expired.
    let problems: Vec<_> = problems
        .iter()
        .filter(|it| backup.retention > CONVERGENCE || it.contains(&newest.timeline))
        .collect();
    ensure!(problems.is_empty(), "{problems:?}");
    check_missing_segment(scene, &store, &bucket, newest).await?;
    backup.recorded().restorable = Some((restorable, bucket));
    Ok(())
}

/// Waits until no restore runs, and the backup covers a state that was read after that.
async fn converge(
    scene: &Scene,
    backup: &Backup,
    database: &Database,
) -> anyhow::Result<(State, BackupStatus)> {
    let (deadline, mut state, mut status) =
        (Instant::now() + CONVERGENCE, None::<State>, BackupStatus::default());
    let (mut read_at, mut failure) = (Instant::now(), None);
    while Instant::now() < deadline {
        sleep(PAUSE).await;
        let Ok(now) = scene.any_gateway().ask(&STATUS).await else { continue };
        // A restore may have begun and ended since the state was read.
        let restore =
            |it: &BackupStatus| it.restore.as_ref().map(|job| (job.state.clone(), job.id.clone()));
        state.take_if(|_| restore(&now) != restore(&status));
        // A state older than the retention period may expire at any moment, before status shows it.
        state.take_if(|_| read_at.elapsed() >= backup.retention);
        status = now;
        let Some(continuous) = &status.continuous else {
            let _ = workload::start(scene, backup).await;
            continue;
        };
        let Some((first, latest)) = continuous.earliest.zip(continuous.latest) else { continue };
        match state.take().filter(|state| state.version >= first.version) {
            _ if status.restore.as_ref().is_some_and(|job| job.state == "running") => {}
            Some(state) if state.version <= latest.version => return Ok((state, status)),
            Some(waiting) => state = Some(waiting),
            None => {
                let read = async {
                    if !matches!(failure, Some(ClientError::TooOld)) {
                        read_at = Instant::now();
                        return states::read(database, None).await;
                    }
                    // Finding the parts can outlast the retention period, and does not age the state.
                    let parts = states::find_parts(database).await?;
                    read_at = Instant::now();
                    states::read_in_parts(database, &parts).await
                };
                let read = read.await;
                state = read.map_err(|error| failure = Some(error)).ok();
                // An idle cluster would upload its next segment only after a minute.
                scene.any_gateway().put("~backup", "a later change").await;
            }
        }
    }
    bail!("the backup does not catch up: {status:?}; last failed read: {failure:?}")
}

/// A version between a snapshot's start and end is refused, because some pages may be newer.
async fn check_inside_snapshot(
    store: &Store,
    newest: &Restore,
    states: &[State],
) -> anyhow::Result<()> {
    for snapshot in 0..=newest.snapshot {
        let Ok((manifest, _)) =
            store.load::<Manifest>(&newest.timeline, Object::Manifest(snapshot)).await
        else {
            continue;
        };
        for state in
            states.iter().filter(|it| (manifest.from..manifest.point.version).contains(&it.version))
        {
            let restore = Restore {
                snapshot,
                point: Point { version: state.version, unix_ms: 0 },
                ..newest.clone()
            };
            if let Ok(rows) = states::replay(store, &restore).await
                && let Some(difference) = difference(&state.rows, &rows)
            {
                bail!("inside a snapshot, {difference}");
            }
        }
    }
    Ok(())
}

/// A restore that lacks one of its segments fails, and names it.
async fn check_missing_segment(
    scene: &Scene,
    store: &Store,
    bucket: &MemoryBucket,
    restore: &Restore,
) -> anyhow::Result<()> {
    let number = restore.snapshot
        + scene.below((restore.last_segment - restore.snapshot + 1) as usize) as u64;
    let name = Object::Segment(number).name(&restore.timeline);
    let content = bucket.objects().remove(&name).context("the segment does not exist")?;
    let result = states::replay(store, restore).await.map(drop);
    ensure!(
        matches!(&result, Err(Error::Missing(url)) if url.ends_with(&name)),
        "without {name}: {result:?}"
    );
    bucket.objects().insert(name, content);
    Ok(())
}
