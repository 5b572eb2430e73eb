//! What an operator may do where nothing can be decided: found the coordinators' group again from
//! what there is, knowing what may be lost by it.

use std::collections::BTreeSet;
use std::sync::Arc;

use plinth_types::{GroupId, ServiceRef, StoreId, Tag};

use super::group::{Group, is_majority};
use super::refound::newest;
use super::survey::{
    Survey, configurations, floor, is_ambiguous, newest_epoch_start, newest_version,
};
use super::{
    BootstrapSource, Decision, Doubt, Floor, ForemanReport, Inputs, Keeper, Known, Missing, decide,
    logs, manifests,
};
use crate::{Recorded, Resumption};

/// What an operator may have done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryOption {
    /// The configuration to go on from; none to begin anew.
    pub recorded: Option<Arc<Recorded>>,
    /// The worker that keeps it; none if no single one does.
    pub from: Option<Keeper>,
    /// Where it is from.
    pub source: BootstrapSource,
    /// The coordinators of the new group: those that have answered.
    pub members: BTreeSet<ServiceRef>,
    /// Those of before a change of the membership that have answered, and will be no members. They must
    /// promise as well.
    pub former: BTreeSet<ServiceRef>,
    /// Groups that are given up.
    pub renounce: BTreeSet<GroupId>,
    /// Where the group's epochs and versions start.
    pub floor: Floor,
    /// Set if acknowledged commits may be lost. `floor` then has its version.
    pub resumption: Option<Resumption>,
    /// What may be lost; an empty list says that nothing is.
    pub doubts: Vec<Doubt>,
}

/// Why an operator has nothing to decide.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoOption {
    /// A majority of the coordinators is there. If it elects no leader, see [`abandonment`](super::abandonment).
    #[error("a majority of the coordinators' group {0} is running")]
    Alive(GroupId),
    /// The coordinators decide by themselves.
    #[error("the coordinators are about to recover by themselves")]
    Decided,
    /// There is no configuration, and none can be made.
    #[error("no configuration can be read anywhere, and none can be made: {0}")]
    NothingLeft(String),
    /// No coordinator could be a member.
    #[error("no coordinator of the configuration or of the cluster file has answered")]
    NoCoordinator,
}

/// What the operator may have done. Only the newest configuration is ever offered: an older one would
/// undo what was acknowledged. `now_ms` is the time in milliseconds since 1970.
///
/// # Errors
/// There is nothing to decide, or nothing that could be done.
pub fn recovery_option(inputs: &Inputs, now_ms: u64) -> Result<RecoveryOption, NoOption> {
    if let Ok(Some(group)) = Group::leading(inputs)
        && group.census(inputs).is_alive()
        && !group.needs_silent_voter(inputs)
    {
        return Err(NoOption::Alive(group.id));
    }
    match decide(inputs).decision {
        Decision::Refound { .. }
        | Decision::RebuildFromManifests { .. }
        | Decision::ColdStart { .. } => return Err(NoOption::Decided),
        // These take a majority, which is not there.
        Decision::GoOn { .. }
        | Decision::GoOnFounding { .. }
        | Decision::AdoptHigher { .. }
        | Decision::Rejoin { .. }
        | Decision::Wait { .. }
        | Decision::Unready { .. } => {}
    }
    let survey = Survey::of(inputs);
    let renounce: BTreeSet<GroupId> = inputs.running().map(|(_, report)| report.group_id).collect();
    let mut doubts: Vec<Doubt> = renounce.iter().copied().map(Doubt::GivenUp).collect();
    doubts.extend(survey.missing.iter().cloned().map(Doubt::Unheard));
    let newest = newest(inputs, &survey);
    let Answered { members, former, silent } =
        Answered::of(inputs, newest.as_ref().map(|(recorded, _)| &**recorded));
    if members.is_empty() {
        return Err(NoOption::NoCoordinator);
    }
    doubts.extend(silent.into_iter().map(Doubt::LeftOut));
    // Only a configuration that is proven to be the newest names logs that have every commit.
    let mut may_lose_commits = true;
    let (recorded, from, source) = if let Some((recorded, from)) = newest {
        let unproven = unproven(inputs, &survey.valid, &recorded);
        may_lose_commits = !unproven.is_empty();
        doubts.extend(unproven);
        (Some(recorded), from, BootstrapSource::Storage)
    } else if inputs.manifests().next().is_none() && inputs.workers.is_empty() {
        check_empty(inputs, &doubts)?;
        doubts.extend(uncounted(inputs));
        doubts.push(Doubt::BeginsAnew);
        (None, None, BootstrapSource::Default)
    } else {
        let rebuilt = manifests::rebuild(inputs, &members).map_err(NoOption::NothingLeft)?;
        doubts.extend(undescribed(inputs, &survey));
        doubts.extend(rebuilt.1);
        doubts.extend(uncounted(inputs));
        (Some(Arc::new(rebuilt.0)), None, BootstrapSource::Manifests)
    };

    // Without a configuration to continue from, versions resume in the next era.
    let start = newest_epoch_start(inputs).filter(|_| recorded.is_some());
    let resumption =
        may_lose_commits.then(|| Resumption::after_loss(newest_version(inputs), start, now_ms));
    let mut floor = floor(inputs);
    floor.version = resumption.map_or(floor.version, Resumption::version);

    Ok(RecoveryOption {
        recorded,
        from,
        source,
        members,
        former,
        renounce,
        floor,
        resumption,
        doubts,
    })
}

