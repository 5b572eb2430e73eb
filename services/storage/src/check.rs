//! The storage's part of the replica check: checksums, size estimates, and the director's checkpoint.
//!
//! Rows are fetched from the driver as ordinary reads of small pages, so a check sees exactly what clients see and
//! never holds up the driver for long.

mod estimate;
mod scan;

use std::sync::Arc;

use axum::extract::State;
use plinth_api::check::{Checkpoint, Checksum, ChecksumRequest, Estimate, EstimateRequest};
use plinth_runtime::Runtime;
use plinth_service::{Answer, Failure, Json, Reply};

use crate::compat::row_store::RowStore;
use crate::driver::Command;
use crate::http::Handle;

/// A request for state that the driver owns.
pub(crate) enum CheckCommand {
    Checkpoint(Box<Checkpoint>, Reply<Checkpoint>),
    /// Returns the store, and the runtime on which to wait for it.
    Store(Reply<(Arc<RowStore>, Runtime)>),
}

impl CheckCommand {
    pub(crate) fn refuse(self, failure: Failure) {
        match self {
            CheckCommand::Checkpoint(_, reply) => drop(reply.send(Err(failure))),
            CheckCommand::Store(reply) => drop(reply.send(Err(failure))),
        }
    }

    pub(crate) fn execute(self, saved: &mut Checkpoint, store: &Arc<RowStore>, runtime: &Runtime) {
        match self {
            CheckCommand::Checkpoint(offered, reply) => {
                if (offered.epoch, offered.sequence) > (saved.epoch, saved.sequence) {
                    *saved = *offered;
                }
                let _ = reply.send(Ok(saved.clone()));
            }
            CheckCommand::Store(reply) => {
                drop(reply.send(Ok((Arc::clone(store), runtime.clone()))))
            }
        }
    }
}

/// Returns the checksum of the first rows of a range at a version.
#[utoipa::path(post, path = "/v1/row_checksums", tag = "storage", request_body = ChecksumRequest,
    responses((status = 200, body = Checksum)))]
pub(crate) async fn checksum(
    State(handle): State<Handle>,
    Json(request): Json<ChecksumRequest>,
) -> Answer<Checksum> {
    let ChecksumRequest { epoch, version, range, limit } = request;
    scan::Reader { handle: &handle, epoch, version: Some(version) }
        .checksum(range, limit)
        .await
        .map(Json)
}

/// Estimates the number and size of users' keys from a bounded number of reads.
#[utoipa::path(post, path = "/v1/estimates", tag = "storage", request_body = EstimateRequest,
    responses((status = 200, body = Estimate)))]
pub(crate) async fn estimate_size(
    State(handle): State<Handle>,
    Json(request): Json<EstimateRequest>,
) -> Answer<Estimate> {
    let reader = scan::Reader { handle: &handle, epoch: request.epoch, version: None };
    estimate::estimate(&reader, &request.ranges).await.map(Json)
}

/// Keeps the newer of this checkpoint and the saved one in memory, and returns it.
#[utoipa::path(put, path = "/v1/checkpoint", tag = "storage", request_body = Checkpoint,
    responses((status = 200, body = Checkpoint)))]
pub(crate) async fn checkpoint(
    State(handle): State<Handle>,
    Json(offered): Json<Checkpoint>,
) -> Answer<Checkpoint> {
    handle.answer(|reply| Command::Check(CheckCommand::Checkpoint(Box::new(offered), reply))).await
}
