//! Changes of parameters.

use axum::extract::State;
use axum::response::Response;
use http::HeaderMap;
use plinth_api::ErrorCode;
use plinth_api::config::{ConfigPatch, ConfigPatched, PatchQuery};
use plinth_api::config_change::ConfigChange;
use plinth_service::{ChangeRequest, Failure, Json, Query};

use super::config_change::carry_out;
use super::{Forwarded, Shared};

/// Why parameters may not be changed.
pub(super) const REFUSALS: &[ErrorCode] = &[
    ErrorCode::PreconditionFailed,
    ErrorCode::PreconditionRequired,
    ErrorCode::Unsatisfiable,
    ErrorCode::CommitUnknownResult,
];

/// `PATCH /v1/config`.
#[utoipa::path(
    patch,
    path = "/v1/config",
    operation_id = "patch_config",
    tag = "status",
    summary = "Changes parameters",
    params(PatchQuery, ("If-Match" = String, Header, description = "The ETag of the current configuration, or *")),
    request_body = ConfigPatch,
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = ConfigPatched),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = ConfigPatched),
    )
)]
pub(super) async fn patch(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(request): Json<ConfigPatch>,
) -> Result<Response, Failure> {
    let change = ConfigChange::Parameters(request);
    carry_out(node, forwarded, ChangeRequest::conditional(change, &headers, query)?).await
}
