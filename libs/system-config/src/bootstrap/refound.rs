//! The bootstrap from storage: founds the coordinators' group again, from the configuration that storages and logs keep.
//!
//! The newest configuration among the responses is easy to find. The work is to prove that no silent or lost disk has a newer
//! one, and that the previous group cannot act any more (invariant 11).

use std::collections::BTreeMap;
use std::sync::Arc;

use plinth_types::{ServiceRef, StoreId};

use super::group::{Group, census, is_majority};
use super::survey::{Found, Survey, floor, is_ambiguous, is_unheard};
use super::{Decision, Inputs, Keeper, Missing, Obstacle, logs};
use crate::{Recorded, Stamp, StorageMember};

/// The newest configuration of all, and the worker that keeps it, if it is a worker's. Equal ones
/// count as the worker's, which survives the group.
pub(super) fn newest(inputs: &Inputs, survey: &Survey) -> Option<(Arc<Recorded>, Option<Keeper>)> {
    let kept = survey.newest.as_ref();
    let survivor = inputs
        .running()
        .filter_map(|(_, report)| report.recorded.as_ref())
        .filter(|recorded| recorded.config.cluster_id == inputs.cluster_id)
        .max_by_key(|recorded| recorded.stamp());

    match (kept, survivor) {
        (Some(Found { recorded, .. }), Some(survivor)) if survivor.stamp() > recorded.stamp() => {
            Some((Arc::clone(survivor), None))
        }
        (Some(Found { recorded, keeper }), _) => Some((Arc::clone(recorded), Some(keeper.clone()))),
        (None, survivor) => survivor.map(|survivor| (Arc::clone(survivor), None)),
    }
}

/// Decides for a coordinator that has no group to go on in and none to join. None if nobody is
/// known to have a configuration.
pub(super) fn decide(inputs: &Inputs, survey: &Survey, group: Option<&Group>) -> Option<Decision> {
    let (recorded, from) = newest(inputs, survey)?;

    // One cluster never records two configurations with the same stamp, so no rule can choose between them.
    let stamp = recorded.stamp();
    if is_ambiguous(inputs, stamp) {
        return Some(Decision::Unready { obstacle: Obstacle::TwoConfigurations { stamp } });
    }

    // The group must also be lost by the members that this configuration names, or there could be two groups. During a change
    // of members, either set may be Raft's.
    let mut memberships = recorded.config.memberships();
    let census = census(inputs, group.map(|group| group.id), &memberships);
    if !census.is_lost() {
        let missing = census.missing();
        if missing.is_empty() {
            return Some(Decision::Unready { obstacle: Obstacle::TwoMemberships { stamp } });
        }
        return Some(Decision::Wait { missing });
    }

    // A majority of the config team proves that the configuration is the newest. Wait for as long as one may still respond.
    let team = recorded.config.layout.config_team();
    let unproven = unproven(inputs, survey, team, stamp);
    if let Some(Decision::Wait { missing }) = unproven {
        return Some(Decision::Wait { missing });
    }

    // If that majority is lost, the logs may prove it instead. If they cannot either, an operator must decide.
    if let Some(unready) = &unproven
        && !logs::show_newest(inputs, &recorded)
    {
        let missing = logs::that_may_show_newest(inputs, &recorded);
        if missing.is_empty() {
            return Some(unready.clone());
        }
        return Some(Decision::Wait { missing });
    }

    // The configuration names the founders. Any other coordinator waits for their group.
    let members = memberships.pop().unwrap_or_default();
    let former = memberships.pop().unwrap_or_default();
    if !members.contains(&inputs.me) {
        return Some(Decision::Wait { missing: vec![Missing::Founding] });
    }

    // The proof is complete. The other workers get some time to respond, because they may raise the floor.
    let silent = silent(inputs, &recorded);
    if inputs.is_patient && !silent.is_empty() {
        return Some(Decision::Wait { missing: silent });
    }

    // The survivors first renounce the lost group. The new one begins far above every epoch and version that anybody has
    // heard of, which supersedes a director that may still be running.
    let renounce: BTreeMap<_, _> =
        inputs.running().map(|(service, report)| (service.clone(), report.group_id)).collect();
    let floor = floor(inputs);
    Some(match unproven {
        None => Decision::Refound { recorded, from, members, former, renounce, floor },
        Some(_) => {
            Decision::RebuildFromManifests { recorded, from, members, former, renounce, floor }
        }
    })
}

/// Returns `None` if the config team proves that no newer configuration was ever in force, and otherwise what to do instead.
///
/// A configuration counts only once a majority of the previous one's team has it. Any majority of this team would therefore
/// include a member that knows of a successor.
fn unproven(
    inputs: &Inputs,
    survey: &Survey,
    team: &[StorageMember<ServiceRef>],
    stamp: Stamp,
) -> Option<Decision> {
    let valid = team.iter().filter(|member| survey.valid.contains(&member.store)).count();
    if is_majority(valid, team.len()) {
        return None;
    }

    // Waiting helps only if the silent members could complete the majority.
    let missing: Vec<Missing> = team
        .iter()
        .filter(|member| is_unheard(inputs, &member.service, member.store))
        .map(|member| {
            Missing::Worker(Keeper { service: member.service.clone(), store: member.store })
        })
        .collect();
    if is_majority(valid + missing.len(), team.len()) {
        return Some(Decision::Wait { missing });
    }

    let obstacle = Obstacle::ConfigTeamLost { stamp, valid, members: team.len() };
    Some(Decision::Unready { obstacle })
}

/// The workers that the configuration names and that may still answer. A log may have been locked by
/// epochs that nobody else has heard of; a group that begins below them begins with epochs that fail.
fn silent(inputs: &Inputs, recorded: &Recorded) -> Vec<Missing> {
    let layout = &recorded.config.layout;
    let logs = layout.logs.iter().map(|log| (&log.service, log.store));
    let members = layout.storage_teams.iter().flat_map(|team| &team.members);
    let storages = members.map(|member| (&member.service, member.store));
    let named: BTreeMap<StoreId, &ServiceRef> =
        logs.chain(storages).map(|(service, store)| (store, service)).collect();

    let mut silent = Vec::new();
    for (store, service) in named {
        if is_unheard(inputs, service, store) {
            silent.push(Missing::Worker(Keeper { service: service.clone(), store }));
        }
    }
    silent
}
