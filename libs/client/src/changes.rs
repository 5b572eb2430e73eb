//! Following ranges of keys: every committed change, in order.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::storage::{CHANGES, ChangesAnswer, ChangesRequest};
use plinth_api::{CallError, ErrorCode, Problem, Target};
use plinth_types::{KeyRange, Pid, VERSIONS_PER_SECOND, Version};

use crate::attempts::{Attempt, Attempts, Deadline};
use crate::raw::check_origin;
use crate::{ClientError, Database, Topology};

/// The longest that one storage is asked to wait; then another one may be.
const POLL: Duration = Duration::from_secs(10);
/// How much longer its answer may take.
const GRACE: Duration = Duration::from_millis(1_500);
/// The age up to which a cached read version spares a waiting call the request for a new one.
const CACHED_AGE: Duration = Duration::from_secs(1);

impl Database {
    /// The committed changes of ranges after a version, in order, once there are some. Where nothing changes within
    /// `wait` there are none in the answer, and its version says how far that is known. With no time to wait, what is
    /// there is answered at once. On a quiet cluster that version reaches the read version.
    ///
    /// It goes on across epochs, and may be asked of any storage: each keeps the changes of the last `history_ms` on disk.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use plinth_client::{ClientError, Database, KeyRange};
    /// # async fn example(database: Database) -> Result<(), ClientError> {
    /// let (wait, within) = (Duration::from_secs(30), Duration::from_secs(5));
    /// let ranges = [KeyRange::of_prefix(&"jobs/".into())];
    /// let mut position = database.read_version(within).await?;
    /// loop {
    ///     let answer = database.changes(&ranges, position, wait, within).await?;
    ///     for change in answer.changes {
    ///         println!("{} = {:?}", change.key, change.value);
    ///     }
    ///     position = answer.version;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `history_gone` if no storage keeps all of the changes any more, or if `after` is
    /// newer than the cluster's latest version;
    /// [`ClientError::Unavailable`] where none has answered within `within`.
    pub async fn changes(
        &self,
        ranges: &[KeyRange],
        after: Version,
        wait: Duration,
        within: Duration,
    ) -> Result<ChangesAnswer, ClientError> {
        let deadline = Deadline::after(wait + within);
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
        let mut known = ChangesAnswer { version: after, ..ChangesAnswer::default() };
        let mut turn = usize::try_from(self.shared.lot % 1_024).unwrap_or(0);
        // Those who have answered that they lack some of it.
        let mut lacking: Vec<Pid> = Vec::new();
        loop {
            let (topology, left) = attempts.next().await?;
            check_origin(&topology, after)?;
            let epoch = topology.epoch();
            let first = ranges.first().map(|range| range.from.clone()).unwrap_or_default();
            let tag = topology.tag_of(first.as_bytes());
            let replicas: Vec<_> = tag.iter().flat_map(|tag| topology.storages(*tag)).collect();
            let place = turn.checked_rem(replicas.len());
            let Some(replica) = place.and_then(|place| replicas.get(place).copied()) else {
                attempts.failed("no storage of the keys runs".to_owned());
                continue;
            };
            let read_version = match self.feed_version(&topology, after, wait, left).await? {
                Attempt::Done(version) => version,
                Attempt::Again(why) => {
                    attempts.failed(why);
                    continue;
                }
            };
            let waits = deadline.left().saturating_sub(within).min(POLL);
            let request = ChangesRequest {
                epoch,
                ranges: ranges.to_vec(),
                after: known.version,
                read_version,
                wait_ms: u64::try_from(waits.as_millis()).unwrap_or(u64::MAX),
            };
            let target = Target::from(replica);
            let call = async {
                self.shared
                    .peers
                    .call(&target, &CHANGES, &request, Some(epoch), waits + GRACE)
                    .await
            };
            let mut news = self.shared.followed.watch();
            let over = news.wait_for(|newest| {
                newest.as_ref().is_some_and(|topology| topology.epoch() > epoch)
            });
            let answer = tokio::select! {
                biased;
                answer = call => answer,
                // A storage that has not heard of the epoch might wait on in the last one.
                _ = over => continue,
            };
            match answer {
                Ok(answer) if answer.changes.is_empty() && deadline.left() > within => {
                    known.version = known.version.max(answer.version);
                }
                Ok(answer) => return Ok(answer),
                Err(error) => {
                    turn = turn.wrapping_add(1);
                    if let Some(problem) = gone(&error) {
                        lacking.push(replica.clone());
                        if replicas.iter().all(|replica| lacking.contains(replica)) {
                            return Err(ClientError::Refused(problem));
                        }
                    }
                    attempts.failed(error.to_string());
                }
            }
        }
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
        let cached = self.shared.read_versions.recent(topology.epoch(), CACHED_AGE);
        if let Some(cached) = cached.filter(|it| !wait.is_zero() && is_plausible(it)) {
            return Ok(Attempt::Done(cached));
        }
        match self.try_read_version(topology, left).await? {
            Attempt::Done(latest) if latest < after => Err(ahead(after, latest)),
            attempt => Ok(attempt),
        }
    }
}

/// The caller has seen changes that no longer exist. It must read the keys again, as after any other gap in history.
fn ahead(after: Version, latest: Version) -> ClientError {
    let detail = format!(
        "version {after} is newer than the cluster's latest, {latest}, as after a restore: read the keys again"
    );
    ClientError::Refused(Box::new(Problem::new(ErrorCode::HistoryGone, detail)))
}

/// Whether a storage no longer keeps what it was asked for.
fn gone(error: &CallError) -> Option<Box<Problem>> {
    match error {
        CallError::Problem(problem) if problem.code == ErrorCode::HistoryGone => {
            Some(problem.clone())
        }
        _ => None,
    }
}
