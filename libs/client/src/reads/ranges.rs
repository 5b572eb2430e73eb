//! Reads and counts the rows of a range at a version: a recent one in the storages' windows, or an older one in their history.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use plinth_api::storage::{READ_RANGE_ROWS, RangeContent, RangeRead, RangeRows, RangeRowsRequest};
use plinth_api::{CallError, ErrorCode, Problem, Target};
use plinth_types::{Key, KeyRange, Tag, Version};
use tokio::time::Instant;

use crate::attempts::{Attempt, Attempts, Deadline, PEER};
use crate::env::Env;
use crate::error::ClientError;
use crate::origin::check_origin;
use crate::reads::options::{RowOptions, RowPage};
use crate::replicas::{Preference, ReadSize, Replicas, damage, no_storage, recent_attempt};
use crate::topology::Topology;
use crate::versions::ReadVersions;

/// Rows that are requested at a time.
const CHUNK: usize = 1_000;
/// Shards that are counted at a time.
const COUNTED_SHARDS: usize = 8;
/// The time after which a read from the history returns what it has. Any number of keys may be younger than the version.
const SEARCH: Duration = Duration::from_secs(1);

/// Reads ranges at a given version. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RangeReader {
    env: Env,
    versions: ReadVersions,
    replicas: Arc<Replicas>,
}

impl RangeReader {
    pub(super) fn new(env: &Env, versions: &ReadVersions, replicas: &Arc<Replicas>) -> RangeReader {
        RangeReader { env: env.clone(), versions: versions.clone(), replicas: Arc::clone(replicas) }
    }

    /// Returns a view of a recent version.
    pub(crate) const fn at(&self, version: Version, deadline: Deadline) -> RangeView<'_> {
        RangeView { reader: self, version, is_past: false, deadline }
    }

    /// Returns a view of a version in the history, if `range` can be read there.
    pub(crate) async fn past(
        &self,
        range: &KeyRange,
        version: Version,
        within: Duration,
    ) -> Result<RangeView<'_>, ClientError> {
        let deadline = Deadline::after(within);
        if !range.is_empty() && !KeyRange::user_keys().covers(range) {
            return Err(refused(
                ErrorCode::InvalidRequest,
                "system keys have no history".to_owned(),
            ));
        }
        self.check_committed(version, deadline).await?;

        // A standby's rows are restored, which leaves no history. Only its window has earlier states.
        let is_past = self.env.followed.look(|topology| topology.is_standby()) != Some(true);
        Ok(RangeView { is_past, ..self.at(version, deadline) })
    }

    /// Returns a page of the rows that a range had at a version in the history.
    pub(crate) async fn past_page(
        &self,
        range: &KeyRange,
        version: Version,
        options: RowOptions,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        self.past(range, version, within).await?.page(range, options).await
    }

    /// Returns one response's rows of a range, from the history unless they are system keys.
    pub(crate) async fn scan(
        &self,
        range: &KeyRange,
        version: Version,
        limit: usize,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        if range.is_empty() {
            return Ok(RowPage::default());
        }
        let view = match range.from.is_system() {
            true => self.at(version, Deadline::after(within)),
            false => self.past(range, version, within).await?,
        };
        view.chunk(range, RowOptions { limit, ..RowOptions::default() }).await
    }

    /// Refuses a version that later commits could still change.
    async fn check_committed(
        &self,
        version: Version,
        deadline: Deadline,
    ) -> Result<(), ClientError> {
        let cached = self.versions.cached(Duration::MAX);
        if cached.is_some_and(|cached| version <= cached) {
            return Ok(());
        }
        let latest = self.versions.latest(deadline).await?;
        if version > latest {
            let detail = format!("version {version} is newer than the cluster's latest, {latest}");
            return Err(refused(ErrorCode::InvalidRequest, detail));
        }
        Ok(())
    }
}

/// The ranges as they are at one version.
#[derive(Clone, Copy)]
pub(crate) struct RangeView<'a> {
    pub(crate) reader: &'a RangeReader,
    pub(crate) version: Version,
    /// Reads from the history instead of the window.
    pub(crate) is_past: bool,
    pub(crate) deadline: Deadline,
}

