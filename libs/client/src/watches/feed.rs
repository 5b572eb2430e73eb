//! The change feed: every committed change of some ranges, in order.
//!
//! Each shard is asked separately, and changes are released only up to the lowest version that all shards have reached.
//! A position is a version alone, so it stays valid across splits, merges and moves.
//!
//! Every request carries a recent read version. A replica that has no changes and does not reach that version is behind,
//! so another one is asked. This keeps invariant 15 when a storage responds but no longer follows the logs. One that
//! does not respond at all is found by the probes of `replicas`.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, stream};
use plinth_api::commit_proxy::{EMPTY_BATCH, EmptyBatchRequest};
use plinth_api::storage::{
    ChangeFilter, ChangesRequest, FILTERED_CHANGES, FilteredChangesRequest, ROW_CHANGES, RowChanges,
};
use plinth_api::{CallError, ErrorCode, Problem, Target};
use plinth_system_config::Service;
use plinth_types::{KeyRange, Pid, Tag, VERSIONS_PER_SECOND, Version};
use tokio::time::sleep;

use crate::attempts::{Attempt, Attempts, Deadline, PEER};
use crate::env::Env;
use crate::error::ClientError;
use crate::faults;
use crate::origin::check_origin;
use crate::replicas::{Preference, Replicas, damage, no_storage};
use crate::topology::Topology;
use crate::versions::ReadVersions;

/// Shards that are asked for their changes at a time.
const CONCURRENT_SHARDS: usize = 32;
/// Bytes of changes in the response for several shards, about.
const MERGED_BYTES: usize = 4 << 20;
/// The longest that a storage is asked to wait. One that stands still is noticed within two such waits.
const POLL: Duration = Duration::from_secs(2);
/// If a response takes this much longer, the next replica is asked as well, even if this one serves its probes.
const GRACE: Duration = Duration::from_millis(1_500);
/// A replica that delivers changes is avoided if it is this many versions behind. Writers wait only for most of a team, so
/// nothing else bounds the lag of its slowest member.
const TOLERATED_LAG: u64 = VERSIONS_PER_SECOND / 5;
/// The age up to which a cached read version spares a waiting call the request for a new one.
const CACHED_AGE: Duration = Duration::from_secs(1);

/// The variants of a request for changes.
#[derive(Clone, Copy, Default)]
pub(crate) struct FeedOptions {
    /// True if a large deletion in the ranges ends the wait.
    pub(crate) is_prompt: bool,
    pub(crate) filter: Option<ChangeFilter>,
    /// A committed version that the response need not exceed. It takes the place of a read version.
    pub(crate) goal: Option<Version>,
}

/// Fetches the changes of ranges.
pub(crate) struct ChangeFeed {
    env: Env,
    versions: ReadVersions,
    replicas: Arc<Replicas>,
}

impl ChangeFeed {
    pub(super) fn new(env: &Env, versions: &ReadVersions, replicas: &Arc<Replicas>) -> ChangeFeed {
        ChangeFeed { env: env.clone(), versions: versions.clone(), replicas: Arc::clone(replicas) }
    }

