//! Places the copies of shards one tag at a time: repairs first, then drains, zones and ordered moves. Pure.
//!
//! Copies run side by side, but each storage receives only one at a time and each tag has only one newcomer.

use std::collections::{BTreeMap, BTreeSet};

use plinth_system_config::{JoiningMember, Move, StorageMember, StorageTeam};
use plinth_types::{NodeId, ServiceRef, StoreId, Tag};

use super::{Change, Step, View};

pub(super) type Team = StorageTeam<ServiceRef>;

/// A copy that a team should get.
struct Need<'a> {
    team: &'a Team,
    replaces: Option<&'a StorageMember<ServiceRef>>,
    why: String,
}

impl View<'_> {
    /// Returns the ordered move that a newcomer carries out, or `None` if its copy is needed for another reason.
    pub(crate) fn move_of(&self, tag: Tag, newcomer: &JoiningMember<ServiceRef>) -> Option<&Move> {
        self.recorded.config.sharding.move_of(tag).filter(|it| it.to == newcomer.service.node)
    }

    /// Returns the nodes that hold a tag once its copies in progress and its ordered move are complete.
    pub(super) fn holders<'t>(&'t self, team: &'t Team) -> BTreeSet<&'t NodeId> {
        let is_replaced = |store| team.joining.iter().any(|it| it.replaces == Some(store));
        let staying = team.everybody().filter(|(store, _)| !is_replaced(*store));
        let alive = staying.filter(|(store, _)| !self.is_lost(*store));
        let mut nodes: BTreeSet<&NodeId> = alive.map(|(_, service)| &service.node).collect();
        if let Some(order) = self.recorded.config.sharding.move_of(team.tag) {
            nodes.remove(&order.from);
            nodes.insert(&order.to);
        }
        nodes
    }

    /// Returns the nodes that would hold a tag after one more move.
    pub(super) fn holders_after<'t>(
        &'t self,
        team: &'t Team,
        from: &NodeId,
        to: &'t NodeId,
    ) -> BTreeSet<&'t NodeId> {
        self.holders(team).into_iter().filter(|it| *it != from).chain([to]).collect()
    }

    /// Returns true if a node takes part in no ordered move.
    pub(super) fn is_idle(&self, node: &NodeId) -> bool {
        self.recorded.config.sharding.moves.iter().all(|it| it.from != *node && it.to != *node)
    }

    /// Returns true if a move puts no more copies of a shard on one node or into one zone.
    pub(super) fn keeps_spread(&self, team: &Team, from: &NodeId, to: &NodeId) -> bool {
        team.members.iter().all(|member| member.service.node != *to)
            && self.neighbours(team, to, Some(from)) <= self.neighbours(team, from, Some(from))
    }

    /// Returns the total weight of each node's shards.
    pub(super) fn loads(&self, weight: impl Fn(Tag) -> u64) -> BTreeMap<&NodeId, u64> {
        let mut loads: BTreeMap<&NodeId, u64> = self.hosts().map(|node| (node, 0)).collect();
        for team in self.teams().filter(|team| team.tag != Tag::SYSTEM) {
            for node in self.holders(team) {
                *loads.entry(node).or_default() += weight(team.tag);
            }
        }
        loads
    }

    /// Returns the nodes that may receive a shard.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &NodeId> {
        let serving = self.teams().flat_map(|team| self.here(team));
        let serving = serving.map(|member| &member.service.node);
        let serving = serving.filter(|node| self.is_usable(node) && !self.unfit.contains(*node));
        self.sites().chain(serving).collect::<BTreeSet<_>>().into_iter()
    }

    /// Returns the number of a team's other copies in a node's zone.
    pub(super) fn neighbours(&self, team: &Team, node: &NodeId, except: Option<&NodeId>) -> usize {
        let others =
            team.members.iter().map(|it| &it.service.node).filter(|it| Some(*it) != except);
        let zone = self.zone(node);
        others.filter(|other| self.zone(other) == zone).count()
    }

    /// Returns the step that lets a node's storage join a team, or `None` if that has to wait.
    fn join(&self, need: Need<'_>, node: &NodeId) -> Option<Step> {
        let (tag, joining) = (need.team.tag, self.joining());
        // A storage that is only restarting will be back. A second one would split the node's memory for good.
        let is_here =
            |(store, it): &(StoreId, ServiceRef)| it.node == *node && !self.is_lost(*store);
        let (store, service) = match self.members().into_iter().chain(joining.clone()).find(is_here)
        {
            None => match self.blank_storage(node) {
                Some(blank) => blank,
                None => return self.free_name(node).map(Step::Make),
            },
            Some((store, service)) => {
                // A parent's rows must become its children's before a copy writes any of them.
                let mut parents = self.recorded.config.sharding.unfinished_parents(tag);
                // A storage must learn that it left this team before it rejoins, or it would keep its earlier copy and its pops.
                let is_ready = self.report_on(store, tag).is_some()
                    && !joining.contains_key(&store)
                    && !self.is_lagging(store)
                    && self.damage(store).is_none()
                    && !parents.any(|parent| self.recorded.stores_of(parent).contains(&store));
                is_ready.then_some((store, service))?
            }
        };
        let places = vec![(tag, need.replaces.map(|member| member.store))];
        let change = Change::Join { store, service, places, why: need.why };
        self.is_provable(&change).then_some(Step::Change(change))
    }

    /// Returns true if a team has too few copies, or a member that counts as lost.
    pub(super) fn is_short(&self, team: &Team) -> bool {
        self.missing(team).is_some()
    }

    /// Returns the copy that a team lacks.
    fn missing<'t>(&self, team: &'t Team) -> Option<Need<'t>> {
        let lost = team.members.iter().find_map(|it| Some((it, self.should_leave(it.store)?)));
        let (replaces, why) = match lost {
            Some((member, why)) => (Some(member), format!("{} {why}", member.service)),
            None if team.members.len() < self.copies(team.tag) => {
                (None, "there are too few copies".to_owned())
            }
            None => return None,
        };
        Some(Need { team, replaces, why })
    }

    fn draining<'t>(&self, team: &'t Team) -> Option<Need<'t>> {
        let member = team.members.iter().find(|it| !self.is_usable(&it.service.node))?;
        let why = format!("{} is being drained", member.service.node);
        Some(Need { team, replaces: Some(member), why })
    }

    fn crowded<'t>(&self, team: &'t Team) -> Option<Need<'t>> {
        let zones = self.zones_of(team);
        let count = |node| zones.get(&self.zone(node)).copied().unwrap_or(0);
        let member = team.members.iter().max_by_key(|member| count(&member.service.node))?;
        let crowd = count(&member.service.node);
        let why = || format!("{} shares its zone with another copy", member.service);
        (crowd > 1 && self.hosts().any(|node| count(node) + 2 <= crowd)).then(|| Need {
            team,
            replaces: Some(member),
            why: why(),
        })
    }

    /// Returns the nodes that could take a copy if they had the space. Never one that has a copy.
    fn candidates(&self, need: &Need<'_>) -> Vec<&NodeId> {
        let leaver = need.replaces.map(|member| &member.service.node);
        let others = || need.team.members.iter().filter(|it| Some(*it) != need.replaces);
        let is_free = |node: &&NodeId| {
            let is_leaver_alive = || need.replaces.is_some_and(|it| !self.is_lost(it.store));
            others().all(|it| it.service.node != **node)
                && !(Some(*node) == leaver && is_leaver_alive())
        };
        self.hosts().filter(is_free).collect()
    }

    /// Returns the best node for a copy: by zone, then by free space, then by load; the service shard prefers the config
    /// team. Even a repair leaves the reserve alone,
    /// because full disks would stop the whole cluster, deletions included.
    fn destination(&self, need: &Need<'_>) -> Option<&NodeId> {
        if !self.has_source(need.team) {
            return None;
        }
        let leaver = need.replaces.map(|member| &member.service.node);
        // Counting a byte for each shard spreads those that are not measured yet.
        let loads = self.loads(|tag| self.sizes.bytes(tag) + 1);
        let bytes = self.sizes.bytes(need.team.tag);
        let fitting = self.candidates(need).into_iter().filter(|node| self.sizes.fits(node, bytes));
        fitting.min_by_key(|node| {
            (
                self.neighbours(need.team, node, leaver),
                !self.sizes.has_room(node, bytes),
                self.is_apart_from_config(need.team.tag, node),
                loads.get(node).copied(),
            )
        })
    }

    /// Describes the repair or drain of a team, if it waits for free space.
    pub(super) fn lacks_space(&self, team: &Team) -> Option<String> {
        let need = self
            .missing(team)
            .or_else(|| self.draining(team))
            .filter(|_| team.joining.is_empty())?;
        let (tag, bytes, nodes) = (team.tag, self.sizes.bytes(team.tag), self.candidates(&need));
        (!nodes.is_empty() && nodes.iter().all(|node| !self.sizes.fits(node, bytes))).then(|| {
            let (why, megabytes) = (&need.why, bytes.div_ceil(1_000_000));
            format!("new copies of tag {tag} wait for a node with {megabytes} MB of free space above its reserve ({why})")
        })
    }

    /// Returns true if a missing copy could be made, were no voluntary move in its way.
    pub(super) fn needs_repair(&self) -> bool {
        let is_open =
            |team: &&Team| team.joining.iter().all(|it| self.move_of(team.tag, it).is_some());
        let mut needs = self.teams().filter(is_open).filter_map(|team| self.missing(team));
        needs.any(|need| self.destination(&need).is_some())
    }
}

