//! Queues the writes of single keys that share a read and a commit (ADR 44). No I/O.
//!
//! While few are in flight, each caller commits alone. Further ones become *members* and wait in a [`Lane`]. A lane exists
//! while its task runs, which serves the members in rounds.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_api::commit_proxy::{Committed, GROUP_MEMBERS};
use plinth_api::leases::LeaseId;
use plinth_types::{Key, Row, Tag, Value, Version};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::doubt::CommitObserver;
use crate::attempts::Deadline;
use crate::error::ClientError;
use crate::timeline::Stage;

/// The maximum size of a member's key and value, and of a value that a round reads. Larger ones gain little.
pub(crate) const MEMBER_BYTES: usize = 32 << 10;
/// A round takes no further member once it has so many bytes, so that its commit does not slow the others down.
const ROUND_BYTES: usize = 256 << 10;
/// So many puts, and so many updates, may be in flight alone. Smaller groups would not repay their task.
const DIRECT_WRITES: usize = 4;
/// The longest that a commit proxy waits for the clients of its last batch.
const PROXY_LINGER: Duration = Duration::from_millis(2);

/// A write of one key that depends only on that key's row.
pub struct KeyUpdate {
    /// A user's key.
    pub key: Key,
    /// The length of the longest value that it may write.
    pub value_bytes: usize,
    /// The only lease that it may name.
    pub lease: Option<LeaseId>,
    /// True if it may clear the key.
    pub may_clear: bool,
    /// True if the decision, or the caller of an update that writes, needs the stored value.
    pub reads_value: bool,
    /// The highest version with which the decision compares those of the row.
    pub compared_version: Version,
    /// Chooses the write, if any. It may be called several times, and with rows that never commit.
    pub decide: Decision,
    /// The observers of each commit that has the write.
    pub observers: Vec<Arc<dyn CommitObserver>>,
}

type Decision = Box<dyn Fn(Option<&Row>) -> Option<KeyWrite> + Send + Sync>;

/// The effect of a [`KeyUpdate`].
#[derive(Clone, Debug)]
pub enum KeyWrite {
    /// Sets the value, with or without a lease.
    Set(Value, Option<LeaseId>),
    /// Removes the key, which must exist.
    Clear,
}

impl KeyWrite {
    /// Returns the row that this write leaves in the place of `previous`.
    #[must_use]
    pub fn applied_to(&self, previous: Option<&Row>, version: Version) -> Option<Row> {
        match self {
            KeyWrite::Set(value, lease) => {
                Some(Row::replacing(previous, value.clone(), version, *lease))
            }
            KeyWrite::Clear => None,
        }
    }
}

/// The members that can share a round.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Puts that read nothing.
    Puts,
    /// Updates of different keys. Those that read other shards have other lanes, so a lost shard stalls only its own
    /// (invariant 13).
    Shard { tag: Tag, has_lease: bool },
    /// Updates of a key that may be contended, which would make a shared round conflict.
    Key(Key),
}

pub(crate) struct Member {
    pub(crate) update: Arc<KeyUpdate>,
    pub(crate) deadline: Deadline,
    /// Receives the time at which the round begins its commit. `None` for a put, which waits for nothing else.
    pub(crate) commit_began: Option<Arc<OnceLock<Instant>>>,
    pub(crate) reply: oneshot::Sender<(Outcome, Option<StageTimes>)>,
}

/// The time that a round's commit has spent in each stage.
pub(crate) type StageTimes = Arc<[(Stage, Duration)]>;

/// The result of a round for one member. A row is the one that the member has seen.
#[derive(Clone)]
pub(crate) enum Outcome {
    /// The version is that of the member's write. If it has none, it is that of the last write before it.
    Committed { row: Option<Row>, committed: Committed, has_written: bool },
    /// The member writes nothing, and has read at a version that was requested after it arrived.
    Read { row: Option<Row>, version: Version },
    /// The member has had no effect. Another round may serve it.
    Again,
    /// The member has had no effect, and no round can serve it.
    Alone,
    /// The commit has failed for a reason that concerns all members. It may have taken effect.
    Failed(ClientError),
}

