//! Assigns each watcher to a [`Feed`].
//!
//! A feed advances only as fast as the slowest shard that it follows. Each shard therefore has its own feed for the
//! ranges that lie within it, and one more feed serves all ranges that span shards. This keeps the number of requests
//! at two per shard, whatever ranges are watched. Watchers in the shared feed wait for a lost shard only until the
//! [`ContactMonitor`] has noticed the loss.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use plinth_client::Database;
use plinth_runtime::Scope;
use plinth_types::{KeyRange, Tag, Version};

use super::buffers::Buffers;
use super::catch_up::CatchUp;
use super::contact::ContactMonitor;
use super::feed::{Feed, NEAR, Subscription};
use super::previous::Completer;

/// The feeds that have watchers.
pub(super) struct Feeds {
    scope: Scope,
    pub(super) database: Database,
    pub(super) buffers: Arc<Buffers>,
    pub(super) catch_up: Arc<CatchUp>,
    pub(super) completer: Completer,
    pub(super) monitor: ContactMonitor,
    /// By shard. The feed for ranges that span shards has none.
    running: Mutex<BTreeMap<Option<Tag>, Feed>>,
}

impl Feeds {
    pub(super) fn new(
        scope: Scope,
        database: Database,
        buffers: Buffers,
        monitor: ContactMonitor,
    ) -> Feeds {
        let buffers = Arc::new(buffers);
        Feeds {
            catch_up: CatchUp::new(scope.clone(), database.clone(), Arc::clone(&buffers)),
            scope,
            database,
            buffers,
            completer: Completer::default(),
            monitor,
            running: Mutex::default(),
        }
    }

    /// Subscribes to the changes of `range` after `at`. A watcher keeps its feed when its shard is split or merged,
    /// because any feed can follow any keys.
    pub(super) fn subscribe(self: &Arc<Self>, range: KeyRange, at: Version) -> Subscription {
        let shard = self.only_shard(&range);
        let mut running = self.running.lock();
        let feed = running.entry(shard).or_insert_with(|| {
            let feed = Feed::default();
            let following = Arc::clone(self).run(shard, feed.clone());
            drop(self.scope.spawn("following ranges of keys", following));
            feed
        });
        feed.subscribe(range, at)
    }

    /// Subscribes unless that would set other watchers back: if `at` is near `latest`, a read version that the caller
    /// has just taken, or if the feed of `range` has not gone far beyond `at`. A range that spans shards never
    /// subscribes, because one of them may be lost, and would stall the shared feed.
    pub(super) fn subscribe_if_near(
        self: &Arc<Self>,
        range: &KeyRange,
        at: Version,
        latest: Option<Version>,
    ) -> Option<Subscription> {
        let shard = self.only_shard(range)?;
        // This also starts the feed. Otherwise watches that open together would all find none, and have to catch up.
        if latest.is_some_and(|latest| latest <= at.plus(NEAR)) {
            return Some(self.subscribe(range.clone(), at));
        }
        let running = self.running.lock();
        let feed = running.get(&Some(shard)).filter(|feed| feed.is_near(at))?;
        Some(feed.subscribe(range.clone(), at))
    }

    fn only_shard(&self, range: &KeyRange) -> Option<Tag> {
        let topology = self.database.topology()?;
        let mut shards = topology.live.recorded.shards.within(range);
        let (_, first) = shards.next()?;
        shards.next().is_none().then_some(first)
    }

    async fn run(self: Arc<Self>, shard: Option<Tag>, feed: Feed) {
        loop {
            feed.run(&self.database, &self.buffers, self.monitor.lost_shards()).await;
            // Watchers subscribe under this lock, so none can join a feed that has stopped.
            let mut running = self.running.lock();
            if feed.is_empty() {
                running.remove(&shard);
                return;
            }
        }
    }
}