/// Names the workers that a rebuilt layout omits although they are not among the silent ones. A worker is asked for its
/// configuration and for its data separately, so a slow one can respond to only one of the requests.
fn undescribed(inputs: &Inputs, survey: &Survey) -> Vec<Doubt> {
    let omitted = inputs.own_manifests().filter(|manifest| manifest.held.is_none());
    omitted
        .map(|manifest| Keeper { service: manifest.service.clone(), store: manifest.store })
        .filter(|keeper| !survey.missing.contains(&Missing::Worker(keeper.clone())))
        .map(Doubt::Undescribed)
        .collect()
}

/// Without a configuration, only the cluster file names nodes to ask, and it is as old as the cluster.
fn uncounted(inputs: &Inputs) -> Option<Doubt> {
    let is_ours = |report: &ForemanReport| report.cluster_id == Some(inputs.cluster_id);
    let (node, _) = inputs.foremen.iter().find(|(_, report)| is_ours(report))?;
    Some(Doubt::Uncounted(node.clone()))
}

/// Whether nothing is left indeed, where nobody has said that there is anything.
fn check_empty(inputs: &Inputs, doubts: &[Doubt]) -> Result<(), NoOption> {
    // No answer never counts as "has nothing", even on an operator's order.
    let silent = doubts.iter().find(|doubt| !matches!(doubt, Doubt::GivenUp(_)));
    if let Some(silent) = silent {
        return Err(NoOption::NothingLeft(silent.to_string()));
    }
    let is_foreign = |report: &ForemanReport| {
        report.cluster_id.is_some_and(|theirs| theirs != inputs.cluster_id)
    };
    if inputs.foremen.values().any(is_foreign) {
        return Err(NoOption::NothingLeft("a node belongs to another cluster".to_owned()));
    }
    Ok(())
}

/// The coordinators that a founding concerns.
struct Answered {
    /// They have answered, and will be members.
    members: BTreeSet<ServiceRef>,
    /// They have answered, and were members before a change.
    former: BTreeSet<ServiceRef>,
    /// They have not.
    silent: BTreeSet<ServiceRef>,
}

impl Answered {
    fn of(inputs: &Inputs, newest: Option<&Recorded>) -> Answered {
        let mut memberships = match newest {
            Some(recorded) => recorded.config.memberships(),
            None => vec![inputs.cluster_file.clone()],
        };
        let has_answered = |member: &ServiceRef| *inputs.coordinator(member) != Known::Unknown;
        let next = memberships.pop().unwrap_or_default();
        let (members, mut silent): (BTreeSet<_>, BTreeSet<_>) =
            next.into_iter().partition(has_answered);
        let before = memberships.pop().unwrap_or_default();
        let before =
            before.into_iter().filter(|one| !members.contains(one) && !silent.contains(one));
        let (former, more): (BTreeSet<_>, BTreeSet<_>) = before.partition(has_answered);
        silent.extend(more);
        Answered { members, former, silent }
    }
}

/// What keeps the newest known configuration from being known to be the newest.
fn unproven(inputs: &Inputs, valid: &BTreeSet<StoreId>, recorded: &Recorded) -> Vec<Doubt> {
    let mut doubts = Vec::new();
    let layout = &recorded.config.layout;
    let stamp = recorded.stamp();
    if is_ambiguous(inputs, stamp) {
        doubts.push(Doubt::Ambiguous(stamp));
    }
    debug_assert!(configurations(inputs).all(|other| other.stamp() <= stamp));
    let team = layout.config_team();
    let valid = team.iter().filter(|member| valid.contains(&member.store)).count();
    if !is_majority(valid, team.len()) && !logs::show_newest(inputs, recorded) {
        doubts.push(Doubt::TeamLost { valid, members: team.len() });
        let unproven =
            layout.logs_of(Tag::SYSTEM).filter(|log| !logs::vouches(inputs, log.store, recorded));
        doubts.extend(unproven.map(|log| {
            Doubt::LogUnproven(Keeper { service: log.service.clone(), store: log.store })
        }));
        doubts.extend(logs::later(inputs, recorded).map(|(manifest, epoch)| Doubt::LaterEpoch {
            service: manifest.service.clone(),
            epoch,
        }));
    }
    doubts
}
