//! `starting_transaction_system`: everybody takes up the epoch, closed to clients.
//!
//! The sequencer and the resolvers begin at (RV, first version), the resolvers with an empty
//! history, so that older reads are too old; then the proxies, which know them all; then the
//! storages, which drop back to RV where they are past it and pull from the new logs. **Keeps: a
//! component serves one epoch** — the assignment goes to the incarnation that was recruited — and
//! **no storage's state exceeds RV** (invariant 7).
//!
//! A storage that does not answer stops nothing: after [`crate::config::STORAGE_PATIENCE`] the recovery goes on
//! without it, and it is assigned once the layout is recorded. A storage on an avoided node is left for then at once.
//! One that has commits above RV ends the recovery.

use std::sync::Arc;

use futures::future::{try_join, try_join_all};
use plinth_api::{commit_proxy, resolver, sequencer};

use crate::config::ASSIGN_LIMIT;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Plan;
use crate::epoch::registry::{Registry, WorkerStatus};
use crate::epoch::storages::{Assigned, assign_storage, patiently};

/// Has every service take up the epoch. Answers which storages have, and by which registry they were told
/// which sources a newcomer may copy from.
pub(crate) async fn run(
    ctx: &EpochContext,
    plan: &Plan,
) -> Result<(Assigned, Arc<Registry>), Fatal> {
    assert!(
        plan.layout().epoch == ctx.epoch && plan.layout().first_version > plan.versions.recovery,
        "invariant 7: the services join this epoch, above every version that survives"
    );

    let told = plan.sequencer_assignment();
    let sequencer = &plan.recruits.sequencer;
    let sequencer =
        ctx.tell(sequencer, "taking up the epoch", sequencer::ASSIGN, &told, ASSIGN_LIMIT);
    let resolvers = plan.resolver_assignments().into_iter().map(|(peer, told)| async move {
        ctx.tell(&peer, "taking up the epoch", resolver::ASSIGN, &told, ASSIGN_LIMIT).await
    });
    try_join(sequencer, try_join_all(resolvers)).await?;

    // A proxy is assigned once, so it keeps this timeout for the whole epoch.
    let peer_timeout_ms = ctx.timeout_ms(plan.parameters().peer_timeout_ms);
    if peer_timeout_ms > plan.parameters().peer_timeout_ms {
        tracing::warn!(peer_timeout_ms, "the nodes keep timing out: this epoch waits longer");
    }
    let told = commit_proxy::Assignment { peer_timeout_ms, ..plan.proxy_assignment() };
    let proxies = plan.recruits.commit_proxies.iter().map(|proxy| {
        ctx.tell(proxy, "taking up the epoch", commit_proxy::ASSIGN, &told, ASSIGN_LIMIT)
    });
    try_join_all(proxies).await?;

    let nodes = ctx.nodes();
    let avoided = ctx.health.avoided(&nodes);
    let mut storages = plan.storages();
    storages.retain(|_, service| !avoided.contains(&service.node));
    let storages =
        storages.iter().filter_map(|(store, service)| match nodes.find(service, *store) {
            WorkerStatus::Up(pid) => {
                let tags = plan.tags_of(*store, &nodes);
                Some(assign_storage(ctx, plan, *store, service, pid.clone(), tags))
            }
            WorkerStatus::Lost(_) | WorkerStatus::Coming | WorkerStatus::Unknown => None,
        });
    Ok((patiently(storages).await?, nodes))
}
