//! Follows the ranges of many watchers with one request at a time.
//!
//! A watcher catches up and then subscribes. If its queue overflows, it is dropped and catches up again, so
//! that no change is lost and no watcher waits for a slower one. A watcher of a lost shard is dropped in the same way.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::Either;
use parking_lot::{Mutex, MutexGuard};
use plinth_client::{ClientError, Database, Topology};
use plinth_types::{KeyRange, VERSIONS_PER_SECOND, Version};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep};

use super::buffers::Buffers;
use super::contact::LostShards;
use super::delivery::Delivery;
use super::watchers::{Demand, QUEUE, Watchers};

/// How long a storage waits for a change. The positions of quiet watchers advance this often.
const POLL: Duration = Duration::from_secs(1);
/// The wait of the request that follows a new subscription.
const BRIEF: Duration = Duration::from_millis(1);
/// The time limit for a storage's response, beyond any wait. It allows for the largest transaction.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before retrying after no storage responded.
const PAUSE: Duration = Duration::from_millis(200);
/// How long requests may go on including keys that nobody watches any more.
const ABANDONED_FOR: Duration = Duration::from_secs(1);
/// How far a new watcher may be behind a feed and still join it without catching up: 20 ms.
pub(super) const NEAR: u64 = VERSIONS_PER_SECOND / 50;

#[derive(Clone, Default)]
pub(super) struct Feed(Arc<Shared>);

#[derive(Default)]
struct Shared {
    watchers: Mutex<Watchers>,
    /// The highest version that a watcher is waiting to reach. It is known to be committed.
    goal: Mutex<Version>,
    /// Signalled when a watcher subscribes or the goal rises.
    changed: Notify,
    /// Signalled when positions advance.
    published: watch::Sender<()>,
}

/// When the feed last computed the keys that it requests, and for which layout.
struct CoverAge {
    computed: Instant,
    topology: Weak<Topology>,
}

