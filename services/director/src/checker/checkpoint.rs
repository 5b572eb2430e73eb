//! Hands the check's state to the next director through the memory of the config team's storages.
//!
//! Losing the state is safe: the pass starts again, and finds any damage again.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::check::{CHECKPOINT, CheckStatus, Checkpoint};
use tokio::time::sleep;

use super::peer;
use crate::config::PROBE_LIMIT;
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;

/// The shortest interval between two exchanges.
const INTERVAL: Duration = Duration::from_millis(250);
/// Attempts to restore the state.
const ATTEMPTS: usize = 4;

pub(super) async fn restore(ctx: &EpochContext, current: &CurrentPlan) -> CheckStatus {
    for _ in 0..ATTEMPTS {
        if let Some(newest) = exchange(ctx, current, &Checkpoint::default()).await {
            return newest.status;
        }
        sleep(INTERVAL).await;
    }
    CheckStatus::default()
}

pub(super) async fn save_changes(ctx: &EpochContext, current: &CurrentPlan) {
    let mut changes = ctx.check.subscribe();
    for sequence in 1.. {
        let status = changes.borrow_and_update().clone().unwrap_or_default();
        exchange(ctx, current, &Checkpoint { epoch: ctx.epoch, sequence, status }).await;
        sleep(INTERVAL).await;
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Offers a checkpoint to the config team, and returns the newest one that any member holds.
async fn exchange(
    ctx: &EpochContext,
    current: &CurrentPlan,
    offered: &Checkpoint,
) -> Option<Checkpoint> {
    let plan = Arc::clone(&current.borrow());
    let calls = plan.layout().config_team().iter().map(|member| async {
        ctx.call(&peer(ctx, &member.service)?, CHECKPOINT, offered, PROBE_LIMIT).await.ok()
    });
    join_all(calls).await.into_iter().flatten().max_by_key(|saved| (saved.epoch, saved.sequence))
}
