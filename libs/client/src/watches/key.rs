//! Waits for one key to change.
//!
//! A storage that stands still reports no change, just like one whose key is quiet. The client therefore also reads the
//! key's header every few seconds, which only a current replica can serve.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::storage::{RowWatchAnswer, RowWatchRequest, WATCH_ROW};
use plinth_api::{CallError, ErrorCode, Target};
use plinth_types::{Key, Pid, Tag, Version};
use tokio::time::{Instant, sleep_until};

use crate::attempts::{Attempts, Deadline, retry_read};
use crate::env::Env;
use crate::error::ClientError;
use crate::reads::Reads;
use crate::reads::options::RowRead;
use crate::replicas::{Preference, Replicas};
use crate::topology::Topology;

/// The longest that one storage is asked to wait; then another one may be.
const POLL: Duration = Duration::from_secs(10);
/// How much longer its answer may take.
const GRACE: Duration = Duration::from_millis(1_500);
/// The interval between reads of the key.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A watch reports that nothing has changed only if it began, or could read the key, at most this long ago.
const UNCONFIRMED_LIMIT: Duration = Duration::from_secs(10);

/// The times of a watch's own reads of its key.
///
/// They outlast a request to a storage. Each new epoch ends that request, so frequent recoveries would otherwise postpone
/// the next read for ever.
struct Checks {
    /// The end of the last read, whatever its outcome.
    finished: Instant,
    /// The end of the last read that found the key unchanged.
    confirmed: Instant,
}

/// Watches single keys.
pub(crate) struct KeyWatcher {
    env: Env,
    replicas: Arc<Replicas>,
    reads: Arc<Reads>,
}

impl KeyWatcher {
    pub(super) fn new(env: &Env, replicas: &Arc<Replicas>, reads: &Arc<Reads>) -> KeyWatcher {
        KeyWatcher { env: env.clone(), replicas: Arc::clone(replicas), reads: Arc::clone(reads) }
    }

