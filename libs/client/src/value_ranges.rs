//! Reads of ranges as plain values, for the system's own small rows.

use std::time::Duration;

use plinth_api::Target;
use plinth_api::storage::{KeyValue, READ, RangeAnswer, RangeRead, ReadAnswer, ReadRequest};
use plinth_types::{Epoch, KeyRange, Tag, Version};

use crate::attempts::{Attempt, Attempts, Deadline};
use crate::replicas::PEER;
use crate::{ClientError, Database, Topology};

/// Some of a range, read from one of its ends.
pub(crate) struct Chunk {
    /// The keys and values, ascending or descending.
    pub(crate) items: Vec<KeyValue>,
    /// What is left of the range; none where all of it has been read.
    pub(crate) rest: Option<KeyRange>,
}

impl Database {
    /// Up to `limit` keys of a range at a version, from its end if `reverse`. One shard at a time.
    pub(crate) async fn chunk_at(
        &self,
        version: Version,
        range: &KeyRange,
        limit: usize,
        reverse: bool,
        deadline: Deadline,
    ) -> Result<Chunk, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        loop {
            let (topology, left) = attempts.next().await?;
            let mut shards = topology.live.recorded.shards.within(range);
            let shard = if reverse { shards.last() } else { shards.next() };
            let Some((part, tag)) = shard else {
                return Err(ClientError::NoStorage { key: range.from.clone(), version });
            };
            let read = RangeRead { range: part.clone(), limit, reverse };
            let request = ReadRequest {
                epoch: topology.epoch(),
                version,
                newest: false,
                keys: Vec::new(),
                ranges: vec![read],
            };
            match self.ask_for_ranges(&topology, tag, &request, left).await? {
                Attempt::Done(answer) => match answer.ranges.into_iter().next() {
                    Some(answer) => {
                        return Ok(chunk(range, part, answer.items, answer.more, reverse));
                    }
                    None => attempts.failed("a storage answers without the range".to_owned()),
                },
                Attempt::Again(why) => attempts.failed(why),
            }
        }
    }

    /// Reads several ranges at a version with one request. All of them must lie in one shard.
    pub(crate) async fn ranges_at(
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
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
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
        let (peers, limit) = (&self.shared.peers, left.min(PEER));
        let ask = async |storage: Target| {
            peers.call(&storage, &READ, request, Some(request.epoch), limit).await
        };
        self.ask_team(topology, tag, self.turn(tag), ask).await
    }
}

/// What one answer says of a range: `shard` is the part of it that was asked for.
fn chunk(
    range: &KeyRange,
    shard: KeyRange,
    items: Vec<KeyValue>,
    more: bool,
    reverse: bool,
) -> Chunk {
    let mut part = shard;
    if more && let Some(last) = items.last() {
        if reverse {
            part.from = last.key.clone();
        } else {
            part.to = Some(last.key.successor());
        }
    }
    let rest = if reverse {
        KeyRange { from: range.from.clone(), to: Some(part.from.clone()) }
    } else {
        match &part.to {
            Some(to) => KeyRange { from: to.clone(), to: range.to.clone() },
            None => return Chunk { items, rest: None },
        }
    };
    Chunk { items, rest: Some(rest).filter(|rest| !rest.is_empty()) }
}

#[cfg(test)]
mod tests {
    use plinth_types::Key;

    use super::*;

    fn range(from: &str, to: Option<&str>) -> KeyRange {
        KeyRange { from: from.into(), to: to.map(Key::from) }
    }

    #[test]
    fn what_is_left_begins_where_the_answer_ends() {
        let items = || vec![KeyValue { key: "m".into(), value: "v".into() }];
        let whole = range("a", None);
        let first = chunk(&whole, range("a", Some("p")), items(), false, false);
        assert_eq!(first.rest, Some(range("p", None)));
        let cut = chunk(&whole, range("a", Some("p")), items(), true, false);
        assert_eq!(cut.rest, Some(range("m\0", None)));
        let last = chunk(&whole, range("p", None), items(), false, true);
        assert_eq!(last.rest, Some(range("a", Some("p"))));
        let cut = chunk(&whole, range("a", Some("p")), items(), true, true);
        assert_eq!(cut.rest, Some(range("a", Some("m"))));
        assert!(chunk(&whole, whole.clone(), items(), false, false).rest.is_none());
        assert!(chunk(&whole, whole.clone(), items(), false, true).rest.is_none());
    }
}
