//! Replays a backup straight into its keys. Each commit also advances the job's position, so a successor applies nothing
//! twice.
//!
//! A new cluster is restored this way, because it has nothing to lose. A prefix is restored this way only while processes
//! of a release without staged restores run, since their gateways can take the job over, or if such a release began it.

use plinth_api::backup::TtlKeys;
use plinth_system_config::backup::{Restore, Target};
use plinth_types::Mutation;

use super::batches::{Batch, Batcher, write_reading_ahead};
use super::snapshot::Snapshot;
use super::source::Source;
use super::undo::{self, Marker};
use super::{Phase, Restoring, check_target, fence, mapping, replace, stage};
use crate::jobs::claim::{Claim, Record};
use crate::jobs::env::{Env, WITHIN};
use crate::{Error, Replay, Step, Store, faults};

/// Makes the target of a prefix restore unavailable and empty.
pub(super) async fn prepare(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    restore: &Restore,
) -> Result<(), Error> {
    let Some(target) = &restore.target else { return Ok(()) };
    if target.overwrite {
        rehearse(env, claim, restore, target).await?;
    }
    fence(env, restore).await?;
    let clears = match target.overwrite {
        true => vec![Mutation::ClearRange(restore.range()), stage::clear(&claim.job().await)],
        false => check_target(env, restore).await.map(|()| Vec::new())?,
    };
    claim.commit(clears, |record| record.job.phase = Phase::Loading).await.map(drop)
}

/// Reads the backup without writing, so that existing keys are deleted only if they can be replaced.
///
/// This is the check of a staged restore, within a phase that an older gateway can take over. That gateway drops the
/// check's progress from the row, and makes its own, which counts a key even if the log later deletes it.
async fn rehearse(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    restore: &Restore,
    target: &Target,
) -> Result<(), Error> {
    let store = env.open(&restore.location).await?;
    let mut source = Source { env, snapshot: Snapshot::open(&store, restore).await?, target };
    claim.edit(|job| job.ttl_keys = Some(TtlKeys::Skip)).await;
    stage::run(env, claim, &store, target).await?;
    replace::check(&mut source, claim).await?;
    claim.edit(|job| (job.rows, job.bytes, job.percent) = (0, 0, 0)).await;
    Ok(())
}

pub(super) async fn load(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    restore: &Restore,
) -> Result<(), Error> {
    let store = env.open(&restore.location).await?;
    let replay = Replay::new(&store, restore, &mapping::ranges(restore)).await?;
    let start = claim.job().await.position;
    if start != (0, 0) {
        env.runtime.mark("backup.restore_resumed");
    }

    let (replay, mut batcher) = (&replay, Batcher::new(restore, start, env.limits.commit_bytes));
    let write = |step: Step| {
        let (percent, batches) = (replay.percent(step.position + 1), batcher.push(step));
        async move {
            for batch in batches? {
                commit(claim, replay, batch).await?;
            }
            claim.edit(|job| job.percent = percent).await;
            Ok(())
        }
    };
    write_reading_ahead(replay.steps(start.0), write).await?;
    commit(claim, replay, batcher.finish()).await?;

    match &restore.target {
        Some(target) => drop_leased_keys(env, claim, target).await,
        None => undo_unfinished(env, claim, &store, restore).await,
    }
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
    let row = env.database.get_raw(&undo::marker_key(), version, WITHIN).await?;
    let row = faults::on_undo_marker(&env.runtime, row);
    let Some(Marker { target, before, .. }) = Marker::in_backup(row, store, restore).await? else {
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

/// Removes the keys of a prefix restore that had a lease. Without it, they would never expire.
async fn drop_leased_keys(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    target: &Target,
) -> Result<(), Error> {
    let mut rest = Some(mapping::leased_rows());
    while let Some(range) = rest {
        let version = env.database.read_version(WITHIN).await?;
        let page = env.database.scan(&range, version, env.limits.scan_rows, WITHIN).await?;
        let keys = page
            .rows
            .iter()
            .flat_map(|row| [mapping::leased_key(target, &row.key), row.key.clone()]);
        let clears = keys.map(|key| Mutation::Clear { key }).collect();
        claim.commit(clears, |record| record.job.leased_keys += page.rows.len() as u64).await?;
        rest = page.rest.filter(|rest| !rest.is_empty());
    }
    Ok(())
}
