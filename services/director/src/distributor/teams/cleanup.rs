//! Finds what is no longer needed: retired tags, copies that have left a storage, and storages and logs outside the layout.
//! While a team lacks a copy, its old copies may be an operator's last resort. They are then deleted only for their space.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_system_config::NodeState;
use plinth_types::{NodeId, ServiceKind, ServiceRef, StoreId, Tag};
use tokio::time::Instant;

use super::change::Change;
use super::log_repair::LogTroubles;
use super::repair;
use super::sites::Sites;
use super::view::{Team, View};

/// How long a log outside the layout is kept. One that was started for the next epoch is recruited well before that.
const SPARE_LOG_LIFETIME: Duration = Duration::from_secs(60);

/// Removes the retired tags whose members have all begun their children.
///
/// A lost member normally stops counting once it has been replaced. If that replacement waits for the parent, the member
/// is given up instead. Should it return, it reports that it lacks the children, and copies them.
pub(super) fn forget_parents(view: &View<'_>) -> Option<Change> {
    let sharding = &view.recorded.config.sharding;
    let has_ended = |parent: &Tag| {
        let children =
            || view.teams().filter(|team| sharding.children(*parent).any(|it| it == team.tag));
        let gives_up = children().any(|child| blocks_repair(view, *parent, child))
            && children().all(|child| view.has_source(child));

        let stores = view.recorded.stores_of(*parent);
        sharding.children(*parent).all(|child| {
            let heirs = view.recorded.stores_of(child);
            stores.intersection(&heirs).all(|store| {
                view.status(*store, child).is_some() || gives_up && view.is_lost(*store)
            })
        })
    };

    let tags: Vec<Tag> = sharding.retired.iter().map(|it| it.tag).filter(has_ended).collect();
    if tags.is_empty() {
        return None;
    }
    Change::Forget { tags }.if_provable(view)
}

/// Returns true if a child's repair waits for its parent to be forgotten, because the new copy goes to one of the
/// parent's members.
fn blocks_repair(view: &View<'_>, parent: Tag, child: &Team) -> bool {
    let need = repair::missing_copy(view, child).filter(|_| child.joining.is_empty());
    let members = view.recorded.config.layout.team(parent);
    need.and_then(|need| need.destination(view)).is_some_and(|node| {
        members.iter().any(|it| it.service.node == *node && view.is_serving(it.store))
    })
}

fn is_complete(view: &View<'_>, team: &Team) -> bool {
    view.here(team).count() >= view.copies(team.tag)
}

fn has_good_copy(view: &View<'_>, team: &Team) -> bool {
    team.members.iter().any(|member| view.is_good_copy(member.store, team.tag))
}

/// Returns true if an old copy on a node is only in the way: the node has a good one too, or cannot take one beside it.
fn is_obstacle(view: &View<'_>, team: &Team, node: &NodeId) -> bool {
    let mut on_node = team.members.iter().filter(|member| member.service.node == *node);
    on_node.any(|member| view.is_good_copy(member.store, team.tag))
        || (has_good_copy(view, team) && !view.fits(team, node))
}

/// Returns the storages of the layout that can delete tags which they have left, each with the tags that it must keep.
pub(crate) fn unswept(view: &View<'_>) -> Vec<(StoreId, BTreeSet<Tag>)> {
    let mut assigned: BTreeMap<(StoreId, &NodeId), BTreeSet<Tag>> = BTreeMap::new();
    for team in &view.recorded.config.layout.storage_teams {
        for (store, service) in team.everybody() {
            assigned.entry((store, &service.node)).or_default().insert(team.tag);
        }
    }

    // A sweep deletes every tag that a storage has left.
    assigned.retain(|(store, node), tags| {
        let held = view.statuses.get(store).into_iter().flat_map(|status| &status.tags);
        let left: Vec<Tag> =
            held.map(|it| it.tag).filter(|it| *it != Tag::SYSTEM && !tags.contains(it)).collect();
        !left.is_empty() && can_delete(view, node, |team| left.contains(&team.tag))
    });
    assigned.into_iter().map(|((store, _), tags)| (store, tags)).collect()
}

