//! Follows the ranges of many watchers with one request at a time.
//!
//! A watcher catches up by itself and then subscribes. If its queue overflows, it is dropped and catches up again, so
//! that no change is lost and no watcher waits for a slower one. A watcher of a lost shard is dropped in the same way.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::storage::KeyChange;
use plinth_client::{ClientError, Database};
use plinth_types::{KeyRange, RangeSet, Version};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::sleep;

use super::buffers::{Batch, Buffers, size};
use super::contact::LostShards;

/// Batches that may be queued for one watcher.
const QUEUE: usize = 64;
/// How long a storage waits for a change. The positions of quiet watchers advance this often.
const POLL: Duration = Duration::from_secs(1);
/// The wait of the request that follows a new subscription.
const BRIEF: Duration = Duration::from_millis(1);
/// The time limit for a storage's response, beyond any wait.
pub(super) const WITHIN: Duration = Duration::from_secs(5);
/// The pause before retrying after no storage responded.
const PAUSE: Duration = Duration::from_millis(200);

/// Consecutive changes of one version.
#[derive(Debug)]
pub(crate) struct Fragment {
    pub(crate) version: Version,
    pub(crate) changes: Vec<KeyChange>,
    /// True if the version has no further changes in the watched range.
    pub(crate) is_last: bool,
}

/// One watcher's position in a shared batch.
pub(super) struct Delivery {
    pub(super) batch: Arc<Batch>,
    /// The index of the next change in the watched range, if there is one.
    pub(super) next: Option<usize>,
}

impl Delivery {
    /// Returns the size of the unread changes in `range`.
    pub(super) fn bytes(&self, range: &KeyRange) -> usize {
        let unread = |all: &[KeyChange]| {
            all.iter()
                .skip(self.next.unwrap_or(all.len()))
                .filter(|change| concerns(change, range))
                .map(size)
                .sum()
        };
        self.batch.with(unread).unwrap_or(0)
    }

    /// Returns about `limit` bytes of the next version's changes, or `None` if the batch is finished or evicted.
    pub(super) fn read(&mut self, range: &KeyRange, limit: usize) -> Option<Fragment> {
        self.batch.with(|all| {
            let first = self.next.take()?;
            let mut fragment =
                Fragment { version: all.get(first)?.version, changes: Vec::new(), is_last: true };
            let mut bytes = 0;
            for (index, change) in all.iter().enumerate().skip(first) {
                let Some(change) = clipped(change, range) else { continue };
                if change.version != fragment.version || bytes >= limit {
                    fragment.is_last = change.version != fragment.version;
                    self.next = Some(index);
                    break;
                }
                bytes += size(&change);
                fragment.changes.push(change);
            }
            Some(fragment)
        })?
    }
}

fn concerns(change: &KeyChange, range: &KeyRange) -> bool {
    match &change.to {
        None => range.contains(change.key.as_bytes()),
        Some(to) => KeyRange::new(change.key.clone(), to.clone()).intersection(range).is_some(),
    }
}

/// Returns the part of a change within `range`. The bounds of a removed range may be keys that only another watcher
/// is allowed to see.
fn clipped(change: &KeyChange, range: &KeyRange) -> Option<KeyChange> {
    let Some(to) = &change.to else { return concerns(change, range).then(|| change.clone()) };
    let KeyRange { from, to } =
        KeyRange::new(change.key.clone(), to.clone()).intersection(range)?;
    Some(KeyChange { key: from, to, ..change.clone() })
}

#[derive(Clone, Default)]
pub(super) struct Feed(Arc<Shared>);

#[derive(Default)]
struct Shared {
    subscribers: Mutex<Subscribers>,
    subscribed: Notify,
}

#[derive(Default)]
struct Subscribers {
    watchers: BTreeMap<u64, Watcher>,
    newest: u64,
}

struct Watcher {
    range: KeyRange,
    /// All changes up to this version have been queued.
    at: Version,
    queue: mpsc::Sender<Delivery>,
}

/// A storage request on behalf of the watchers numbered up to `newest`.
#[derive(Debug, PartialEq)]
struct Demand {
    after: Version,
    ranges: Vec<KeyRange>,
    newest: u64,
}

