//! Writes a backup into the cluster. Each commit also advances the job's position, so a successor applies nothing twice.
//!
//! The configuration names the restore from before its first write until after its last. Meanwhile gateways refuse the
//! keys that it writes, so a partial restore is never served.

mod mapping;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};
use plinth_system_config::backup::{BackupChange, Restore};
use plinth_telemetry::{backup_span, record_error, step_span};
use plinth_types::Mutation;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::Instrument as _;

use super::claim::{Claim, Config, Job, JobKind, Record};
use super::destinations::History;
use super::env::{Env, WITHIN};
use crate::{Error, Replay, Step, restored_config};

/// The time in which all gateways learn that the target is unavailable.
const SETTLE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    /// Nothing is written yet.
    Preparing,
    Loading,
    /// The data is complete, and the configuration is still to be changed.
    Loaded,
    Done,
    /// The keys that were written are still to be removed.
    Cancelling,
    Cancelled,
    /// It was refused before anything was written.
    Failed(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Restoring {
    pub(super) restore: Restore,
    pub(super) phase: Phase,
    /// The next object, and the next entry in it.
    position: (usize, usize),
    pub(super) percent: u32,
    pub(super) rows: u64,
    pub(super) bytes: u64,
    #[serde(default)]
    pub(super) leased_keys: u64,
}

impl Restoring {
    pub(super) const fn new(restore: Restore) -> Restoring {
        Restoring {
            restore,
            phase: Phase::Preparing,
            position: (0, 0),
            percent: 0,
            rows: 0,
            bytes: 0,
            leased_keys: 0,
        }
    }
}

impl Job for Restoring {
    fn pending(_: JobKind, config: &Config, stored: Option<Restoring>) -> Option<Restoring> {
        let backups = &config.backups;
        match stored {
            None => backups.whole_restore().cloned().map(Restoring::new),
            Some(stored) => (stored.is_running() || backups.restore.is_some()).then_some(stored),
        }
    }

    fn id(&self) -> String {
        self.restore.id.clone()
    }

    fn is_running(&self) -> bool {
        !matches!(self.phase, Phase::Done | Phase::Cancelled | Phase::Failed(_))
    }

    fn cancel(&mut self) {
        self.phase = match self.phase {
            Phase::Preparing => Phase::Cancelled,
            Phase::Loading => Phase::Cancelling,
            _ => return,
        };
    }

    fn run<'a>(env: &'a Env, claim: &'a Claim<'a, Restoring>) -> BoxFuture<'a, Result<(), Error>> {
        async move {
            let span = backup_span("restore", &env.gateway);
            run(env, claim, &span).await.inspect_err(|error| record_error(&span, error))
        }
        .boxed()
    }
}

async fn run(env: &Env, claim: &Claim<'_, Restoring>, span: &tracing::Span) -> Result<(), Error> {
    let step = |name| span.in_scope(|| step_span(name, &env.gateway));
    // The configuration can name a restore that is over: it was cancelled, or an order of a former holder came late. The
    // save proves that the row is no older than that configuration.
    let configured = env.topology()?.backups().restore.clone();
    claim.save(|_| {}).await?;
    let job = claim.job().await;
    if let Some(over) =
        configured.filter(|it| it.target.is_some() && (it.id != job.id() || !job.is_running()))
    {
        end(env, &over).await?;
    }
    let restore = &job.restore;
    loop {
        let next = match claim.job().await.phase {
            Phase::Preparing => {
                match prepare(env, claim, restore).instrument(step("prepare")).await {
                    // Retrying would delete the target's keys at some later time, when nobody expects it.
                    Err(error) if error.needs_operator() => {
                        end(env, restore).await?;
                        Phase::Failed(error.to_string())
                    }
                    result => result.map(|()| Phase::Loading)?,
                }
            }
            Phase::Loading => load(env, claim, restore, span).await.map(|()| Phase::Loaded)?,
            Phase::Loaded => {
                end(env, restore).instrument(step("open")).await.map(|()| Phase::Done)?
            }
            Phase::Cancelling => {
                let clears = [restore.range(), mapping::leased_rows()].map(Mutation::ClearRange);
                claim.commit(clears.to_vec(), |record| record.job.phase = Phase::Cancelled).await?;
                return end(env, restore).await;
            }
            Phase::Done | Phase::Cancelled | Phase::Failed(_) => return Ok(()),
        };
        claim.save(|job| job.phase = next).await?;
    }
}

async fn order(env: &Env, change: BackupChange) -> Result<(), Error> {
    (env.order)(change).await.map_err(|problem| {
        Error::Unavailable(format!("cannot change the configuration: {}", problem.detail))
    })
}

