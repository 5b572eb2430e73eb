//! Storages that have commits which a recovery has discarded, because it could not ask them.
//!
//! The cluster has continued without those commits, so they cannot be put back. Such a storage joins no epoch, and keeps its
//! data. The plan accepts the loss: it leaves the storage out, and sets a loss floor (invariant 14).

use std::collections::BTreeMap;

use futures::future::join_all;
use plinth_api::coordinator::Loss;
use plinth_api::loss::{DiscardedCommits, LOSS_REPORT};
use plinth_api::{Nothing, Target};
use plinth_system_config::{Recorded, Resumption, StorageMember, StorageTeam};
use plinth_types::{Key, ServiceRef, StoreId};
use tokio::time::Instant;

use super::{Forced, losses, names};
use crate::config::ASK_LIMIT;
use crate::node::Node;
use crate::state::ClusterState;

/// A storage of the recorded layout that refuses to join an epoch.
#[derive(Clone, Debug)]
pub(super) struct Witness {
    pub(super) storage: StorageMember<ServiceRef>,
    pub(super) commits: DiscardedCommits,
}

/// Asks the running storages of the recorded layout.
///
/// # Errors
/// A recovery may still keep the commits of one of them.
pub(super) async fn ask(node: &Node, state: &ClusterState) -> Result<Vec<Witness>, String> {
    let running = node.registry.reports().running_stores(Instant::now());
    let teams = state.recorded.iter().flat_map(|recorded| &recorded.config.layout.storage_teams);
    let named: BTreeMap<StoreId, &ServiceRef> = teams.flat_map(StorageTeam::everybody).collect();

    let mut calls = Vec::new();
    for (store, service) in named {
        let Some(pid) = running.get(&store) else { continue };
        let (peers, target) = (node.env.context.peers(), Target::from(pid));
        let storage = StorageMember { store, service: service.clone() };
        calls.push(async move {
            let report = peers.call(&target, &LOSS_REPORT, &Nothing {}, None, ASK_LIMIT).await;
            Some(Witness { storage, commits: report.ok()?.discarded? })
        });
    }
    let witnesses: Vec<Witness> = join_all(calls).await.into_iter().flatten().collect();

    // Until an epoch is ready, its director exits at a refusal, and the next one looks for the commits again.
    let epoch = state.stamp().unwrap_or_default().epoch;
    let is_final = |commits: &DiscardedCommits| {
        commits.refused_epoch == epoch && (commits.epoch < epoch || state.ready_epoch == epoch)
    };
    if let Some(witness) = witnesses.iter().find(|witness| !is_final(&witness.commits)) {
        return Err(format!(
            "{} has commits that the recovery may still keep; retry shortly",
            witness.storage.service
        ));
    }
    Ok(witnesses)
}

/// Returns the plan that gives up the witnesses' commits. It also does what `base` does, if the config team needs a plan too.
///
/// # Errors
/// A witness has the only copy of a shard.
pub(super) fn give_up(
    state: &ClusterState,
    base: Option<Forced>,
    witnesses: &[Witness],
    now_ms: u64,
) -> Result<Forced, String> {
    let Some(recorded) = &state.recorded else {
        return Err("no layout is recorded yet: the founding continues automatically".to_owned());
    };

    let who = names(witnesses.iter().map(|witness| &witness.storage.service));
    let mut plan = base.unwrap_or_else(|| unchanged(recorded));
    plan.problem = format!("a recovery has discarded acknowledged commits that are on {who}");
    plan.action = format!("give up those commits and the copies on {who}, and {}", plan.action);
    for Witness { storage, commits } in witnesses {
        leave_out(&mut plan.recorded, storage)?;
        plan.risks.push(format!(
            "the commits after version {} and up to at least {} are lost, in any shard: epoch {} began without them; {} (store {}) is left out, so copy its directory first if you need them",
            commits.recovery_version, commits.newest, commits.epoch, storage.service, storage.store
        ));
    }

    // The logs stay, so the commits since that recovery are kept.
    let config = &mut plan.recorded.config;
    let newest = witnesses.iter().map(|witness| witness.commits.newest);
    let newest = newest.max().unwrap_or_default();
    let restore_at = config.backups.continuous.as_ref().map(|_| newest);
    let known = newest.max(config.layout.first_version);
    let resumption = Resumption::after_loss(known, config.versions.epoch_start, now_ms);
    config.layout.first_version = resumption.version();
    config.versions.loss_floor = config.versions.loss_floor.max(resumption.loss_floor());
    plan.risks.extend(losses::consequences(Some(&plan.recorded), resumption));

    plan.risks.push("the commits made since that recovery are kept, and a restore with --overwrite would undo them".to_owned());
    let kept_through = witnesses.iter().map(|witness| witness.commits.recovery_version).min();
    let from = Key::default();
    plan.losses.push(Loss { from, to: None, emptied: false, kept_through, restore_at });
    Ok(plan)
}

/// Returns a plan that only begins a new epoch.
fn unchanged(recorded: &Recorded) -> Forced {
    let expected = recorded.config.config_version;
    let mut next = recorded.clone();
    next.config.config_version = expected.next();
    Forced {
        expected,
        recorded: next,
        problem: String::new(),
        action: "begin a new epoch".to_owned(),
        risks: Vec::new(),
        losses: Vec::new(),
    }
}

/// Removes a storage from every team.
fn leave_out(recorded: &mut Recorded, storage: &StorageMember<ServiceRef>) -> Result<(), String> {
    for team in &mut recorded.config.layout.storage_teams {
        team.joining.retain(|newcomer| newcomer.store != storage.store);
        team.drop_member(storage.store);
        if team.members.is_empty() {
            return Err(format!(
                "{} has commits that a recovery has discarded, and no other copy of tag {} is left; move its directory away, and then give the shard up with `plinth shards abandon`",
                storage.service, team.tag
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use plinth_types::{Epoch, Tag, Version};

    use super::*;
    use crate::manual_recovery::tests::{member, stalled};

    fn witness(store: u128) -> Witness {
        let commits = DiscardedCommits {
            epoch: Epoch(4),
            recovery_version: Version(900),
            newest: Version(950),
            refused_epoch: Epoch(5),
        };
        Witness { storage: member(store), commits }
    }

    #[test]
    fn a_witness_leaves_every_team_unless_it_has_the_last_copy() {
        let plan = give_up(&stalled(), None, &[witness(3)], 0).unwrap();
        let layout = &plan.recorded.config.layout;
        for tag in [Tag::SYSTEM, Tag(1)] {
            assert_eq!(layout.team(tag), [member(1), member(2)]);
        }
        assert_eq!(layout.first_version, Version(950).next_era());
        assert_eq!(plan.losses[0].kept_through, Some(Version(900)));

        let refusal = give_up(&stalled(), None, &[1, 2, 3].map(witness), 0).unwrap_err();
        assert!(refusal.contains("no other copy"), "{refusal}");
    }
}