impl Feed {
    fn lock(&self) -> MutexGuard<'_, Watchers> {
        self.0.watchers.lock()
    }

    fn goal(&self) -> MutexGuard<'_, Version> {
        self.0.goal.lock()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Returns true if a watcher at this version would set the others back by very little.
    pub(super) fn is_near(&self, version: Version) -> bool {
        self.lock().settled_position().is_some_and(|at| at <= version.plus(NEAR))
    }

    /// Delivers changes until no watcher is left.
    pub(super) async fn run(
        &self,
        database: &Database,
        buffers: &Buffers,
        mut lost: watch::Receiver<LostShards>,
    ) {
        let (mut was_cancelled, mut age) = (false, None);
        while let Some(Demand { after, ranges, newest }) = self.demand(database, &mut age) {
            // A new subscriber may watch other keys, so it cancels a long request. The next one must complete, or a
            // steady flow of subscribers would keep the others from ever advancing. A request for a goal does not wait,
            // and reaches it unless changes end it earlier.
            let goal = *self.goal();
            let wait = match std::mem::take(&mut was_cancelled) {
                _ if after < goal => Duration::ZERO,
                true => BRIEF,
                false => POLL,
            };
            let request = if after < goal {
                Either::Left(database.row_changes_towards(
                    &ranges,
                    after,
                    Some(goal),
                    None,
                    FETCH_TIMEOUT,
                ))
            } else {
                Either::Right(database.prompt_row_changes(&ranges, after, wait, FETCH_TIMEOUT))
            };
            let response = tokio::select! {
                biased;
                () = self.until_outdated(after, newest), if wait == POLL => {
                    was_cancelled = true;
                    continue;
                }
                true = self.wait_to_drop_stalled(&mut lost) => {
                    age = None;
                    continue;
                }
                response = request => response,
            };
            match response {
                Ok(answer) => {
                    // A storage holds the feed before a large deletion in its cover. If nobody watches those keys, a finer
                    // cover passes it without waiting for its changes.
                    if self.lock().set_fine(answer.more && answer.changes.is_empty()) {
                        age = None;
                    }
                    let batch = buffers.store(answer.changes, answer.version).await;
                    self.lock().publish(&batch, newest);
                    self.0.published.send_replace(());
                }
                // The watchers furthest behind will get the error when they try to catch up.
                Err(ClientError::Refused(_)) => {
                    self.lock().remove_up_to(after);
                    age = None;
                }
                // The shards can be read, so nothing else would report this failure to the watchers.
                Err(_) if !ranges.iter().any(|range| lost.borrow().reason(range).is_some()) => {
                    self.lock().remove_up_to(after);
                    age = None;
                    sleep(PAUSE).await;
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Returns the next request. Without an `age`, its keys are computed afresh.
    fn demand(&self, database: &Database, age: &mut Option<CoverAge>) -> Option<Demand> {
        let topology = database.topology();
        let shards = topology.as_ref().map(|it| &it.live.recorded.shards);
        let current = topology.as_ref().map_or_else(Weak::new, Arc::downgrade);
        let mut watchers = self.lock();
        // After a split, the keys between two watched ranges may be a shard that nobody watches.
        let is_stale = age.as_ref().is_none_or(|age| {
            !age.topology.ptr_eq(&current)
                || (watchers.has_abandoned_keys() && age.computed.elapsed() >= ABANDONED_FOR)
        });
        if is_stale {
            watchers.refresh_cover(shards);
            *age = Some(CoverAge { computed: Instant::now(), topology: current });
        }
        watchers.demand(shards)
    }

    /// Waits until some watcher cannot wait for the response to a long request.
    async fn until_outdated(&self, after: Version, newest: u64) {
        while !self.lock().has_newcomer(newest) && *self.goal() <= after {
            self.0.changed.notified().await;
        }
    }

    /// Drops the watchers of lost shards if they hold up others. While all watchers are stalled they stay, which spares
    /// each of them a request of its own after an outage.
    ///
    /// Returns true once watchers have been dropped, and false if the gateway is stopping.
    async fn wait_to_drop_stalled(&self, lost: &mut watch::Receiver<LostShards>) -> bool {
        lost.wait_for(|lost| self.lock().remove_unless_all(lost.ranges())).await.is_ok()
    }

    pub(super) fn subscribe(&self, range: KeyRange, at: Version) -> Subscription {
        let (queue, deliveries) = mpsc::channel(QUEUE);
        let number = self.lock().add(range, at, queue);
        self.0.changed.notify_one();
        Subscription { feed: self.clone(), number, deliveries }
    }
}

/// A watcher's queue. Dropping it unsubscribes.
pub(super) struct Subscription {
    feed: Feed,
    number: u64,
    deliveries: mpsc::Receiver<Delivery>,
}

pub(super) enum Update {
    Changes(Delivery),
    /// There are no further changes up to this version.
    Reached(Version),
    /// The feed has dropped the watcher, which must catch up again.
    Dropped,
}

impl Subscription {
    /// Waits for changes, or until the feed has reached `goal`, which must be a committed version.
    pub(super) async fn next(&mut self, goal: Option<Version>) -> Update {
        let Some(goal) = goal else {
            return self.deliveries.recv().await.map_or(Update::Dropped, Update::Changes);
        };
        let mut published = self.feed.0.published.subscribe();
        loop {
            match self.progress() {
                Some(at) if at >= goal => return Update::Reached(at),
                Some(_) => self.hurry(goal),
                None => {}
            }
            tokio::select! {
                biased;
                delivery = self.deliveries.recv() => {
                    return delivery.map_or(Update::Dropped, Update::Changes);
                }
                _ = published.changed() => {}
            }
        }
    }

    fn hurry(&self, goal: Version) {
        let mut highest = self.feed.goal();
        if *highest < goal {
            *highest = goal;
            self.feed.0.changed.notify_one();
        }
    }

    pub(super) fn try_next(&mut self) -> Option<Delivery> {
        self.deliveries.try_recv().ok()
    }

    /// Returns the version that the feed has reached, unless changes are still queued.
    pub(super) fn progress(&self) -> Option<Version> {
        // Read the version first: a batch published in between then shows in the queue.
        let at = self.feed.lock().position(self.number);
        at.filter(|_| self.deliveries.is_empty())
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.lock().remove(self.number);
    }
}
