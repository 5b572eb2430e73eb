//! Combines the reads of watchers that are behind, so that a thousand of them scan the history about once.
//!
//! A watcher asks for one step at a time, and for the next when its client has read the last. No round therefore waits for a
//! client, and the only position is the watcher's own.
//!
//! Requests queue in *lanes*, each of which runs one [round](super::round) at a time. The watchers of a lane have the same
//! shards, so a lost shard stalls nobody else. They are also similarly far behind, so one that has missed a second does not
//! wait for the scan of ten minutes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_client::Database;
use plinth_runtime::Scope;
use plinth_service::Failure;
use plinth_types::{Tag, VERSIONS_PER_SECOND, Version};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep};

use super::buffers::Buffers;
use super::round::{self, Member, Outcome, Progress, Request, overloaded};

/// The lag up to which a watcher is in the first lane of its shards. Each further lane reaches eight times as far.
const SHORT_LAG: u64 = VERSIONS_PER_SECOND / 16;
/// A lane with several watchers pauses for this many times the duration of its last round, up to [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 4;
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Lane {
    /// The first shard, and the last one if there are several.
    shards: (Option<Tag>, Option<Tag>),
    lag_class: u32,
}

pub(super) struct CatchUp {
    scope: Scope,
    database: Database,
    buffers: Arc<Buffers>,
    /// The waiting requests of each lane that has a task.
    lanes: Mutex<BTreeMap<Lane, Vec<Member>>>,
    /// Keeps watchers whose history may be gone from taking more than half of the fetch permits.
    lone_rounds: Semaphore,
}

impl CatchUp {
    pub(super) fn new(scope: Scope, database: Database, buffers: Arc<Buffers>) -> Arc<CatchUp> {
        let lone_rounds = Semaphore::new(buffers.free_fetches() / 2);
        Arc::new(CatchUp { scope, database, buffers, lanes: Mutex::default(), lone_rounds })
    }

    /// Returns the next changes after a watcher's position. Cancel-safe.
    pub(super) async fn step(self: &Arc<Self>, request: Request) -> Result<Progress, Failure> {
        let mut is_alone = false;
        loop {
            request.group.until_free().await;

            let (reply, outcome) = oneshot::channel();
            let member = Member { request: request.clone(), reply };
            if is_alone {
                let _turn = self.lone_rounds.acquire().await;
                Box::pin(round::run(&self.database, &self.buffers, vec![member])).await;
            } else {
                self.enqueue(member);
            }

            match outcome.await.map_err(|_| overloaded())? {
                Outcome::Done(result) => return result,
                Outcome::GroupIsFull => {}
                Outcome::RetryAlone => is_alone = true,
            }
        }
    }

    fn enqueue(self: &Arc<Self>, member: Member) {
        let lane = self.lane_of(&member.request);
        let start = || {
            drop(self.scope.spawn("catching up with watches", Arc::clone(self).run(lane)));
            Vec::new()
        };
        self.lanes.lock().entry(lane).or_insert_with(start).push(member);
    }

    fn lane_of(&self, request: &Request) -> Lane {
        let shards = self.database.topology().map_or((None, None), |topology| {
            let mut tags = topology.live.recorded.shards.within(&request.range).map(|(_, tag)| tag);
            (tags.next(), tags.last())
        });
        let latest = self.database.last_seen_version().unwrap_or_default();
        let lag = latest.0.saturating_sub(request.after.0) / SHORT_LAG;
        Lane { shards, lag_class: lag.checked_ilog(8).map_or(0, |class| class + 1) }
    }

    async fn run(self: Arc<Self>, lane: Lane) {
        let mut pass = Pass::default();
        while let Some(members) = self.next_members(lane, &mut pass) {
            let (began, count) = (Instant::now(), members.len());
            let (end, unserved) = round::run(&self.database, &self.buffers, members).await;
            pass.cursor = pass.cursor.max(end);
            // A position from the future, as after a restore, must not keep the pass from ending.
            pass.last = pass.last.min(self.database.last_seen_version().unwrap_or(pass.last));

            let arrived = {
                let mut lanes = self.lanes.lock();
                let waiting = lanes.entry(lane).or_default();
                let arrived = waiting.len();
                waiting.extend(unserved);
                arrived
            };

            // Let the members read their changes and return, and others arrive. Otherwise the quickest would start a round
            // alone, and the storage would scan without a break.
            if lane.lag_class > 0 && count + arrived > 1 {
                sleep((began.elapsed() * PAUSE_FACTOR).min(LONGEST_PAUSE)).await;
            }
        }
    }

    /// Takes the members of a lane's next round, or removes the lane if nobody is waiting.
    fn next_members(&self, lane: Lane, pass: &mut Pass) -> Option<Vec<Member>> {
        let mut lanes = self.lanes.lock();
        let mut waiting = lanes.remove(&lane)?;
        waiting.retain(|member| !member.reply.is_closed());

        let start = pass.next_start(waiting.iter().map(|member| member.request.after))?;
        let (members, later) = waiting.into_iter().partition(|it| start <= it.request.after);
        lanes.insert(lane, later);
        Some(members)
    }
}

/// A sweep from the lowest to the highest position that was waiting when it began. Watchers merge as it reaches them. Those
/// that arrive behind its cursor take the next one, so they cannot starve the watchers ahead.
#[derive(Default)]
struct Pass {
    cursor: Version,
    last: Version,
}

impl Pass {
    /// Returns the position at which the next round begins.
    fn next_start(&mut self, waiting: impl Iterator<Item = Version> + Clone) -> Option<Version> {
        let ahead = waiting.clone().filter(|it| (self.cursor..=self.last).contains(it)).min();
        if ahead.is_none() {
            self.last = waiting.clone().max()?;
        }

        let start = ahead.or_else(|| waiting.min())?;
        self.cursor = Version(start.0.saturating_add(1));
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrivals_at_either_end_starve_nobody() {
        let mut pass = Pass::default();
        let queues = [[10, 20, 30], [5, 20, 30], [5, 30, 40], [5, 40, 50]];
        let starts = queues.map(|it| pass.next_start(it.into_iter().map(Version)).unwrap().0);
        assert_eq!(starts, [10, 20, 30, 5]);
    }
}
