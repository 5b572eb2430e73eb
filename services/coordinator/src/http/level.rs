//! Raising of the level that the configuration is written at.

use axum::extract::State;
use axum::response::Response;
use http::HeaderMap;
use plinth_api::ErrorCode;
use plinth_api::config::{LevelRaised, PatchQuery, RaiseLevel};
use plinth_api::config_change::ConfigChange;
use plinth_service::{ChangeRequest, Failure, Json, Query};

use super::config_change::carry_out;
use super::{Forwarded, Shared};

/// Why the level may not be raised.
pub(super) const REFUSALS: &[ErrorCode] = &[
    ErrorCode::NotFound,
    ErrorCode::PreconditionFailed,
    ErrorCode::PreconditionRequired,
    ErrorCode::Unsatisfiable,
    ErrorCode::CommitUnknownResult,
];

/// `PUT /v1/format_level`.
#[utoipa::path(
    put,
    path = "/v1/format_level",
    operation_id = "raise_format_level",
    tag = "status",
    summary = "Raises the format level, irreversibly",
    params(PatchQuery, ("If-Match" = String, Header, description = "The ETag of the current configuration, or *")),
    request_body = RaiseLevel,
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = LevelRaised),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = LevelRaised),
    )
)]
pub(super) async fn raise(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(request): Json<RaiseLevel>,
) -> Result<Response, Failure> {
    let change = ConfigChange::FormatLevel(request);
    carry_out(node, forwarded, ChangeRequest::conditional(change, &headers, query)?).await
}
