//! Changes of parameters.

use axum::extract::State;
use axum::response::Response;
use http::HeaderMap;
use plinth_api::ErrorCode;
use plinth_api::config::{ConfigPatch, PatchQuery};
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
pub(super) async fn patch_config(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(request): Json<ConfigPatch>,
) -> Result<Response, Failure> {
    let change = ConfigChange::Parameters(request);
    carry_out(node, forwarded, ChangeRequest::conditional(change, &headers, query)?).await
}
