//! Writes a backup into the cluster ([ADR 21](../../../../docs/adr/0021-staged-restores.md)).
//!
//! The configuration names the restore from before its first write until after its last. Meanwhile gateways refuse the
//! keys that it writes, so a partial restore is never served.
//!
//! | module | job |
//! |---|---|
//! | `state` | the job's row and its phases |
//! | `stage`, `packed` | copy the relevant part of the log into the cluster, sorted |
//! | `snapshot`, `merge`, `source` | produce the backup's keys at the restored version, in order |
//! | `difference`, `replace` | compare them with the target, count, and write |
//! | `undo` | saves what is replaced, and puts it back after a failure or cancellation |
//! | `sweep` | removes the rows that an earlier release has orphaned |
//! | `leases` | finds the leases that have not ended |
//! | `ttl` | grants leases with the time that the originals had left |
//! | `direct`, `batches`, `mapping` | replay a whole backup into a new cluster, without staging |

mod batches;
mod difference;
mod direct;
mod leases;
mod mapping;
mod merge;
mod packed;
mod replace;
mod snapshot;
mod source;
mod stage;
mod state;
mod sweep;
mod ttl;
mod undo;

use std::time::Duration;

use plinth_system_config::backup::{BackupChange, Fence, Restore, Target};
use plinth_telemetry::{backup_span, record_error, step_span};
use plinth_types::{BACKUP_KEYS, Key, KeyRange, Mutation};
use tokio::time::sleep;
use tracing::Instrument as _;

pub use self::batches::{keep_last_writes, write_reading_ahead};
pub use self::mapping::exact as exact_mutation;
pub use self::packed::{pack, unpack};
use self::snapshot::Snapshot;
use self::source::Source;
pub(super) use self::state::{Phase, Restoring};
pub(super) use self::sweep::sweep;
pub use self::undo::{
    IMPORT_KEY, Undoing, clear_import_undo, import_undo, marker_of_cluster, run as undo_restore,
};
use super::claim::{Claim, Job as _, JobKind, Record};
use super::destinations::History;
use super::env::{Env, WITHIN};
use super::rows::Rows;
use crate::{Error, restored_config};

/// The time in which all gateways learn that the target is unavailable.
const SETTLE: Duration = Duration::from_secs(1);
/// The end of the message of a restore that has failed.
const UNCHANGED: &str = "; the target is unchanged";

pub(super) async fn run(env: &Env, claim: &Claim<'_, Restoring>) -> Result<(), Error> {
    let span = backup_span("restore", &env.gateway);
    run_phases(env, claim, &span).await.inspect_err(|error| record_error(&span, error))
}

async fn run_phases(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    span: &tracing::Span,
) -> Result<(), Error> {
    let step = |name| span.in_scope(|| step_span(name, &env.gateway));
    // The configuration can name a restore that is over: it was cancelled, or an order of a former holder came late. The
    // save proves that the row is no older than that configuration.
    let configured = env.topology()?.backups().restore().cloned();
    claim.save(|_| {}).await?;
    let job = claim.job().await;
    let is_over = |it: &Restore| it.target.is_some() && (it.id != job.id() || !job.is_running());
    if let Some(over) = configured.as_ref().filter(|it| !job.is_dry_run && is_over(it)) {
        end(env, over).await?;
    }
    let restore = &job.restore;
    // A manual recovery can rebuild the configuration without the restore.
    let is_fenced = configured.is_some_and(|it| it.id == restore.id);
    if job.needs_fence() && !is_fenced {
        fence(env, restore).await?;
    }
    loop {
        let next = match (claim.job().await.phase, &restore.target) {
            (Phase::Staged(_), Some(target)) => match run_staged(env, claim, target, span).await {
                Ok(()) => continue,
                Err(error) if job.gives_up_on(&error) => Phase::Undoing(Some(error.to_string())),
                Err(error) => return Err(error),
            },
            (Phase::Undoing(failure), _) => {
                return abort(env, claim, failure).instrument(step("undo")).await;
            }
            (Phase::Preparing | Phase::Loading, Some(_)) | (Phase::Cancelling, _) => {
                return abort_unstaged(env, claim, is_fenced).await;
            }
            (Phase::Preparing | Phase::Staged(_), None) => Phase::Loading,
            (Phase::Loading, None) => {
                direct::load(env, claim, restore).instrument(step("load")).await?;
                Phase::Loaded
            }
            (Phase::Loaded, _) => {
                end(env, restore).instrument(step("open")).await.map(|()| Phase::Done)?
            }
            (Phase::Done | Phase::Cancelled | Phase::Failed(_), _) => return Ok(()),
        };
        claim.save(|job| job.phase = next).await?;
    }
}

/// Takes a staged restore through its steps, until the target is replaced or a dry run has counted.
async fn run_staged(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    target: &Target,
    span: &tracing::Span,
) -> Result<(), Error> {
    use self::state::Step::{Checking, Fencing, Indexing, Replacing, Staging};
    let step = |name| span.in_scope(|| step_span(name, &env.gateway));
    let job = claim.job().await;
    let restore = &job.restore;
    // An empty target is fenced first, so that writers cannot make the restore fail. Otherwise the target stays available
    // until the backup has proved readable.
    if job.phase == Phase::Staged(Fencing) && !job.overwrites() {
        fence(env, restore).await?;
        claim.save(|job| job.begin(Staging)).await?;
    }
    let store = env.open(&restore.location).await?;
    let mut source = Source { env, snapshot: Snapshot::open(&store, restore).await?, target };
    let checked = if job.overwrites() { Fencing } else { Replacing };
    while let Phase::Staged(current) = claim.job().await.phase {
        let next = match current {
            Staging => {
                stage::run(env, claim, &store, target).instrument(step("stage")).await?;
                Checking
            }
            Checking => {
                let counts = replace::check(&mut source, claim).instrument(step("check")).await?;
                if job.is_dry_run {
                    let finish = |it: &mut Record<Restoring>| it.job.finish(Phase::Done, counts);
                    return claim.commit(vec![stage::clear(&job)], finish).await.map(drop);
                }
                claim.edit(|job| (job.keys, job.rows) = (Some(counts), counts.restored)).await;
                if replace::may_grant(&job, counts) { Indexing } else { checked }
            }
            Indexing => {
                ttl::index(&mut source, claim).instrument(step("index")).await?;
                checked
            }
            Fencing => fence(env, restore).await.map(|()| Replacing)?,
            Replacing => {
                return replace::replace(&mut source, claim).instrument(step("load")).await;
            }
        };
        claim.save(|job| job.begin(next)).await?;
    }
    Ok(())
}

