//! The storage's part of the replica check: checksums, scrubs, repairs, size estimates, and the director's checkpoint.
//!
//! Rows are fetched from the driver as ordinary reads of small pages, so a check never holds up the driver for long. It
//! bypasses the cache of rows, which would hide damage to the files.

use std::time::Duration;

use plinth_api::check::{
    CHECKSUM_ROWS, Checkpoint, Checksum, ChecksumRequest, DataSize, Estimate, EstimateRequest,
    RepairRequest, RepairResponse, ScrubProgress, ScrubRequest,
};
use plinth_api::storage::{RangeContent, RangeRead};
use plinth_service::{Answer, Failure, Json};
use plinth_types::{KeyRange, Version};
use tokio::time::{Instant, sleep};

use crate::refusal::Refusal;
use crate::shard::query::Query;
use crate::support::command::{Command, Handle};

/// How long an estimate waits for the sample's first scan, and how often it asks meanwhile.
const SCAN_WAIT: Duration = Duration::from_secs(1);
const SCAN_POLL: Duration = Duration::from_millis(20);

/// `POST /v1/row_checksums`.
pub(super) async fn checksum(handle: Handle, request: ChecksumRequest) -> Answer<Checksum> {
    let ChecksumRequest { epoch, version, range, limit } = request;
    let query = Query { bypasses_cache: true, ..Query::new(epoch, version) };
    let mut checksum = super::checksum::checksum(&handle, &query, range.clone(), limit).await?;

    // A wrong count makes the replica differ from the others, and so has it rebuilt.
    let covered = KeyRange { to: checksum.next.clone().or(range.to), ..range };
    let counted = count(&handle, Query::new(epoch, version), covered).await?;
    if counted != checksum.size.rows {
        tracing::error!(
            counted,
            scanned = checksum.size.rows,
            "the known counts of keys are wrong"
        );
        checksum.crc = crc32c::crc32c_append(checksum.crc, &counted.to_be_bytes());
    }
    Ok(Json(checksum))
}

/// Counts a range as clients do, with the known counts of its blocks.
async fn count(handle: &Handle, base: Query, range: KeyRange) -> Result<u64, Failure> {
    let (mut keys, mut rest) = (0, Some(range));
    while let Some(range) = rest {
        let ranges = vec![RangeRead { range, limit: 0, reverse: false }];
        let query = Query { ranges, content: RangeContent::Count, ..base.clone() };
        let part = super::rows::read(handle, query).await?.into_range();
        (keys, rest) = (keys + part.count, part.rest);
    }
    Ok(keys)
}

/// `POST /v1/scrubs`.
pub(super) async fn scrub(handle: Handle, request: ScrubRequest) -> Answer<ScrubProgress> {
    handle.answer(|reply| Command::Scrub(request, reply)).await
}

/// `POST /v1/repairs`.
pub(super) async fn repair(handle: Handle, request: RepairRequest) -> Answer<RepairResponse> {
    handle.answer(|reply| Command::Repair(request, reply)).await
}

/// `POST /v1/estimates`.
pub(super) async fn estimate_size(handle: Handle, request: EstimateRequest) -> Answer<Estimate> {
    let newest = Query { newest: true, ..Query::new(request.epoch, Version::ZERO) };
    let (mut seen, mut counted) = (DataSize::default(), true);
    for range in &request.ranges {
        let first =
            super::checksum::checksum(&handle, &newest, range.clone(), CHECKSUM_ROWS).await?;
        seen += first.size;
        counted &= first.next.is_none();
    }
    if counted {
        return Ok(Json(Estimate { size: seen, counted }));
    }
    let deadline = Instant::now() + SCAN_WAIT;
    while Instant::now() < deadline {
        let sampled = handle.ask(|reply| Command::Estimate(request.ranges.clone(), reply)).await?;
        if let Some(DataSize { keys, bytes, .. }) = sampled {
            // The sample follows flushes, so it can be behind the keys that were just counted.
            let (keys, bytes) = (keys.max(seen.keys), bytes.max(seen.bytes));
            return Ok(Json(Estimate { size: DataSize { keys, bytes, rows: keys }, counted }));
        }
        sleep(SCAN_POLL).await;
    }
    Err(Refusal::Starting("the storage is still sampling its data").into())
}

/// `PUT /v1/checkpoint`.
pub(super) async fn checkpoint(handle: Handle, offered: Checkpoint) -> Answer<Checkpoint> {
    handle.answer(|reply| Command::Checkpoint(Box::new(offered), reply)).await
}
