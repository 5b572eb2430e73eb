//! Follows ranges of keys for all who watch some here, with one request to a storage at a time.
//!
//! A watcher that is behind catches up by itself, then joins the others. Each has a queue. One that can't keep up
//! is evicted, and catches up again: nothing is left out, and nobody waits for the slowest.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use plinth_api::gateway::RangeChanges;
use plinth_api::storage::KeyChange;
use plinth_client::{ClientError, Database};
use plinth_runtime::Scope;
use plinth_service::Failure;
use plinth_types::{KeyRange, RangeSet, Version};
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};

use crate::execute::failed;

/// Answers that wait for a watcher.
const QUEUE: usize = 64;
/// How long a storage is asked to wait for a change.
const POLL: Duration = Duration::from_secs(30);
/// How long a storage may take for an answer.
const WITHIN: Duration = Duration::from_secs(5);
/// Before the storages are asked again that have not answered.
const PAUSE: Duration = Duration::from_millis(200);

/// What is followed here.
#[derive(Clone, Default)]
pub(crate) struct Feed(Arc<Shared>);

#[derive(Default)]
struct Shared {
    joined: Mutex<Joined>,
    newcomer: Notify,
}

#[derive(Default)]
struct Joined {
    watchers: BTreeMap<u64, Watcher>,
    count: u64,
}

struct Watcher {
    range: KeyRange,
    /// Everything up to here is in its queue.
    at: Version,
    queue: mpsc::Sender<RangeChanges>,
}

/// What a storage is asked for.
#[derive(Debug, PartialEq)]
struct Wanted {
    after: Version,
    ranges: Vec<KeyRange>,
    /// The number of the last watcher that it is for.
    newest: u64,
}

/// Whether a change is about a range, whole as it is.
fn concerns(change: &KeyChange, range: &KeyRange) -> bool {
    match &change.to {
        None => range.contains(change.key.as_bytes()),
        Some(to) => KeyRange::new(change.key.clone(), to.clone()).intersection(range).is_some(),
    }
}

