//! Starts the backup and records states. Some seeds also restore keys, or imitate a copy of the cluster.

use std::time::Duration;

use anyhow::Context as _;
use futures::future::OptionFuture;
use plinth_api::backup::{BackupStatus, BackupStopped, StartBackup};
use plinth_api::{Client, Endpoint, Nothing, Target};
use plinth_backup::format::{Object, Segment};
use plinth_client::Database;
use plinth_runtime::Scope;
use tokio::time::sleep;

use super::{Backup, restores, states};
use crate::scene::Scene;

pub(super) const STATUS: Endpoint<Nothing, BackupStatus> = Endpoint::get("/v1/backup");

/// A stop waits up to 10 s for the last upload.
const STOP_PATIENCE: Duration = Duration::from_secs(25);
const START: Endpoint<StartBackup, Nothing> = Endpoint::put("/v1/backup");
pub(super) const PAUSE: Duration = Duration::from_millis(500);
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

/// Starts the backup, or does nothing if it runs.
pub(crate) async fn start(scene: &Scene, backup: &Backup) -> anyhow::Result<()> {
    let retention_ms = Some(backup.retention.as_secs() * 1_000);
    let request = StartBackup {
        location: backup.location.clone(),
        retention_ms,
        interval_ms: None,
        no_encryption: backup.location.key_file.is_none(),
    };
    let target = Target::address(scene.any_gateway().address());
    Client::new(scene.peers.clone()).call(&target, &START, &request, None, PATIENCE).await?;
    Ok(())
}

pub(crate) async fn stop(scene: &Scene) -> anyhow::Result<()> {
    let target = Target::address(scene.any_gateway().address());
    let mut stop = Endpoint::<Nothing, BackupStopped>::put(START.path);
    stop.method = http::Method::DELETE;
    Client::new(scene.peers.clone()).call(&target, &stop, &Nothing {}, None, STOP_PATIENCE).await?;
    Ok(())
}

pub(crate) async fn run(scene: Scene, backup: Backup) {
    let (scope, _guard) = Scope::new();
    let database = scene.database(&scope);
    while scene.is_working() && start(&scene, &backup).await.is_err() {
        sleep(PAUSE).await;
    }
    let one_in = |times| backup.scenario.is_none() && scene.below(times) == 0;
    let has_restores = one_in(2) || backup.scenario.as_ref().is_some_and(|it| it.has_restores);
    let restoring =
        OptionFuture::from(has_restores.then(|| restores::run(&scene, &backup, &database)));
    tokio::join!(biased; record(&scene, &backup, &database, one_in(4)), restoring);
}

async fn record(scene: &Scene, backup: &Backup, database: &Database, mut has_copy: bool) {
    while scene.is_working() {
        sleep(PAUSE).await;
        let unix_ms = scene.runtime.unix_ms();
        if let Ok(state) = states::read(database, None).await {
            let mut recorded = backup.recorded();
            recorded.reads.push((unix_ms, state.version));
            recorded.states.push(state);
        }
        if has_copy && scene.below(8) == 0 {
            has_copy = write_as_copy(scene, backup).await.is_err();
        }
    }
}

/// Writes the next segment first, as a copy of the cluster would that has had no commits since.
pub(crate) async fn write_as_copy(scene: &Scene, backup: &Backup) -> anyhow::Result<()> {
    let store = backup.open(&scene.runtime, &backup.bucket).await?;
    let name = backup
        .bucket
        .objects()
        .keys()
        .rfind(|name| name.contains("/log/"))
        .cloned()
        .context("no segment")?;
    let Some((timeline, Object::Segment(number))) = Object::parse(&name) else {
        anyhow::bail!("{name} is no segment")
    };
    let (last, _): (Segment, _) = store.load(timeline, Object::Segment(number)).await?;
    let (token, marks) =
        (scene.runtime.random_u64(), last.marks.last().copied().into_iter().collect());
    let next = Segment {
        token,
        previous_token: last.token,
        from: last.to,
        marks,
        config: None,
        changes: Vec::new(),
        ..last
    };
    Ok(store.create(timeline, Object::Segment(number + 1), next).await.map(drop)?)
}
