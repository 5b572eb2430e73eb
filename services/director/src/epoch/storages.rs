//! What storages are told in every epoch. One that does not hear it is no reason to end the epoch.
//!
//! One that refuses because it has commits above the recovery version does end it, unless clients may have committed since.

use std::collections::BTreeMap;
use std::future::Future;

use futures::future::join_all;
use plinth_api::commit_proxy::Peer;
use plinth_api::loss::{DiscardedCommits, KNOWN_COMMIT, KnownCommit};
use plinth_api::shortcomings::Shortcoming;
use plinth_api::storage::{self, TagAssignment};
use plinth_types::{Pid, ServiceRef, StoreId, Version};
use tokio::time::{Instant, timeout_at};

use crate::config::{ASSIGN_LIMIT, LOCK_LIMIT, STORAGE_PATIENCE};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Fatal, is_superseded};
use crate::epoch::keeping::keep;
use crate::epoch::plan::Plan;

/// The storages that have taken up the epoch, with their processes.
pub(crate) type Assigned = BTreeMap<StoreId, Pid>;

/// Waits for what storages do, but not for one that takes too long.
pub(crate) async fn patiently(
    work: impl Iterator<Item = impl Future<Output = Result<Option<(StoreId, Pid)>, Fatal>>>,
) -> Result<Assigned, Fatal> {
    let deadline = Instant::now() + STORAGE_PATIENCE;
    let work = work.map(|one| async move { timeout_at(deadline, one).await.unwrap_or(Ok(None)) });
    let done = join_all(work).await.into_iter().collect::<Result<Vec<_>, Fatal>>()?;
    Ok(done.into_iter().flatten().collect())
}

/// Has a storage take up the epoch. Returns `None` if it does not.
///
/// # Errors
/// The epoch is superseded, or another recovery may still keep commits that this one lacks.
pub(crate) async fn assign_storage(
    ctx: &EpochContext,
    plan: &Plan,
    store: StoreId,
    service: &ServiceRef,
    pid: Pid,
    tags: Vec<TagAssignment>,
) -> Result<Option<(StoreId, Pid)>, Fatal> {
    let peer = Peer { service: service.clone(), pid };
    let told = plan.storage_assignment(tags);
    match ctx.call(&peer, storage::ASSIGN, &told, ASSIGN_LIMIT).await {
        Ok(_) => Ok(Some((store, peer.pid))),
        Err(error) if is_superseded(&error) => {
            let by = format_args!("{service} serves a later epoch");
            Err(Fatal::superseded_says(&error, by))
        }
        Err(error) => {
            match DiscardedCommits::of_refusal(&error) {
                Some(commits) => handle_loss(ctx, store, service, commits)?,
                None => tracing::warn!(%service, %error, "a storage does not take up the epoch"),
            }
            Ok(None)
        }
    }
}

/// Ends the recovery if nothing has been built on the loss yet. Otherwise the epoch continues, and status reports the loss.
fn handle_loss(
    ctx: &EpochContext,
    store: StoreId,
    service: &ServiceRef,
    commits: DiscardedCommits,
) -> Result<(), Fatal> {
    let DiscardedCommits { epoch, recovery_version, newest, .. } = commits;
    if ctx.service.runtime().fault("director.ignores_storages") {
        return Ok(());
    }

    if epoch == ctx.epoch && !ctx.live.accepts_commits() {
        ctx.mark("director.storage_refused_recovery");
        let reason = format!(
            "{service} knows that version {newest} is committed, but the locked logs only reach {recovery_version}"
        );
        return Err(Fatal { missing_commit: Some(newest), ..Fatal::new(reason) });
    }

    let loss =
        Shortcoming::LostCommits { service: service.clone(), newest, epoch, recovery_version };
    if ctx.progress.show_loss(store, loss) {
        tracing::error!(%service, %epoch, %recovery_version, %newest, "a recovery has lost commits");
    }
    Ok(())
}

/// Has a locked log store a version that a storage knows to be committed. Returns true if it has.
pub(crate) async fn report_commit(ctx: &EpochContext, log: &Peer, version: Version) -> bool {
    let director = ctx.service.pid().incarnation;
    let request = KnownCommit { epoch: ctx.epoch, director, version };
    let result = ctx.call(log, KNOWN_COMMIT, &request, LOCK_LIMIT).await;
    if let Err(error) = &result {
        tracing::info!(service = %log.service, %error, "cannot report a commit to a log");
    }
    result.is_ok()
}

/// Has a storage keep the configuration. None if it does not: that is no reason to end the epoch.
pub(crate) async fn keep_at_storage(
    ctx: &EpochContext,
    plan: &Plan,
    store: StoreId,
    peer: Peer,
) -> Result<Option<(StoreId, Pid)>, Fatal> {
    match keep(ctx, plan, &peer).await {
        Ok(()) => Ok(Some((store, peer.pid))),
        Err(error) if is_superseded(&error) => {
            let by = format_args!("{} serves a later epoch", peer.service);
            Err(Fatal::superseded_says(&error, by))
        }
        Err(error) => {
            tracing::warn!(service = %peer.service, %error, "a storage does not keep the configuration");
            Ok(None)
        }
    }
}
