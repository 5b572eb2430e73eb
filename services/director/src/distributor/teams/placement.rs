//! Chooses the node and the storage for a copy. Repairs, drains, zones and moves decide which copies are needed.
//!
//! Two rules hold for every copy, however urgent: a node gets at most one copy of a tag, and only if it has the space. A copy
//! that no node can take waits. A storage receives one copy at a time, and so does a team.

use std::collections::{BTreeMap, BTreeSet};

use plinth_system_config::MOST_SHARDS;
use plinth_types::{NodeId, ServiceRef, StoreId, Tag, Zone};

use super::change::{Change, Step};
use super::view::{Member, Team, View};

/// The number of shards that a node should hold. More would balance better, but enlarge every configuration.
const SHARDS_PER_NODE: u64 = 8;

/// A copy that one team should get.
pub(super) struct Need<'a> {
    pub(super) team: &'a Team,
    pub(super) replaces: Option<&'a Member>,
    /// True if the copy is only of use in a place that spreads the team better.
    pub(super) is_for_spread: bool,
    pub(super) why: String,
}

impl Need<'_> {
    /// Returns the nodes that could take the copy if they had the space. A node never gets a second copy.
    pub(super) fn candidates<'v>(&self, view: &'v View<'_>) -> Vec<&'v NodeId> {
        let leaver = self.replaces.map(|member| &member.service.node);
        let others = || self.team.members.iter().filter(|it| Some(*it) != self.replaces);
        let is_free = |node: &&NodeId| {
            let is_leaver_alive = || self.replaces.is_some_and(|it| !view.is_lost(it.store));
            others().all(|it| it.service.node != **node)
                && !(Some(*node) == leaver && is_leaver_alive())
        };

        let is_better = |node: &&NodeId| match self.replaces {
            Some(member) if self.is_for_spread => {
                spreads_better(view, self.team, member.store, node)
            }
            _ => true,
        };
        view.hosts().filter(is_free).filter(is_better).collect()
    }

    /// Returns true if some nodes could take the copy, but none has the space.
    pub(super) fn lacks_space(&self, view: &View<'_>) -> bool {
        let nodes = self.candidates(view);
        !nodes.is_empty() && nodes.iter().all(|node| !view.fits(self.team, node))
    }

    /// Returns the number of copies that stay in a node's zone.
    fn crowd(&self, view: &View<'_>, node: &NodeId) -> usize {
        let others = self.team.members.iter().filter(|member| Some(*member) != self.replaces);
        let zone = view.sites.zone(node);
        others.filter(|member| view.sites.zone(&member.service.node) == zone).count()
    }

    /// Returns the best node for the copy: by zone, then by free space, then by size. The service shard prefers the config
    /// team's nodes.
    pub(super) fn destination<'v>(&self, view: &'v View<'_>) -> Option<&'v NodeId> {
        if !view.has_source(self.team) {
            return None;
        }
        let bytes = view.copy_bytes(self.team);
        let in_use: BTreeSet<NodeId> = view.members().into_values().map(|it| it.node).collect();

        // Counting a byte for each shard spreads those that are not measured yet.
        let held = node_totals(view, |tag| view.sizes.bytes(tag) + 1);
        let fitting = self.candidates(view).into_iter().filter(|node| view.fits(self.team, node));
        fitting.min_by_key(|node| {
            (
                self.crowd(view, node),
                !view.sizes.has_room(node, bytes),
                is_apart_from_config(view, self.team.tag, node),
                held.get(node).copied(),
                !in_use.contains(*node) && view.sites.blank_storage(node).is_none(),
            )
        })
    }

    /// Returns true if the copy fits on a node, and would be in no better zone elsewhere.
    fn suits(&self, view: &View<'_>, node: &NodeId) -> bool {
        let Some(best) = self.destination(view) else { return false };
        self.candidates(view).contains(&node)
            && view.fits(self.team, node)
            && self.crowd(view, node) == self.crowd(view, best)
    }
}

/// Returns the step that starts the first of these copies that need not wait.
pub(super) fn meet_first(view: &View<'_>, needs: &[Need<'_>]) -> Option<Step> {
    needs.iter().find_map(|need| {
        let node = need.destination(view)?;

        // The only shard moves together with the configuration, which saves two changes.
        let mut together = vec![need];
        if !view.recorded.shards.is_split() {
            let other = needs.iter().find(|other| other.team.tag != need.team.tag);
            together.extend(other.filter(|other| other.suits(view, node)));
        }
        meet_on(view, &together, node)
    })
}

/// Returns the step that starts these copies on one node, or `None` if that has to wait.
pub(super) fn meet_on(view: &View<'_>, needs: &[&Need<'_>], node: &NodeId) -> Option<Step> {
    // A storage that is only restarting will be back. A second one would split the node's memory for good.
    let mut storages = view.members().into_iter().chain(view.joining());
    let existing = storages.find(|(store, it)| it.node == *node && !view.is_lost(*store));
    if let Some((store, _)) = &existing
        && !needs.iter().all(|need| can_receive(view, *store, need.team.tag))
    {
        return None;
    }
    let storage: Option<(StoreId, ServiceRef)> =
        existing.or_else(|| view.sites.blank_storage(node));
    let Some((store, service)) = storage else {
        return view.sites.new_storage(node).map(Step::Make);
    };

    let places = needs.iter().map(|need| (need.team.tag, need.replaces.map(|it| it.store)));
    let why = needs.first()?.why.clone();
    let join = Change::Join { store, service, places: places.collect(), why };
    join.if_provable(view).map(Step::Change)
}

