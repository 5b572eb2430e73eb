//! Reads rows from a cluster below format level 13, whose storages may run a release that serves only values.
//!
//! Needed for rolling upgrades from the releases with levels up to 12. Their storages return a key's version as the
//! value of its [version row](Key::version_row), and the other fields of a header have their defaults.

use std::time::Duration;

use plinth_api::storage::{
    CHANGES, ChangesRequest, KeyRows, KeyRowsAnswer, KeyRowsRead, KeyRowsRequest, KeysAnswer,
    KeysRead, PAST_READ, PastRead, PastRow, PastRows, READ, READ_BATCH, RangeContent, RangeRows,
    RangeRowsRequest, ReadBatch, ReadRequest, RowChanges,
};
use plinth_api::{CallError, Target};
use plinth_service::Peers;
use plinth_types::{Key, KeyRange, KeyRow, Row, Value, Version};

/// The most rows of one request for a range. Their values have at most 100,000 bytes.
const RANGE_ROWS: u32 = 1_000;

/// Returns each key followed by its version row.
pub(crate) fn with_version_rows(keys: Vec<Key>) -> Vec<Key> {
    let pairs = keys.into_iter().map(|key| {
        // A system key has no version. Reading it twice keeps the pairs in step and within one shard.
        let second = if key.is_system() { key.clone() } else { key.version_row() };
        [key, second]
    });
    pairs.flatten().collect()
}

/// Joins the rows that were read for the keys of [`with_version_rows`].
pub(crate) fn join_versions(keys: &[Key], rows: Vec<Option<Row>>) -> Vec<Option<Row>> {
    let mut rows = rows.into_iter();
    let joined = keys.iter().step_by(2).map_while(|key| {
        let (row, version) = (rows.next()?, rows.next()?.filter(|_| !key.is_system()));
        let changed = version.and_then(|version| Version::from_value(&version.value));
        Some(row.map(|row| Row::new(row.value, changed)))
    });
    joined.collect()
}

/// Reads the values of keys. The rows have no versions, and no value is left out.
pub(crate) async fn read_keys(
    peers: &Peers,
    storage: &Target,
    request: &KeyRowsRequest,
    limit: Duration,
) -> Result<KeyRowsAnswer, CallError> {
    let epoch = request.epoch;
    let rows = |values: Vec<Option<Value>>| {
        values.into_iter().map(|value| value.map(|value| Row::new(value, None))).collect()
    };
    if let (true, [KeyRowsRead { version, newest, keys, .. }]) =
        (request.is_patient, &request.reads[..])
    {
        let (version, newest, keys) = (*version, *newest, keys.clone());
        let request = ReadRequest { epoch, version, newest, keys, ranges: Vec::new() };
        let answer = peers.call(storage, &READ, &request, Some(epoch), limit).await?;
        let read = KeyRows { version: answer.version, rows: rows(answer.values), problem: None };
        return Ok(KeyRowsAnswer { reads: vec![read] });
    }
    let reads = request.reads.iter().map(|read| KeysRead {
        version: read.version,
        newest: read.newest,
        keys: read.keys.clone(),
    });
    let batch = ReadBatch { epoch, reads: reads.collect() };
    let answer = peers.call(storage, &READ_BATCH, &batch, Some(epoch), limit).await?;
    let reads = answer.reads.into_iter();
    let reads = reads.map(|KeysAnswer { version, values, problem }| KeyRows {
        version,
        rows: rows(values),
        problem,
    });
    Ok(KeyRowsAnswer { reads: reads.collect() })
}

/// Reads or counts a part of a range. Only the rows of a past read have versions, and `limit_bytes` is ignored.
pub(crate) async fn read_range(
    peers: &Peers,
    storage: &Target,
    request: &RangeRowsRequest,
    limit: Duration,
) -> Result<RangeRows, CallError> {
    let RangeRowsRequest { epoch, version, mut read, content, is_past, .. } = request.clone();
    if content == RangeContent::Count {
        read.limit = RANGE_ROWS;
    }
    let (rows, rest): (Vec<KeyRow>, Option<KeyRange>) = if is_past {
        let request = PastRead { epoch, version, read };
        let PastRows { rows, rest } =
            peers.call(storage, &PAST_READ, &request, Some(epoch), limit).await?;
        let row =
            |PastRow { key, value, mod_version }| KeyRow { key, row: Row::new(value, mod_version) };
        (rows.into_iter().map(row).collect(), rest)
    } else {
        let ranges = vec![read.clone()];
        let request = ReadRequest { epoch, version, newest: false, keys: Vec::new(), ranges };
        let mut answer = peers.call(storage, &READ, &request, Some(epoch), limit).await?;
        let answer = answer.ranges.pop().ok_or_else(|| CallError::Answer {
            peer: storage.address.clone(),
            detail: "the response lacks the range".to_owned(),
        })?;
        let last = answer.items.last().filter(|_| answer.more);
        let rest = last.and_then(|last| read.range.after(&last.key, read.reverse));
        let rows = answer.items.into_iter();
        (rows.map(|item| KeyRow { key: item.key, row: Row::new(item.value, None) }).collect(), rest)
    };
    let count = rows.len() as u64;
    let rows = match content {
        RangeContent::Count => Vec::new(),
        RangeContent::Rows { value_limit } => {
            rows.into_iter().map(|it| KeyRow { row: it.row.limited(value_limit), ..it }).collect()
        }
    };
    Ok(RangeRows { rows, count, rest })
}

/// Reads the change feed. The replaced rows have no versions.
pub(crate) async fn read_changes(
    peers: &Peers,
    storage: &Target,
    request: &ChangesRequest,
    limit: Duration,
) -> Result<RowChanges, CallError> {
    peers.call(storage, &CHANGES, request, Some(request.epoch), limit).await.map(RowChanges::from)
}
