//! The watchers of one feed: their positions, their queues, and the request that serves them all. No I/O.
//!
//! Publishing a batch costs nothing for a watcher that it does not concern. Watchers are indexed by range, and share
//! the feed's position once they are *settled*. A watcher is *joining* until then: it is behind the feed, or the request
//! in flight lacks its keys. Requests begin at the lowest position, so joining watchers settle within a request or two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plinth_system_config::ShardMap;
use plinth_types::{KeyRange, RangeSet, Version};
use tokio::sync::mpsc;

use super::buffers::Batch;
use super::cover::{cover, fine_cover};
use super::delivery::{Delivery, runs_by_range};
use super::index::RangeIndex;

/// Batches that may be queued for one watcher.
pub(super) const QUEUE: usize = 64;

#[derive(Default)]
pub(super) struct Watchers {
    by_number: BTreeMap<u64, Watcher>,
    by_range: BTreeMap<KeyRange, BTreeSet<u64>>,
    /// The keys of `by_range`.
    index: RangeIndex,
    joining: BTreeSet<u64>,
    newest: u64,
    /// All changes up to this version have been queued for the settled watchers.
    at: Version,
    /// The keys of the latest request. They include the ranges of all settled watchers.
    cover: RangeSet,
    /// The ranges that have lost their last watcher since `cover` was computed.
    abandoned: usize,
    /// True if `cover` has as few unwatched keys as possible.
    is_fine: bool,
}

struct Watcher {
    range: KeyRange,
    /// All changes up to this version have been queued. The feed's position applies instead if it is higher and the
    /// watcher is settled.
    at: Version,
    queue: mpsc::Sender<Delivery>,
}

/// A storage request on behalf of the watchers numbered up to `newest`.
#[derive(Debug, PartialEq)]
pub(super) struct Demand {
    pub(super) after: Version,
    pub(super) ranges: Vec<KeyRange>,
    pub(super) newest: u64,
}

impl Watchers {
    pub(super) fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    /// Returns the version that the settled watchers have reached, if there are any.
    pub(super) fn settled_position(&self) -> Option<Version> {
        (self.joining.len() < self.by_number.len()).then_some(self.at)
    }

    /// Returns true if a watcher has subscribed after `newest` and needs a new request.
    pub(super) fn has_newcomer(&self, newest: u64) -> bool {
        self.joining.last().is_some_and(|last| *last > newest)
    }

    /// Adds a watcher that has seen all changes up to `at`, and returns its number.
    pub(super) fn add(
        &mut self,
        range: KeyRange,
        at: Version,
        queue: mpsc::Sender<Delivery>,
    ) -> u64 {
        self.newest += 1;
        if self.is_empty() || at < self.at || !self.cover.covers(&range) {
            self.joining.insert(self.newest);
        }
        let peers = self.by_range.entry(range.clone()).or_default();
        if peers.is_empty() {
            self.index.insert(range.clone());
        }
        peers.insert(self.newest);
        self.by_number.insert(self.newest, Watcher { range, at, queue });
        self.newest
    }

    pub(super) fn remove(&mut self, number: u64) {
        let Some(Watcher { range, .. }) = self.by_number.remove(&number) else { return };
        self.joining.remove(&number);
        if let Some(peers) = self.by_range.get_mut(&range) {
            peers.remove(&number);
            if peers.is_empty() {
                self.by_range.remove(&range);
                self.index.remove(&range);
                self.abandoned += 1;
            }
        }
    }

    /// Returns the version up to which a watcher's changes have been queued, or `None` if it was removed.
    pub(super) fn position(&self, number: u64) -> Option<Version> {
        let own = self.by_number.get(&number)?.at;
        Some(if self.joining.contains(&number) { own } else { own.max(self.at) })
    }

    /// Removes the watchers that have not got beyond a version.
    pub(super) fn remove_up_to(&mut self, version: Version) {
        let numbers: Vec<u64> = self.by_number.keys().copied().collect();
        for number in numbers {
            if self.position(number) <= Some(version) {
                self.remove(number);
            }
        }
        // The feed's own position may be what no storage keeps any more.
        let settled = self.by_number.iter().filter(|(number, _)| !self.joining.contains(number));
        self.at = self.at.max(settled.map(|(_, it)| it.at).min().unwrap_or_default());
    }

