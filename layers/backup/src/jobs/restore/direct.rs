//! Replays a backup straight into its keys. Each commit also advances the job's position, so a successor applies nothing
//! twice.
//!
//! A new cluster is restored this way, because it has nothing to lose.

use plinth_data::undo::Marker;
use plinth_system_config::backup::Restore;

use super::Restoring;
use super::batches::{Batch, Batcher, write_reading_ahead};
use super::undo;
use crate::jobs::claim::{Claim, Record};
use crate::jobs::env::{Env, WITHIN};
use crate::{Error, Replay, Step, Store, faults};

pub(super) async fn load(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    restore: &Restore,
) -> Result<(), Error> {
    let store = env.open(&restore.location).await?;
    let replay = Replay::new(&store, restore).await?;
    let start = claim.job().await.position;
    if start != (0, 0) {
        env.runtime.mark("backup.restore_resumed");
    }

    let (replay, mut batcher) = (&replay, Batcher::new(start, env.limits.commit_bytes));
    let write = |step: Step| {
        let (percent, batches) = (replay.percent(step.position + 1), batcher.push(step));
        async move {
            for batch in batches {
                commit(claim, replay, batch).await?;
            }
            claim.edit(|job| job.percent = percent).await;
            Ok(())
        }
    };
    write_reading_ahead(replay.steps(start.0), write).await?;
    commit(claim, replay, batcher.finish()).await?;

    undo_unfinished(env, claim, &store, restore).await
}

/// Commits a batch together with the job's position after it.
///
/// One commit is in flight, because each must read the row that its predecessor wrote. The storages apply it while the next
/// ones are committed.
async fn commit(
    claim: &Claim<'_, Restoring>,
    replay: &Replay<'_>,
    Batch { mutations, position, rows, bytes }: Batch,
) -> Result<(), Error> {
    let advance = |record: &mut Record<Restoring>| {
        let job = &mut record.job;
        (job.position, job.percent) = (position, replay.percent(position.0));
        (job.rows, job.bytes) = (job.rows + rows, job.bytes + bytes);
        record.error = None;
    };
    claim.commit(mutations, advance).await.map(drop)
}

/// Puts back the target of a restore that the original cluster had not finished at the restored version.
async fn undo_unfinished(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    store: &Store,
    restore: &Restore,
) -> Result<(), Error> {
    let version = env.database.read_version(WITHIN).await?;
    let row = env.database.get_raw(&Marker::key(), version, WITHIN).await?;
    let row = faults::on_undo_marker(&env.runtime, row);
    let Some(Marker { target, before, .. }) = undo::marker_in_backup(row, store, restore).await?
    else {
        return Ok(());
    };
    let warning = format!(
        "the original cluster was restoring the keys from '{}' to '{}'; they are as before that restore, at version {before}",
        target.from,
        target.to.unwrap_or_default()
    );
    env.runtime.mark("backup.half_restore_undone");
    claim.edit(|job| job.warnings = vec![warning]).await;
    undo::run(env, claim).await
}
