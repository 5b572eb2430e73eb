//! Collects one chunk's checksums from a team, with retries.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::check::{
    CHECKSUM, CHECKSUM_ROWS, CheckPass, ChecksumRequest, LOST_KEYS, ReplicaDamage,
};
use plinth_api::commit_proxy::Peer;
use plinth_api::storage::{STATUS, TagStatus};
use plinth_api::{CallError, ErrorCode, Nothing};
use plinth_types::{KeyRange, StoreId, Tag, Version};
use tokio::time::{Instant, sleep};

use super::passes::includes;
use super::peer;
use super::repair::repair;
use super::vote::{ChunkOutcome, Member, Response, vote};
use crate::config::{PROBE_LIMIT, RETRY};
use crate::epoch::context::EpochContext;

pub(super) const CHECKSUM_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a chunk is retried before the pass continues without an unavailable replica.
pub(super) const PATIENCE: Duration = Duration::from_secs(8);
/// How long a skipped replica is not called, so that its timeouts do not slow every chunk.
const SKIP_TIME: Duration = Duration::from_secs(30);
/// Delay before damage is confirmed by a second comparison, which rules out a transient I/O error.
pub(super) const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);
const MIN_ROWS: u32 = 16;
/// After this many chunks without a checksum, a pass gives up the shard at each further one.
const UNREAD_CHUNKS: usize = 8 * LOST_KEYS;

/// The state carried from one chunk to the next.
pub(super) struct Comparer {
    /// Rows in a chunk. Shrinks after a failure, because a chunk must be read before its version expires.
    rows: u32,
    skipped_until: BTreeMap<StoreId, Instant>,
    /// The start time of the latest pass.
    pass: u64,
    /// The chunks of that pass for which no member had a checksum.
    unread_chunks: usize,
}

impl Default for Comparer {
    fn default() -> Self {
        Comparer { rows: CHECKSUM_ROWS, skipped_until: BTreeMap::new(), pass: 0, unread_chunks: 0 }
    }
}

impl Comparer {
    /// Compares the first chunk of `range`. Also returns the total time that the replicas spent on the last attempt.
    pub(super) async fn compare(
        &mut self,
        ctx: &EpochContext,
        pass: &CheckPass,
        tag: Tag,
        team: &[Member],
        range: &KeyRange,
    ) -> (ChunkOutcome, Duration) {
        if self.pass != pass.started_unix_ms {
            self.pass = pass.started_unix_ms;
            self.unread_chunks = 0;
        }

        let mut started = Instant::now();
        let was_skipped = |store| pass.skipped.iter().any(|skipped| skipped.store == store);
        self.skipped_until.retain(|store, until| *until > started && was_skipped(*store));
        let mut suspected: Vec<ReplicaDamage> = pass.damaged.clone();
        let mut backoff = RETRY;
        loop {
            let (responses, work) = self.collect(ctx, tag, team, range).await;
            let mut outcome = vote(tag, range, team, &responses);
            if outcome.lost_key.is_none() && repair_members(ctx, pass, team, &responses).await {
                started = Instant::now();
                continue;
            }

            // Each damaged key costs a step, and a destroyed file may have millions.
            let is_unread = !responses.iter().any(|found| matches!(found, Response::Checksum(_)));
            let has_too_many_lost =
                pass.lost_keys.len() >= LOST_KEYS && outcome.lost_key.take().is_some();
            if has_too_many_lost || (is_unread && self.unread_chunks >= UNREAD_CHUNKS) {
                outcome.next.clone_from(&range.to);
            }

            let is_worth_retrying = outcome.skipped.len() == team.len()
                || outcome.skipped.iter().any(|skipped| !was_skipped(skipped.store));
            if is_worth_retrying && started.elapsed() < PATIENCE {
                self.rows = (self.rows / 4).max(MIN_ROWS);
                sleep(backoff).await;
                backoff = (2 * backoff).min(PATIENCE / 8);
            } else if outcome.damaged.iter().any(|damage| !includes(&suspected, damage)) {
                suspected.extend(outcome.damaged);
                sleep(CONFIRMATION_DELAY).await;
            } else {
                for skipped in &outcome.skipped {
                    self.skipped_until.entry(skipped.store).or_insert(Instant::now() + SKIP_TIME);
                }
                self.rows = (self.rows + self.rows / 2).min(CHECKSUM_ROWS);
                self.unread_chunks += usize::from(is_unread);
                return (outcome, work);
            }
        }
    }

