//! One read of past changes on behalf of many watchers.
//!
//! A round reads the keys of all its members from the lowest position on. Each member gets the whole versions between its own
//! position and the round's end, just as if it had asked a storage itself. Members whose ranges overlap share a batch. The
//! others do not, so a slow reader keeps only changes near its own in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::storage::{ChangeFilter, RowChange};
use plinth_client::{ClientError, Database};
use plinth_service::Failure;
use plinth_types::{KeyRange, RangeSet, Version};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::buffers::{Buffers, size};
use super::cover::fine_cover;
use super::delivery::{Delivery, Runs, concerns, runs_by_range};
use super::feed::FETCH_TIMEOUT;
use super::group::{GroupPermit, WatchGroup};
use super::index::RangeIndex;

/// The longest wait for a lost shard, a fetch permit or a read version.
pub(super) const WITHIN: Duration = Duration::from_secs(5);
/// A round requests no further page after this time, or once a batch has so many bytes.
const ROUND_TIME: Duration = Duration::from_millis(500);
const BATCH_BYTES: usize = 512 << 10;

/// A watcher's need for the changes after its position.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) range: KeyRange,
    pub(super) after: Version,
    /// A committed version that the watcher needs to reach, if it does not need the latest.
    pub(super) goal: Option<Version>,
    pub(super) needs_previous: bool,
    pub(super) filter: Option<ChangeFilter>,
    pub(super) group: WatchGroup,
}

pub(super) struct Member {
    pub(super) request: Request,
    pub(super) reply: oneshot::Sender<Outcome>,
}

pub(super) enum Outcome {
    Done(Result<Progress, Failure>),
    /// The watcher's client must read earlier rounds first.
    GroupIsFull,
    /// Some history is missing, perhaps only that of other members. A round without them will tell.
    RetryAlone,
}

/// One watcher's result of a round.
pub(super) struct Progress {
    /// The watcher's changes, and the permit to hold until they are read.
    pub(super) changes: Option<(Delivery, Arc<GroupPermit>)>,
    /// The range has no other change up to this version.
    pub(super) version: Version,
    /// True if the watcher can now follow the feed.
    pub(super) is_current: bool,
}

type Admitted = (Member, Arc<GroupPermit>);

/// The union of ranges that overlap or touch, with its changes.
struct Span {
    keys: KeyRange,
    needs_previous: bool,
    changes: Vec<RowChange>,
    bytes: usize,
}

struct Round {
    /// Disjoint and in key order.
    spans: Vec<Span>,
    /// The filter that all members have in common, if any.
    filter: Option<ChangeFilter>,
    /// The highest goal of the members, if all have one. The round then needs no read version.
    goal: Option<Version>,
    start: Version,
    /// The spans have all their changes after `start` and up to here.
    end: Version,
    is_current: bool,
}

/// Runs a round. Returns its end, and the members that begin beyond it and so are still waiting.
pub(super) async fn run(
    database: &Database,
    buffers: &Buffers,
    members: Vec<Member>,
) -> (Version, Vec<Member>) {
    let mut members = admit(members);
    let Some(mut round) = Round::new(&members) else { return (Version::ZERO, Vec::new()) };

    let is_shared = members.len() > 1;
    let fetch = async {
        let permit = buffers.fetch_permit(WITHIN).await?;
        Some((permit, round.fetch(database, is_shared, buffers.round_bytes()).await))
    };
    // Members leave when their shard is lost. Those of other shards need the fetch permit.
    let abandoned = async {
        for (member, _) in &mut members {
            member.reply.closed().await;
        }
    };
    let fetched = tokio::select! {
        biased;
        fetched = fetch => fetched,
        () = abandoned => None,
    };

    let end = round.end;
    match fetched {
        Some((_permit, Ok(()))) => (end, round.deliver(buffers, members).await),
        Some((_, Err(error))) => (end, round.fail(&error, members)),
        None => {
            for (member, _) in members {
                let _ = member.reply.send(Outcome::Done(Err(overloaded())));
            }
            (end, Vec::new())
        }
    }
}

