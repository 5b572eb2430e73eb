//! Forgets what idempotency ids stand for, once nobody can ask any more.
//!
//! A marker of an attempt is needed until the attempt's deadline. It is removed when this process
//! has known for [`ATTEMPT_AGE`], by its own monotonic clock, that later versions are committed: so
//! neither the wall clock nor the leaps that versions make at recoveries matter. A caller's own id
//! is kept for [`ID_AGE`] by the wall clock; a clock that is wrong by more than that would forget
//! ids early.
//!
//! Every process that does this does all of it, slowly. Where two are at the same ids at the same
//! time, one of them leaves the rest of its round to the next.

use std::collections::VecDeque;
use std::time::Duration;

use plinth_runtime::Scope;
use plinth_types::{CommitAttempt, IDEMPOTENCY_KEYS, Key, KeyRange, Mutation, Version};
use tokio::time::{Instant, sleep};

use crate::cluster::deadline;
use crate::{Cluster, Commit};

/// How long the marker of an attempt is kept at least; deadlines are far shorter.
pub const ATTEMPT_AGE: Duration = Duration::from_secs(300);
/// How long a caller's idempotency id is kept at least.
pub const ID_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// Between two rounds; half of it is left to chance, so that processes do not meet.
const ROUND: Duration = Duration::from_secs(20);
/// Between two steps of a round that finds more.
const STEP: Duration = Duration::from_millis(20);
/// Rows that one step removes.
const ROWS: usize = 1_000;

const IDS: &[u8] = b"id/";
const EXPIRIES: &[u8] = b"expiry/";

/// Returns the key of an idempotency id's record.
#[must_use]
pub fn record_key(id: &[u8]) -> Key {
    below(IDS, &[id])
}

/// Returns the row that makes an id expire, which is written with its record at `unix_ms`.
#[must_use]
pub fn expiry_key(id: &[u8], unix_ms: u64) -> Key {
    below(EXPIRIES, &[&unix_ms.to_be_bytes(), id])
}

fn below(kind: &[u8], parts: &[&[u8]]) -> Key {
    let mut key = [IDEMPOTENCY_KEYS, kind].concat();
    parts.iter().for_each(|part| key.extend_from_slice(part));
    Key::from(key)
}

/// The expiries of ids that were written before a time.
#[must_use]
pub fn expiries_before(unix_ms: u64) -> KeyRange {
    KeyRange::new(below(EXPIRIES, &[]), below(EXPIRIES, &[&unix_ms.to_be_bytes()]))
}

/// The key of the id that an expiry belongs to.
#[must_use]
pub fn id_of_expiry(key: &Key) -> Option<Key> {
    let rest = key.as_bytes().strip_prefix(IDEMPOTENCY_KEYS)?.strip_prefix(EXPIRIES)?;
    Some(below(IDS, &[rest.get(8..)?]))
}

/// How long things are kept.
#[derive(Clone, Copy, Debug)]
pub struct Ages {
    /// Markers of attempts.
    pub attempts: Duration,
    /// Callers' ids.
    pub ids: Duration,
}

impl Default for Ages {
    fn default() -> Self {
        Ages { attempts: ATTEMPT_AGE, ids: ID_AGE }
    }
}

/// Forgets, for as long as the scope lives.
pub fn forget_outcomes<C: Cluster>(scope: &Scope, cluster: C) {
    drop(scope.spawn("forgetting outcomes", async move {
        let mut forgetting = Forgetting::new(cluster, Ages::default());
        loop {
            let jitter =
                forgetting.cluster.runtime().random_u64() % (ROUND.as_micros() as u64 / 2 + 1);
            sleep(ROUND / 2 + Duration::from_micros(jitter)).await;
            if let Err(error) = forgetting.round().await {
                tracing::debug!(%error, "outcomes are forgotten later");
            }
        }
    }));
}