    /// Waits until a key differs from `seen`, and returns its row. Returns `None` if it has not changed in time.
    pub(crate) async fn watch(
        &self,
        key: &Key,
        seen: &RowRead,
        value_limit: u32,
        within: Duration,
    ) -> Result<Option<RowRead>, ClientError> {
        let deadline = Deadline::after(within);
        let mut attempts = Attempts::new(&self.env.followed, deadline);
        let mut from = seen.version;
        let mut failures = 0_usize;
        let mut checks = Checks { finished: Instant::now(), confirmed: Instant::now() };
        loop {
            let (topology, left) = match attempts.next().await {
                Ok(next) => next,
                Err(ClientError::Unavailable { .. })
                    if checks.confirmed.elapsed() < UNCONFIRMED_LIMIT =>
                {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
            let epoch = topology.epoch();
            let Some((replica, tag)) = self.replica_to_watch(&topology, key, failures) else {
                attempts.failed("no storage of the key runs".to_owned());
                continue;
            };
            let wait = left.min(POLL);
            let request = RowWatchRequest {
                epoch,
                key: key.clone(),
                seen: seen.row.clone(),
                from,
                wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
                value_limit,
            };
            let target = Target::from(replica);
            let endpoint = WATCH_ROW;
            let call = self.env.peers.call(&target, &endpoint, &request, Some(epoch), wait + GRACE);
            let mut news = self.env.followed.watch();
            let over = news.wait_for(|newest| {
                newest.as_ref().is_some_and(|topology| topology.epoch() > epoch)
            });
            let interval = CHECK_INTERVAL.min(wait * 3 / 4);
            let answer = tokio::select! {
                biased;
                answer = call => answer,
                // A storage that has not heard of the epoch might wait on in the last one.
                _ = over => continue,
                () = self.replicas.until_silent(replica) => {
                    failures = 0;
                    continue;
                }
                missed = Box::pin(self.until_missed_change(&request, interval, &mut checks)) => {
                    self.replicas.record_lag(replica, tag);
                    Ok(missed)
                }
            };
            match answer {
                Ok(RowWatchAnswer { changed: true, row, version }) => {
                    return Ok(Some(RowRead { version, row }));
                }
                Ok(RowWatchAnswer { changed: false, version, .. }) => {
                    (from, failures) = (from.max(version), 0);
                    attempts.set_reason("no storage of the key is current; see `plinth status`");
                }
                Err(error) => {
                    failures += 1;
                    attempts.failed(Box::pin(self.reason_to_retry(key, error, deadline)).await?);
                }
            }
        }
    }

    /// Describes a replica's error, or fails if no other replica would do better.
    async fn reason_to_retry(
        &self,
        key: &Key,
        error: CallError,
        deadline: Deadline,
    ) -> Result<String, ClientError> {
        let reason = error.to_string();
        if error.code() != Some(ErrorCode::Damaged) {
            return retry_read::<()>(error).map(|_| reason);
        }

        // A read asks every replica, and is refused if none has a good copy.
        let deadline = Deadline::after(deadline.left().min(CHECK_INTERVAL));
        match self.reads.fresh.strict(key, u32::MAX, deadline).await {
            Err(ClientError::Refused(problem)) if problem.code == ErrorCode::Damaged => {
                Err(ClientError::Refused(problem))
            }
            _ => Ok(reason),
        }
    }

    /// Selects a running storage of a key. A storage takes only so many watches, so keys are spread over the fast replicas,
    /// and each failure moves on to the next one.
    fn replica_to_watch<'a>(
        &self,
        topology: &'a Topology,
        key: &Key,
        failures: usize,
    ) -> Option<(&'a Pid, Tag)> {
        let tag = topology.tag_of(key.as_bytes())?;
        let spread = Preference::Spread(usize::from(key.as_bytes().last().copied().unwrap_or(0)));
        let replicas = self.replicas.ranked(topology, tag, spread);
        Some((replicas[failures.checked_rem(replicas.len())?], tag))
    }

    /// Reads the watched key at intervals, and returns once it has changed.
    async fn until_missed_change(
        &self,
        request: &RowWatchRequest,
        interval: Duration,
        checks: &mut Checks,
    ) -> RowWatchAnswer {
        let mut unchanged_at = request.from;
        loop {
            sleep_until(checks.finished + interval.max(Duration::from_millis(10))).await;
            match self.check_key(request, unchanged_at).await {
                Some(answer) if answer.changed => return answer,
                Some(answer) => (unchanged_at, checks.confirmed) = (answer.version, Instant::now()),
                None => {}
            }
            checks.finished = Instant::now();
        }
    }

    /// Reads the watched key, which still had the value seen at `unchanged_at`. Returns `None` if it cannot be read.
    async fn check_key(
        &self,
        request: &RowWatchRequest,
        unchanged_at: Version,
    ) -> Option<RowWatchAnswer> {
        if self.env.runtime.fault("client.feed_trusts_stalled_replica") {
            return None;
        }
        let read = |value_limit| {
            let deadline = Deadline::after(CHECK_INTERVAL);
            self.reads.fresh.strict(&request.key, value_limit, deadline)
        };

        // The value may be large, so it is read only if the header does not rule out a change.
        let header = read(0).await.ok()?;
        let is_unchanged = match &header.row {
            Some(row) => request.seen.is_some() && row.changed.is_some_and(|it| it <= unchanged_at),
            None => request.seen.is_none(),
        };
        if is_unchanged || header.version <= unchanged_at {
            return Some(RowWatchAnswer { changed: false, row: None, version: unchanged_at });
        }

        // A value that is longer than the one seen differs from it, so it need not be read either.
        let seen_bytes = request.seen.as_ref().map_or(0, |row| row.value.0.len() as u32);
        let RowRead { version, row } = read(request.value_limit.max(seen_bytes)).await.ok()?;
        Some(request.answer(row, version))
    }
}
