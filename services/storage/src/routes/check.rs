//! The storage's part of the replica check: checksums, size estimates, and the director's checkpoint.
//!
//! Rows are fetched from the driver as ordinary reads of small pages, so a check never holds up the driver for long. It
//! bypasses the cache of rows, which would hide damage to the files.

use std::time::Duration;

use axum::extract::State;
use plinth_api::check::{
    CHECKSUM_ROWS, Checkpoint, Checksum, ChecksumRequest, DataSize, Estimate, EstimateRequest,
};
use plinth_service::{Answer, Json};
use plinth_types::Version;
use tokio::time::{Instant, sleep};

use crate::command::{Command, Handle};
use crate::query::Query;
use crate::refusal::Refusal;

/// How long an estimate waits for the sample's first scan, and how often it asks meanwhile.
const SCAN_WAIT: Duration = Duration::from_secs(1);
const SCAN_POLL: Duration = Duration::from_millis(20);

/// Returns the checksum of the first rows of a range at a version.
#[utoipa::path(post, path = "/v1/row_checksums", tag = "storage", request_body = ChecksumRequest,
    responses((status = 200, body = Checksum)))]
pub(super) async fn checksum(
    State(handle): State<Handle>,
    Json(request): Json<ChecksumRequest>,
) -> Answer<Checksum> {
    let ChecksumRequest { epoch, version, range, limit } = request;
    let query = Query { bypasses_cache: true, ..Query::new(epoch, version) };
    super::checksum::checksum(&handle, &query, range, limit).await.map(Json)
}

/// Counts users' keys if they are few, and otherwise estimates their number and size from a sample. Fails with
/// `not_ready` until the scan that fills the sample has finished.
#[utoipa::path(post, path = "/v1/estimates", tag = "storage", request_body = EstimateRequest,
    responses((status = 200, body = Estimate)))]
pub(super) async fn estimate_size(
    State(handle): State<Handle>,
    Json(request): Json<EstimateRequest>,
) -> Answer<Estimate> {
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

/// Keeps the newer of this checkpoint and the saved one in memory, and returns it.
#[utoipa::path(put, path = "/v1/checkpoint", tag = "storage", request_body = Checkpoint,
    responses((status = 200, body = Checkpoint)))]
pub(super) async fn checkpoint(
    State(handle): State<Handle>,
    Json(offered): Json<Checkpoint>,
) -> Answer<Checkpoint> {
    handle.answer(|reply| Command::Checkpoint(Box::new(offered), reply)).await
}
