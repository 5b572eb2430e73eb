//! Follows each shard's load through an epoch, in windows of ten seconds. Pure.
//!
//! A *load* is the work of one copy in reads per second, with writes converted to reads. Nothing here survives a recovery,
//! so a new director considers no shard hot or cold until it has seen that for itself.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::time::Duration;

use plinth_types::{Key, NodeId, Tag};

use super::key_distribution::KeyDistribution;

const WINDOW: Duration = Duration::from_secs(10);
/// A load is sustained once it has lasted for this many windows.
const SUSTAINED_WINDOWS: usize = 2;
/// A hot spot is stable once its keys have been the same for this long.
pub(super) const STABLE: Duration = Duration::from_secs(20);

/// One measurement of a shard.
pub(crate) struct Reading {
    pub(crate) load: u64,
    /// The accesses that the members have sampled since the previous measurement.
    pub(crate) keys: Vec<Key>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct LoadHistory {
    shards: BTreeMap<Tag, ShardHistory>,
    /// The age at which each overloaded node became so.
    overloaded: BTreeMap<NodeId, Duration>,
    /// The time since measuring began.
    pub(super) age: Duration,
    /// The time since a stable hot spot last moved or ended.
    pub(super) since_shift: Option<Duration>,
    /// The elapsed part of the current window.
    window: Duration,
}

#[derive(Clone, Debug, Default)]
struct ShardHistory {
    /// The loads measured in the current window.
    loads: Vec<u64>,
    /// The keys sampled in the current window.
    keys: Vec<Key>,
    latest: u64,
    /// The mean loads of the last windows, newest first.
    windows: VecDeque<u64>,
    cold_for: Duration,
    hot_spot: Option<HotSpot>,
}

/// A load that has stayed on the same keys.
#[derive(Clone, Debug)]
struct HotSpot {
    first: KeyDistribution,
    first_load: u64,
    latest: KeyDistribution,
    age: Duration,
}

impl LoadHistory {
    /// Adds the measurements of the last `elapsed`. A shard whose load is below `warm` is cold.
    pub(crate) fn record(&mut self, elapsed: Duration, readings: Vec<(Tag, Reading)>, warm: u64) {
        for (tag, Reading { load, keys }) in readings {
            let shard = self.shards.entry(tag).or_default();
            shard.latest = load;
            shard.loads.push(load);
            shard.keys.extend(keys);
        }

        self.age += elapsed;
        self.since_shift = self.since_shift.map(|it| it + elapsed);
        self.window += elapsed;
        if self.window < WINDOW {
            return;
        }

        // A shard that nobody has reported is neither cooling nor staying hot.
        let window = take(&mut self.window);
        for shard in self.shards.values_mut().filter(|it| !it.loads.is_empty()) {
            if shard.end_window(window, warm).is_some_and(|ended| ended.age >= STABLE) {
                self.since_shift = Some(Duration::ZERO);
            }
        }
    }

    /// Records which nodes are overloaded now.
    pub(crate) fn record_overloaded(&mut self, nodes: Vec<NodeId>) {
        self.overloaded.retain(|node, _| nodes.contains(node));
        for node in nodes {
            self.overloaded.entry(node).or_insert(self.age);
        }
    }

    pub(super) fn overloaded_for(&self, node: &NodeId) -> Duration {
        self.overloaded.get(node).map_or(Duration::ZERO, |since| self.age - *since)
    }

    /// Returns a shard's last measured load.
    pub(super) fn latest(&self, tag: Tag) -> Option<u64> {
        self.shards.get(&tag).map(|it| it.latest)
    }

    /// Returns the load that a shard has had in each of the last windows, which leaves out bursts.
    pub(super) fn sustained(&self, tag: Tag) -> Option<u64> {
        let windows = &self.shards.get(&tag)?.windows;
        windows.iter().copied().min().filter(|_| windows.len() == SUSTAINED_WINDOWS)
    }

    /// Returns how long a shard has been seen to be cold.
    pub(super) fn cold_for(&self, tag: Tag) -> Duration {
        self.shards.get(&tag).map_or(Duration::ZERO, |it| it.cold_for)
    }

    /// Returns a shard's sampled keys, if they have been distributed like this for `age`.
    pub(super) fn hot_spot(&self, tag: Tag, age: Duration) -> Option<&KeyDistribution> {
        self.shards.get(&tag)?.hot_spot.as_ref().filter(|it| it.age >= age).map(|it| &it.latest)
    }
}

impl ShardHistory {
    /// Returns the hot spot that has moved or ended in this window, if any.
    fn end_window(&mut self, window: Duration, warm: u64) -> Option<HotSpot> {
        let loads = take(&mut self.loads);
        let load = loads.iter().sum::<u64>() / loads.len() as u64;
        self.windows.push_front(load);
        self.windows.truncate(SUSTAINED_WINDOWS);
        self.cold_for = if load < warm { self.cold_for + window } else { Duration::ZERO };

        // Comparing with the first sample, and not the previous one, also detects a slow drift.
        let sample = KeyDistribution::new(take(&mut self.keys));
        let ended = self.hot_spot.take_if(|spot| {
            load < spot.first_load / 4
                || sample.as_ref().is_some_and(|it| !spot.first.resembles(it))
        });

        match (&mut self.hot_spot, sample) {
            (Some(spot), Some(latest)) => (spot.latest, spot.age) = (latest, spot.age + window),
            (None, Some(latest)) => {
                let (first, age) = (latest.clone(), Duration::ZERO);
                self.hot_spot = Some(HotSpot { first, first_load: load, latest, age });
            }
            // The shard is no longer sampled. Its hot spot is kept while the load falls, to see whether it ends.
            (_, None) if load >= self.windows.back().map_or(0, |before| before - before / 8) => {
                self.hot_spot = None;
            }
            (_, None) => {}
        }
        ended
    }
}
