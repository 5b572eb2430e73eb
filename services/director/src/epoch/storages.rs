//! What storages are told in every epoch. One that does not hear it is no reason to end the epoch.

use std::collections::BTreeMap;
use std::future::Future;

use futures::future::join_all;
use plinth_api::commit_proxy::Peer;
use plinth_api::storage::{self, TagAssignment};
use plinth_types::{Pid, ServiceRef, StoreId};
use tokio::time::{Instant, timeout_at};

use crate::config::{ASSIGN_LIMIT, STORAGE_PATIENCE};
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

/// Has a storage take up the epoch. None if it does not: that is no reason to end the epoch.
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
            tracing::warn!(%service, %error, "a storage does not take up the epoch");
            Ok(None)
        }
    }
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
