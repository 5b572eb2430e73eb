//! Orders splits, merges and moves so that every node holds about the same number of bytes, and none is overloaded. Pure.
//!
//! Nothing is balanced while a copy is missing. Sizes are estimates, so every rule leaves a margin in which nothing happens.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_system_config::MOST_SHARDS;
use plinth_types::{Key, NodeId, Tag};

use super::change::{Step, order, order_move};
use super::load::{Loads, Relief};
use super::placement::{
    can_spread, holders, holders_after, is_idle, keeps_spread, node_totals, target_bytes,
};
use super::service_shard;
use super::sizes::ShardSize;
use super::view::{Team, View};
use crate::epoch::history::premature_merges;

/// Boundaries change at most this often, since each change ends the epoch.
const RESHAPE_INTERVAL: Duration = Duration::from_secs(600);
/// A hot shard waits only this long after another split.
const HOT_INTERVAL: Duration = Duration::from_secs(120);
/// Shards are merged once they have been cold for this long.
const COOLING: Duration = Duration::from_secs(1_800);
/// The shortest time for which shards must have been cold to be merged in the recovery of a split by size.
const MIN_COOLING: Duration = Duration::from_secs(60);
/// A shard of this many times the target size does not wait for that interval.
const URGENT_FACTOR: u64 = 4;
/// The age of an epoch before it is ended automatically.
const LEAST_EPOCH: Duration = Duration::from_secs(3);
/// Two nodes count as balanced while they differ by less than their mean size divided by this.
const TOLERANCE: u64 = 7;
const FOR_MERGE: &str = "to be merged with its neighbour";

/// Returns true if the epoch should end so that the next one changes boundaries. Merges whose shards are still moving
/// together are waited for, so that one recovery serves all. Merges that wait for history are no reason to end it.
pub(crate) fn should_reshape(view: &View<'_>) -> bool {
    let sharding = &view.recorded.config.sharding;
    let is_aligning = sharding.moves.iter().any(|order| order.reason == FOR_MERGE);
    if !view.recorded.can_reshape() || (is_aligning && sharding.abandoned.is_empty()) {
        return false;
    }
    let premature = premature_merges(view.recorded, view.statuses);
    premature.is_empty() || {
        let mut due = view.recorded.clone();
        due.config.sharding.merges.retain(|key| !premature.contains(key));
        due.can_reshape()
    }
}

/// Returns each boundary with the shards before and after it.
fn boundaries(view: &View<'_>) -> Vec<(Tag, Key, Tag)> {
    let shards: Vec<_> = view.recorded.shards.user_shards().collect();
    shards.windows(2).map(|pair| (pair[0].1, pair[1].0.from.clone(), pair[1].1)).collect()
}

/// Returns the shards on either side of these boundaries.
fn beside(view: &View<'_>, keys: &BTreeSet<Key>) -> BTreeSet<Tag> {
    let boundaries = boundaries(view).into_iter().filter(|(_, key, _)| keys.contains(key));
    boundaries.flat_map(|(left, _, right)| [left, right]).collect()
}

/// Returns the next order, if one is due in an epoch of this age.
pub(crate) fn next(view: &View<'_>, epoch_age: Duration) -> Option<Step> {
    // A storage with a full disk may be unable to take up an epoch, and only a move can help it.
    let is_complete = |team: &Team| {
        let is_full = |store| view.statuses.get(store).is_some_and(|status| status.is_full);
        let present = team
            .members
            .iter()
            .filter(|it| view.status(it.store, team.tag).is_some() || is_full(&it.store));
        present.count() >= view.copies(team.tag)
    };
    // This does not wait for users' shards: one that is lost for days must not leave the service shard exposed.
    let service = view.recorded.shards.service_shard();
    let mut vital = view.teams().filter(|it| it.tag == Tag::SYSTEM || Some(it.tag) == service);
    if vital.all(is_complete)
        && let Some(step) = service_shard::follow_config_team(view)
    {
        return Some(step);
    }
    if !view.teams().all(is_complete) {
        return None;
    }
    align(view).or_else(|| {
        let is_measured = |(_, tag)| view.sizes.shards.contains_key(&tag);
        let is_automatic = !view.recorded.config.sharding.paused
            && !should_reshape(view)
            && view.recorded.shards.user_shards().all(is_measured);
        is_automatic.then(|| automatic(view, epoch_age))?
    })
}

fn automatic(view: &View<'_>, epoch_age: Duration) -> Option<Step> {
    let loads = Loads::sustained(view);
    let relief = loads.relief(&beside(view, &view.recorded.config.sharding.merges));
    let reshape = reshape(view, &loads, epoch_age, relief.is_some());
    let for_size = || balance(view, &loads);
    let for_load = || {
        let Relief { tag, from, to, reason } = relief?;
        order_move(view, tag, from, to, reason)
    };

    // A full disk stops writes, whereas an overloaded node only slows them.
    if view.sizes.disks.keys().any(|node| view.sizes.is_nearly_full(node)) {
        reshape.or_else(for_size).or_else(for_load)
    } else {
        reshape.or_else(for_load).or_else(for_size)
    }
}