/// Ends a staged restore that has failed or was cancelled, and leaves its target as it was.
async fn abort(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    failure: Option<String>,
) -> Result<(), Error> {
    let job = claim.job().await;
    if job.batches > 0 {
        undo::run(env, claim).await?;
    }
    let outcome = if job.is_dry_run { "" } else { UNCHANGED };
    let phase = failure.map_or(Phase::Cancelled, |why| Phase::Failed(why + outcome));
    let finish = |it: &mut Record<Restoring>| {
        (it.job.phase, it.job.keys, it.job.rows, it.error) = (phase, None, 0, None)
    };
    claim.commit(vec![stage::clear(&job)], finish).await?;
    if job.is_dry_run { Ok(()) } else { end(env, &job.restore).await }
}

/// Ends a restore of a prefix that an earlier release began without staging, and removes the keys that it has written.
///
/// Such a job can be in any data directory below format level 12, so this stays for as long as those open.
async fn abort_unstaged(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    is_fenced: bool,
) -> Result<(), Error> {
    let job = claim.job().await;
    let why = "an earlier release began this restore, and this one cannot continue it; repeat the restore";
    let phase = match job.phase {
        Phase::Preparing => Phase::Failed(format!("{why}{UNCHANGED}")),
        _ if !is_fenced => {
            Phase::Failed(format!("{why}; the target may have only part of the keys"))
        }
        Phase::Loading => Phase::Failed(format!("{why}; the target is empty")),
        _ => Phase::Cancelled,
    };

    // The job listed leased keys in rows of its own.
    let leased = KeyRange::of_prefix(&[BACKUP_KEYS, b"leased/"].concat().into());
    let mut clears = vec![Mutation::ClearRange(leased)];

    // The job emptied its target when it left this phase, so every key there is its own unless clients could write too.
    if job.phase != Phase::Preparing && is_fenced {
        clears.push(Mutation::ClearRange(job.restore.range()));
    }

    let finish = |record: &mut Record<Restoring>| {
        record.job.phase = phase;
        record.job.rows = 0;
        record.error = None;
    };
    claim.commit(clears, finish).await?;
    end(env, &job.restore).await
}

/// Returns the mutations that remove an import and all jobs but the continuous backup, with their
/// staged rows. None of them may continue once other keys have replaced the cluster's.
#[must_use]
pub fn abandon_jobs(rows: &Rows) -> Vec<Mutation> {
    let import = KeyRange::of_prefix(&Key::from_static(IMPORT_KEY));
    let mut mutations = vec![Mutation::ClearRange(import)];
    for kind in [JobKind::Create, JobKind::Verify, JobKind::Restore, JobKind::DryRun] {
        mutations.extend(rows.record::<Restoring>(kind).map(|record| stage::clear(&record.job)));
        mutations.push(Mutation::Clear { key: kind.key() });
    }
    mutations
}

/// Refuses a target that has keys, unless they are to be overwritten.
pub(super) async fn check_target(env: &Env, restore: &Restore) -> Result<(), Error> {
    let mut rest =
        restore.target.as_ref().filter(|target| !target.overwrite).map(|_| restore.range());
    while let Some(range) = rest {
        let page =
            env.database.scan(&range, env.database.read_version(WITHIN).await?, 1, WITHIN).await?;
        if !page.rows.is_empty() {
            return Err(occupied());
        }
        rest = page.rest;
    }
    Ok(())
}

fn occupied() -> Error {
    let advice = "the target already has keys; restore --into an empty prefix, or replace them with --overwrite";
    Error::Refused(advice.to_owned())
}

/// Makes gateways refuse the target.
async fn fence(env: &Env, restore: &Restore) -> Result<(), Error> {
    env.change(BackupChange::BeginRestore(Box::new(Fence::Restore(restore.clone())))).await?;
    sleep(SETTLE).await;
    Ok(())
}

/// Makes the restore's keys available. A restored cluster gets its users in the same change, so it is never open to all.
async fn end(env: &Env, restore: &Restore) -> Result<(), Error> {
    let mut original = None;
    if restore.target.is_none() {
        let store = env.open(&restore.location).await?;
        let config = restored_config(&store, restore).await?;
        History::update(env, |history| history.add_origin(&restore.location, &config)).await?;
        original = Some(config);
    }

    let (id, completed) = (restore.id.clone(), env.database.read_version(WITHIN).await?);
    let (users, issuers, roles, authentication, require_credentials, client_trust) = original
        .map(|it| {
            let is_closed = it.parameters.require_credentials != 0;
            (it.users, it.issuers, it.roles, it.authentication, is_closed, it.client_trust)
        })
        .unwrap_or_default();
    let end = BackupChange::EndRestore {
        id,
        completed,
        users,
        issuers,
        require_credentials,
        roles,
        authentication,
        client_trust,
    };
    env.change(end).await
}