/// Refuses a target that has keys, unless they are to be overwritten.
pub(super) async fn check_target(env: &Env, restore: &Restore) -> Result<(), Error> {
    let mut rest =
        restore.target.as_ref().filter(|target| !target.overwrite).map(|_| restore.range());
    while let Some(range) = rest {
        let page =
            env.database.scan(&range, env.database.read_version(WITHIN).await?, 1, WITHIN).await?;
        if !page.rows.is_empty() {
            let advice = "the target already has keys; restore --into an empty prefix, or replace them with --overwrite";
            return Err(Error::Refused(advice.to_owned()));
        }
        rest = page.rest;
    }
    Ok(())
}

/// Makes the target of a prefix restore unavailable and empty.
async fn prepare(env: &Env, claim: &Claim<'_, Restoring>, restore: &Restore) -> Result<(), Error> {
    let Some(target) = &restore.target else { return Ok(()) };
    if target.overwrite {
        rehearse(env, restore).await?;
    }
    order(env, BackupChange::BeginRestore(Box::new(restore.clone()))).await?;
    sleep(SETTLE).await;
    let clears = match target.overwrite {
        true => vec![Mutation::ClearRange(restore.range())],
        false => check_target(env, restore).await.map(|()| Vec::new())?,
    };
    claim.commit(clears, |record| record.job.phase = Phase::Loading).await.map(drop)
}

/// Reads the backup without writing, so that existing keys are deleted only if they can be replaced.
async fn rehearse(env: &Env, restore: &Restore) -> Result<(), Error> {
    let store = env.open(&restore.location).await?;
    let replay = Replay::new(&store, restore, &mapping::ranges(restore)).await?;
    let (mut steps, mut has_keys) = (replay.steps(0), false);
    while let Some(step) = steps.try_next().await? {
        for entry in step.entries {
            has_keys |= matches!(mapping::mutation(restore, entry)?, Some(Mutation::Set { .. }));
        }
    }
    let why = "the backup has no key with this prefix at that point, so the target is unchanged";
    has_keys.then_some(()).ok_or_else(|| Error::Refused(why.to_owned()))
}

async fn load(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    restore: &Restore,
    span: &tracing::Span,
) -> Result<(), Error> {
    let _step = span.in_scope(|| step_span("load", &env.gateway));
    let store = env.open(&restore.location).await?;
    let replay = Replay::new(&store, restore, &mapping::ranges(restore)).await?;
    let (first, skipped) = claim.job().await.position;
    if (first, skipped) != (0, 0) {
        env.runtime.mark("backup.restore_resumed");
    }
    let mut steps = replay.steps(first);
    // Small segments share a commit.
    let (mut mutations, mut size, mut read) = (Vec::new(), 0, 0);
    let commit = async |mutations: Vec<Mutation>, position: (usize, usize), bytes: u64| {
        let (rows, percent) = (mutations.len() as u64, replay.percent(position.0));
        let advance = |record: &mut Record<Restoring>| {
            let job = &mut record.job;
            (job.position, job.percent, job.rows, job.bytes) =
                (position, percent, job.rows + rows, job.bytes + bytes);
            record.error = None;
        };
        claim.commit(mutations, advance).await.map(drop)
    };
    while let Some(Step { position, bytes, entries }) = steps.try_next().await? {
        for (index, entry) in
            entries.into_iter().enumerate().skip(if position == first { skipped } else { 0 })
        {
            let entry_size = entry.size();
            let Some(mutation) = mapping::mutation(restore, entry)? else { continue };
            mutations.push(mutation);
            size += entry_size;
            if size >= env.limits.commit_bytes {
                commit(
                    std::mem::take(&mut mutations),
                    (position, index + 1),
                    std::mem::take(&mut read),
                )
                .await?;
                size = 0;
            }
        }
        read += bytes;
        claim.edit(|job| job.percent = replay.percent(position + 1)).await;
    }
    commit(mutations, (usize::MAX, 0), read).await?;
    drop_leased_keys(env, claim, restore).await
}

/// Removes the keys of a prefix restore that had a lease. Without it, they would never expire.
async fn drop_leased_keys(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    restore: &Restore,
) -> Result<(), Error> {
    let Some(target) = &restore.target else { return Ok(()) };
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

/// Makes the restore's keys available. A restored cluster gets its users in the same change, so it is never open to all.
async fn end(env: &Env, restore: &Restore) -> Result<(), Error> {
    let (mut users, mut issuers) = (BTreeMap::new(), BTreeMap::new());
    if restore.target.is_none() {
        let store = env.open(&restore.location).await?;
        let original = restored_config(&store, restore).await?;
        History::update(env, |history| history.add_origin(&restore.location, &original)).await?;
        (users, issuers) = (original.users, original.issuers);
    }
    let completed = env.database.read_version(WITHIN).await?;
    order(env, BackupChange::EndRestore { id: restore.id.clone(), completed, users, issuers }).await
}
