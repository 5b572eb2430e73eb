//! Chooses the node and the storage for a copy. Repairs, drains, zones and moves decide which copies are needed.
//!
//! | cluster | need | copies in progress |
//! |---|---|---|
//! | one shard | [`StorageNeed`]: a blank storage takes all tags of the member that it replaces | one |
//! | several shards | [`Need`]: a node's storage takes one more tag | one for each storage and each tag |

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::storage::Status;
use plinth_system_config::{Feature, MOST_SHARDS};
use plinth_types::{NodeId, ServiceRef, StoreId, Tag, Zone};

use super::change::{Change, Place, Step};
use super::view::{Member, Team, View};

/// The number of shards that a node should hold. More would balance better, but enlarge every configuration.
const SHARDS_PER_NODE: u64 = 8;

/// A new storage that a cluster with one shard should get.
pub(super) struct StorageNeed {
    pub(super) places: Vec<Place>,
    pub(super) why: String,
}

impl StorageNeed {
    /// Returns the step that lets a blank storage join on the best node, or that creates one there.
    pub(super) fn meet(self, view: &View<'_>) -> Option<Step> {
        let StorageNeed { places, why } = self;
        let site = best_site(view, &places)?;
        let Some((store, service)) = view.sites.blank_storage(&site) else {
            return view.sites.new_storage(&site).map(Step::Make);
        };
        Change::Join { store, service, places, why }.if_provable(view).map(Step::Change)
    }
}

/// Returns the places that a storage takes if it replaces a member in all its teams.
pub(super) fn replacing(view: &View<'_>, member: StoreId) -> Vec<Place> {
    view.teams_of(member).map(|team| (team.tag, Some(member))).collect()
}

/// Returns the best node for a storage that takes these places: by the copies in its zone, and then by its storages.
pub(super) fn best_site(view: &View<'_>, places: &[Place]) -> Option<NodeId> {
    let sites = &view.sites;
    let rank = |node: &NodeId| {
        let zone = sites.zone(node);
        let in_zone = |(tag, replaces): &Place| {
            let team = view.recorded.config.layout.team(*tag).iter();
            let others = team.filter(|member| Some(member.store) != *replaces);
            others.filter(|member| sites.zone(&member.service.node) == zone).count()
        };
        let crowd = places.iter().map(in_zone).max().unwrap_or(0);

        let is_used = |status: &Status| !status.tags.is_empty();
        let storages = sites
            .storages_on(node)
            .filter(|(store, _)| view.statuses.get(store).is_none_or(is_used))
            .count();
        (crowd, storages, sites.blank_storage(node).is_none(), node.clone())
    };
    sites.for_storages().min_by_key(|node| rank(node)).cloned()
}

/// A copy that one team should get, in a cluster with several shards.
pub(super) struct Need<'a> {
    pub(super) team: &'a Team,
    pub(super) replaces: Option<&'a Member>,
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
        view.hosts().filter(is_free).collect()
    }

    /// Returns the best node for the copy: by zone, then by free space, then by size. The service shard prefers the config
    /// team's nodes. Even a repair leaves the reserve alone, because full disks would stop all writes, deletions included.
    pub(super) fn destination<'v>(&self, view: &'v View<'_>) -> Option<&'v NodeId> {
        if !view.has_source(self.team) {
            return None;
        }
        let leaver = self.replaces.map(|member| &member.service.node);
        let (sizes, bytes) = (view.sizes, view.sizes.bytes(self.team.tag));

        // Counting a byte for each shard spreads those that are not measured yet.
        let held = node_totals(view, |tag| sizes.bytes(tag) + 1);
        let fitting = self.candidates(view).into_iter().filter(|node| sizes.fits(node, bytes));
        fitting.min_by_key(|node| {
            (
                neighbours(view, self.team, node, leaver),
                !sizes.has_room(node, bytes),
                is_apart_from_config(view, self.team.tag, node),
                held.get(node).copied(),
            )
        })
    }

    /// Returns the step that starts the copy on the best node, or `None` if that has to wait.
    pub(super) fn meet(self, view: &View<'_>) -> Option<Step> {
        let node = self.destination(view)?;
        self.meet_on(view, node)
    }

    /// Returns the step that starts the copy on this node, or `None` if that has to wait.
    pub(super) fn meet_on(self, view: &View<'_>, node: &NodeId) -> Option<Step> {
        // A storage that is only restarting will be back. A second one would split the node's memory for good.
        let mut storages = view.members().into_iter().chain(view.joining());
        let existing = storages.find(|(store, it)| it.node == *node && !view.is_lost(*store));
        if existing.as_ref().is_some_and(|(store, _)| !can_receive(view, *store, self.team.tag)) {
            return None;
        }
        let storage: Option<(StoreId, ServiceRef)> =
            existing.or_else(|| view.sites.blank_storage(node));
        let Some((store, service)) = storage else {
            return view.sites.new_storage(node).map(Step::Make);
        };

        let places = vec![(self.team.tag, self.replaces.map(|member| member.store))];
        Change::Join { store, service, places, why: self.why }.if_provable(view).map(Step::Change)
    }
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
    view.recorded.config.supports(Feature::Shards) && view.hosts().count() > view.copies(Tag(1))
}

/// Returns the size that automatic splits aim at.
pub(crate) fn target_bytes(view: &View<'_>) -> u64 {
    let parameters = &view.recorded.config.parameters;
    let total: u64 = view.teams().map(|team| view.sizes.bytes(team.tag)).sum();
    let shards = SHARDS_PER_NODE * view.hosts().count() as u64 / u64::from(parameters.replication);
    (total / shards.clamp(1, MOST_SHARDS as u64 * 2 / 3)).max(parameters.shard_bytes)
}
