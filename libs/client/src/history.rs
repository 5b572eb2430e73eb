//! Reads at older versions, from the storages' history.

use std::time::Duration;

use plinth_api::storage::{PAST_READ, PastRead, PastRow, PastRows, RangeRead};
use plinth_api::{ErrorCode, Problem, Target};
use plinth_types::{Key, KeyRange, Pid, Version};
use tokio::time::Instant;

use crate::attempts::{Attempts, Deadline};
use crate::raw::check_origin;
use crate::reads::{PEER, no_storage};
use crate::{ClientError, Database, RangeOptions, Read, VersionedRead};

/// The time after which a range read returns what it has. Any number of keys may be younger than the version.
const SEARCH: Duration = Duration::from_secs(1);
/// Rows that are asked for at a time.
const CHUNK: usize = 1_000;

impl Database {
    /// Returns a key as it was at `version`, which may be minutes old and of an earlier epoch.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use plinth_client::{ClientError, Database};
    /// # async fn example(database: Database) -> Result<(), ClientError> {
    /// let within = Duration::from_secs(5);
    /// let before = database.read_version(within).await?;
    /// // Whatever is committed from here on:
    /// let then = database.get_as_of(&"hello".into(), before, within).await?;
    /// println!("{:?}", then.read.value);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Database::range_as_of`].
    pub async fn get_as_of(
        &self,
        key: &Key,
        version: Version,
        within: Duration,
    ) -> Result<VersionedRead, ClientError> {
        let options = RangeOptions { limit: 1, ..RangeOptions::default() };
        let row =
            self.range_as_of(&KeyRange::single(key), version, options, within).await?.rows.pop();
        let mod_version = row.as_ref().and_then(|row| row.mod_version);
        Ok(VersionedRead { read: Read { version, value: row.map(|row| row.value) }, mod_version })
    }

    /// Returns the first keys of a range as they were at `version`. Continue with `rest` until it is `None`; a result may
    /// be short or empty before that.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `history_gone` if no storage keeps the version any more, and with `invalid_request`
    /// if it is newer than the latest commit or the range has system keys; [`ClientError::Unavailable`] at the deadline.
    pub async fn range_as_of(
        &self,
        range: &KeyRange,
        version: Version,
        options: RangeOptions,
        within: Duration,
    ) -> Result<PastRows, ClientError> {
        let (deadline, started) = (Deadline::after(within), Instant::now());
        if !range.is_empty() && !KeyRange::user_keys().covers(range) {
            return Err(refused(
                ErrorCode::InvalidRequest,
                "system keys have no history".to_owned(),
            ));
        }
        self.check_committed(version, deadline).await?;
        let (mut rows, mut bytes) = (Vec::<PastRow>::new(), 0);
        let mut rest = Some(range.clone()).filter(|range| !range.is_empty());
        while let Some(range) = rest.take() {
            let limit = options.limit.saturating_sub(rows.len()).clamp(1, CHUNK) as u32;
            let chunk = self
                .past_chunk(RangeRead { range, limit, reverse: options.reverse }, version, deadline)
                .await?;
            bytes +=
                chunk.rows.iter().map(|row| row.key.0.len() + row.value.0.len()).sum::<usize>();
            rows.extend(chunk.rows);
            rest = chunk.rest;
            if rows.len() >= options.limit
                || bytes >= options.limit_bytes
                || started.elapsed() >= SEARCH
            {
                break;
            }
        }
        Ok(PastRows { rows, rest })
    }

    /// Refuses a version that later commits could still change.
    async fn check_committed(
        &self,
        version: Version,
        deadline: Deadline,
    ) -> Result<(), ClientError> {
        let cached = self
            .topology()
            .and_then(|it| self.shared.read_versions.recent(it.epoch(), Duration::MAX));
        if cached.is_some_and(|cached| version <= cached) {
            return Ok(());
        }
        let latest = self.read_version_by(deadline).await?;
        if version > latest {
            let detail = format!("version {version} is newer than the cluster's latest, {latest}");
            return Err(refused(ErrorCode::InvalidRequest, detail));
        }
        Ok(())
    }

    /// Reads from the first shard of a range. Replicas keep different amounts of history, so each is asked before the
    /// version counts as gone.
    async fn past_chunk(
        &self,
        read: RangeRead,
        version: Version,
        deadline: Deadline,
    ) -> Result<PastRows, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
        let mut turn = self.shared.key_reads.turn();
        loop {
            let (topology, _) = attempts.next().await?;
            check_origin(&topology, version)?;
            let mut shards = topology.live.recorded.shards.within(&read.range);
            let Some((shard, tag)) = (if read.reverse { shards.last() } else { shards.next() })
            else {
                return Err(ClientError::NoStorage { key: read.range.from.clone(), version });
            };
            let epoch = topology.epoch();
            let request =
                PastRead { epoch, version, read: RangeRead { range: shard.clone(), ..read } };
            let mut replicas: Vec<&Pid> = topology.storages(tag).collect();
            let first = turn.checked_rem(replicas.len()).unwrap_or(0);
            replicas.rotate_left(first);
            let (mut gone, mut failure) = (None, None);
            for replica in replicas {
                let (target, limit) = (Target::from(replica), deadline.left().min(PEER));
                match self
                    .shared
                    .peers
                    .call(&target, &PAST_READ, &request, Some(epoch), limit)
                    .await
                {
                    Ok(PastRows { rows, rest }) => {
                        return Ok(PastRows { rows, rest: remainder(&read, &shard, rest) });
                    }
                    Err(plinth_api::CallError::Problem(it))
                        if it.code == ErrorCode::TransactionTooOld =>
                    {
                        gone = Some(it.detail);
                    }
                    Err(error) if error.code() == Some(ErrorCode::NotFound) => {
                        gone.get_or_insert_with(|| {
                            "the storages run a release without history".to_owned()
                        });
                    }
                    Err(error) => failure = Some(error.to_string()),
                }
            }
            match (gone, failure) {
                (Some(detail), None) => return Err(refused(ErrorCode::HistoryGone, detail)),
                (_, failure) => attempts.failed(failure.unwrap_or_else(|| no_storage(tag))),
            }
            turn = turn.wrapping_add(1);
        }
    }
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

fn refused(code: ErrorCode, detail: String) -> ClientError {
    ClientError::Refused(Box::new(Problem::new(code, detail)))
}