impl<'a> RangeView<'a> {
    /// Reads up to the limits. A read from the history may end earlier.
    pub(crate) async fn page(
        self,
        range: &KeyRange,
        mut options: RowOptions,
    ) -> Result<RowPage, ClientError> {
        let started = Instant::now();
        let mut page =
            RowPage { rows: Vec::new(), rest: Some(range.clone()).filter(|it| !it.is_empty()) };
        while let Some(range) = page.rest.take() {
            let chunk = self.chunk(&range, options).await?;
            let bytes: usize = chunk.rows.iter().map(|row| row.size()).sum();
            options.limit = options.limit.saturating_sub(chunk.rows.len());
            options.limit_bytes = options.limit_bytes.saturating_sub(bytes);
            page.rows.extend(chunk.rows);
            page.rest = chunk.rest;
            let is_full = !page.rows.is_empty() && (options.limit == 0 || options.limit_bytes == 0);
            if is_full || (self.is_past && started.elapsed() >= SEARCH) {
                break;
            }
        }
        Ok(page)
    }

    /// Counts several shards at once, because a storage reads every row that it counts.
    pub(crate) async fn count(self, range: &KeyRange) -> Result<u64, ClientError> {
        // The layout may be stale. That costs only parallelism, since each part is routed again.
        let topology = self.reader.env.topology().filter(|_| !range.is_empty());
        let shards = topology.iter().flat_map(|it| it.live.recorded.shards.within(range));
        let parts = divide(range, shards.skip(1).map(|(shard, _)| shard.from));
        stream::iter(parts)
            .map(|part| self.count_in_order(part))
            .buffer_unordered(COUNTED_SHARDS)
            .try_fold(0, |sum, count| ready(Ok(sum + count)))
            .boxed()
            .await
    }

    async fn count_in_order(self, range: KeyRange) -> Result<u64, ClientError> {
        let (mut count, mut rest) = (0, Some(range).filter(|it| !it.is_empty()));
        while let Some(range) = rest {
            let read = RangeRead { range, limit: u32::MAX, reverse: false };
            let part = self.first_part(read, u32::MAX, RangeContent::Count).await?;
            (count, rest) = (count + part.count, part.rest);
        }
        Ok(count)
    }

    /// Returns what one response has of a range that is not empty. That may be no row although some remain.
    pub(crate) async fn chunk(
        self,
        range: &KeyRange,
        options: RowOptions,
    ) -> Result<RowPage, ClientError> {
        let RowOptions { reverse, value_limit, .. } = options;
        let read = RangeRead {
            range: range.clone(),
            limit: options.limit.clamp(1, CHUNK) as u32,
            reverse,
        };
        let limit_bytes = u32::try_from(options.limit_bytes.max(1)).unwrap_or(u32::MAX);
        let RangeRows { rows, rest, .. } =
            self.first_part(read, limit_bytes, RangeContent::Rows { value_limit }).await?;
        Ok(RowPage { rows, rest })
    }