/// The lanes of one client. A clone shares them.
#[derive(Clone, Default)]
pub(crate) struct Groups(Arc<Mutex<Queues>>);

#[derive(Default)]
struct Queues {
    lanes: BTreeMap<Lane, Queue>,
    /// The number of small puts in flight, alone or as members.
    puts: usize,
    returning: ReturningClients,
    /// The number of updates in flight for each key.
    updates: BTreeMap<Key, usize>,
}

/// Counts the clients whose puts have just ended, and who have not sent their next ones.
///
/// After a large batch, the proxy holds further commits until those clients are back. If their puts waited here for an earlier
/// one to end, the gateway and the proxy would wait for each other.
#[derive(Default)]
struct ReturningClients {
    count: usize,
    /// The count is void after this time, because some clients never return.
    until: Option<Instant>,
}

impl ReturningClients {
    fn add(&mut self, now: Instant) {
        if !self.is_current(now) {
            self.count = 0;
        }
        self.count += 1;
        self.until = Some(now + PROXY_LINGER);
    }

    fn are_all_back(&self, now: Instant) -> bool {
        self.count == 0 && self.is_current(now)
    }

    fn is_current(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now <= until)
    }
}

#[derive(Default)]
struct Queue {
    members: VecDeque<Member>,
    /// Notified when a round may begin.
    due: Arc<Notify>,
}

/// Counts a write as in flight until it is dropped.
pub struct WriteInFlight {
    groups: Groups,
    /// The key of an update.
    key: Option<Key>,
}

/// The other writes that an arriving one finds in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    Quiet,
    Busy,
    SameKey,
}

impl Groups {
    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.0.lock()
    }

    pub(crate) fn begin_put(&self) -> (WriteInFlight, Traffic) {
        let mut queues = self.lock();
        queues.puts += 1;
        queues.returning.count = queues.returning.count.saturating_sub(1);

        let is_busy = queues.puts > DIRECT_WRITES || queues.lanes.contains_key(&Lane::Puts);
        let traffic = if is_busy { Traffic::Busy } else { Traffic::Quiet };
        (WriteInFlight { groups: self.clone(), key: None }, traffic)
    }

    pub(crate) fn begin_update(&self, key: &Key) -> (WriteInFlight, Traffic) {
        let mut queues = self.lock();
        let count = queues.updates.entry(key.clone()).or_default();
        *count += 1;

        let traffic = if *count > 1 || queues.lanes.contains_key(&Lane::Key(key.clone())) {
            Traffic::SameKey
        } else if queues.updates.len() > DIRECT_WRITES {
            Traffic::Busy
        } else {
            Traffic::Quiet
        };
        (WriteInFlight { groups: self.clone(), key: Some(key.clone()) }, traffic)
    }

    /// Queues a member. If that creates the lane, returns its signal, and the caller must start its task.
    pub(crate) fn push(&self, lane: &Lane, member: Member) -> Option<Arc<Notify>> {
        let mut queues = self.lock();
        let is_due = *lane != Lane::Puts || queues.returning.are_all_back(Instant::now());
        let is_new = !queues.lanes.contains_key(lane);
        let queue = queues.lanes.entry(lane.clone()).or_default();

        queue.members.push_back(member);
        if is_due || queue.members.len() >= GROUP_MEMBERS.into() {
            queue.due.notify_one();
        }
        is_new.then(|| Arc::clone(&queue.due))
    }

    /// Returns true if members wait, false if none does, and `None` if the lane was empty at `end` and has been removed.
    pub(crate) fn has_members(&self, lane: &Lane, end: Instant) -> Option<bool> {
        let mut queues = self.lock();
        let has_members = !queues.lanes.get(lane)?.members.is_empty();
        if !has_members && Instant::now() >= end {
            queues.lanes.remove(lane);
            return None;
        }
        Some(has_members)
    }

    /// Removes the lane with this signal, if it still exists, and thereby fails its members.
    pub(crate) fn close(&self, lane: &Lane, due: &Arc<Notify>) {
        let mut queues = self.lock();
        if queues.lanes.get(lane).is_some_and(|queue| Arc::ptr_eq(&queue.due, due)) {
            queues.lanes.remove(lane);
        }
    }

    /// Takes the members of a round. Those whose callers have left are dropped.
    pub(crate) fn take(&self, lane: &Lane) -> Vec<Member> {
        let mut queues = self.lock();
        let Some(queue) = queues.lanes.get_mut(lane) else { return Vec::new() };

        let limit = usize::from(GROUP_MEMBERS);
        let mut members = Vec::with_capacity(queue.members.len().min(limit));
        let mut bytes = 0;
        while members.len() < limit
            && bytes < ROUND_BYTES
            && let Some(member) = queue.members.pop_front()
        {
            if !member.reply.is_closed() {
                bytes += member.update.key.0.len() + member.update.value_bytes;
                members.push(member);
            }
        }
        members
    }
}

