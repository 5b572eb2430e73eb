//! Reads of ranges as plain values, for the system's own small rows.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::Target;
use plinth_api::storage::{READ, RangeAnswer, RangeRead, ReadAnswer, ReadRequest};
use plinth_expiry::Chunk;
use plinth_types::{Epoch, KeyRange, Tag, Version};

use crate::attempts::{Attempt, Attempts, Deadline, PEER};
use crate::env::Env;
use crate::error::ClientError;
use crate::replicas::{Preference, ReadSize, Replicas, recent_attempt};
use crate::topology::Topology;

/// Reads the system's rows, which need neither headers nor a limit on their bytes.
pub(crate) struct SystemRangeReader {
    env: Env,
    replicas: Arc<Replicas>,
}

impl SystemRangeReader {
    pub(super) fn new(env: &Env, replicas: &Arc<Replicas>) -> SystemRangeReader {
        SystemRangeReader { env: env.clone(), replicas: Arc::clone(replicas) }
    }

    /// Returns up to `limit` of the first keys of a range at a version, from one shard.
    pub(crate) async fn chunk(
        &self,
        version: Version,
        range: &KeyRange,
        limit: usize,
        deadline: Deadline,
    ) -> Result<Chunk, ClientError> {
        let mut attempts = Attempts::new(&self.env.followed, deadline);
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        loop {
            let (topology, left) = attempts.next().await?;
            let Some((shard, tag)) = topology.live.recorded.shards.within(range).next() else {
                return Err(ClientError::NoStorage { key: range.from.clone(), version });
            };
            let (epoch, ranges) =
                (topology.epoch(), vec![RangeRead { range: shard.clone(), limit, reverse: false }]);
            let request = ReadRequest { epoch, version, newest: false, keys: Vec::new(), ranges };
            match self.ask_for_ranges(&topology, tag, &request, left).await? {
                Attempt::Done(mut answer) => {
                    let Some(RangeAnswer { items, more }) = answer.ranges.pop() else {
                        attempts.failed("a storage left out a range".to_owned());
                        continue;
                    };
                    let next =
                        items.last().filter(|_| more).map(|last| last.key.successor()).or(shard.to);
                    let rest = next.map(|from| KeyRange { from, to: range.to.clone() });
                    return Ok(Chunk { items, rest: rest.filter(|rest| !rest.is_empty()) });
                }
                Attempt::Again(why) => attempts.failed(why),
            }
        }
    }

    /// Reads several ranges at a version with one request. All of them must lie in one shard.
    pub(crate) async fn ranges(
        &self,
        version: Version,
        ranges: Vec<RangeRead>,
        deadline: Deadline,
    ) -> Result<Vec<RangeAnswer>, ClientError> {
        let Some(key) = ranges.first().map(|read| read.range.from.clone()) else {
            return Ok(Vec::new());
        };
        let mut request =
            ReadRequest { epoch: Epoch::ZERO, version, newest: false, keys: Vec::new(), ranges };
        let mut attempts = Attempts::new(&self.env.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await?;
            let Some(tag) = topology.tag_of(key.as_bytes()) else {
                return Err(ClientError::NoStorage { key, version });
            };
            request.epoch = topology.epoch();
            match self.ask_for_ranges(&topology, tag, &request, left).await? {
                Attempt::Done(answer) if answer.ranges.len() == request.ranges.len() => {
                    return Ok(answer.ranges);
                }
                Attempt::Done(_) => attempts.failed("a storage left out a range".to_owned()),
                Attempt::Again(why) => attempts.failed(why),
            }
        }
    }

    /// Sends a request for ranges to the replicas of a shard.
    async fn ask_for_ranges(
        &self,
        topology: &Topology,
        tag: Tag,
        request: &ReadRequest,
        left: Duration,
    ) -> Result<Attempt<ReadAnswer>, ClientError> {
        let (peers, limit) = (&self.env.peers, left.min(PEER));
        let ask = async |storage: Target| {
            peers.call(&storage, &READ, request, Some(request.epoch), limit).await
        };
        let race = self.replicas.race(topology, tag, Preference::Fastest, ReadSize::Large, ask);
        recent_attempt(topology, tag, race.await)
    }
}
