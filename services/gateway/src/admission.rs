//! So many requests for data at a time, and no more, and who makes each.

use axum::extract::FromRequestParts;
use http::request::Parts;
use plinth_api::ErrorCode;
use plinth_service::{Caller, Failure, KnownUser};
use tokio::sync::OwnedSemaphorePermit;

use crate::http::Gateway;
use crate::request_names::untold;
use crate::requester::Requester;
use crate::values::IDEMPOTENCY_KEY;

/// A place among the requests that are under way, held until the answer. An extractor.
pub(crate) struct Admitted {
    _place: OwnedSemaphorePermit,
    caller: Caller,
    user: Option<KnownUser>,
    /// Whether a header names the request. A name in a body is not known yet.
    is_named: bool,
}

impl FromRequestParts<Gateway> for Admitted {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, Failure> {
        let is_named = parts.headers.contains_key(IDEMPOTENCY_KEY);
        let Some(place) = gateway.place() else {
            let failure = Failure::new(
                ErrorCode::Overloaded,
                "too many requests are under way at this gateway: try again shortly, or another one",
            );
            return Err(if is_named { untold(failure) } else { failure });
        };
        let caller = Caller::of(&parts.extensions);
        let user = KnownUser::of(&parts.extensions);
        Ok(Admitted { _place: place, caller, user, is_named })
    }
}

impl Admitted {
    /// The requester. Call it once, when it is clear that the request has the right form: only the cluster knows whether
    /// a caller without a token may do anything.
    ///
    /// # Errors
    /// The caller has no access, or has sent too many requests.
    pub(crate) async fn requester(&self, gateway: &Gateway) -> Result<Requester, Failure> {
        let requester = gateway.requester(self.caller, self.user.clone()).await;
        requester.map_err(|failure| if self.is_named { untold(failure) } else { failure })
    }
}