    /// Reads from the first shard of a range. The `rest` of the result includes the other shards.
    fn first_part(
        self,
        read: RangeRead,
        limit_bytes: u32,
        content: RangeContent,
    ) -> BoxFuture<'a, Result<RangeRows, ClientError>> {
        let RangeView { reader, version, is_past, deadline, .. } = self;
        let work = async move {
            let mut attempts = Attempts::new(&reader.env.followed, deadline);
            let mut time_limit = PEER;
            let mut wanted = read.range.clone();
            loop {
                let (topology, left) = attempts.next().await?;
                let first = {
                    let mut shards = topology.live.recorded.shards.within(&wanted);
                    if read.reverse { shards.last() } else { shards.next() }
                };
                let Some((shard, tag)) = first else {
                    return Err(ClientError::NoStorage { key: read.range.from.clone(), version });
                };
                let (epoch, part) = (topology.epoch(), RangeRead { range: shard, ..read });
                let request =
                    RangeRowsRequest { epoch, version, read: part, limit_bytes, content, is_past };

                if is_past {
                    check_origin(&topology, version)?;
                }
                let limit = left.min(time_limit);
                let ask = |storage| self.ask(storage, &request, limit);
                let replicas = &reader.replicas;
                let result =
                    replicas.race(&topology, tag, Preference::Fastest, ReadSize::Large, ask).await;

                // The replicas may have damage at different keys.
                if let Err(errors) = &result
                    && let Some(part) = damage::smaller_part(&request.read, errors)
                {
                    wanted = part;
                    attempts.progressed();
                    continue;
                }

                let attempt = if is_past {
                    self.past_attempt(&topology, tag, result)?
                } else {
                    recent_attempt(&topology, tag, result)?
                };
                match attempt {
                    Attempt::Done(part) => {
                        let rest = remainder(&read, &request.read.range, part.rest);
                        return Ok(RangeRows { rest, ..part });
                    }
                    Attempt::Again(why) => attempts.failed(why),
                }

                // On a slow link, a response of megabytes would otherwise be cut off at every attempt.
                if left - deadline.left() >= time_limit {
                    time_limit *= 2;
                }
            }
        };
        work.boxed()
    }

    /// Interprets the result of a read of the history. Replicas keep different amounts of it, so
    /// the version is gone only if each says so.
    fn past_attempt(
        self,
        topology: &Topology,
        tag: Tag,
        result: Result<RangeRows, Vec<CallError>>,
    ) -> Result<Attempt<RangeRows>, ClientError> {
        let replicas = &self.reader.replicas;
        let errors = match result {
            Ok(part) => return Ok(Attempt::Done(part)),
            Err(errors) => errors,
        };
        damage::check(topology, tag, &errors)?;

        let (mut refusals, mut failure, mut behind) = (Vec::new(), None, None);
        for error in errors {
            match error {
                CallError::Problem(it) if it.code == ErrorCode::TransactionTooOld => {
                    refusals.push(*it)
                }
                error if error.code() == Some(ErrorCode::FutureVersion) => {
                    behind = Some(error.to_string())
                }
                error => failure = Some(error.to_string()),
            }
        }

        if failure.is_some() || refusals.is_empty() {
            return Ok(Attempt::Again(failure.or(behind).unwrap_or_else(|| no_storage(tag))));
        }
        match replicas.history_error(topology, tag, refusals, behind.is_some()) {
            ClientError::Unavailable { detail, .. } => Ok(Attempt::Again(detail)),
            gone => Err(gone),
        }
    }

    async fn ask(
        self,
        storage: Target,
        request: &RangeRowsRequest,
        limit: Duration,
    ) -> Result<RangeRows, CallError> {
        let peers = &self.reader.env.peers;
        peers.call(&storage, &READ_RANGE_ROWS, request, Some(request.epoch), limit).await
    }
}

fn refused(code: ErrorCode, detail: String) -> ClientError {
    ClientError::Refused(Box::new(Problem::new(code, detail)))
}

/// Divides a range at ascending keys inside it.
fn divide(range: &KeyRange, boundaries: impl Iterator<Item = Key>) -> Vec<KeyRange> {
    let (mut parts, mut from) = (Vec::new(), range.from.clone());
    for boundary in boundaries {
        assert!(from < boundary && range.contains(boundary.as_bytes()));
        parts.push(KeyRange::new(std::mem::replace(&mut from, boundary.clone()), boundary));
    }
    parts.push(KeyRange { from, to: range.to.clone() });
    parts
}

/// Returns what is left of a read after its first shard has been read except for `rest`.
fn remainder(read: &RangeRead, shard: &KeyRange, rest: Option<KeyRange>) -> Option<KeyRange> {
    let KeyRange { from, to } = read.range.clone();
    let rest = match read.reverse {
        true => KeyRange { from, to: rest.map_or(Some(shard.from.clone()), |rest| rest.to) },
        false => KeyRange { from: rest.map(|rest| rest.from).or(shard.to.clone())?, to },
    };
    (!rest.is_empty()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(from: &str, to: Option<&str>) -> KeyRange {
        KeyRange { from: from.into(), to: to.map(Key::from) }
    }

    #[test]
    fn the_remainder_begins_where_the_response_ends_and_includes_the_other_shards() {
        let (whole, low, high) = (range("a", None), range("a", Some("p")), range("p", None));
        let left = |reverse, shard, rest| {
            remainder(&RangeRead { range: whole.clone(), limit: 1, reverse }, shard, rest)
        };
        assert_eq!(left(false, &low, None), Some(high.clone()));
        assert_eq!(left(false, &low, Some(range("m", Some("p")))), Some(range("m", None)));
        assert_eq!(left(true, &high, None), Some(low.clone()));
        assert_eq!(left(true, &high, Some(range("p", Some("t")))), Some(range("a", Some("t"))));
        assert_eq!((left(false, &whole, None), left(true, &whole, None)), (None, None));
    }
}
