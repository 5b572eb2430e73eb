//! Raising of the level that the configuration is written at.

use axum::extract::State;
use axum::response::Response;
use http::HeaderMap;
use plinth_api::ErrorCode;
use plinth_api::config::{PatchQuery, RaiseLevel};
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
pub(super) async fn raise_format_level(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Query(query): Query<PatchQuery>,
    headers: HeaderMap,
    Json(request): Json<RaiseLevel>,
) -> Result<Response, Failure> {
    let change = ConfigChange::FormatLevel(request);
    carry_out(node, forwarded, ChangeRequest::conditional(change, &headers, query)?).await
}
