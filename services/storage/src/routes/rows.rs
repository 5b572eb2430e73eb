//! Turns the requests that read rows into queries for the driver.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::ErrorCode;
use plinth_api::storage::{
    KeyRows, KeyRowsAnswer, KeyRowsRead, KeyRowsRequest, READ_BATCH_KEYS, ROW_RESPONSE_BYTES,
    RangeContent, RangeRead, RangeRows, RangeRowsRequest, Size, SizeRequest,
};
use plinth_service::Failure;
use plinth_types::{KeyRange, Version};

use crate::format::page::COUNTED_ROWS;
use crate::shard::query::{Found, Query};
use crate::support::command::{Command, Handle};

pub(super) async fn read(handle: &Handle, query: Query) -> Result<Found, Failure> {
    Ok(handle.ask(|reply| Command::Read(query, reply)).await?.claim()?)
}

async fn read_past(handle: &Handle, request: RangeRowsRequest) -> Result<Found, Failure> {
    Ok(handle.ask(|reply| Command::Past(request, reply)).await?.claim()?)
}

/// Reads keys for several readers. Each read succeeds or fails on its own.
pub(super) async fn key_rows(
    handle: &Handle,
    request: KeyRowsRequest,
) -> Result<KeyRowsAnswer, Failure> {
    let KeyRowsRequest { epoch, reads, is_patient } = request;
    check_batch(reads.iter().map(|read| read.keys.len()).sum())?;
    let versions: Vec<Version> = reads.iter().map(|read| read.version).collect();
    let query = |KeyRowsRead { version, newest, keys, value_limit }| {
        let content = RangeContent::Rows { value_limit };
        Query { newest, keys, content, is_patient, ..Query::new(epoch, version) }
    };
    let results = read_each(handle, reads.into_iter().map(query).collect(), ROW_RESPONSE_BYTES);
    let reads = results.await.into_iter().zip(versions).map(|(result, version)| match result {
        Some(Ok(Found { version, rows, .. })) => KeyRows { version, rows, problem: None },
        Some(Err(Failure(it))) => KeyRows { version, rows: Vec::new(), problem: Some(*it) },
        None => KeyRows { version, rows: Vec::new(), problem: None },
    });
    Ok(KeyRowsAnswer { reads: reads.collect() })
}

fn check_batch(keys: usize) -> Result<(), Failure> {
    if keys > READ_BATCH_KEYS {
        let detail = format!("a batch of reads may have {READ_BATCH_KEYS} keys, not {keys}");
        let failure = Failure::new(ErrorCode::LimitExceeded, detail);
        return Err(failure.with("limit", READ_BATCH_KEYS).with("actual", keys));
    }
    Ok(())
}

/// Runs queries concurrently until their results have `bytes`. The others are abandoned, and have no result.
async fn read_each(
    handle: &Handle,
    queries: Vec<Query>,
    mut bytes: usize,
) -> Vec<Option<Result<Found, Failure>>> {
    let mut results: Vec<_> = queries.iter().map(|_| None).collect();
    let ask = async |(index, query): (usize, Query)| (index, read(handle, query).await);
    let mut running: FuturesUnordered<_> = queries.into_iter().enumerate().map(ask).collect();
    while bytes > 0
        && let Some((index, result)) = running.next().await
    {
        bytes = bytes.saturating_sub(result.as_ref().map_or(0, |found| found.bytes));
        results[index] = Some(result);
    }
    results
}

/// Reads or counts the first part of a range.
///
/// The archive decides whether a past read is still allowed, because it expires by the clock. The window is measured in
/// versions, so on a quiet cluster it would keep deleted values readable indefinitely.
pub(super) async fn range_rows(
    handle: &Handle,
    request: RangeRowsRequest,
) -> Result<RangeRows, Failure> {
    let recent = || read(handle, Query::from(request.clone()));
    let archived = || read_past(handle, request.clone());
    if !request.is_past {
        return recent().await.map(Found::into_range);
    }
    if !KeyRange::user_keys().covers(&request.read.range) {
        return Err(Failure::new(ErrorCode::InvalidRequest, "only users' keys have a history"));
    }
    let found = match archived().await {
        // The version is not durable yet.
        Err(Failure(it)) if it.code == ErrorCode::FutureVersion => recent().await,
        result => result,
    };
    let found = match found {
        // The read may have begun in the window, which has evicted the version meanwhile.
        Err(Failure(it)) if it.code == ErrorCode::TransactionTooOld => archived().await,
        result => result,
    };
    found.map(Found::into_range)
}

/// Measures the first part of a range at the newest committed version.
pub(super) async fn size(handle: &Handle, request: SizeRequest) -> Result<Size, Failure> {
    let ranges = vec![RangeRead { range: request.range, limit: COUNTED_ROWS, reverse: false }];
    let content = RangeContent::Rows { value_limit: 0 };
    let query = Query { newest: true, ranges, content, ..Query::new(request.epoch, Version::ZERO) };
    let part = read(handle, query).await?.into_range();
    let bytes: usize = part.rows.iter().map(|it| it.key.0.len() + it.row.value_bytes()).sum();
    Ok(Size { keys: part.count, bytes: bytes as u64, next: part.rest.map(|rest| rest.from) })
}
