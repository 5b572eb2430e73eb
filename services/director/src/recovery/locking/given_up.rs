//! A layout without logs: an operator has given them up (`plinth recover`), because too few undamaged
//! logs of some tag are left. What the storages have on disk is then all that there is.
//!
//! The layout names the storages that go on, and they have the same: a storage that is behind was left out,
//! and is given a copy. The recovery rewrites the system shard, both its configuration and its events, so
//! there it does not matter how far each of them is. Logs that still run are locked all the same, so that
//! nobody commits in an earlier epoch any more.

use std::collections::BTreeMap;

use futures::future::join_all;
use plinth_api::diagnosis::Blocker;
use plinth_api::log::{LOCK, LockRequest, TagExtent};
use plinth_api::storage::{self, TagStatus};
use plinth_api::{Nothing, Target};
use plinth_system_config::Recorded;
use plinth_types::{ServiceKind, StoreId, Tag, Version};
use tokio::time::sleep;

use super::Locked;
use crate::config::{LOCK_LIMIT, PROBE_LIMIT, RETRY};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Fatal, is_superseded};
use crate::epoch::registry::WorkerStatus;

/// What is left without logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remains {
    /// RV: nobody has heard of a later version.
    pub(crate) end: Version,
    /// Up to where the storages have each tag.
    pub(crate) tags: Vec<TagExtent>,
}

/// Finds out what the storages have, and waits for as long as some tag is nowhere.
pub(super) async fn run(ctx: &EpochContext, recorded: Recorded) -> Result<Locked, Fatal> {
    lock_running_logs(ctx).await?;
    loop {
        match remains(&recorded, &ask(ctx, &recorded).await) {
            Ok(remains) => {
                ctx.unblocked();
                tracing::warn!(?remains, "the earlier logs are given up");
                let (logs, damaged) = (Vec::new(), Vec::new());
                let given_up = Some(remains);
                return Ok(Locked { recorded: Some(recorded), logs, damaged, given_up });
            }
            Err(lacking) => ctx.blocked(lacking),
        }
        sleep(RETRY).await;
    }
}

async fn lock_running_logs(ctx: &EpochContext) -> Result<(), Fatal> {
    let request = LockRequest { epoch: ctx.epoch, director: ctx.service.pid().incarnation };
    let nodes = ctx.nodes();
    let workers = nodes.nodes().flat_map(|node| &node.workers);
    let logs = workers.filter(|worker| worker.name.kind == ServiceKind::Log);
    let (peers, request) = (ctx.service.peers(), &request);
    let locks = logs.filter_map(|log| log.pid.as_ref()).map(|pid| async move {
        let target = Target::from(pid);
        peers.call(&target, &LOCK, request, Some(ctx.epoch), LOCK_LIMIT).await
    });
    match join_all(locks).await.into_iter().filter_map(Result::err).find(is_superseded) {
        Some(error) => Err(Fatal::superseded_says(&error, "a log is locked by a later epoch")),
        None => Ok(()),
    }
}

/// What the layout's storages say of their tags.
async fn ask(ctx: &EpochContext, recorded: &Recorded) -> BTreeMap<StoreId, Vec<TagStatus>> {
    let nodes = ctx.nodes();
    let members = recorded.config.layout.storage_teams.iter().flat_map(|team| &team.members);
    let members: BTreeMap<_, _> =
        members.map(|member| (member.store, member.service.clone())).collect();
    let nodes = &nodes;
    let asked = members.iter().map(|(store, service)| async move {
        let WorkerStatus::Up(pid) = nodes.find(service, *store) else { return None };
        let (peers, target) = (ctx.service.peers(), Target::from(pid));
        let epoch = Some(ctx.epoch);
        let told = peers.call(&target, &storage::STATUS, &Nothing {}, epoch, PROBE_LIMIT).await;
        let status = told.ok().filter(|status| status.store == *store)?;
        Some((*store, status.tags))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

fn remains(
    recorded: &Recorded,
    storages: &BTreeMap<StoreId, Vec<TagStatus>>,
) -> Result<Remains, Blocker> {
    let mut end = recorded.config.layout.recovery_version;
    let mut tags = Vec::new();
    for team in &recorded.config.layout.storage_teams {
        let tag = team.tag;
        let mut ends = Vec::new();
        for member in &team.members {
            let awaiting = |reason: String| Blocker::new(reason).blaming([&member.service.node]);
            let told = storages.get(&member.store).into_iter().flatten();
            let Some(status) = told.into_iter().find(|status| status.tag == tag) else {
                // A child that has not begun starts from its parents, which are teams of their own.
                if recorded.config.sharding.unfinished_parents(tag).next().is_some() {
                    continue;
                }
                let reason = format!(
                    "{} has not reported its data for tag {tag}; if it never returns, run `plinth recover` again",
                    member.service
                );
                return Err(awaiting(reason).suggesting_recovery());
            };
            if status.durable < status.version.min(status.known_committed) {
                return Err(awaiting(format!("{} is still flushing tag {tag}", member.service)));
            }
            end = end.max(status.version).max(status.known_committed);
            ends.push(status.durable);
        }
        let popped =
            if tag == Tag::SYSTEM { ends.into_iter().min() } else { ends.into_iter().max() };
        tags.push(TagExtent { tag, popped: popped.unwrap_or_default(), bytes: 0 });
    }
    Ok(Remains { end, tags })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::recorded;
    use plinth_types::Epoch;

    fn has(tag: Tag, version: u64, known: u64, durable: u64) -> TagStatus {
        TagStatus {
            history: Version::ZERO,
            is_copying_history: false,
            is_idle: false,
            flushed: Version::ZERO,
            tag,
            version: Version(version),
            durable: Version(durable),
            durable_epoch: Epoch(3),
            oldest: Version(durable),
            known_committed: Version(known),
            copying: None,
        }
    }

    #[test]
    fn each_tag_begins_where_its_storages_end() {
        let mut recorded = recorded();
        recorded.config.layout.logs.clear();
        recorded.config.layout.storage_teams[1].members.truncate(2);
        let user = Tag(1);
        let mut storages = BTreeMap::from([
            (StoreId(11), vec![has(Tag::SYSTEM, 700, 690, 690), has(user, 700, 720, 700)]),
            (StoreId(12), vec![has(Tag::SYSTEM, 650, 650, 650), has(user, 700, 700, 700)]),
        ]);
        assert!(
            remains(&recorded, &storages)
                .unwrap_err()
                .description
                .contains("storage-1@node-3 has not reported")
        );
        // It is no member of the other team.
        storages
            .insert(StoreId(13), vec![has(Tag::SYSTEM, 600, 600, 600), has(user, 600, 600, 600)]);
        let found = remains(&recorded, &storages).unwrap();
        let tags: Vec<_> = found.tags.iter().map(|tag| (tag.tag, tag.popped.0)).collect();
        assert_eq!((found.end.0, tags), (720, vec![(Tag::SYSTEM, 600), (user, 700)]));

        storages
            .insert(StoreId(12), vec![has(Tag::SYSTEM, 650, 650, 650), has(user, 700, 700, 650)]);
        assert!(
            remains(&recorded, &storages).unwrap_err().description.contains("is still flushing")
        );
    }
}