impl Feed {
    fn joined<T>(&self, act: impl FnOnce(&mut Joined) -> T) -> T {
        act(&mut self.0.joined.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Serves the watchers, for as long as the scope lives.
    pub(crate) fn start(scope: &Scope, database: Database) -> Feed {
        let feed = Feed::default();
        let serving = feed.clone();
        drop(scope.spawn("following ranges of keys", async move {
            loop {
                let Some(Wanted { after, ranges, newest }) = serving.wanted() else {
                    serving.0.newcomer.notified().await;
                    continue;
                };
                let told = tokio::select! {
                    biased;
                    // It may want other keys.
                    () = serving.0.newcomer.notified() => continue,
                    told = database.changes(&ranges, after, POLL, WITHIN) => told,
                };
                match told {
                    Ok(answer) => serving.tell(&answer.changes, answer.version, newest),
                    // Those who are so far behind find that out by themselves.
                    Err(ClientError::Refused(_)) => serving.put_out(after),
                    Err(_) => sleep(PAUSE).await,
                }
            }
        }));
        feed
    }

    /// What all of them want together.
    fn wanted(&self) -> Option<Wanted> {
        self.joined(|joined| {
            let after = joined.watchers.values().map(|watcher| watcher.at).min()?;
            let ranges: RangeSet = joined.watchers.values().map(|watcher| &watcher.range).collect();
            Some(Wanted { after, ranges: ranges.into_iter().collect(), newest: joined.count })
        })
    }

    /// Tells those who had joined when it was asked, up to the watcher `newest`: of a later one's keys the answer may
    /// say nothing.
    fn tell(&self, changes: &[KeyChange], version: Version, newest: u64) {
        self.joined(|joined| {
            joined.watchers.retain(|number, watcher| {
                if *number > newest {
                    return true;
                }
                let (at, range) = (watcher.at, &watcher.range);
                let is_new = |change: &&KeyChange| change.version > at && concerns(change, range);
                let changes: Vec<KeyChange> = changes.iter().filter(is_new).cloned().collect();
                watcher.at = at.max(version);
                changes.is_empty()
                    || watcher.queue.try_send(RangeChanges { changes, version }).is_ok()
            });
        });
    }

    fn put_out(&self, at: Version) {
        self.joined(|joined| joined.watchers.retain(|_, watcher| watcher.at > at));
    }

    fn join(&self, range: KeyRange, at: Version) -> Place {
        let (queue, told) = mpsc::channel(QUEUE);
        let number = self.joined(|joined| {
            joined.count += 1;
            joined.watchers.insert(joined.count, Watcher { range, at, queue });
            joined.count
        });
        self.0.newcomer.notify_one();
        Place { feed: self.clone(), number, told }
    }
}

/// A watcher's place among the others, given up when it is dropped.
struct Place {
    feed: Feed,
    number: u64,
    told: mpsc::Receiver<RangeChanges>,
}

impl Place {
    /// How far nothing more is to be told; none while something is.
    fn passed(&mut self) -> Option<Version> {
        let number = self.number;
        let at = self.feed.joined(|joined| joined.watchers.get(&number).map(|watcher| watcher.at));
        at.filter(|_| self.told.is_empty())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let number = self.number;
        self.feed.joined(|joined| joined.watchers.remove(&number));
    }
}

/// Follows one range from a version on.
pub(crate) struct Follower {
    feed: Feed,
    database: Database,
    range: KeyRange,
    /// Everything up to here has been told.
    pub(crate) at: Version,
    place: Option<Place>,
}

impl Follower {
    pub(crate) fn new(feed: Feed, database: Database, range: KeyRange, at: Version) -> Follower {
        Follower { feed, database, range, at, place: None }
    }

    /// What has changed already, as much as fits into an answer; none where nothing has.
    ///
    /// # Errors
    /// `history_gone` where it is too far behind.
    pub(crate) async fn catch_up(&mut self) -> Result<Option<RangeChanges>, Failure> {
        let ranges = [self.range.clone()];
        let asked = self.database.changes(&ranges, self.at, Duration::ZERO, WITHIN);
        let answer = asked.await.map_err(failed)?;
        self.at = answer.version;
        if !answer.more {
            self.place = Some(self.feed.join(self.range.clone(), self.at));
        }
        let (changes, version) = (answer.changes, answer.version);
        Ok((!changes.is_empty()).then_some(RangeChanges { changes, version }))
    }

    /// The next changes; none where nothing has changed within the time.
    ///
    /// # Errors
    /// As [`Follower::catch_up`].
    pub(crate) async fn next(&mut self, within: Duration) -> Result<Option<RangeChanges>, Failure> {
        loop {
            let Some(place) = &mut self.place else {
                if let Some(changes) = self.catch_up().await? {
                    return Ok(Some(changes));
                }
                continue;
            };
            match timeout(within, place.told.recv()).await {
                Ok(Some(changes)) => {
                    self.at = changes.version;
                    return Ok(Some(changes));
                }
                Ok(None) => self.place = None,
                Err(_) => {
                    self.at = place.passed().unwrap_or(self.at).max(self.at);
                    return Ok(None);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(version: u64, key: &str) -> KeyChange {
        let (version, key) = (Version(version), key.into());
        KeyChange { version, key, value: None, previous: None, to: None }
    }

    #[test]
    fn each_watcher_is_told_what_it_wants_and_does_not_know() {
        let feed = Feed::default();
        let range = |from: &str, to: &str| KeyRange::new(from.into(), to.into());
        let mut early = feed.join(range("a", "c"), Version(5));
        let mut late = feed.join(range("b", "d"), Version(15));
        let wanted = |after, ranges, newest| Some(Wanted { after: Version(after), ranges, newest });
        assert_eq!(feed.wanted(), wanted(5, vec![range("a", "d")], 2));
        let newcomer = feed.join(range("x", "z"), Version(15));
        feed.tell(&[change(10, "a"), change(10, "b"), change(20, "c")], Version(30), 2);
        let told = |place: &mut Place| {
            let told = place.told.try_recv().map(|told| told.changes);
            told.map(|told| told.iter().map(|change| change.key.to_string()).collect::<String>())
        };
        assert_eq!((told(&mut early), told(&mut late)), (Ok("ab".to_owned()), Ok("c".to_owned())));
        assert_eq!(early.passed(), Some(Version(30)));
        drop(early);
        // Nobody has been asked for its keys yet.
        assert_eq!(feed.wanted(), wanted(15, vec![range("b", "d"), range("x", "z")], 3));
        drop(newcomer);
    }

    #[test]
    fn a_watcher_that_does_not_keep_up_is_evicted() {
        let feed = Feed::default();
        let mut slow = feed.join(KeyRange::user_keys(), Version(0));
        for version in 1..=QUEUE as u64 + 1 {
            feed.tell(&[change(version, "a")], Version(version), 1);
        }
        assert_eq!(feed.wanted(), None);
        let mut count = 0;
        while slow.told.try_recv().is_ok() {
            count += 1;
        }
        assert_eq!(count, QUEUE, "what it was sent before is there");
    }
}
