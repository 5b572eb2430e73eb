//! Reads over all of a storage's tags.

use std::collections::BTreeMap;

use plinth_api::storage::{KeyValue, RangeAnswer, RangeRead, ReadAnswer, ReadRequest};
use plinth_store::{Direction, Reader};
use plinth_types::{Key, KeyRange, Tag, Version};

use crate::config::Limits;
use crate::refusal::Refusal;
use crate::row::Row;
use crate::stream::Stream;
use crate::window::{Cut, RowPage};

/// Answers a read at its version, wholly or not at all.
///
/// # Errors
/// Any reason for which it can't be answered now; [`Refusal::Future`] may pass.
pub(crate) fn read(
    streams: &BTreeMap<Tag, Stream>,
    store: &dyn Reader,
    request: &ReadRequest,
    limits: Limits,
) -> Result<ReadAnswer, Refusal> {
    let asked = request.keys.len() + request.ranges.len();
    if asked > limits.read_parts {
        return Err(Refusal::TooMuch { asked, limit: limits.read_parts });
    }
    let version = read_version(streams, request)?;
    let mut bytes = 0;
    let mut values = Vec::with_capacity(request.keys.len());
    let mut last: Option<(Key, Option<Row>)> = None;
    for key in &request.keys {
        // Clients ask for a key's version by the name of its version row, usually right after the key.
        let owner = key.of_version_row();
        let (is_version, key) = (owner.is_some(), owner.unwrap_or_else(|| key.clone()));
        let row = match last.take() {
            Some((read, row)) if read == key => row,
            _ => {
                let stream =
                    holder(streams, &key).ok_or_else(|| Refusal::WrongShard(key.clone()))?;
                stream.readable(version)?;
                stream.get(&key, version, store)?
            }
        };
        let value = row.as_ref().and_then(|row| match is_version {
            true => row.changed.map(Version::to_value),
            false => Some(row.value.clone()),
        });
        last = Some((key, row));
        bytes += value.as_ref().map_or(0, |value| value.0.len());
        if bytes > limits.value_bytes {
            return Err(Refusal::TooLarge(limits.value_bytes));
        }
        values.push(value);
    }
    let mut ranges = Vec::with_capacity(request.ranges.len());
    for range in &request.ranges {
        let rest = limits.read_bytes.saturating_sub(bytes);
        let RowPage { rows, more } = read_range(streams, store, range, version, rest)?;
        bytes += size(&rows);
        let items = rows.into_iter().map(|(key, row)| KeyValue { key, value: row.value }).collect();
        ranges.push(RangeAnswer { items, more });
    }
    Ok(ReadAnswer { version, values, ranges })
}

/// Returns the version at which a request is answered.
pub(crate) fn read_version(
    streams: &BTreeMap<Tag, Stream>,
    request: &ReadRequest,
) -> Result<Version, Refusal> {
    Ok(if request.newest {
        newest(streams, request)?.max(request.version)
    } else {
        request.version
    })
}

/// Returns the bytes of keys and values.
pub(crate) fn size(rows: &[(Key, Row)]) -> usize {
    rows.iter().map(|(key, row)| key.0.len() + row.value.0.len()).sum()
}

/// The newest version that is known to be committed in every tag that a read is about.
fn newest(streams: &BTreeMap<Tag, Stream>, request: &ReadRequest) -> Result<Version, Refusal> {
    let mut newest: Option<Version> = None;
    let mut lower = |stream: &Stream| {
        newest = Some(newest.map_or(stream.committed(), |least| least.min(stream.committed())));
    };
    for key in &request.keys {
        lower(holder(streams, key).ok_or_else(|| Refusal::WrongShard(key.clone()))?);
    }
    for read in &request.ranges {
        parts(streams, &read.range)?.into_iter().for_each(|(stream, _)| lower(stream));
    }
    Ok(newest.unwrap_or(Version::ZERO))
}

/// Returns the number of keys and ranges that a request reads, not counting the keys' versions.
pub(crate) fn count(request: &ReadRequest) -> u64 {
    let keys = request.keys.iter().filter(|key| key.of_version_row().is_none());
    (keys.count() + request.ranges.len()) as u64
}

/// Returns the stream that serves a key. A key's version is in the key's own row.
pub(crate) fn holder<'a>(streams: &'a BTreeMap<Tag, Stream>, key: &Key) -> Option<&'a Stream> {
    let owner = key.of_version_row();
    let key = owner.as_ref().unwrap_or(key);
    let holds = |stream: &&Stream| {
        stream.served_ranges().iter().any(|range| range.contains(key.as_bytes()))
    };
    streams.values().find(holds)
}

pub(crate) fn read_range(
    streams: &BTreeMap<Tag, Stream>,
    store: &dyn Reader,
    read: &RangeRead,
    version: Version,
    bytes: usize,
) -> Result<RowPage, Refusal> {
    let mut parts = parts(streams, &read.range)?;
    for (stream, _) in &parts {
        stream.readable(version)?;
    }
    let direction = if read.reverse {
        parts.reverse();
        Direction::Reverse
    } else {
        Direction::Forward
    };
    let limit = usize::try_from(read.limit).unwrap_or(usize::MAX);
    let mut answer = RowPage::default();
    for (stream, range) in parts {
        let keys = limit.saturating_sub(answer.rows.len());
        let cut = Cut { keys, bytes: bytes.saturating_sub(size(&answer.rows)), direction };
        let part = stream.range(&range, version, cut, store)?;
        answer.rows.extend(part.rows);
        answer.more = part.more;
        if answer.more {
            break;
        }
    }
    Ok(answer)
}

/// The parts of a range by who holds them, in order. All of it must be held.
fn parts<'a>(
    streams: &'a BTreeMap<Tag, Stream>,
    range: &KeyRange,
) -> Result<Vec<(&'a Stream, KeyRange)>, Refusal> {
    let mut parts = Vec::new();
    let mut rest = range.clone();
    while !rest.is_empty() {
        let held = streams.values().find_map(|stream| {
            let shard =
                stream.served_ranges().iter().find(|shard| shard.contains(rest.from.as_bytes()))?;
            Some((stream, shard.intersection(&rest)?))
        });
        let (stream, part) = held.ok_or_else(|| Refusal::WrongShard(rest.from.clone()))?;
        let end = part.to.clone();
        parts.push((stream, part));
        match end {
            Some(end) => rest.from = end,
            None => break,
        }
    }
    Ok(parts)
}