    /// Returns the committed changes of ranges after a version, and waits up to `wait` for the first.
    pub(crate) async fn changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
        wait: Duration,
        within: Duration,
        FeedOptions { is_prompt, filter, goal }: FeedOptions,
    ) -> Result<RowChanges, ClientError> {
        let deadline = Deadline::after(wait + within);
        let mut attempts = Attempts::new(&self.env.followed, deadline);
        let mut position = after;
        loop {
            let (topology, left) = attempts.next().await?;
            check_origin(&topology, after)?;
            let read_version = match goal {
                Some(goal) => Attempt::Done(goal),
                None => self.feed_version(&topology, after, wait, left).await?,
            };
            let read_version = match read_version {
                Attempt::Done(version) => version,
                Attempt::Again(why) => {
                    attempts.failed(why);
                    continue;
                }
            };

            let wait = deadline.left().saturating_sub(within).min(POLL);
            let poll = Poll {
                feed: self,
                topology: &topology,
                after: position,
                read_version,
                is_prompt,
                filter,
                deadline: Deadline::after(deadline.left().min(wait + within)),
            };
            let mut news = self.env.followed.watch();
            let over = news.wait_for(|newest| {
                newest.as_ref().is_some_and(|newest| newest.epoch() > topology.epoch())
            });
            let answer = tokio::select! {
                biased;
                answer = poll.run(ranges, wait).boxed() => answer?,
                // A storage that has not heard of the epoch might keep waiting in the last one.
                _ = over => continue,
            };

            match answer {
                // The ranges may have met a large deletion, which the caller can perhaps leave out.
                Attempt::Done(answer) if is_prompt && answer.more && answer.changes.is_empty() => {
                    return Ok(answer);
                }
                Attempt::Done(answer) if answer.changes.is_empty() && deadline.left() > within => {
                    position = position.max(answer.version)
                }
                Attempt::Done(mut answer) => {
                    // Key order is the only one that does not depend on the shards. The sort is stable, so each key's
                    // changes stay in order. A removed range comes before the keys in it, whose last changes then hold.
                    if !self.env.runtime.fault("client.feed_unordered") {
                        answer
                            .changes
                            .sort_by(|a, b| (a.version, &a.key).cmp(&(b.version, &b.key)));
                    }
                    return Ok(answer);
                }
                Attempt::Again(why) => attempts.failed(why),
            }
        }
    }

    /// Asks every commit proxy for the empty batch that follows its last change. A failure only leaves that batch to its timer.
    pub(crate) async fn hasten_empty_batch(&self) {
        let Some(topology) = self.env.topology() else { return };
        let epoch = topology.epoch();
        let (peers, request) = (&self.env.peers, &EmptyBatchRequest { epoch });

        let mut calls = Vec::new();
        for proxy in &topology.live.config.layout.commit_proxies {
            let Service::Up(pid) = proxy else { continue };
            let target = Target::from(pid);
            calls.push(async move {
                let _ = peers.call(&target, &EMPTY_BATCH, request, Some(epoch), PEER).await;
            });
        }
        join_all(calls).await;
    }

    /// Returns the read version for a request for changes, and refuses a position beyond it.
    async fn feed_version(
        &self,
        topology: &Arc<Topology>,
        after: Version,
        wait: Duration,
        left: Duration,
    ) -> Result<Attempt<Version>, ClientError> {
        // On a busy cluster the position is usually a little ahead of the cached version.
        let is_plausible = |cached: &Version| after <= cached.plus(VERSIONS_PER_SECOND);
        let cached = self.versions.recent(topology.epoch(), CACHED_AGE);
        if let Some(cached) = cached.filter(|it| !wait.is_zero() && is_plausible(it)) {
            return Ok(Attempt::Done(cached));
        }
        match self.versions.try_latest(topology, left).await? {
            Attempt::Done(latest) if latest < after => Err(ahead(after, latest)),
            attempt => Ok(attempt),
        }
    }
}

/// One attempt at the changes after a version.
#[derive(Clone, Copy)]
struct Poll<'a> {
    feed: &'a ChangeFeed,
    topology: &'a Topology,
    after: Version,
    /// The version that shards without changes are to reach.
    read_version: Version,
    is_prompt: bool,
    filter: Option<ChangeFilter>,
    /// The time at which late responses are given up.
    deadline: Deadline,
}

type Outcome = Result<Attempt<RowChanges>, ClientError>;
/// The requested keys of each shard.
type Parts = BTreeMap<Tag, Vec<KeyRange>>;