impl Feed {
    fn lock(&self) -> MutexGuard<'_, Subscribers> {
        self.0.subscribers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().watchers.is_empty()
    }

    /// Delivers changes until no watcher is left.
    pub(super) async fn run(
        &self,
        database: &Database,
        buffers: &Buffers,
        mut lost: watch::Receiver<LostShards>,
    ) {
        // The first request covers the watchers that have subscribed so far, so they need not cancel it.
        let _ = self.0.subscribed.notified().now_or_never();
        let mut was_cancelled = false;
        while let Some(Demand { after, ranges, newest }) = self.demand() {
            // A new subscriber may watch other keys, so it cancels the request. The next one must complete, or a steady
            // flow of subscribers would keep the others from ever advancing.
            let is_brief = std::mem::take(&mut was_cancelled);
            let wait = if is_brief { BRIEF } else { POLL };
            let response = tokio::select! {
                biased;
                () = self.0.subscribed.notified(), if !is_brief => {
                    was_cancelled = true;
                    continue;
                }
                true = self.wait_to_drop_stalled(&mut lost) => continue,
                response = database.changes(&ranges, after, wait, WITHIN) => response,
            };
            match response {
                Ok(answer) => {
                    self.publish(&buffers.store(answer.changes, answer.version).await, newest)
                }
                // The watchers furthest behind will get the error when they try to catch up.
                Err(ClientError::Refused(_)) => {
                    self.lock().watchers.retain(|_, watcher| watcher.at > after)
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Returns true once watchers have been dropped, and false if the gateway is stopping.
    async fn wait_to_drop_stalled(&self, lost: &mut watch::Receiver<LostShards>) -> bool {
        lost.wait_for(|lost| self.drop_stalled(lost)).await.is_ok()
    }

    /// Drops the watchers of lost shards if they hold up others, and returns true if it did. While all watchers are
    /// stalled they stay, which spares each of them a request of its own after an outage.
    fn drop_stalled(&self, lost: &LostShards) -> bool {
        if lost.is_empty() {
            return false;
        }
        let watchers = &mut self.lock().watchers;
        let is_stalled = |watcher: &Watcher| lost.reason(&watcher.range).is_some();
        let is_mixed = watchers.values().any(is_stalled) && !watchers.values().all(is_stalled);
        if is_mixed {
            watchers.retain(|_, watcher| !is_stalled(watcher));
        }
        is_mixed
    }

    fn demand(&self) -> Option<Demand> {
        let Subscribers { watchers, newest } = &*self.lock();
        let after = watchers.values().map(|watcher| watcher.at).min()?;
        let ranges: RangeSet = watchers.values().map(|watcher| &watcher.range).collect();
        Some(Demand { after, ranges: ranges.into_iter().collect(), newest: *newest })
    }

    /// Queues a batch for the watchers up to `newest`. The request did not cover the keys of later ones.
    fn publish(&self, batch: &Arc<Batch>, newest: u64) {
        // If the batch has been evicted already, no watcher advances and the changes are fetched again.
        batch.with(|changes| {
            self.lock().watchers.retain(|number, watcher| {
                if *number > newest {
                    return true;
                }
                let next = changes.iter().position(|change| {
                    change.version > watcher.at && concerns(change, &watcher.range)
                });
                watcher.at = watcher.at.max(batch.version);
                next.is_none()
                    || watcher.queue.try_send(Delivery { batch: Arc::clone(batch), next }).is_ok()
            });
        });
    }

    pub(super) fn subscribe(&self, range: KeyRange, at: Version) -> Subscription {
        let (queue, deliveries) = mpsc::channel(QUEUE);
        let mut subscribers = self.lock();
        subscribers.newest += 1;
        let number = subscribers.newest;
        subscribers.watchers.insert(number, Watcher { range, at, queue });
        self.0.subscribed.notify_one();
        Subscription { feed: self.clone(), number, deliveries }
    }
}

/// A watcher's queue. Dropping it unsubscribes.
pub(super) struct Subscription {
    feed: Feed,
    number: u64,
    pub(super) deliveries: mpsc::Receiver<Delivery>,
}

impl Subscription {
    /// Returns the version that the feed has reached, unless changes are still queued.
    pub(super) fn progress(&self) -> Option<Version> {
        // Read the version first: a batch published in between then shows in the queue.
        let at = self.feed.lock().watchers.get(&self.number).map(|watcher| watcher.at);
        at.filter(|_| self.deliveries.is_empty())
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.lock().watchers.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(version: u64, key: &str) -> KeyChange {
        let (version, key) = (Version(version), key.into());
        KeyChange { version, key, value: None, previous: None, to: None }
    }

    fn range(from: &str, to: &str) -> KeyRange {
        KeyRange::new(from.into(), to.into())
    }

    async fn batch(changes: Vec<KeyChange>, version: u64) -> Arc<Batch> {
        Buffers::new(1 << 20).store(changes, Version(version)).await
    }

    #[tokio::test]
    async fn each_watcher_receives_the_new_changes_of_its_range_in_fragments() {
        let feed = Feed::default();
        let mut early = feed.subscribe(range("a", "c"), Version(5));
        let mut late = feed.subscribe(range("b", "d"), Version(15));
        let demand = |after, ranges, newest| Some(Demand { after: Version(after), ranges, newest });
        assert_eq!(feed.demand(), demand(5, vec![range("a", "d")], 2));
        let _newcomer = feed.subscribe(range("x", "z"), Version(15));
        feed.publish(&batch(vec![change(10, "a"), change(10, "b"), change(20, "c")], 30).await, 2);
        let fragments = |subscription: &mut Subscription, range| {
            let mut delivery = subscription.deliveries.try_recv().unwrap();
            std::iter::from_fn(|| delivery.read(&range, 1))
                .map(|it| (it.changes, it.is_last))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            fragments(&mut early, range("a", "c")),
            [(vec![change(10, "a")], false), (vec![change(10, "b")], true)]
        );
        assert_eq!(fragments(&mut late, range("b", "d")), [(vec![change(20, "c")], true)]);
        assert_eq!(early.progress(), Some(Version(30)));
        drop(early);
        assert_eq!(feed.demand(), demand(15, vec![range("b", "d"), range("x", "z")], 3));
    }

    #[tokio::test]
    async fn a_removed_range_is_clipped_to_the_watched_one() {
        let removal = |from, to: &str| vec![KeyChange { to: Some(to.into()), ..change(1, from) }];
        let mut delivery = Delivery { batch: batch(removal("a", "z"), 1).await, next: Some(0) };
        assert_eq!(delivery.read(&range("m", "n"), 1).unwrap().changes, removal("m", "n"));
    }

    #[tokio::test]
    async fn a_watcher_that_does_not_keep_up_is_dropped() {
        let feed = Feed::default();
        let slow = feed.subscribe(KeyRange::user_keys(), Version(0));
        for version in 1..=QUEUE as u64 + 1 {
            feed.publish(&batch(vec![change(version, "a")], version).await, 1);
        }
        assert_eq!((feed.demand(), slow.deliveries.len()), (None, QUEUE));
    }
}
