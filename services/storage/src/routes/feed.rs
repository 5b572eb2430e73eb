//! The change feed of gateways.

use axum::extract::State;
use plinth_api::storage::{ChangesRequest, FilteredChangesRequest, RowChanges};
use plinth_service::{Answer, Json};

use crate::command::{Command, Handle};

/// As `/v1/row_changes`, but the response may reach beyond the known committed version. Use it only up to a version that a
/// commit proxy of the request's epoch reports as committed.
#[utoipa::path(post, path = "/v1/applied_changes", tag = "storage", request_body = ChangesRequest,
    responses((status = 200, body = RowChanges)))]
pub(super) async fn applied_changes(
    State(handle): State<Handle>,
    Json(request): Json<ChangesRequest>,
) -> Answer<RowChanges> {
    handle.answer(|reply| Command::AppliedChanges(request, reply)).await
}

/// As `/v1/row_changes`, but expired changes that the filter omits are skipped. Expired changes at the first requested version
/// are rebuilt if possible, without their previous rows.
#[utoipa::path(post, path = "/v1/filtered_changes", tag = "storage", request_body = FilteredChangesRequest,
    responses((status = 200, body = RowChanges)))]
pub(super) async fn filtered_changes(
    State(handle): State<Handle>,
    Json(request): Json<FilteredChangesRequest>,
) -> Answer<RowChanges> {
    handle.answer(|reply| Command::FilteredChanges(request, reply)).await
}