    /// Returns a response for each member, in the team's order.
    async fn collect(
        &self,
        ctx: &EpochContext,
        tag: Tag,
        team: &[Member],
        range: &KeyRange,
    ) -> (Vec<Response>, Duration) {
        let probes = join_all(team.iter().map(|member| self.probe(ctx, tag, member))).await;
        let statuses: Vec<TagStatus> = probes.iter().flatten().map(|(_, status)| *status).collect();
        let version = common_version(&statuses);
        // A simulation has too little data to fill more than one chunk.
        let limit =
            if ctx.service.runtime().fault("director.small_chunks") { MIN_ROWS } else { self.rows };
        let request = &ChecksumRequest { epoch: ctx.epoch, version, range: range.clone(), limit };
        let calls = probes.into_iter().map(|probe| async move {
            match probe {
                Ok((peer, _)) => checksum(ctx, &peer, request).await,
                Err(reason) => (Response::Unavailable(reason), Duration::ZERO),
            }
        });
        let (responses, times): (Vec<_>, Vec<Duration>) = join_all(calls).await.into_iter().unzip();
        (responses, times.into_iter().sum())
    }

    /// Finds a member's process and the versions that it can read.
    async fn probe(
        &self,
        ctx: &EpochContext,
        tag: Tag,
        member: &Member,
    ) -> Result<(Peer, TagStatus), String> {
        if self.skipped_until.contains_key(&member.store) {
            return Err("the storage was unavailable a moment ago".to_owned());
        }
        let peer = peer(ctx, &member.service).ok_or("the storage is not running")?;
        let status = ctx.call(&peer, STATUS, &Nothing {}, PROBE_LIMIT).await;
        let status = status.map_err(|error| error.to_string())?;
        let is_serving = status.store == member.store && status.epoch == ctx.epoch;
        let held = status.tags.into_iter().find(|held| held.tag == tag && held.copying.is_none());
        Ok((peer, held.filter(|_| is_serving).ok_or("the storage has not joined the epoch")?))
    }
}

/// Has each member repair the key that it has named. Returns true if any has succeeded.
async fn repair_members(
    ctx: &EpochContext,
    pass: &CheckPass,
    team: &[Member],
    responses: &[Response],
) -> bool {
    let mut is_repaired = false;
    for (member, response) in team.iter().zip(responses) {
        let Some(key) = response.damaged_key() else { continue };

        // A member with damage in another key may well have this one.
        let mut sources = Vec::new();
        for (source, own) in team.iter().zip(responses) {
            if !matches!(own, Response::Unavailable(_)) && own.damaged_key() != Some(key) {
                sources.push(source.clone());
            }
        }
        is_repaired |= repair(ctx, pass, member, key, &sources).await;
    }
    is_repaired
}

async fn checksum(
    ctx: &EpochContext,
    peer: &Peer,
    request: &ChecksumRequest,
) -> (Response, Duration) {
    let started = Instant::now();
    let error = match ctx.call(peer, CHECKSUM, request, CHECKSUM_TIMEOUT).await {
        Ok(checksum) => return (Response::Checksum(checksum), started.elapsed()),
        Err(error) => error,
    };
    let response = match &error {
        CallError::Problem(problem) if problem.code == ErrorCode::Damaged => {
            tracing::warn!(service = %peer.service, %error, "a replica cannot read its data");
            Response::Unreadable(problem.damaged_key())
        }
        _ => Response::Unavailable(error.to_string()),
    };
    (response, Duration::ZERO)
}

/// Chooses a committed version, which no recovery can roll back. Prefers one that lagging replicas have reached, but
/// stays in the newer half of the others' window so that it does not expire during the read.
fn common_version(statuses: &[TagStatus]) -> Version {
    let committed = statuses.iter().map(|status| status.version.min(status.known_committed));
    let newest = committed.clone().max().unwrap_or_default();
    let oldest = statuses.iter().map(|status| status.oldest).max().unwrap_or_default();
    committed.filter(|version| version.0 >= oldest.0.midpoint(newest.0)).min().unwrap_or(newest)
}
