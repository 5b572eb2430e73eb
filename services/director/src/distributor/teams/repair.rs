//! Keeps the right number of usable copies in each team: replaces lost members, adds missing ones, and removes those that
//! are too far behind or too many.

use super::change::Change;
use super::placement::{Need, StorageNeed, is_apart_from_config, replacing, zones_of};
use super::view::{Member, Team, View};

const TOO_FEW: &str = "there are too few copies";

/// Returns the storage that a cluster with one shard lacks. A lost member comes before a missing one.
pub(super) fn missing_storage(view: &View<'_>) -> Option<StorageNeed> {
    for (store, service) in view.members() {
        if let Some(reason) = view.loss_reason(store) {
            let why = format!("{service} {reason}");
            return Some(StorageNeed { places: replacing(view, store), why });
        }
    }

    let short = view.teams().filter(|team| team.members.len() < view.copies(team.tag));
    let places: Vec<_> = short.map(|team| (team.tag, None)).collect();
    (!places.is_empty()).then(|| StorageNeed { places, why: TOO_FEW.to_owned() })
}

/// Returns the copy that a team lacks, because a member is lost or the team is too small.
pub(super) fn missing_copy<'t>(view: &View<'_>, team: &'t Team) -> Option<Need<'t>> {
    for member in &team.members {
        if let Some(reason) = view.loss_reason(member.store) {
            let why = format!("{} {reason}", member.service);
            return Some(Need { team, replaces: Some(member), why });
        }
    }

    let is_short = team.members.len() < view.copies(team.tag);
    is_short.then(|| Need { team, replaces: None, why: TOO_FEW.to_owned() })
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

/// Drops the first member that is too far behind, provided that each of its teams has another good copy.
pub(super) fn drop_lagging(view: &View<'_>) -> Option<Change> {
    let (store, service) = view.members().into_iter().find(|(it, _)| view.is_lagging(*it))?;
    let has_another = |team: &Team| {
        let mut others = team.members.iter().filter(|member| member.store != store);
        others.any(|other| view.is_good_copy(other.store, team.tag))
    };
    if !view.teams_of(store).all(has_another) {
        return None;
    }

    let what = match view.lacks_data(store) {
        true => "has lost data that the logs no longer have".to_owned(),
        false => format!("is {} bytes of log behind", view.backlog(store)),
    };
    let why = format!("it {what}, and must take a copy again");
    Change::Drop { store, service, why }.if_provable(view)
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
        let crowd = zones.get(&view.sites.zone(node)).copied();
        let is_apart = is_apart_from_config(view, team.tag, node);
        // Among equals, the copy with the longest history stays.
        let history = view.status(store, team.tag).map(|status| status.history);
        (!is_good(member), view.is_draining(store), crowd, is_apart, history, store)
    })
}
