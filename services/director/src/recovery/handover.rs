//! The director's part in a planned stop: it ends the epoch, so that the next one begins without the stopping nodes.
//!
//! Everything slow happens first, while the epoch still commits: the replacements are started, and the coordinators change
//! their leader. The recovery is an ordinary one, but it meets no timeout because the stopping nodes still respond.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::handover::has_role;
use plinth_api::{Nothing, coordinator};
use plinth_types::NodeId;
use tokio::time::{Instant, sleep};

use super::recruiting;
use crate::config::{COORDINATOR_LIMIT, MAKE_PAUSE, REGISTRY_PERIOD, RETRY};
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;

/// The delay before anything moves. It includes another read of the registry, which shows whether more nodes are stopping.
const SETTLE: Duration = REGISTRY_PERIOD.saturating_add(Duration::from_millis(50));
/// The longest wait for the coordinators' leader to leave the stopping nodes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Watches for stopping nodes until the epoch ends.
pub(super) fn start(ctx: &EpochContext, current: &CurrentPlan) {
    let (scope, ctx, current) = (ctx.service.scope().clone(), ctx.clone(), current.clone());
    drop(scope.spawn("handover", async move {
        let mut registry = ctx.registry();
        while registry.wait_for(|nodes| nodes.nodes().any(|it| it.stopping)).await.is_ok() {
            sleep(SETTLE).await;
            if let Err(end) = hand_over(&ctx, &current).await {
                return ctx.fail(end);
            }
            sleep(MAKE_PAUSE).await;
        }
    }));
}

/// Prepares the next epoch. The error is the reason to end this one.
async fn hand_over(ctx: &EpochContext, current: &CurrentPlan) -> Result<(), Fatal> {
    let plan = Arc::clone(&current.borrow());
    let vacated = ctx.nodes().vacated(&plan.recorded);

    // This also runs in the epoch after a handover, and then prepares the recovery that follows the node's return.
    if vacated.is_empty() || !recruiting::start_standbys(ctx, &plan, &vacated).await? {
        return Ok(());
    }
    let needed: Vec<&NodeId> =
        vacated.iter().filter(|node| has_role(plan.layout(), node)).collect();
    if needed.is_empty() {
        return Ok(());
    }

    // Meanwhile the node may have restarted, or the rest of the cluster may have begun to stop.
    until_leader_stays(ctx, &vacated).await;
    if ctx.nodes().vacated(&plan.recorded) != vacated {
        return Ok(());
    }

    ctx.mark("director.hands_over");
    let names: Vec<&str> = needed.iter().map(|node| node.as_str()).collect();
    Err(Fatal::planned(format!("planned stop of {}", names.join(", "))).blaming(needed))
}

/// Waits for a leader on another node that has adopted this director, and so is ready to appoint the next.
async fn until_leader_stays(ctx: &EpochContext, vacated: &BTreeSet<NodeId>) {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    while Instant::now() < deadline {
        let status =
            ctx.coordinators.call(coordinator::STATUS, &Nothing {}, ctx.epoch, COORDINATOR_LIMIT);
        if let Ok(coordinator::Status { ready: true, leader: Some(leader), .. }) = status.await
            && !vacated.contains(&leader.node)
        {
            return;
        }
        sleep(RETRY).await;
    }
}
