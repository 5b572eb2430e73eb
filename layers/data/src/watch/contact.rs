//! Detects the shards that the gateway cannot read. A stream of their keys would otherwise look just like a quiet one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use plinth_client::{Database, Topology};
use plinth_types::KeyRange;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use super::index::RangeIndex;

/// The interval between probes of a shard.
const INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for a probe. An ordinary recovery takes less, and is not reported.
const WITHIN: Duration = Duration::from_secs(3);

/// The shards whose last probe failed, each with the reason. If the cluster is lost, these are all watched shards.
#[derive(Default)]
pub(super) struct LostShards(BTreeMap<KeyRange, String>);

impl LostShards {
    pub(super) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.0.keys()
    }

    /// Returns the reason why part of `range` cannot be read, if any.
    pub(super) fn reason(&self, range: &KeyRange) -> Option<&String> {
        self.0.iter().find(|(shard, _)| shard.intersection(range).is_some()).map(|(_, why)| why)
    }

    /// Records the result of a probe, and returns true if the lost keys have changed.
    fn record(&mut self, shard: KeyRange, failure: Option<String>) -> bool {
        let was_lost = self.0.remove(&shard).is_some();
        // Any other entry for these keys is from before a split or merge.
        let was_reshaped = self.forget(|other| other.intersection(&shard).is_some());
        let has_changed = was_reshaped || was_lost != failure.is_some();
        self.0.extend(failure.map(|why| (shard, why)));
        has_changed
    }

    /// Returns true if any shard was removed.
    fn forget(&mut self, is_obsolete: impl Fn(&KeyRange) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|shard, _| !is_obsolete(shard));
        self.0.len() < before
    }
}

/// The number of watches of each range.
#[derive(Default)]
struct WatchedRanges {
    counts: BTreeMap<KeyRange, usize>,
    index: RangeIndex,
}

/// Probes every shard that has a watched key.
#[derive(Clone, Default)]
pub(super) struct ContactMonitor {
    watched: Arc<Mutex<WatchedRanges>>,
    lost: watch::Sender<LostShards>,
}

impl ContactMonitor {
    fn watched(&self) -> MutexGuard<'_, WatchedRanges> {
        self.watched.lock()
    }

    pub(super) async fn run(self, database: Database) {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Probes run independently, so that a lost shard does not delay the news about another.
        let mut probes = FuturesUnordered::<BoxFuture<'_, (KeyRange, Option<String>)>>::new();
        let mut in_flight = BTreeSet::<KeyRange>::new();
        loop {
            tokio::select! {
                biased;
                Some((shard, failure)) = probes.next() => {
                    in_flight.remove(&shard);
                    self.lost.send_if_modified(|lost| lost.record(shard, failure));
                }
                _ = ticks.tick() => {
                    let is_watched = |shard: &KeyRange| self.watched().index.overlaps(shard);
                    self.lost.send_if_modified(|lost| lost.forget(|shard| !is_watched(shard)));
                    for shard in shards(database.topology().as_deref()) {
                        if is_watched(&shard) && in_flight.insert(shard.clone()) {
                            probes.push(Box::pin(probe(&database, shard)));
                        }
                    }
                }
            }
        }
    }

    /// Has the shards of `range` probed until the result and its clones are dropped.
    pub(super) fn subscribe(&self, range: KeyRange) -> Contact {
        let WatchedRanges { counts, index } = &mut *self.watched();
        let count = counts.entry(range.clone()).or_default();
        if *count == 0 {
            index.insert(range.clone());
        }
        *count += 1;
        let registration = Arc::new(Registration { monitor: self.clone(), range });
        Contact { registration, shards: self.lost_shards(), was_lost: false }
    }

    pub(super) fn lost_shards(&self) -> watch::Receiver<LostShards> {
        self.lost.subscribe()
    }
}

fn shards(topology: Option<&Topology>) -> Vec<KeyRange> {
    match topology {
        Some(topology) => topology.live.recorded.shards.shards().map(|(range, _)| range).collect(),
        None => vec![KeyRange::all()],
    }
}

/// A strict read needs a current epoch and a storage that keeps up with it.
async fn probe(database: &Database, shard: KeyRange) -> (KeyRange, Option<String>) {
    let read = database.get(&shard.from, WITHIN).await;

    // etcd's progress notifications report the last change that the gateway has heard of. The read version has usually
    // brought it, and a failure is left to the next probe.
    if let Ok(read) = &read {
        let _ = database.last_change(read.version, INTERVAL).await;
    }
    (shard, read.err().map(|error| error.to_string()))
}

struct Registration {
    monitor: ContactMonitor,
    range: KeyRange,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut watched = self.monitor.watched();
        if let Some(count) = watched.counts.get_mut(&self.range) {
            *count -= 1;
            if *count == 0 {
                watched.counts.remove(&self.range);
                watched.index.remove(&self.range);
            }
        }
    }
}

/// One watch's view of the monitor. Contact is lost while any shard of the watched keys cannot be read.
#[derive(Clone)]
pub struct Contact {
    registration: Arc<Registration>,
    shards: watch::Receiver<LostShards>,
    /// The state that the caller saw last.
    was_lost: bool,
}

impl Contact {
    /// Returns the reason if contact is lost.
    pub fn lost(&mut self) -> Option<String> {
        let reason = self.shards.borrow().reason(&self.registration.range).cloned();
        self.was_lost = reason.is_some();
        reason
    }

    /// Waits until contact is lost or regained.
    pub async fn changed(&mut self) {
        self.wait_until(!self.was_lost).await;
    }

    /// Waits until contact is lost, which may be the case already.
    pub async fn until_lost(&mut self) {
        self.wait_until(true).await;
    }

    pub(super) async fn until_established(&mut self) {
        self.wait_until(false).await;
    }

    async fn wait_until(&mut self, is_lost: bool) {
        let range = &self.registration.range;
        // This cannot fail, because the registration keeps a sender.
        let _ = self.shards.wait_for(|lost| lost.reason(range).is_some() == is_lost).await;
        self.was_lost = is_lost;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn range(from: &str, to: &str) -> KeyRange {
        KeyRange::new(from.into(), to.into())
    }

    #[tokio::test]
    async fn a_watch_hears_only_of_its_own_shards_also_after_a_split() {
        let monitor = ContactMonitor::default();
        let probed = |shard, failure: Option<&str>| {
            monitor.lost.send_if_modified(|lost| lost.record(shard, failure.map(str::to_owned)))
        };
        let mut contacts = [range("a", "b"), range("l", "n")].map(|it| monitor.subscribe(it));
        let mut changed = || contacts.each_mut().map(|it| it.changed().now_or_never().is_some());
        assert!(probed(range("m", "z"), Some("down")));
        assert_eq!(changed(), [false, true]);
        assert!(!probed(range("m", "z"), Some("still down")));
        assert_eq!(changed(), [false, false]);
        assert!(probed(range("m", "p"), None));
        assert_eq!(changed(), [false, true]);
        drop(contacts);
        assert!(!monitor.watched().index.overlaps(&KeyRange::all()));
    }
}
