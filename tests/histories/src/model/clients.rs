//! The clients, which choose requests at random. All use the same few keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, join_all};
use plinth_api::leases::Ttl;
use plinth_types::{Key, KeyRange, Value, Version};
use tokio::time::{Instant, sleep};

use super::api::{Failure, KEYS, Listing, ReadAt, all_keys};
use super::check::End;
use super::log::{Commit, Condition, Event, Mutation, Route, ShownRow, Snapshot, Write};
use super::{Model, anomaly};
use crate::Anomaly;

/// The names of the keys, in order. Some are prefixes of others, which stresses encodings that append a version.
const NAMES: [&[u8]; 12] =
    [b"a", b"a\0", b"a\0\0", b"a\x01", b"a\xff", b"b", b"c", b"l0", b"l1", b"l2", b"l3", b"l4"];
/// The number of leading names that never get a lease.
const PLAIN: usize = 7;
/// The beginning of each value that is written with a lease.
const LEASED: &str = "leased";
const LONGEST_TTL: Duration = Duration::from_secs(2);
/// The longest wait of a watch.
const WAIT: Duration = Duration::from_millis(1_500);
/// How long a healthy cluster may fail a request.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(200);
/// The number of old versions that are read at the end.
const FINAL_READS: usize = 4;

/// The value and version that a writer last saw of each key.
type Memory = BTreeMap<Key, (Value, Version)>;

fn key(index: usize) -> Key {
    Key::from([KEYS.as_bytes(), NAMES[index]].concat())
}

fn whole(at: Option<Version>) -> Listing {
    Listing { range: all_keys(), limit: NAMES.len() + 1, reverse: false, at, cursor: None }
}