impl Member {
    pub(crate) fn finish(self, outcome: Outcome, times: Option<&StageTimes>) {
        // The caller may have left.
        let _ = self.reply.send((outcome, times.cloned()));
    }
}

impl Drop for WriteInFlight {
    fn drop(&mut self) {
        let mut queues = self.groups.lock();
        let Some(key) = &self.key else {
            // Puts collect for as long as the proxy is busy with an earlier one.
            queues.puts -= 1;
            queues.returning.add(Instant::now());
            if let Some(queue) = queues.lanes.get(&Lane::Puts) {
                queue.due.notify_one();
            }
            return;
        };

        match queues.updates.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(queues.updates.remove(key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    /// Begins so many puts. Returns them, and whether their lane is due afterwards.
    fn arrive(groups: &Groups, count: usize) -> (Vec<WriteInFlight>, bool) {
        let update = Arc::new(KeyUpdate {
            key: Key::from("key"),
            value_bytes: 0,
            lease: None,
            may_clear: false,
            reads_value: false,
            compared_version: Version::ZERO,
            decide: Box::new(|_| None),
            observers: Vec::new(),
        });

        let mut puts = Vec::new();
        for _ in 0..count {
            let (put, traffic) = groups.begin_put();
            puts.push(put);
            if traffic == Traffic::Busy {
                let member = Member {
                    update: Arc::clone(&update),
                    deadline: Deadline::after(Duration::from_secs(1)),
                    commit_began: None,
                    reply: oneshot::channel().0,
                };
                groups.push(&Lane::Puts, member);
            }
        }

        let due = Arc::clone(&groups.lock().lanes[&Lane::Puts].due);
        (puts, due.notified().now_or_never().is_some())
    }

    /// Commits the lane's members, and ends all puts.
    fn finish(groups: &Groups, puts: Vec<WriteInFlight>) {
        groups.take(&Lane::Puts);
        assert_eq!(groups.has_members(&Lane::Puts, Instant::now()), None);
        drop(puts);
    }

    #[tokio::test(start_paused = true)]
    async fn puts_stop_collecting_once_the_clients_of_the_last_batch_are_back() {
        let groups = Groups::default();
        let (puts, is_due) = arrive(&groups, 20);
        assert!(!is_due, "the proxy is busy with the first puts");
        finish(&groups, puts);

        let (mut puts, is_due) = arrive(&groups, 19);
        assert!(!is_due, "the proxy waits for one more");
        let (last, is_due) = arrive(&groups, 1);
        assert!(is_due);
        puts.extend(last);
        finish(&groups, puts);

        // Half of the clients leave. The next turn does not wait for them.
        let (puts, _) = arrive(&groups, 10);
        advance(2 * PROXY_LINGER).await;
        finish(&groups, puts);
        assert!(arrive(&groups, 10).1);
    }
}