    /// Removes the watchers of some keys unless that leaves none, and returns true if it removed any.
    pub(super) fn remove_unless_all<'a>(
        &mut self,
        keys: impl Iterator<Item = &'a KeyRange>,
    ) -> bool {
        let mut ranges = BTreeSet::new();
        for keys in keys {
            self.index.overlapping(keys, &mut |range| _ = ranges.insert(range));
        }
        if ranges.len() == self.by_range.len() {
            return false;
        }
        let peers = ranges.into_iter().filter_map(|range| self.by_range.get(range));
        let numbers: Vec<u64> = peers.flatten().copied().collect();
        numbers.iter().for_each(|number| self.remove(*number));
        !numbers.is_empty()
    }

    /// Returns true if the requests may include keys that nobody watches any more.
    pub(super) fn has_abandoned_keys(&self) -> bool {
        self.abandoned > 0
    }

    /// Computes the keys to request afresh. This examines every watched range, so it is not done for each request.
    pub(super) fn refresh_cover(&mut self, shards: Option<&ShardMap>) {
        self.cover = self.cover_of(self.by_range.keys().collect(), shards);
        self.abandoned = 0;
    }

    /// Chooses between a fine cover and the usual one. Returns true if the cover must be refreshed for that.
    pub(super) fn set_fine(&mut self, is_fine: bool) -> bool {
        std::mem::replace(&mut self.is_fine, is_fine) != is_fine
    }

    fn cover_of(&self, keys: RangeSet, shards: Option<&ShardMap>) -> RangeSet {
        if self.is_fine { fine_cover(keys, shards) } else { cover(keys, shards) }
    }

    /// Returns the next request, or `None` if no watcher is left.
    pub(super) fn demand(&mut self, shards: Option<&ShardMap>) -> Option<Demand> {
        if self.abandoned * 4 > self.by_range.len() {
            self.refresh_cover(shards);
        }
        let joining = || self.joining.iter().filter_map(|number| self.by_number.get(number));
        let lowest = joining().map(|watcher| watcher.at).min();
        if self.joining.len() == self.by_number.len() {
            self.at = lowest?;
        }
        if lowest.is_some() {
            let mut keys = std::mem::take(&mut self.cover);
            joining().for_each(|watcher| keys.insert(&watcher.range));
            self.cover = self.cover_of(keys, shards);
        }
        Some(Demand {
            after: lowest.map_or(self.at, |lowest| lowest.min(self.at)),
            ranges: self.cover.clone().into_iter().collect(),
            newest: self.newest,
        })
    }

    /// Queues the response to the latest demand. Removes the watchers whose queues are full.
    pub(super) fn publish(&mut self, batch: &Arc<Batch>, newest: u64) {
        let mut overflowed = Vec::new();
        let queued = batch.with(|changes| {
            for (range, runs) in runs_by_range(&self.index, changes) {
                for &number in self.by_range.get(range).into_iter().flatten() {
                    let is_served = number <= newest || !self.joining.contains(&number);
                    if let Some(at) = self.position(number).filter(|_| is_served)
                        && let Some(delivery) = Delivery::after(batch, changes, &runs, range, at)
                        && let Some(watcher) = self.by_number.get(&number)
                        && watcher.queue.try_send(delivery).is_err()
                    {
                        overflowed.push(number);
                    }
                }
            }
        });
        // If the batch has been evicted already, no watcher advances and the changes are fetched again.
        if queued.is_none() {
            return;
        }
        overflowed.into_iter().for_each(|number| self.remove(number));
        self.at = self.at.max(batch.version);
        self.joining.retain(|number| match self.by_number.get_mut(number) {
            Some(watcher) if *number <= newest => {
                watcher.at = watcher.at.max(batch.version);
                watcher.at < self.at
            }
            _ => true,
        });
    }
}

#[cfg(test)]
mod tests;
