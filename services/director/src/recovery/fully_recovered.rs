//! `fully_recovered`: the old generation is no longer needed.
//!
//! The phase lasts until every storage of the layout has everything up to RV on disk and has gone
//! past it, so that nothing of an earlier epoch is needed from the logs any more. It holds nobody
//! up: commits are accepted meanwhile. **Keeps: log data is dropped only when it is durable in every
//! recorded member** (invariant 9), which the logs see to themselves; this phase tells of it.

use std::collections::BTreeSet;
use std::sync::Arc;

use plinth_api::Nothing;
use plinth_api::commit_proxy::Peer;
use plinth_api::diagnosis::Blocker;
use plinth_api::storage::{STATUS, Status};
use plinth_telemetry::untraced;
use plinth_types::{Epoch, ServiceRef, StoreId, Tag, Version};
use tokio::time::sleep;

use crate::config::{ASSIGN_LIMIT, REGISTRY_PERIOD};
use crate::config_commit::CurrentPlan;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Plan;
use crate::epoch::registry::WorkerStatus;

pub(crate) async fn run(ctx: &EpochContext, current: &CurrentPlan) -> Result<(), Fatal> {
    assert!(ctx.live.accepts_commits(), "no commit waits for the storages to catch up");

    let mut done = BTreeSet::new();
    loop {
        // The teams may change meanwhile: a member that never returns is replaced.
        let plan = Arc::clone(&current.borrow());
        let left = plan.members().into_iter().find(|(store, _)| !done.contains(store));
        let Some((store, service)) = left else { return Ok(()) };
        if untraced(has_caught_up(ctx, &plan, store, &service)).await {
            done.insert(store);
        } else {
            let reason = format!("{service} has not caught up past the recovery version");
            ctx.blocked(Blocker::new(reason).blaming([&service.node]));
            sleep(REGISTRY_PERIOD).await;
        }
    }
}

async fn has_caught_up(
    ctx: &EpochContext,
    plan: &Plan,
    store: StoreId,
    service: &ServiceRef,
) -> bool {
    let nodes = ctx.nodes();
    let WorkerStatus::Up(pid) = nodes.find(service, store) else { return false };
    let peer = Peer { service: service.clone(), pid: pid.clone() };
    let status = ctx.call(&peer, STATUS, &Nothing {}, ASSIGN_LIMIT).await;
    let held = plan.tags_held_by(store);
    status.is_ok_and(|status| is_past(&status, &held, ctx.epoch, plan.versions.recovery))
}

/// Whether a storage has everything up to the recovery version, and more, of the tags that it holds.
fn is_past(status: &Status, held: &BTreeSet<Tag>, epoch: Epoch, recovery: Version) -> bool {
    let mut tags = status.tags.iter().filter(|tag| held.contains(&tag.tag));
    status.epoch == epoch && tags.all(|tag| tag.durable >= recovery && tag.version > recovery)
}

#[cfg(test)]
mod tests {
    use super::*;
    use plinth_api::storage::TagStatus;

    #[test]
    fn a_storage_is_past_when_all_tags_that_it_holds_are() {
        let tag = |tag, version, durable| TagStatus {
            history: Version::ZERO,
            is_copying_history: false,
            is_idle: false,
            flushed: Version::ZERO,
            tag: Tag(tag),
            version: Version(version),
            durable: Version(durable),
            durable_epoch: Epoch(3),
            oldest: Version(0),
            known_committed: Version(0),
            copying: None,
        };
        for (epoch, tags, past) in [
            (3, vec![tag(0, 700, 600), tag(1, 700, 500)], true),
            (3, vec![tag(0, 700, 600), tag(1, 700, 499)], false),
            (3, vec![tag(0, 500, 500)], false),
            (2, vec![tag(0, 700, 600)], false),
            // It has left that tag's team.
            (3, vec![tag(0, 700, 600), tag(2, 400, 400)], true),
        ] {
            let (store, epoch) = (StoreId(1), Epoch(epoch));
            let status = Status {
                store,
                epoch,
                tags,
                queue_bytes: 0,
                lacks: BTreeSet::new(),
                config_version: None,
                released: BTreeSet::new(),
                is_full: false,
                format_level: None,
                epoch_start: None,
                held_version: None,
            };
            let held = BTreeSet::from([Tag(0), Tag(1)]);
            assert_eq!(is_past(&status, &held, Epoch(3), Version(500)), past, "{status:?}");
        }
    }
}
