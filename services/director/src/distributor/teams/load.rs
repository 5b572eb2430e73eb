//! Relieves overloaded nodes by moving and splitting their hot shards. Pure.
//!
//! Balancing by size cannot undo this work. A move for load begins above 1.2 times the mean load, and a move for size
//! leaves its destination below 1.1 times. Cold shards move only for size, and only cold shards are merged.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_system_config::Move;
use plinth_types::{Key, NodeId, Tag};

use super::load_history::STABLE;
use super::placement::{holders, holders_after, is_idle, keeps_spread, node_totals, target_bytes};
use super::view::{Team, View};

/// A node with less load is never overloaded, however idle the others are.
const BUSY_LOAD: u64 = 2_000;
/// A hot shard is cut into pieces of the mean load divided by this.
const PIECES_PER_NODE: u64 = 6;
/// The maximum number of pieces of one split.
const MAX_PIECES: u64 = 32;
/// How long a hot spot must stay in place where earlier ones have not.
const STABLE_AFTER_SHIFT: Duration = Duration::from_secs(600);
/// How long that applies after a hot spot has moved.
const SHIFT_MEMORY: Duration = Duration::from_secs(1_800);
/// A shard moves only once the overload has lasted this many times as long as the copy will take. A move cannot be
/// cancelled, and would otherwise often end after the load has left.
const COPY_TIME_FACTOR: u64 = 4;

/// The load of each shard and node, as it will be once the ordered moves are complete.
pub(crate) struct Loads<'a> {
    view: &'a View<'a>,
    hosts: BTreeSet<&'a NodeId>,
    shards: BTreeMap<Tag, u64>,
    nodes: BTreeMap<&'a NodeId, u64>,
    mean: u64,
}

/// A move that takes load off an overloaded node.
pub(super) struct Relief<'a> {
    pub(super) tag: Tag,
    pub(super) from: &'a NodeId,
    pub(super) to: &'a NodeId,
    pub(super) reason: String,
}

