//! Keeps the right number of usable copies in each team: replaces lost members, adds missing ones, and removes those that
//! are too far behind or too many.

use std::cmp::Reverse;

use plinth_types::{StoreId, Tag};

use super::change::Change;
use super::placement::{Need, is_apart_from_config, on_same_node, zones_of};
use super::view::{Member, Team, View};

const TOO_FEW: &str = "there are too few copies";

/// Returns the copy that a team lacks, because a member is lost or the team is too small.
pub(super) fn missing_copy<'t>(view: &View<'_>, team: &'t Team) -> Option<Need<'t>> {
    let mut replacements = Vec::new();
    for member in &team.members {
        if let Some(reason) = view.loss_reason(member.store) {
            let why = format!("{} {reason}", member.service);
            replacements.push(Need { team, replaces: Some(member), is_for_spread: false, why });
        }
    }

    // One member may have to wait for its node, while another can be rebuilt on its own.
    let best = replacements
        .into_iter()
        .min_by_key(|need| (need.candidates(view).is_empty(), need.lacks_space(view)));
    if best.is_some() {
        return best;
    }

    let is_short = team.members.len() < view.copies(team.tag);
    is_short.then(|| Need { team, replaces: None, is_for_spread: false, why: TOO_FEW.to_owned() })
}

/// Returns the missing copies of the teams without a newcomer, the most urgent first.
pub(super) fn missing_copies<'v>(view: &'v View<'_>) -> Vec<Need<'v>> {
    let idle = view.teams().filter(|team| team.joining.is_empty());
    let mut missing: Vec<Need<'v>> = idle.filter_map(|team| missing_copy(view, team)).collect();

    // Every shard's leases and idempotency keys depend on the service shard, so it comes first among equals.
    let service_shard = view.recorded.shards.service_shard();
    missing
        .sort_by_key(|need| (view.here(need.team).count(), Some(need.team.tag) != service_shard));
    missing
}

/// Returns true if a missing copy could be made, were no voluntary move in its way.
pub(super) fn is_pending(view: &View<'_>) -> bool {
    let is_open = |team: &&Team| team.joining.iter().all(|it| view.move_of(team.tag, it).is_some());
    let mut needs = view.teams().filter(is_open).filter_map(|team| missing_copy(view, team));
    needs.any(|need| need.destination(view).is_some())
}

/// Drops the first member that must take a new copy, provided that each of its teams has another good one.
///
/// The member keeps its seat in the config team if it can, because the logs keep little for that. A team of two would need
/// both members, so the cluster could not continue if this node returned as another one failed.
pub(super) fn drop_lagging(view: &View<'_>) -> Option<Change> {
    view.members().into_iter().find_map(|(store, service)| {
        let what = reason_to_drop(view, store)?;
        let has_another = |team: &Team| {
            let mut others = team.members.iter().filter(|member| member.store != store);
            others.any(|other| view.is_good_copy(other.store, team.tag))
        };
        if !view.teams_of(store).all(has_another) {
            return None;
        }

        let keeps_config = !view.lacks_data(store)
            && view.teams_of(store).any(|team| team.tag == Tag::SYSTEM)
            && view.teams_of(store).any(|team| team.tag != Tag::SYSTEM);
        let why = format!("it {what}, and must take a copy again");
        Change::Drop { store, service, why, keeps_config }.if_provable(view)
    })
}

fn reason_to_drop(view: &View<'_>, store: StoreId) -> Option<String> {
    if view.lacks_data(store) {
        return Some("has lost data that the logs no longer have".to_owned());
    }
    if view.is_lagging(store) {
        return Some(format!("is {} bytes of log behind", view.backlog(store)));
    }

    // A foreman keeps a damaged directory while the layout names it, and the new copy may not fit beside that.
    let lacks_space = |team: &Team| {
        team.joining.is_empty() && missing_copy(view, team).is_some_and(|it| it.lacks_space(view))
    };
    if view.is_wiped(store) && view.teams_of(store).any(lacks_space) {
        return Some("has lost its directory".to_owned());
    }
    None
}

/// Returns the members whose node has another good copy. They survive no failure of a node that the other does not.
pub(super) fn duplicates<'t>(
    view: &'t View<'_>,
    team: &'t Team,
) -> impl Iterator<Item = &'t Member> {
    team.members.iter().filter(|member| {
        on_same_node(team, member).any(|other| view.is_good_copy(other.store, team.tag))
    })
}

/// Removes a duplicate from a team, which frees its space at once.
///
/// A duplicate in the config team stays until it can move to another node: it is small, and the team would lose a vote.
pub(super) fn remove_duplicate(view: &View<'_>) -> Option<Change> {
    let idle = view.teams().filter(|team| team.joining.is_empty());
    idle.filter(|team| team.tag != Tag::SYSTEM).find_map(|team| {
        // The storage with fewer tags leaves, so that it is empty in the end.
        let rank =
            |member: &&Member| (Reverse(view.teams_of(member.store).count()), member.service.name);
        let Member { store, service } = duplicates(view, team).max_by_key(rank)?.clone();
        Change::Leave { store, service, tag: team.tag }.if_provable(view)
    })
}

/// Removes one member from a team that has too many. If one team cannot spare a member, another may.
pub(super) fn remove_surplus(view: &View<'_>) -> Option<Change> {
    let is_large = |team: &&Team| team.members.len() > view.copies(team.tag);
    view.teams().filter(is_large).filter(|team| team.joining.is_empty()).find_map(|team| {
        let Member { store, service } = least_useful(view, team)?.clone();
        Change::Leave { store, service, tag: team.tag }.if_provable(view)
    })
}

/// Returns the least useful of the members without which a team still has enough good copies.
fn least_useful<'t>(view: &View<'_>, team: &'t Team) -> Option<&'t Member> {
    let is_good = |member: &Member| view.is_good_copy(member.store, team.tag);
    let can_leave = |leaver: &&Member| {
        let others = team.members.iter().filter(|member| member.store != leaver.store);
        others.filter(|member| is_good(member)).count() >= view.copies(team.tag)
    };

    let zones = zones_of(view, team);
    team.members.iter().filter(can_leave).max_by_key(|member| {
        let (store, node) = (member.store, &member.service.node);
        let crowd =
            (on_same_node(team, member).count(), zones.get(&view.sites.zone(node)).copied());
        let is_apart = is_apart_from_config(view, team.tag, node);
        // Among equals, the copy with the longest history stays.
        let history = view.status(store, team.tag).map(|status| status.history);
        (!is_good(member), view.is_draining(store), crowd, is_apart, history, store)
    })
}