/// Returns true if a storage of the layout can begin to copy one more tag.
fn can_receive(view: &View<'_>, store: StoreId, tag: Tag) -> bool {
    // A storage must learn that it left this team before it rejoins, or it would keep its earlier copy and its pops.
    let is_informed = view.report_on(store, tag).is_some();

    // A parent's rows must become its children's before a copy writes any of them.
    let mut parents = view.recorded.config.sharding.unfinished_parents(tag);
    let has_parent = parents.any(|parent| view.recorded.stores_of(parent).contains(&store));

    is_informed
        && !has_parent
        && !view.joining().contains_key(&store)
        && !view.is_lagging(store)
        && view.damage(store).is_none()
}

/// Returns the nodes that hold a tag once its copies in progress and its ordered move are complete.
pub(super) fn holders<'t>(view: &'t View<'_>, team: &'t Team) -> BTreeSet<&'t NodeId> {
    let is_replaced = |store| team.joining.iter().any(|it| it.replaces == Some(store));
    let staying = team.everybody().filter(|(store, _)| !is_replaced(*store));
    let alive = staying.filter(|(store, _)| !view.is_lost(*store));
    let mut nodes: BTreeSet<&NodeId> = alive.map(|(_, service)| &service.node).collect();
    if let Some(order) = view.recorded.config.sharding.move_of(team.tag) {
        nodes.remove(&order.from);
        nodes.insert(&order.to);
    }
    nodes
}

/// Returns the nodes that would hold a tag after one more move.
pub(super) fn holders_after<'t>(
    view: &'t View<'_>,
    team: &'t Team,
    from: &NodeId,
    to: &'t NodeId,
) -> BTreeSet<&'t NodeId> {
    holders(view, team).into_iter().filter(|it| *it != from).chain([to]).collect()
}

/// Returns the total weight of the shards that each node [will hold](holders).
pub(super) fn node_totals<'v>(
    view: &'v View<'_>,
    weight: impl Fn(Tag) -> u64,
) -> BTreeMap<&'v NodeId, u64> {
    let mut totals: BTreeMap<&NodeId, u64> = view.hosts().map(|node| (node, 0)).collect();
    for team in view.teams().filter(|team| team.tag != Tag::SYSTEM) {
        for node in holders(view, team) {
            *totals.entry(node).or_default() += weight(team.tag);
        }
    }
    totals
}

/// Returns true if a node takes part in no ordered move.
pub(super) fn is_idle(view: &View<'_>, node: &NodeId) -> bool {
    view.recorded.config.sharding.moves.iter().all(|it| it.from != *node && it.to != *node)
}

/// Returns the team's other members on a member's node. Releases up to 0.4.0 placed copies so when a node was away.
pub(super) fn on_same_node<'t>(
    team: &'t Team,
    member: &'t Member,
) -> impl Iterator<Item = &'t Member> {
    let others = team.members.iter().filter(|other| other.store != member.store);
    others.filter(|other| other.service.node == member.service.node)
}

/// Returns the number of a team's members in each zone.
pub(super) fn zones_of(view: &View<'_>, team: &Team) -> BTreeMap<Zone, usize> {
    view.sites.count_by_zone(team.members.iter().map(|member| &member.service.node))
}

/// Returns the number of a team's members in a node's zone, without those on the node `except`.
pub(super) fn neighbours(
    view: &View<'_>,
    team: &Team,
    node: &NodeId,
    except: Option<&NodeId>,
) -> usize {
    let others = team.members.iter().map(|it| &it.service.node).filter(|it| Some(*it) != except);
    let zone = view.sites.zone(node);
    others.filter(|other| view.sites.zone(other) == zone).count()
}

/// Returns true if a team is spread better with a copy on `node` in place of a member.
pub(super) fn spreads_better(view: &View<'_>, team: &Team, member: StoreId, node: &NodeId) -> bool {
    let zones = zones_of(view, team);
    let count = |node: &NodeId| zones.get(&view.sites.zone(node)).copied().unwrap_or(0);
    let Some(from) = team.members.iter().find(|one| one.store == member) else { return false };

    let gains_node = on_same_node(team, from).next().is_some()
        && team.members.iter().all(|other| other.service.node != *node);
    gains_node || count(&from.service.node) >= count(node) + 2
}

/// Returns true if a move puts no more copies of a shard on one node or into one zone.
pub(super) fn keeps_spread(view: &View<'_>, team: &Team, from: &NodeId, to: &NodeId) -> bool {
    team.members.iter().all(|member| member.service.node != *to)
        && neighbours(view, team, to, Some(from)) <= neighbours(view, team, from, Some(from))
}

/// Returns true if `tag` is the service shard, and `node` has no member of the config team.
pub(super) fn is_apart_from_config(view: &View<'_>, tag: Tag, node: &NodeId) -> bool {
    let mut config_team = view.recorded.config.layout.config_team().iter();
    view.recorded.shards.service_shard() == Some(tag)
        && config_team.all(|member| member.service.node != *node)
}

/// Returns true if the cluster has more nodes than each key has copies.
pub(crate) fn can_spread(view: &View<'_>) -> bool {
    view.hosts().count() > view.copies(Tag(1))
}

/// Returns the size that automatic splits aim at.
pub(crate) fn target_bytes(view: &View<'_>) -> u64 {
    let parameters = &view.recorded.config.parameters;
    let total: u64 = view.teams().map(|team| view.sizes.bytes(team.tag)).sum();
    let shards = SHARDS_PER_NODE * view.hosts().count() as u64 / u64::from(parameters.replication);
    (total / shards.clamp(1, MOST_SHARDS as u64 * 2 / 3)).max(parameters.shard_bytes)
}
