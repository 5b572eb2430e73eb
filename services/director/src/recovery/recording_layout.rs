//! `recording_layout`: from here on this is the epoch whose layout counts.
//!
//! A compare-and-set at the coordinators, accepted only if this epoch and this process are the
//! latest appointment; refused means superseded, and the director exits. Then every log and storage
//! durably keeps the whole configuration, before the first push. **Keeps: the layout is recorded
//! before any client commits** (invariant 6), and **a director that could not record its layout does
//! not go on**.

use plinth_api::commit_proxy::Peer;
use plinth_api::coordinator::CoordinatedState;
use plinth_api::events::ClusterEvent;
use plinth_system_config::Directory;

use crate::config_commit::record::{keep_at_logs, record};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Plan;
use crate::epoch::storages::{Assigned, keep_at_storage, patiently};

/// Records the layout, has it kept, and makes it public. Returns the storages that have taken up
/// the epoch *and* keep its configuration.
pub(crate) async fn run(
    ctx: &EpochContext,
    plan: &Plan,
    coordinated: &CoordinatedState,
    assigned: Assigned,
    events: &[ClusterEvent],
) -> Result<Assigned, Fatal> {
    let expected = coordinated.recorded.as_ref().map(|recorded| recorded.config.config_version);
    assert!(
        expected < Some(plan.recorded.config.config_version),
        "invariant 11: a configuration replaces only an older one"
    );

    record(ctx, &plan.recorded, expected, events).await?;
    tracing::info!(stamp = %plan.recorded.stamp(), "layout recorded: {}", super::summary(plan.layout()));
    let assigned = keep(ctx, plan, assigned).await?;
    ctx.live.publish(&plan.recorded, &directory(ctx, plan, &assigned));
    Ok(assigned)
}

async fn keep(ctx: &EpochContext, plan: &Plan, assigned: Assigned) -> Result<Assigned, Fatal> {
    keep_at_logs(ctx, plan).await?;
    let storages = plan.storages();
    let kept = assigned.into_iter().filter_map(|(store, pid)| {
        let peer = Peer { service: storages.get(&store)?.clone(), pid };
        Some(keep_at_storage(ctx, plan, store, peer))
    });
    patiently(kept).await
}

fn directory(ctx: &EpochContext, plan: &Plan, storages: &Assigned) -> Directory {
    let me = (ctx.service.service().clone(), ctx.service.pid().clone());
    let components = plan.components().map(|peer| (peer.service.clone(), peer.pid.clone()));
    let named = plan.storages();
    let storages =
        storages.iter().filter_map(|(store, pid)| Some((named.get(store)?.clone(), pid.clone())));
    std::iter::once(me).chain(components).chain(storages).collect()
}