/// Moves a shard to the nodes of the one before it, since a merge copies nothing.
fn align(view: &View<'_>) -> Option<Step> {
    let recorded = view.recorded;
    let merges = &recorded.config.sharding.merges;
    let nodes = |tag| -> BTreeSet<&NodeId> {
        recorded.config.layout.team(tag).iter().map(|member| &member.service.node).collect()
    };
    let mut pending = boundaries(view).into_iter().filter(|(_, key, _)| merges.contains(key));
    // In a run of merges each shard follows the first, so a pair waits for those before it.
    let (left, key, right) =
        pending.find(|(left, _, right)| recorded.stores_of(*left) != recorded.stores_of(*right))?;
    if !recorded.is_settled(left) || !recorded.is_settled(right) {
        return None;
    }
    let (wanted, held) = (nodes(left), nodes(right));
    let pairs = held
        .difference(&wanted)
        .flat_map(|from| wanted.difference(&held).map(move |to| (*from, *to)));
    let can_receive = |node| {
        view.hosts().any(|it| it == node) && view.sizes.has_room(node, view.sizes.bytes(right))
    };
    match pairs
        .filter(|(_, to)| can_receive(*to))
        .min_by_key(|(from, to)| view.sites.zone(from) != view.sites.zone(to))
    {
        Some((from, to)) => order_move(view, right, from, to, FOR_MERGE.to_owned()),
        None => {
            let what = format!(
                "shards {left} and {right} are not merged: they cannot share their storages"
            );
            order(view, what, |sharding| sharding.merges.retain(|it| *it != key))
        }
    }
}

/// Orders the splits of large and hot shards and the merges of small, cold ones, all for the same recovery.
fn reshape(
    view: &View<'_>,
    loads: &Loads<'_>,
    epoch_age: Duration,
    can_relieve: bool,
) -> Option<Step> {
    let (recorded, measured_for) = (view.recorded, view.sizes.load.age);
    let sharding = &recorded.config.sharding;
    let room =
        MOST_SHARDS.saturating_sub(recorded.shards.user_shards().count() + sharding.splits.len());
    let (mut splits, is_urgent) = size_splits(view, room);
    let mut reasons = Vec::new();
    if !splits.is_empty() {
        reasons.push(format!("shards exceed the target size of {} bytes", target_bytes(view)));
    }

    // Steady growth ends every epoch before the cooling is over. Being cold for most of the epoch then has to suffice.
    let cooling = match splits.is_empty() {
        true => COOLING,
        false => (measured_for * 3 / 4).clamp(MIN_COOLING, COOLING),
    };
    let mut merges = mergeable(view, loads, cooling);
    if !merges.is_empty() {
        reasons.push("neighbouring shards are small and cold".to_owned());
    }

    // After a merge, the whole interval shows whether hot spots still move.
    let origins = sharding.origins.iter().filter(|it| it.epoch == recorded.config.layout.epoch);
    let (mut wait, hot_wait) = match origins.map(|it| it.parents.len()).max() {
        None => (LEAST_EPOCH, LEAST_EPOCH),
        Some(0 | 1) => (RESHAPE_INTERVAL, HOT_INTERVAL),
        Some(_) => (RESHAPE_INTERVAL, RESHAPE_INTERVAL),
    };
    if measured_for >= hot_wait {
        for (tag, cuts) in loads.splits(mergeable(view, loads, Duration::ZERO).len(), can_relieve) {
            // Leave a quarter of the shards for growth.
            if splits.len() + cuts.len() + MOST_SHARDS / 4 <= room {
                splits.extend(cuts);
                reasons.push(format!("shard {tag} overloads its nodes"));
                wait = LEAST_EPOCH;
            }
        }
    }

    if epoch_age < if is_urgent { LEAST_EPOCH } else { wait }
        || (splits.is_subset(&sharding.splits) && merges.is_subset(&sharding.merges))
    {
        return None;
    }
    let (added, removed, reasons) = (splits.len(), merges.len(), reasons.join("; "));
    let what = format!("shard boundaries to add: {added}, to remove: {removed} ({reasons})");
    order(view, what, |sharding| {
        sharding.splits.append(&mut splits);
        sharding.merges.append(&mut merges);
    })
}

/// Returns at most `room` cuts of large shards, and whether they are urgent.
fn size_splits(view: &View<'_>, room: usize) -> (BTreeSet<Key>, bool) {
    let (recorded, target) = (view.recorded, target_bytes(view));
    let (mut splits, mut is_urgent) = (BTreeSet::new(), false);
    let can_spread = can_spread(view);
    for (range, tag) in recorded.shards.user_shards().filter(|_| can_spread) {
        let is_large = |size: &&ShardSize| size.bytes > target + target / 2;
        if let Some(size) = view.sizes.shards.get(&tag).filter(is_large)
            && recorded.is_settled(tag)
        {
            let cuts =
                size.cuts.iter().filter(|key| **key > range.from && range.contains(key.as_bytes()));
            splits.extend(cuts.take(room - splits.len()).cloned());
            // On disks that are filling up, a large shard soon fits nowhere.
            let is_cramped = view.hosts().any(|node| !view.sizes.has_room(node, size.bytes));
            is_urgent |=
                !size.cuts.is_empty() && (is_cramped || size.bytes > URGENT_FACTOR * target);
        }
    }
    (splits, is_urgent)
}

