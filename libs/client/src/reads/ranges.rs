//! Reads and counts the rows of a range at a version.

use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use plinth_api::storage::{READ_RANGE_ROWS, RangeContent, RangeRead, RangeRows, RangeRowsRequest};
use plinth_api::{CallError, ErrorCode, Problem, Target};
use plinth_types::{Key, KeyRange, Row, Tag, Version};
use tokio::time::Instant;

use crate::attempts::{Attempt, Attempts, Deadline};
use crate::compat;
use crate::database::Database;
use crate::error::ClientError;
use crate::origin::check_origin;
use crate::reads::options::{Projection, RowOptions, RowPage};
use crate::replicas::{PEER, Preference, ReadSize, no_storage, recent_attempt};
use crate::topology::Topology;

/// Rows that are requested at a time.
const CHUNK: usize = 1_000;
/// Shards that are counted at a time.
const COUNTED_SHARDS: usize = 8;
/// The time after which a read from the history returns what it has. Any number of keys may be younger than the version.
const SEARCH: Duration = Duration::from_secs(1);

/// A read of ranges at one version.
#[derive(Clone, Copy)]
pub(crate) struct RangeReader<'a> {
    pub(crate) database: &'a Database,
    pub(crate) version: Version,
    /// Reads from the history instead of the window.
    pub(crate) is_past: bool,
    /// If false, the rows may lack their headers. That saves work below format level 13.
    pub(crate) with_headers: bool,
    pub(crate) deadline: Deadline,
}

impl Database {
    /// Returns the first rows of a range at a recent version. `rest` is `None` unless a limit was reached.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn range_rows_at(
        &self,
        range: &KeyRange,
        version: Version,
        options: RowOptions,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        self.range_reader(version, Deadline::after(within)).page(range, options).await
    }

    /// Returns the number of keys in a range at a recent version. From format level 13 on, the storages count them.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn count_at(
        &self,
        range: &KeyRange,
        version: Version,
        within: Duration,
    ) -> Result<u64, ClientError> {
        self.range_reader(version, Deadline::after(within)).count(range).await
    }

    pub(crate) const fn range_reader(
        &self,
        version: Version,
        deadline: Deadline,
    ) -> RangeReader<'_> {
        RangeReader { database: self, version, is_past: false, with_headers: true, deadline }
    }
}

impl<'a> RangeReader<'a> {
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
        let topology = self.database.topology().filter(|_| !range.is_empty());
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
            let (part, _) = self.first_part(read, u32::MAX, RangeContent::Count).await?;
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
        let (RangeRows { mut rows, rest, .. }, is_legacy) =
            self.first_part(read, limit_bytes, RangeContent::Rows { value_limit }).await?;
        if is_legacy && self.with_headers && !self.is_past {
            let keys: Vec<Key> = rows.iter().map(|row| row.key.clone()).collect();
            let headers = self
                .database
                .read_keys(self.version, &keys, Projection::row(0), self.deadline)
                .await?;
            for (item, header) in rows.iter_mut().zip(headers) {
                let Some(Row { changed, created, count, lease, .. }) = header else { continue };
                item.row = Row { changed, created, count, lease, ..item.row.clone() };
            }
        }
        Ok(RowPage { rows, rest })
    }

    /// Reads from the first shard of a range. The `rest` of the result includes the other shards. Also returns whether
    /// the cluster is below format level 13.
    fn first_part(
        self,
        read: RangeRead,
        limit_bytes: u32,
        content: RangeContent,
    ) -> BoxFuture<'a, Result<(RangeRows, bool), ClientError>> {
        let RangeReader { database, version, is_past, deadline, .. } = self;
        let work = async move {
            let mut attempts = Attempts::new(&database.shared.followed, deadline);
            let mut time_limit = PEER;
            loop {
                let (topology, left) = attempts.next().await?;
                let mut shards = topology.live.recorded.shards.within(&read.range);
                let Some((shard, tag)) = (if read.reverse { shards.last() } else { shards.next() })
                else {
                    return Err(ClientError::NoStorage { key: read.range.from.clone(), version });
                };
                let (epoch, part) = (topology.epoch(), RangeRead { range: shard, ..read });
                let request =
                    RangeRowsRequest { epoch, version, read: part, limit_bytes, content, is_past };

                let limit = left.min(time_limit);
                let attempt = if is_past {
                    self.ask_history(&topology, tag, &request, limit).await?
                } else {
                    let ask = |storage| self.ask(&topology, storage, &request, limit);
                    let replicas = &database.shared.replicas;
                    let race =
                        replicas.race(&topology, tag, Preference::Fastest, ReadSize::Large, ask);
                    recent_attempt(tag, race.await)?
                };
                match attempt {
                    Attempt::Done(part) => {
                        let rest = remainder(&read, &request.read.range, part.rest);
                        return Ok((RangeRows { rest, ..part }, !topology.serves_rows()));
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

    /// Replicas keep different amounts of history, so each is asked before the version counts as gone.
    async fn ask_history(
        self,
        topology: &Topology,
        tag: Tag,
        request: &RangeRowsRequest,
        limit: Duration,
    ) -> Result<Attempt<RangeRows>, ClientError> {
        check_origin(topology, self.version)?;
        let replicas = &self.database.shared.replicas;
        let ask = |storage| self.ask(topology, storage, request, limit);
        let race = replicas.race(topology, tag, Preference::Fastest, ReadSize::Large, ask);
        let errors = match race.await {
            Ok(part) => return Ok(Attempt::Done(part)),
            Err(errors) => errors,
        };

        let (mut refusals, mut failure, mut behind) = (Vec::new(), None, None);
        for error in errors {
            match error {
                CallError::Problem(it) if it.code == ErrorCode::TransactionTooOld => {
                    refusals.push(*it)
                }
                error if error.code() == Some(ErrorCode::NotFound) => {
                    refusals.push(Problem::new(
                        ErrorCode::HistoryGone,
                        "the storages run a release without history",
                    ));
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
        topology: &Topology,
        storage: Target,
        request: &RangeRowsRequest,
        limit: Duration,
    ) -> Result<RangeRows, CallError> {
        let peers = &self.database.shared.peers;
        if topology.serves_rows() {
            peers.call(&storage, &READ_RANGE_ROWS, request, Some(request.epoch), limit).await
        } else {
            compat::read_range(peers, &storage, request, limit).await
        }
    }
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