/// What has been forgotten, and what may be.
pub struct Forgetting<C> {
    cluster: C,
    ages: Ages,
    /// Versions that were committed at a time, oldest first.
    seen: VecDeque<(Instant, Version)>,
    /// The newest version that was committed so long ago that no attempt before it matters.
    settled: Version,
    /// Where to go on: what lies before is gone, but for a scan it would still be in the way.
    attempts_from: Option<Key>,
    expiries_from: Option<Key>,
}

impl<C: Cluster> Forgetting<C> {
    /// Nothing is known to be old yet.
    #[must_use]
    pub const fn new(cluster: C, ages: Ages) -> Forgetting<C> {
        Forgetting {
            cluster,
            ages,
            seen: VecDeque::new(),
            settled: Version::ZERO,
            attempts_from: None,
            expiries_from: None,
        }
    }

    /// Forgets all that is old by now. Answers how many rows went.
    ///
    /// # Errors
    /// As reads and writes have them; what was forgotten until then is.
    pub async fn round(&mut self) -> Result<usize, C::Error> {
        let version = self.cluster.read_version(deadline()).await?;
        self.seen.push_back((Instant::now(), version));
        while let Some((at, version)) = self.seen.front()
            && at.elapsed() >= self.ages.attempts
        {
            self.settled = *version;
            self.seen.pop_front();
        }
        let mut rows = 0;
        loop {
            let attempts = self.forget_attempts().await?;
            let ids = self.forget_ids().await?;
            rows += attempts + ids;
            if attempts < ROWS && ids < ROWS {
                return Ok(rows);
            }
            sleep(STEP).await;
        }
    }

    /// Some keys of a range, and the version that they were read at.
    async fn rows(&self, range: &KeyRange) -> Result<(Version, Vec<Key>), C::Error> {
        if range.is_empty() {
            return Ok((Version::ZERO, Vec::new()));
        }
        let deadline = deadline();
        let version = self.cluster.read_version(deadline).await?;
        let chunk = self.cluster.chunk(version, range, ROWS, deadline).await?;
        Ok((version, chunk.items.into_iter().map(|row| row.key).collect()))
    }

    /// Removes what nobody asks for any more. To do that twice does no harm, so it needs no marker,
    /// which would have to be removed in its turn.
    async fn clear(&self, commit: Commit) -> Result<(), C::Error> {
        let commit = Commit { is_repeatable: true, ..commit };
        self.cluster.commit(commit, deadline()).await.map(drop)
    }

    async fn forget_attempts(&mut self) -> Result<usize, C::Error> {
        let mut range = CommitAttempt::rows(Version::ZERO, self.settled);
        range.from = range.from.max(self.attempts_from.clone().unwrap_or_default());
        let (_, rows) = self.rows(&range).await?;
        if let Some(last) = rows.last() {
            let end = last.successor();
            let mutations = vec![Mutation::ClearRange(KeyRange::new(range.from, end.clone()))];
            self.clear(Commit { mutations, ..Commit::default() }).await?;
            self.attempts_from = Some(end);
        }
        Ok(rows.len())
    }

    async fn forget_ids(&mut self) -> Result<usize, C::Error> {
        let age = u64::try_from(self.ages.ids.as_millis()).unwrap_or(u64::MAX);
        let before = self.cluster.runtime().unix_ms().saturating_sub(age);
        let mut range = expiries_before(before);
        range.from = range.from.max(self.expiries_from.clone().unwrap_or_default());
        let (version, rows) = self.rows(&range).await?;
        if let Some(last) = rows.last() {
            let end = last.successor();
            let ids = rows.iter().filter_map(id_of_expiry);
            let mut mutations: Vec<Mutation> = ids.map(|key| Mutation::Clear { key }).collect();
            let expiries = KeyRange::new(range.from, end.clone());
            mutations.push(Mutation::ClearRange(expiries.clone()));
            // A concurrent commit that reuses one of the ids removes its expiry, and that conflicts.
            let (read_version, reads) = (Some(version), vec![expiries]);
            self.clear(Commit { read_version, reads, mutations, ..Commit::default() }).await?;
            self.expiries_from = Some(end);
        }
        Ok(rows.len())
    }
}