impl Model {
    /// Returns the clients. Each runs for as long as the world is working.
    #[must_use]
    pub fn clients(&self) -> Vec<BoxFuture<'static, ()>> {
        let mut clients = vec![
            self.clone().writer().boxed(),
            self.clone().writer().boxed(),
            self.clone().reader().boxed(),
            self.clone().follower().boxed(),
            self.clone().key_watcher().boxed(),
        ];
        if self.options.leases {
            clients.extend([self.clone().holder().boxed(), self.clone().holder().boxed()]);
        }
        clients
    }

    /// Sends bursts of concurrent writes, so that some share a batch and race for a key.
    async fn writer(self) {
        let mut memory = Memory::new();
        while self.world.is_working() {
            let contended = self.any_key();
            if self.one_in(3)
                && let Ok(Some(found)) = self.get(&contended, ReadAt::Latest).await
            {
                memory.insert(contended.clone(), found);
            }
            let writes: Vec<Write> =
                (0..=self.below(3)).map(|_| self.any_write(&contended, &memory)).collect();
            let commits = join_all(writes.iter().map(|write| self.write(write.clone()))).await;
            for (write, commit) in writes.iter().zip(commits) {
                if let (Some(Mutation::Set(key, value)), Some(commit)) =
                    (write.mutations.last(), commit)
                {
                    memory.insert(key.clone(), (value.clone(), commit.version));
                }
            }
            self.pause(2 * self.options.pause).await;
        }
    }

    fn any_write(&self, contended: &Key, memory: &Memory) -> Write {
        let route = [Route::Single, Route::Transaction, Route::Receipted][self.below(3)];
        let mut write = self.new_write(route);
        let is_single = route == Route::Single;
        let key = if self.one_in(2) { contended.clone() } else { self.any_key() };
        write.mutations.push(self.any_mutation(key.clone(), format!("{}.0", write.number)));
        for part in 1..=if is_single { 0 } else { self.below(3) } {
            let mutation = self.any_mutation(self.any_key(), format!("{}.{part}", write.number));
            write.mutations.push(mutation);
        }
        write.read = (!is_single && self.one_in(3)).then(|| self.any_range());
        let condition = match (self.below(10), memory.get(&key)) {
            _ if is_single && matches!(write.mutations[0], Mutation::ClearRange(_)) => None,
            (0, _) => Some(Condition::Absent),
            (1, _) => Some(Condition::Present),
            (2, Some((value, _))) if !is_single => Some(Condition::Value(value.clone())),
            (2..=4, Some((_, version))) => Some(Condition::ModVersion(*version)),
            _ => None,
        };
        write.condition = condition.map(|condition| (key, condition));
        write
    }

    fn any_mutation(&self, target: Key, unique: String) -> Mutation {
        let padding = "-".repeat(if self.one_in(8) { 300 } else { 1 });
        let value = Value::from(&*format!("{unique}{padding}"));
        match self.below(12) {
            0 => {
                let from = self.below(PLAIN);
                Mutation::ClearRange(KeyRange::new(key(from), key(from + 1 + self.below(4))))
            }
            1 | 2 => Mutation::Clear(target),
            3..=5 if target < key(PLAIN) => Mutation::Append(target, value),
            _ => Mutation::Set(target, value),
        }
    }

    fn new_write(&self, route: Route) -> Write {
        let mut log = self.log();
        log.writes += 1;
        Write { number: log.writes, route, condition: None, read: None, mutations: Vec::new() }
    }

    /// Sends a write. One with an idempotency key is sometimes sent twice at once, or again after its response.
    async fn write(&self, write: Write) -> Option<Commit> {
        for mutation in &write.mutations {
            if let Mutation::ClearRange(range) = mutation {
                self.log().clears.push((write.number, range.clone()));
            }
        }

        let (write, start) = (Arc::new(write), self.log().start());
        let has_key = write.route != Route::Receipted;
        let copies = if has_key && self.one_in(10) { 2 } else { 1 };
        let mut results = join_all((0..copies).map(|_| self.attempt(&write, start))).await;
        let is_unknown = results.iter().any(|result| matches!(result, Err(Failure::Unknown)));
        if has_key && self.one_in(if is_unknown { 2 } else { 10 }) {
            results.push(self.attempt(&write, start).await);
        }
        let Some(commit) = results.iter().find_map(|result| result.as_ref().ok()) else {
            // A refused retry settles nothing: an earlier attempt may still be in the network.
            if results.iter().any(|result| matches!(result, Err(Failure::Unknown))) {
                self.log().unsettled.push((write, start));
            }
            return None;
        };
        self.log().count("commit");
        if has_key && self.one_in(20) {
            self.reuse_key(&write).await;
        }
        Some(commit.clone())
    }

    /// Reads keys and pages, mostly at old versions. Cursors are put aside, so that they age.
    async fn reader(self) {
        let mut listings: Vec<Listing> = Vec::new();
        while self.world.is_working() {
            let at = self.old_version().filter(|_| !self.one_in(4));
            let listing = match self.below(22) {
                0 => {
                    self.get_future(&self.any_key()).await;
                    None
                }
                20 | 21 => {
                    self.count(self.any_range(), at).await;
                    None
                }
                1..=6 => {
                    let relaxed = ReadAt::Relaxed(["snapshot", "stale"][self.below(2)]);
                    let _ = self.get(&self.any_key(), at.map_or(relaxed, ReadAt::Version)).await;
                    None
                }
                7..=11 if !listings.is_empty() => {
                    Some(listings.swap_remove(self.below(listings.len())))
                }
                _ => {
                    let (range, limit) = (self.any_range(), [1, 2, 3, 100][self.below(4)]);
                    Some(Listing { range, limit, reverse: self.one_in(2), at, cursor: None })
                }
            };
            if let Some(listing) = listing
                && let Ok((_, next)) = self.page(&listing).await
            {
                listings.extend(next);
            }
            self.pause(self.options.pause).await;
        }
    }

    /// Keeps a cache of all keys current by a watch. Now and then it also resumes a watch from any earlier read.
    async fn follower(self) {
        let mut cache = None;
        while self.world.is_working() {
            cache = match cache {
                None => self.page(&whole(None)).await.ok().map(|(snapshot, _)| snapshot),
                Some(cache) => match self.changes(&cache, self.up_to(WAIT)).await {
                    Ok(next) => Some(next),
                    Err(Failure::Expected(_)) => None,
                    Err(_) => Some(cache),
                },
            };
            if let Some(snapshot) = self.one_in(5).then(|| self.old_snapshot()).flatten() {
                let _ = self.changes(&snapshot, Duration::ZERO).await;
            }
            self.pause(self.options.pause).await;
        }
    }

    /// Each watch is followed by a read, which shows whether the watch reported a version too early.
    async fn key_watcher(self) {
        let key = key(self.below(PLAIN));
        while self.world.is_working() {
            match self.get(&key, ReadAt::Latest).await {
                Ok(found) => {
                    self.watch(&key, found.map(|(value, _)| value).as_ref(), self.up_to(WAIT))
                        .await;
                }
                Err(_) => self.pause(self.options.pause).await,
            }
        }
    }

    /// Takes leases and uses each a few times, often at about its expiry.
    async fn holder(self) {
        while self.world.is_working() {
            let seconds = 1 + self.world.random() % LONGEST_TTL.as_secs();
            let ttl = Ttl::new(seconds).unwrap_or(Ttl::SHORTEST);
            let mut grant = self.new_write(Route::Single);
            let is_shared = self.one_in(2);
            let (key, value) = self.leased_row(&grant);
            grant.condition =
                (!is_shared && self.one_in(2)).then(|| (key.clone(), Condition::Absent));
            grant.mutations.push(match is_shared {
                true => Mutation::Grant(ttl),
                false => Mutation::SetWithTtl(key, value, ttl),
            });
            let Some(lease) = self.write(grant).await.and_then(|commit| commit.lease) else {
                self.pause(self.options.pause).await;
                continue;
            };
            self.log().count("lease");
            for step in (0..4).take_while(|_| self.world.is_working()) {
                match if is_shared && step == 0 { 0 } else { self.below(8) } {
                    0 | 1 => {
                        let route = [Route::Single, Route::Receipted][self.below(2)];
                        let mut attach = self.new_write(route);
                        let (key, value) = self.leased_row(&attach);
                        attach.mutations.push(Mutation::SetWithLease(key, value, lease));
                        self.write(attach).await;
                    }
                    2 | 3 => self.renew(lease).await,
                    4 if step > 1 => self.revoke(lease).await,
                    _ => self.show(lease).await,
                }
                self.pause(Duration::from_secs(seconds)).await;
            }
        }
    }

    /// Returns a key that may have a lease, and the value for a write that gives it one.
    fn leased_row(&self, write: &Write) -> (Key, Value) {
        let value = Value::from(&*format!("{LEASED}{}", write.number));
        (key(PLAIN + self.below(NAMES.len() - PLAIN)), value)
    }

    /// Reads the final state and some old ones, and then settles every write with an unknown outcome.
    pub(super) async fn conclude(&self) -> Result<End, Anomaly> {
        let (healthy, lease_slack) = (self.log().now(), self.options.lease_slack);

        // A late lease shows only by its key, and the writers may have overwritten all of those.
        if self.options.leases {
            let mut grant = self.new_write(Route::Single);
            let (key, value) = self.leased_row(&grant);
            grant.mutations.push(Mutation::SetWithTtl(key, value, Ttl::SHORTEST));
            self.write(grant).await;
        }

        let overdue = self.log().now() + LONGEST_TTL + lease_slack + RETRY;
        let version = loop {
            let began = self.log().now();
            let last = persist("a listing", async || self.page(&whole(None)).await).await?;
            let Some((Snapshot { version, rows, .. }, _)) = last else { continue };
            let is_leased = |row: &ShownRow| row.value.as_bytes().starts_with(LEASED.as_bytes());
            if began > overdue || !rows.values().any(is_leased) {
                break version;
            }
            sleep(RETRY).await;
        };
        for _ in 0..FINAL_READS {
            let listing = whole(self.old_version());
            let old = persist("an old listing", async || self.page(&listing).await).await?;
            let Some((snapshot, _)) = old else { continue };
            persist("a watch", async || self.changes(&snapshot, Duration::ZERO).await).await?;
        }
        // A write that is not found now had not committed at `version` either.
        let unsettled = std::mem::take(&mut self.log().unsettled);
        for (write, start) in unsettled {
            persist("a retry", async || self.settle(&write, start).await).await?;
            self.log().count("settled");
        }
        Ok(End { version, healthy, lease_slack, has_fields: true })
    }

    /// Returns a version that a client has seen, the one before it, or one between two that were seen.
    fn old_version(&self) -> Option<Version> {
        let log = self.log();
        let seen = || log.calls.get(self.below(log.calls.len()))?.strict_version();
        let (a, b) = (seen().or_else(seen)?, seen().unwrap_or(log.latest));
        Some(match self.below(4) {
            0 => a.min(b).plus(self.world.random() % a.0.abs_diff(b.0).max(1)),
            1 if a > b => a.minus(1),
            _ => a,
        })
    }

    fn old_snapshot(&self) -> Option<Snapshot> {
        let log = self.log();
        log.calls[self.below(log.calls.len())..].iter().find_map(|call| match &call.event {
            Event::Read { snapshot, .. } => Some(snapshot.clone()),
            _ => None,
        })
    }

    /// Rarely returns a key that can have a lease, so that most of those live until they expire.
    fn any_key(&self) -> Key {
        key(self.below(if self.one_in(4) { NAMES.len() } else { PLAIN }))
    }

    fn any_range(&self) -> KeyRange {
        let (a, b) = (self.below(NAMES.len()), self.below(NAMES.len()));
        if a == b || self.one_in(3) {
            all_keys()
        } else {
            KeyRange::new(key(a.min(b)), key(a.max(b)))
        }
    }

    pub(super) fn below(&self, bound: usize) -> usize {
        (self.world.random() % bound.max(1) as u64) as usize
    }

    fn one_in(&self, times: usize) -> bool {
        self.below(times) == 0
    }

    fn up_to(&self, longest: Duration) -> Duration {
        Duration::from_millis(self.below(longest.as_millis() as usize) as u64)
    }

    async fn pause(&self, longest: Duration) {
        sleep(self.up_to(longest)).await;
    }
}

/// Repeats a request until it succeeds, or returns `None` if it is refused with an expected code.
async fn persist<T>(
    what: &str,
    request: impl AsyncFn() -> Result<T, Failure>,
) -> Result<Option<T>, Anomaly> {
    let deadline = Instant::now() + PATIENCE;
    while Instant::now() < deadline {
        match request().await {
            Ok(response) => return Ok(Some(response)),
            Err(Failure::Expected(_)) => return Ok(None),
            Err(_) => sleep(RETRY).await,
        }
    }
    Err(anomaly("unavailable", format!("{what} failed for {PATIENCE:?} in a healthy cluster")))
}