/// Takes one permit for each group, and turns away the members of groups that have none left.
fn admit(members: Vec<Member>) -> Vec<Admitted> {
    let (mut permits, mut admitted) = (BTreeMap::new(), Vec::new());
    for member in members {
        let group = &member.request.group;
        match permits.entry(group.identity()).or_insert_with(|| group.try_permit()).clone() {
            Some(permit) => admitted.push((member, permit)),
            None => drop(member.reply.send(Outcome::GroupIsFull)),
        }
    }
    admitted
}

impl Round {
    fn new(members: &[Admitted]) -> Option<Round> {
        let requests = || members.iter().map(|(member, _)| &member.request);
        let start = requests().map(|it| it.after).min()?;
        let filter = requests().map(|it| it.filter).reduce(|a, b| a.filter(|_| a == b))?;
        let goal = requests().try_fold(Version::ZERO, |highest, it| Some(highest.max(it.goal?)));
        let keys: RangeSet = requests().map(|it| &it.range).collect();
        let with_previous: RangeSet =
            requests().filter(|it| it.needs_previous).map(|it| &it.range).collect();

        let spans = keys.into_iter().map(|keys| {
            let needs_previous = with_previous.within(&keys).next().is_some();
            Span { keys, needs_previous, changes: Vec::new(), bytes: 0 }
        });
        Some(Round { spans: spans.collect(), filter, goal, start, end: start, is_current: false })
    }

    /// Collects about `limit` bytes. A shared round joins several pages, or each of many members would get its changes one by
    /// one, in as many responses.
    async fn fetch(
        &mut self,
        database: &Database,
        is_shared: bool,
        limit: usize,
    ) -> Result<(), ClientError> {
        let (began, topology) = (Instant::now(), database.topology());
        let keys: RangeSet = self.spans.iter().map(|span| &span.keys).collect();
        let shards = topology.as_ref().map(|it| &it.live.recorded.shards);
        let ranges: Vec<KeyRange> = fine_cover(keys, shards).into_iter().collect();

        // A storage waits for the latest commit only if it has nothing to send. One member's changes must not keep another
        // from seeing a commit that preceded its request.
        let latest = match self.goal {
            _ if !is_shared => Version::ZERO,
            Some(goal) => goal,
            None => database.read_version(FETCH_TIMEOUT).await?,
        };

        loop {
            let page = match database
                .row_changes_towards(&ranges, self.end, self.goal, self.filter, FETCH_TIMEOUT)
                .await
            {
                Ok(page) => page,
                // The next round meets the error again, if it lasts.
                Err(_) if self.start < self.end => return Ok(()),
                Err(error) => return Err(error),
            };
            self.is_current = !page.more && (page.changes.is_empty() || latest <= page.version);
            self.end = page.version;
            page.changes.into_iter().for_each(|change| self.add(change));

            let sizes = || self.spans.iter().map(|span| span.bytes);
            let is_full = sizes().sum::<usize>() >= limit || sizes().any(|it| it >= BATCH_BYTES);
            if self.is_current || !is_shared || is_full || began.elapsed() >= ROUND_TIME {
                return Ok(());
            }
        }
    }

    fn add(&mut self, change: RowChange) {
        let first = self
            .spans
            .partition_point(|it| it.keys.to.as_ref().is_some_and(|to| *to <= change.key));
        let mut concerned =
            self.spans[first..].iter_mut().take_while(|span| concerns(&change, &span.keys));
        let Some(span) = concerned.next() else { return };

        // Only the removal of a range concerns further spans.
        concerned.for_each(|span| span.add(change.clone()));
        span.add(change);
    }

