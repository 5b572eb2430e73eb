//! The request id and the authenticated caller, which the shell attaches to each request.

use std::convert::Infallible;
use std::ops::Range;

use axum::extract::FromRequestParts;
use http::request::Parts;
use http::{Extensions, HeaderMap, HeaderValue};
use plinth_api::{ErrorCode, HEADER_REQUEST_ID};
use plinth_runtime::Runtime;

use crate::budget::Share;
use crate::caller::{Caller, KnownUser};
use crate::failure::Failure;

/// The longest request id that is taken from a caller.
const REQUEST_ID_LIMIT: usize = 128;

tokio::task_local! {
    pub(crate) static REQUEST_ID: HeaderValue;
}

/// The id of the request that this task is handling, if it is.
pub(crate) fn current_request_id() -> Option<HeaderValue> {
    REQUEST_ID.try_with(Clone::clone).ok()
}

/// The request's id, as its caller gave it or as the shell made it. An extractor.
#[derive(Clone, Debug)]
pub struct RequestId(pub(crate) HeaderValue);

impl RequestId {
    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        // Only visible ASCII is taken or made.
        self.0.to_str().unwrap_or_default()
    }

    /// The caller's, where it is one, or a new one.
    pub(crate) fn of(headers: &HeaderMap, runtime: &Runtime) -> RequestId {
        let given = headers.get(HEADER_REQUEST_ID).filter(|value| {
            (1..=REQUEST_ID_LIMIT).contains(&value.len())
                && value.as_bytes().iter().all(u8::is_ascii_graphic)
        });
        let made = || {
            HeaderValue::from_maybe_shared(bytes::Bytes::from_owner(hex(runtime.random_u64())))
                .unwrap_or(HeaderValue::from_static("0"))
        };
        RequestId(given.cloned().unwrap_or_else(made))
    }
}

fn hex(number: u64) -> [u8; 16] {
    std::array::from_fn(|place| b"0123456789abcdef"[(number >> (60 - 4 * place)) as usize & 0xf])
}

impl<S: Sync> FromRequestParts<S> for RequestId {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        Ok(RequestInfo::of(parts)?.id.clone())
    }
}

/// What the shell has found out about a request; among its extensions.
#[derive(Clone)]
pub(crate) struct RequestInfo {
    pub(crate) id: RequestId,
    pub(crate) caller: Caller,
    pub(crate) user: Option<KnownUser>,
    /// What its body holds of the budget, if that counts.
    pub(crate) share: Option<Share>,
    /// Where in the path its first parameter stands.
    pub(crate) parameter: Range<usize>,
}

impl RequestInfo {
    pub(crate) fn of(parts: &Parts) -> Result<&RequestInfo, Failure> {
        parts.extensions.get().ok_or_else(|| {
            Failure::new(ErrorCode::Internal, "the request came without passing the shell")
        })
    }
}

impl Caller {
    /// The sender of the request that has these extensions.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Caller {
        extensions.get::<RequestInfo>().map_or(Caller::Anonymous, |info| info.caller)
    }
}

impl KnownUser {
    /// The user whose token the request with these extensions has.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Option<KnownUser> {
        extensions.get::<RequestInfo>()?.user.clone()
    }
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Caller::of(&parts.extensions))
    }
}
