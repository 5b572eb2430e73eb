//! `recording_layout`: from here on this is the epoch whose layout counts.
//!
//! A compare-and-set at the coordinators, accepted only if this epoch and this process are the
//! latest appointment; refused means superseded, and the director exits. Then every log and storage
//! gets the whole configuration. **Keeps: the layout is recorded before any client commits**
//! (invariant 6), **a director that could not record its layout does not go on**, and **a log that
//! has synced an entry of the epoch keeps its configuration**.
//!
//! The phase does not wait for a slow disk to sync that copy. A log syncs it with the system
//! transaction, and a storage while the logs do so.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::commit_proxy::Peer;
use plinth_api::coordinator::CoordinatedState;
use plinth_api::events::ClusterEvent;
use plinth_system_config::Directory;
use plinth_types::StoreId;
use tokio::time::{Instant, timeout_at};

use crate::config::ASSIGN_LIMIT;
use crate::config_commit::record::record;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::keeping::keep_before_next_entry;
use crate::epoch::plan::Plan;
use crate::epoch::storages::{Assigned, keep_at_storage};

/// How long the phase waits for the storages. A full disk refuses in this time, and its storage then does not count as up.
const REFUSAL_WAIT: Duration = Duration::from_millis(30);

/// The storages that are still syncing the epoch's first configuration. Each yields true once it keeps it.
pub(crate) type Keeping =
    FuturesUnordered<BoxFuture<'static, (StoreId, Peer, Result<bool, Fatal>)>>;

/// Records the layout, has it kept, and makes it public. Returns the storages that have taken up
/// the epoch and have not refused its configuration, and those of them that have yet to respond.
pub(crate) async fn run(
    ctx: &EpochContext,
    plan: &Plan,
    coordinated: &CoordinatedState,
    mut assigned: Assigned,
    events: &[ClusterEvent],
) -> Result<(Assigned, Keeping), Fatal> {
    let expected = coordinated.recorded.as_ref().map(|recorded| recorded.config.config_version);
    assert!(
        expected < Some(plan.recorded.config.config_version),
        "invariant 11: a configuration replaces only an older one"
    );

    record(ctx, &plan.recorded, expected, events).await?;
    tracing::info!(stamp = %plan.recorded.stamp(), "layout recorded: {}", super::summary(plan.layout()));

    let logs = plan.recruits.logs.iter().map(|log| keep_at_log(ctx, plan, &log.peer));
    try_join_all(logs).await?;

    let mut keeping = keep_at_storages(ctx, plan, &assigned);
    let deadline = Instant::now() + REFUSAL_WAIT;
    while let Ok(Some((store, _, is_kept))) = timeout_at(deadline, keeping.next()).await {
        if !is_kept? {
            assigned.remove(&store);
        }
    }

    ctx.live.publish(&plan.recorded, &directory(ctx, plan, &assigned));
    Ok((assigned, keeping))
}

async fn keep_at_log(ctx: &EpochContext, plan: &Plan, log: &Peer) -> Result<(), Fatal> {
    const DOING: &str = "keeping the configuration";
    EpochContext::insist(log, DOING, ASSIGN_LIMIT, || keep_before_next_entry(ctx, plan, log)).await
}

fn keep_at_storages(ctx: &EpochContext, plan: &Plan, assigned: &Assigned) -> Keeping {
    let plan = Arc::new(plan.clone());
    let keeping = Keeping::new();
    for (store, service) in plan.storages() {
        let Some(pid) = assigned.get(&store) else { continue };
        let peer = Peer { service, pid: pid.clone() };
        let (ctx, plan) = (ctx.clone(), Arc::clone(&plan));
        let keep = async move {
            let kept = keep_at_storage(&ctx, &plan, store, peer.clone()).await;
            (store, peer, kept.map(|storage| storage.is_some()))
        };
        keeping.push(keep.boxed());
    }
    keeping
}

fn directory(ctx: &EpochContext, plan: &Plan, storages: &Assigned) -> Directory {
    let me = (ctx.service.service().clone(), ctx.service.pid().clone());
    let components = plan.components().map(|peer| (peer.service.clone(), peer.pid.clone()));
    let named = plan.storages();
    let storages =
        storages.iter().filter_map(|(store, pid)| Some((named.get(store)?.clone(), pid.clone())));
    std::iter::once(me).chain(components).chain(storages).collect()
}