/// Returns the boundaries between small shards that are cold, and have been for `cooling`.
fn mergeable(view: &View<'_>, loads: &Loads<'_>, cooling: Duration) -> BTreeSet<Key> {
    let (recorded, history, target) = (view.recorded, &view.sizes.load, target_bytes(view));
    let hosts: BTreeSet<&NodeId> = view.hosts().collect();
    let measure = |tag| (view.sizes.bytes(tag), history.latest(tag).unwrap_or(0));
    let is_cold = |tag| history.cold_for(tag) >= cooling && measure(tag).1 < loads.warm();

    let (mut merges, mut run) = (BTreeSet::new(), None);
    for (left, key, right) in boundaries(view) {
        let (before, own) = (run.take().unwrap_or_else(|| measure(left)), measure(right));
        let (bytes, load) = (before.0 + own.0, before.1 + own.1);
        let is_free =
            || [left, right].into_iter().all(|tag| is_cold(tag) && recorded.is_settled(tag));
        // Members that differ must be able to move, or the order would be withdrawn and given again for ever.
        let can_align = || {
            let to = recorded.config.layout.team(left).iter().map(|it| &it.service.node);
            recorded.stores_of(left) == recorded.stores_of(right)
                || to
                    .into_iter()
                    .all(|node| view.sizes.has_room(node, bytes) && hosts.contains(node))
        };
        let is_small = bytes < target / 2 && load < loads.piece();
        if is_small && !recorded.config.sharding.pinned.contains(&key) && is_free() && can_align() {
            merges.insert(key);
            run = Some((bytes, load));
        }
    }
    merges
}

/// Orders one move, from a nearly full node or from one that holds more than another.
fn balance(view: &View<'_>, loads: &Loads<'_>) -> Option<Step> {
    let (recorded, target) = (view.recorded, target_bytes(view));
    let sharding = &recorded.config.sharding;
    // An operator splits ahead of an import, and wants those shards spread while they are still empty.
    let pinned = beside(view, &sharding.pinned);
    let weight =
        |tag| view.sizes.bytes(tag).max(if pinned.contains(&tag) { target / 2 } else { 0 });
    let mut held: Vec<(&NodeId, u64)> = node_totals(view, weight).into_iter().collect();
    held.sort_by_key(|(node, bytes)| (view.sizes.is_nearly_full(node), *bytes));
    let mean = held.iter().map(|(_, bytes)| bytes).sum::<u64>() / held.len().max(1) as u64;

    let merging = beside(view, &sharding.merges);
    let mut movable: BTreeMap<&NodeId, Vec<&Team>> = BTreeMap::new();
    for team in
        view.teams().filter(|it| weight(it.tag) >= target / 16 && !merging.contains(&it.tag))
    {
        let is_pinned =
            team.tag == Tag::SYSTEM || recorded.shards.service_shard() == Some(team.tag);
        if !is_pinned && recorded.is_settled(team.tag) {
            team.members
                .iter()
                .for_each(|it| movable.entry(&it.service.node).or_default().push(team));
        }
    }
    let teams: BTreeSet<_> = view.teams().map(|team| holders(view, team)).collect();
    let hosts: BTreeSet<&NodeId> = view.hosts().collect();
    held.retain(|(node, _)| is_idle(view, node));
    let pairs = held.iter().rev().flat_map(|from| held.iter().map(move |to| (*from, *to)));
    pairs.filter(|(_, (to, _))| hosts.contains(to)).find_map(|((from, more), (to, less))| {
        let is_shedding = view.sizes.is_nearly_full(from) && !view.sizes.compacting.contains(from);
        let difference = more.saturating_sub(less);
        if !is_shedding && difference <= mean / TOLERANCE {
            return None;
        }
        let fits = |team: &&&Team| {
            let bytes = view.sizes.bytes(team.tag);
            // Moving an empty shard would free no space, and delay the moves that do.
            (!view.sizes.is_nearly_full(from) || bytes >= target / 16)
                && (is_shedding || weight(team.tag) <= difference - difference / 4)
                && (is_shedding || loads.allows_move(team.tag, to))
                && (view.sizes.has_room(to, bytes)
                    || is_shedding && view.sizes.relieves(from, to, bytes))
                && keeps_spread(view, team, from, to)
        };
        // The more distinct teams there are, the likelier it is that any three lost disks make up one of them.
        let rank = |team: &&&Team| {
            let after = holders_after(view, team, from, to);
            (!teams.contains(&after), weight(team.tag).abs_diff(difference / 2))
        };
        let team = movable.get(from)?.iter().filter(fits).min_by_key(rank)?;
        let reason = match is_shedding {
            true => format!("the disk of {from} is nearly full"),
            false => format!("{from} holds more than {to}"),
        };
        order_move(view, team.tag, from, to, reason)
    })
}