impl Poll<'_> {
    async fn run(self, ranges: &[KeyRange], wait: Duration) -> Outcome {
        let mut parts = Parts::new();
        for (part, tag) in
            ranges.iter().flat_map(|range| self.topology.live.recorded.shards.within(range))
        {
            // The configuration has no history.
            if tag != Tag::SYSTEM {
                parts.entry(tag).or_default().push(part);
            }
        }
        if parts.is_empty() {
            parts.extend(self.topology.tag_of(&[]).map(|tag| (tag, Vec::new())));
        }
        if let Some((tag, ranges)) = parts.first_key_value().filter(|_| parts.len() == 1) {
            return self.ask(*tag, ranges, wait).await;
        }
        // A busy feed never gets beyond this step. The waiting below cancels requests, which costs their connections.
        let current = match self.gather_news(&parts).await? {
            Attempt::Done(answer)
                if answer.changes.is_empty() && !answer.more && !wait.is_zero() =>
            {
                answer.version
            }
            outcome => return Ok(outcome),
        };
        let poll = Poll { after: current, ..self };
        let asked =
            parts.iter().map(|(tag, ranges)| poll.ask(*tag, ranges, wait).map(|it| (*tag, it)));
        let first = asked.collect::<FuturesUnordered<_>>().next().await;
        match first {
            Some((tag, Ok(Attempt::Done(answer)))) => {
                parts.remove(&tag);
                Poll { read_version: answer.version, ..poll }
                    .gather(&parts, Some(answer), &mut None)
                    .await
            }
            Some((_, failure)) => failure,
            None => Ok(Attempt::Again("the layout has no shards".to_owned())),
        }
    }

    /// Asks every shard for what it has. An idle shard advances only as far as it is asked to, so if it holds back all
    /// changes of the others, it is asked again for their version.
    async fn gather_news(self, parts: &Parts) -> Outcome {
        let mut newest = None;
        match (self.gather(parts, None, &mut newest).await?, newest) {
            (Attempt::Done(answer), Some(read_version))
                if answer.changes.is_empty() && self.read_version <= answer.version =>
            {
                Poll { after: answer.version, read_version, ..self }
                    .gather(parts, None, &mut None)
                    .await
            }
            (outcome, _) => Ok(outcome),
        }
    }

    /// Asks every shard once, and merges the responses with `merged`. Raises `newest` to the last change of any response.
    async fn gather(
        self,
        parts: &Parts,
        mut merged: Option<RowChanges>,
        newest: &mut Option<Version>,
    ) -> Outcome {
        let asked: Vec<_> = parts
            .iter()
            .map(|(tag, ranges)| self.ask(*tag, ranges, Duration::ZERO).boxed())
            .collect();
        let mut answers = stream::iter(asked).buffer_unordered(CONCURRENT_SHARDS);
        let mut refusals = Vec::new();
        while let Some(outcome) = answers.next().await {
            let mut answer = match outcome {
                Ok(Attempt::Done(answer)) => answer,
                Err(ClientError::Refused(problem)) => {
                    refusals.push(problem);
                    continue;
                }
                _ if !refusals.is_empty() => break,
                failure => return failure,
            };
            *newest = answer.changes.last().map(|change| change.version).max(*newest);
            if let Some(mut others) = merged.take() {
                faults::before_merge(&self.feed.env.runtime, &mut answer, &mut others);
                answer = others.merge(answer);
                answer.limit(MERGED_BYTES);
            }
            merged = Some(answer);
        }

        // A new watch must start within the history of every shard.
        match refusals.into_iter().max_by_key(|problem| problem.oldest_version()) {
            Some(problem) => Err(ClientError::Refused(problem)),
            None => Ok(Attempt::Done(merged.unwrap_or_default())),
        }
    }

    /// Asks the replicas of one shard in turn, until one is current. They keep different amounts of history, so all must lack
    /// it before it is gone.
    async fn ask(self, tag: Tag, ranges: &[KeyRange], wait: Duration) -> Outcome {
        let (feed, wait) = (self.feed, Deadline::after(wait));
        let mut unasked = feed.replicas.ranked(self.topology, tag, Preference::Fastest).into_iter();
        let mut in_flight = FuturesUnordered::new();
        let (mut refusals, mut failure, mut furthest) = (Vec::new(), None, None);
        let mut corrupt = 0;
        loop {
            // A late request stays in flight, because a large transaction takes equally long at every replica.
            let next = unasked.next();
            in_flight.extend(
                next.map(|it| self.call(it, ranges, wait.left()).map(move |result| (it, result))),
            );
            let is_silent = async move {
                match next {
                    Some(replica) => feed.replicas.until_silent(replica).await,
                    None => pending().await,
                }
            };
            let response = tokio::select! {
                biased;
                response = in_flight.next() => Some(response),
                () = is_silent => None,
                () = sleep(wait.left() + GRACE) => None,
            };
            let (replica, result) = match response {
                Some(Some(response)) => response,
                Some(None) => break,
                None => {
                    // A director that is cut off would otherwise be believed until every replica has timed out.
                    feed.env.followed.doubt();
                    next.inspect(|late| feed.replicas.record_lag(late, tag));
                    continue;
                }
            };

            match result {
                Ok(answer) if !self.is_behind(&answer) => return Ok(Attempt::Done(answer)),
                Ok(answer) => {
                    feed.env.runtime.mark("client.feed_replica_behind");
                    feed.replicas.record_lag(replica, tag);
                    if !answer.changes.is_empty() {
                        return Ok(Attempt::Done(answer));
                    }
                    furthest = furthest.max(Some(answer.version));
                }
                Err(CallError::Problem(problem)) if problem.code == ErrorCode::HistoryGone => {
                    refusals.push(*problem)
                }
                Err(CallError::Problem(problem)) if problem.is_corruption() => {
                    corrupt += 1;
                    failure = Some(problem.to_string());
                }
                Err(error) => {
                    feed.env.followed.doubt();
                    feed.replicas.record_error(replica, tag, &error);
                    failure = Some(error.to_string());
                }
            }
        }

        // Some progress may take the watch into the history of a current replica.
        if let Some(version) = furthest.filter(|version| *version > self.after) {
            return Ok(Attempt::Done(RowChanges { version, ..RowChanges::default() }));
        }
        damage::check_history(self.topology, tag, self.after, corrupt, refusals.len())?;
        if failure.is_some() || refusals.is_empty() {
            let stalled = furthest.map(|_| {
                format!(
                    "no storage of shard {tag} has reached version {}; see `plinth status`",
                    self.read_version
                )
            });
            return Ok(Attempt::Again(stalled.or(failure).unwrap_or_else(|| no_storage(tag))));
        }
        Err(feed.replicas.history_error(self.topology, tag, refusals, furthest.is_some()))
    }

    /// Returns true if a replica has sent all that it has, and lacks commits that it should have by now.
    fn is_behind(self, answer: &RowChanges) -> bool {
        // Without changes to send, a storage waits a moment for the read version.
        let tolerance = if answer.changes.is_empty() { 0 } else { TOLERATED_LAG };
        let is_behind = !answer.more && answer.version.plus(tolerance) < self.read_version;
        faults::on_lag(&self.feed.env.runtime, is_behind)
    }

    async fn call(
        self,
        replica: &Pid,
        ranges: &[KeyRange],
        wait: Duration,
    ) -> Result<RowChanges, CallError> {
        let Poll { after, read_version, is_prompt, .. } = self;
        let (epoch, target) = (self.topology.epoch(), Target::from(replica));
        let wait_ms = u64::try_from(wait.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX);
        let request = ChangesRequest {
            epoch,
            ranges: ranges.to_vec(),
            after,
            read_version,
            wait_ms,
            is_prompt,
        };

        let (peers, limit) = (&self.feed.env.peers, self.deadline.left().max(wait + GRACE));
        let result = peers.call(&target, &ROW_CHANGES, &request, Some(epoch), limit).await;

        // The filter matters only for expired changes, and the ordinary request has no field for it.
        let is_gone = result.as_ref().is_err_and(|it| it.code() == Some(ErrorCode::HistoryGone));
        let Some(filter) = self.filter.filter(|_| is_gone) else { return result };
        let request = FilteredChangesRequest { changes: request, filter };
        peers.call(&target, &FILTERED_CHANGES, &request, Some(epoch), limit).boxed().await
    }
}

/// The caller has seen changes that no longer exist. It must read the keys again, as after any other gap in history.
fn ahead(after: Version, latest: Version) -> ClientError {
    let detail = format!(
        "version {after} is newer than the cluster's latest, {latest}, as after a restore: read the keys again"
    );
    ClientError::Refused(Box::new(Problem::new(ErrorCode::HistoryGone, detail)))
}