    /// Responds to the members that the round has reached, and returns the others.
    async fn deliver(self, buffers: &Buffers, members: Vec<Admitted>) -> Vec<Member> {
        let Round { spans, start, end, is_current, .. } = self;
        let is_reached = |after| after == start || after < end || (is_current && after == end);
        let progress = |changes| Outcome::Done(Ok(Progress { changes, version: end, is_current }));

        let (mut by_span, mut waiting) = (BTreeMap::<usize, Vec<Admitted>>::new(), Vec::new());
        for (member, permit) in members {
            let Request { range, after, .. } = &member.request;
            if is_current && end < *after && start < *after {
                // Its own round tells whether the position is from the future.
                let _ = member.reply.send(Outcome::RetryAlone);
            } else if !is_reached(*after) {
                waiting.push(member);
            } else if range.is_empty() {
                let _ = member.reply.send(progress(None));
            } else {
                let index = spans.partition_point(|span| span.keys.from <= range.from) - 1;
                by_span.entry(index).or_default().push((member, permit));
            }
        }

        for (index, span) in spans.into_iter().enumerate() {
            let Some(members) = by_span.remove(&index) else { continue };
            let ranges = members.iter().map(|(member, _)| &member.request.range);
            let runs = span.runs(ranges.collect());
            let batch = match runs.is_empty() {
                true => None,
                false => Some(buffers.store(span.changes, end).await),
            };

            for (member, permit) in members {
                let Request { range, after, .. } = &member.request;
                let delivery =
                    batch.as_ref().zip(runs.get(range)).map_or(Some(None), |(batch, runs)| {
                        batch.with(|all| Delivery::after(batch, all, runs, range, *after))
                    });
                match delivery {
                    Some(it) => drop(member.reply.send(progress(it.map(|it| (it, permit))))),
                    // The batch has been evicted already.
                    None => waiting.push(member),
                }
            }
        }
        waiting
    }

    /// Responds to the members that an error may concern, and returns the others.
    fn fail(self, error: &ClientError, members: Vec<Admitted>) -> Vec<Member> {
        // History is refused, or unavailable without any wait, because of some keys and positions. Other errors apply to the
        // shards, which all members have in common.
        let (is_general, oldest) = match error {
            ClientError::Refused(problem) => (false, problem.oldest_version()),
            ClientError::Unavailable { within_ms: 0, .. } => (false, None),
            _ => (true, None),
        };

        let mut waiting = Vec::new();
        for (member, _) in members {
            let Request { range, after, filter, .. } = &member.request;
            let is_own = *after == self.start
                && *filter == self.filter
                && self.spans.iter().all(|span| span.keys == *range);
            if is_general || is_own {
                let _ = member.reply.send(Outcome::Done(Err(failed(error.clone()))));
            } else if self.start < *after && oldest.is_some_and(|oldest| oldest <= *after) {
                waiting.push(member);
            } else {
                let _ = member.reply.send(Outcome::RetryAlone);
            }
        }
        waiting
    }
}

impl Span {
    fn add(&mut self, mut change: RowChange) {
        if !self.needs_previous {
            change.is_previous_lost |= change.previous.take().is_some();
        }
        self.bytes += size(&change);
        self.changes.push(change);
    }

    /// Returns the positions of the changes of each range that has any.
    fn runs(&self, ranges: Vec<&KeyRange>) -> BTreeMap<KeyRange, Runs> {
        if !self.changes.is_empty() && ranges.iter().all(|range| **range == self.keys) {
            return BTreeMap::from([(self.keys.clone(), Runs::all(self.changes.len()))]);
        }

        let mut index = RangeIndex::default();
        ranges.into_iter().for_each(|range| index.insert(range.clone()));
        runs_by_range(&index, &self.changes)
            .into_iter()
            .map(|(range, runs)| (range.clone(), runs))
            .collect()
    }
}

pub(super) fn overloaded() -> Failure {
    Failure::new(ErrorCode::Overloaded, "the watch buffers of this gateway are full")
}