/// Returns the next step towards complete, drained and well spread teams.
pub(super) fn repair(view: &View<'_>) -> Option<Step> {
    let idle = || view.teams().filter(|team| team.joining.is_empty());
    let mut missing: Vec<Need<'_>> = idle().filter_map(|team| view.missing(team)).collect();
    // Every shard's leases and idempotency keys depend on the service shard, so it comes first among equals.
    let service_shard = view.recorded.shards.service_shard();
    missing
        .sort_by_key(|need| (view.here(need.team).count(), Some(need.team.tag) != service_shard));
    let draining = idle().filter_map(|team| view.draining(team));
    let crowded = idle().filter_map(|team| view.crowded(team));
    missing.into_iter().chain(draining).chain(crowded).find_map(|need| {
        let node = view.destination(&need)?;
        view.join(need, node)
    })
}

/// Starts an ordered move, or withdraws one whose destination is gone.
pub(super) fn start_move(view: &View<'_>) -> Option<Step> {
    let sharding = &view.recorded.config.sharding;
    sharding.moves.iter().find_map(|order| {
        let team = view.teams().find(|team| team.tag == order.tag && team.joining.is_empty())?;
        if view.hosts().all(|node| *node != order.to) {
            let what = format!("shard {} stays: {} cannot receive it", order.tag, order.to);
            return view.order(what, |sharding| sharding.moves.retain(|it| it != order));
        }
        if !view.has_source(team) || view.needs_repair() {
            return None;
        }
        let replaces = Some(team.members.iter().find(|it| it.service.node == order.from)?);
        view.join(Need { team, replaces, why: order.reason.clone() }, &order.to)
    })
}

/// Returns true if a child's repair waits for its parent to be forgotten, because the new copy goes to one of the
/// parent's members.
fn blocks_repair(view: &View<'_>, parent: Tag, child: &Team) -> bool {
    let need = view.missing(child).filter(|_| child.joining.is_empty());
    let members = view.recorded.config.layout.team(parent);
    let destination = need.and_then(|need| view.destination(&need));
    destination.is_some_and(|node| {
        members.iter().any(|it| it.service.node == *node && view.is_serving(it.store))
    })
}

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
                view.status(*store, child).is_some()
                    || gives_up && view.should_leave(*store).is_some()
            })
        })
    };
    let tags: Vec<Tag> = sharding.retired.iter().map(|it| it.tag).filter(has_ended).collect();
    (!tags.is_empty()).then_some(Change::Forget { tags }).filter(|it| view.is_provable(it))
}