impl<'a> Loads<'a> {
    /// Returns the loads of the last measurement.
    pub(crate) fn latest(view: &'a View<'a>) -> Loads<'a> {
        Loads::new(view, |tag| view.sizes.load.latest(tag))
    }

    /// Returns the sustained loads, or early in an epoch the latest ones.
    pub(crate) fn sustained(view: &'a View<'a>) -> Loads<'a> {
        let history = &view.sizes.load;
        Loads::new(view, |tag| history.sustained(tag).or_else(|| history.latest(tag)))
    }

    fn new(view: &'a View<'a>, load: impl Fn(Tag) -> Option<u64>) -> Loads<'a> {
        let tags = view.recorded.shards.user_shards().map(|(_, tag)| tag);
        let shards = tags.filter_map(|tag| Some((tag, load(tag)?))).collect();
        let nodes = node_totals(view, |tag| load(tag).unwrap_or(0));
        let mean = nodes.values().sum::<u64>() / nodes.len().max(1) as u64;
        Loads { view, hosts: view.hosts().collect(), shards, nodes, mean }
    }

    fn of_shard(&self, tag: Tag) -> u64 {
        self.shards.get(&tag).copied().unwrap_or(0)
    }

    fn of_node(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).copied().unwrap_or(0)
    }

    /// Returns the load that a split gives each piece.
    pub(super) fn piece(&self) -> u64 {
        (self.mean / PIECES_PER_NODE).max(BUSY_LOAD / 16)
    }

    /// Returns the load below which a shard is cold.
    pub(crate) fn warm(&self) -> u64 {
        self.piece() / 4
    }

    /// Returns the load above which a node is overloaded.
    fn limit(&self) -> u64 {
        (self.mean + self.mean / 5).max(BUSY_LOAD)
    }

    pub(crate) fn overloaded(&self) -> Vec<NodeId> {
        let nodes = self.nodes.iter().filter(|(_, load)| **load > self.limit());
        nodes.map(|(node, _)| (*node).clone()).collect()
    }

    /// Returns true if an ordered move takes a warm shard off a node that is overloaded until then.
    fn relieves(&self, order: &Move) -> bool {
        let moved = self.of_shard(order.tag);
        moved >= self.warm() && self.of_node(&order.from) + moved > self.limit()
    }

    /// Returns true if a shard may move to a node for the sake of size.
    pub(super) fn allows_move(&self, tag: Tag, to: &NodeId) -> bool {
        let limit = (self.mean + self.mean / 10).max(BUSY_LOAD - BUSY_LOAD / 4);
        let load = self.shards.get(&tag);
        load.is_some_and(|&load| load < self.warm() || self.of_node(to) + load <= limit)
    }

    /// Returns each overloaded member of a team with each node below the mean that could take its place.
    fn outlets(&self, team: &'a Team) -> impl Iterator<Item = (&'a NodeId, &'a NodeId)> {
        let members = team.members.iter().map(|it| &it.service.node);
        let overloaded = members.filter(move |node| self.of_node(node) > self.limit());
        let pairs = overloaded.flat_map(|from| self.hosts.iter().map(move |to| (from, *to)));
        pairs.filter(move |(from, to)| {
            self.of_node(to) < self.mean
                && self.view.sizes.has_room(to, 0)
                && keeps_spread(self.view, team, from, to)
        })
    }

    /// Returns the shards that are too hot to balance whole, and whose pieces would have somewhere to go.
    pub(crate) fn hot_shards(&self) -> BTreeSet<Tag> {
        let hot = self.view.teams().filter(|team| self.of_shard(team.tag) >= 3 * self.piece());
        hot.filter(|team| self.outlets(team).next().is_some()).map(|team| team.tag).collect()
    }

    /// Returns the best move from an overloaded node. The shards in `merging` stay where they are.
    pub(super) fn relief(&self, merging: &BTreeSet<Tag>) -> Option<Relief<'a>> {
        let (view, sizes) = (self.view, self.view.sizes);
        let is_movable = |tag| {
            sizes.load.sustained(tag).is_some_and(|load| load >= self.warm())
                && !merging.contains(&tag)
                && view.recorded.is_settled(tag)
        };
        let speed = view.recorded.config.parameters.move_bytes_per_second.max(1);
        let mut moves = Vec::new();
        for team in view.teams().filter(|team| is_movable(team.tag)) {
            let wait = Duration::from_secs(COPY_TIME_FACTOR * sizes.bytes(team.tag) / speed);
            let helpful = self.outlets(team).filter(|(from, to)| {
                let difference = self.of_node(from) - self.of_node(to);
                self.of_shard(team.tag) <= difference - difference / 4
                    && sizes.load.overloaded_for(from) >= wait
                    && is_idle(view, from)
                    && is_idle(view, to)
            });
            moves.extend(helpful.map(|(from, to)| (team, from, to)));
        }
        if moves.is_empty() {
            return None;
        }

        // Without a bound on bytes, the nodes of a single hot key would give all their other shards away.
        let (held, target) = (node_totals(view, |tag| sizes.bytes(tag)), target_bytes(view));
        let limit = held.values().sum::<u64>() / held.len() as u64 + 2 * target;
        moves.retain(|(team, _, to)| {
            let bytes = sizes.bytes(team.tag);
            let is_within_limit = held.get(to).is_some_and(|held| held + bytes <= limit);
            sizes.has_room(to, bytes) && (bytes < target / 16 || is_within_limit)
        });

        // From the busiest node to the idlest, move the most load per byte. Among similar shards, prefer one that
        // forms no new team, as balancing by size does.
        let &(_, from, to) =
            moves.iter().max_by_key(|(_, from, to)| self.of_node(from) - self.of_node(to))?;
        let teams: BTreeSet<_> = view.teams().map(|team| holders(view, team)).collect();
        let candidates = moves.iter().filter(|it| (it.1, it.2) == (from, to)).map(|it| it.0);
        let team = candidates.min_by_key(|team| {
            let load = self.of_shard(team.tag);
            let cost = sizes.bytes(team.tag).max(target / 16) / load;
            (
                cost.checked_ilog2(),
                !teams.contains(&holders_after(view, team, from, to)),
                Reverse(load),
            )
        })?;

        let percent = 100 * self.of_node(from) / self.mean;
        let reason = format!("to balance load: {from} has {percent} % of the mean");
        Some(Relief { tag: team.tag, from, to, reason })
    }

    /// Returns the shards to split, with their cuts. `fragments` is the number of boundaries between small, cold shards.
    pub(super) fn splits(&self, fragments: usize, can_move: bool) -> Vec<(Tag, Vec<Key>)> {
        let (recorded, history) = (self.view.recorded, &self.view.sizes.load);
        // A move needs no recovery, and may be enough unless the shard alone overloads a node.
        let moves = &recorded.config.sharding.moves;
        let is_moving = can_move || moves.iter().any(|order| self.relieves(order));
        let mut hot = self.hot_shards();
        hot.retain(|tag| !is_moving || self.of_shard(*tag) > self.limit());

        // Each split erases the history. The fragments of more than one split then show that hot spots do not last here.
        let copies = self.view.copies(Tag(1)) as u64;
        let per_split = (PIECES_PER_NODE * self.hosts.len() as u64 / copies).min(MAX_PIECES);
        let is_shifting = fragments as u64 > per_split
            || history.since_shift.is_some_and(|since| since < SHIFT_MEMORY);
        let age = if is_shifting { STABLE_AFTER_SHIFT } else { STABLE };

        let shards = recorded.shards.user_shards();
        let shards = shards.filter(|(_, tag)| hot.contains(tag) && recorded.is_settled(*tag));
        let splits = shards.filter_map(|(range, tag)| {
            let pieces = (self.of_shard(tag) / self.piece()).min(MAX_PIECES);
            let mut cuts = history.hot_spot(tag, age)?.cuts(pieces as usize);
            cuts.retain(|key| *key > range.from && range.contains(key.as_bytes()));
            (!cuts.is_empty()).then_some((tag, cuts))
        });
        splits.collect()
    }
}
