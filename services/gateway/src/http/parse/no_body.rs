//! The body of a change that takes none.

use axum::extract::{FromRequest, Request};
use plinth_service::{Body, Failure};

use crate::errors::invalid;

/// Refuses a body that asks for a dry run. Some routes take `dry_run` in the body, and this one would make the change.
///
/// Any other body is ignored, because clients send `{}`, `null` and the like.
pub(crate) struct NoBody;

impl<S: Sync> FromRequest<S> for NoBody {
    type Rejection = Failure;
    async fn from_request(request: Request, state: &S) -> Result<NoBody, Failure> {
        const FIELD: &str = "dry_run";

        let Body(body) = Body::from_request(request, state).await?;
        if body.windows(FIELD.len()).any(|word| word == FIELD.as_bytes()) {
            let detail = "this request takes no body, so dry_run would be ignored; see /openapi.json for its parameters";
            return Err(invalid(FIELD, detail));
        }
        Ok(NoBody)
    }
}