/// Returns true if a node can delete its old copies of the teams that `is_affected` accepts.
fn can_delete(view: &View<'_>, node: &NodeId, is_affected: impl Fn(&Team) -> bool) -> bool {
    // Every log and storage keeps the configuration, so an old copy of it is nobody's last resort.
    let affected = view.teams().filter(|team| team.tag != Tag::SYSTEM && is_affected(team));
    let incomplete: Vec<&Team> = affected.filter(|team| !is_complete(view, team)).collect();

    incomplete.is_empty()
        || (incomplete.iter().all(|team| has_good_copy(view, team))
            && incomplete.iter().any(|team| is_obstacle(view, team, node)))
}

/// Returns the storages that have data although the layout does not name them. A storage that has announced itself is left
/// out, because a foreman can only remove those that it has started.
pub(crate) fn leftovers(view: &View<'_>) -> Vec<(StoreId, ServiceRef)> {
    let (config, mut leftovers) = (&view.recorded.config, Vec::new());
    let reports = view.sites.registry.nodes();
    for report in reports.filter(|report| config.node_state(&report.node) != NodeState::Removed) {
        for worker in &report.workers {
            let Some(store) = worker.store else { continue };
            let has_data = view.statuses.get(&store).is_some_and(|status| !status.tags.is_empty());
            let is_removable = worker.name.kind == ServiceKind::Storage && !worker.announced;
            if is_removable
                && has_data
                && !config.layout.names_store(store)
                && can_delete(view, &report.node, |_| true)
            {
                leftovers.push((store, ServiceRef::new(worker.name, report.node.clone())));
            }
        }
    }
    leftovers
}

/// Decides when a log outside the layout is removed.
///
/// Such a log was replaced, or was started as a replacement that the recovery did not need. Nobody pops its entries, so it
/// would keep its memory and disk space forever.
#[derive(Default)]
pub(crate) struct SpareLogs {
    /// When each log was first seen to be spare.
    since: BTreeMap<StoreId, Instant>,
}

impl SpareLogs {
    /// Returns a log that has been spare for [`SPARE_LOG_LIFETIME`], and restarts its wait.
    pub(crate) fn next(
        &mut self,
        sites: &Sites<'_>,
        troubles: &LogTroubles,
        now: Instant,
    ) -> Option<(StoreId, ServiceRef)> {
        // A failed log or a drain may be waiting for these logs, and a log that is behind may catch up from one.
        let mut services = sites.recorded.config.layout.services();
        let is_settled = troubles.is_empty() && services.all(|(_, it)| sites.is_usable(&it.node));
        let spare = if is_settled { spare_logs(sites) } else { BTreeMap::new() };

        self.since.retain(|store, _| spare.contains_key(store));
        for store in spare.keys() {
            self.since.entry(*store).or_insert(now);
        }

        let due = spare.into_iter().find(|(it, _)| now - self.since[it] >= SPARE_LOG_LIFETIME)?;
        self.since.remove(&due.0);
        Some(due)
    }
}

/// Returns the logs outside the layout that their foremen can remove.
fn spare_logs(sites: &Sites<'_>) -> BTreeMap<StoreId, ServiceRef> {
    let (config, mut spare) = (&sites.recorded.config, BTreeMap::new());
    for report in sites.registry.nodes() {
        // The disk of an excluded node is tested through its logs.
        let node = &report.node;
        let is_removed = config.node_state(node) == NodeState::Removed;
        if is_removed || sites.excluded.contains(node) || sites.unable.contains(node) {
            continue;
        }

        for worker in &report.workers {
            let Some(store) = worker.store else { continue };
            let is_removable = worker.name.kind == ServiceKind::Log && !worker.announced;
            if is_removable && !config.layout.names_store(store) {
                spare.insert(store, ServiceRef::new(worker.name, node.clone()));
            }
        }
    }
    spare
}
