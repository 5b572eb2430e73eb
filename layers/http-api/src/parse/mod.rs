//! Turns HTTP requests into typed ones.
//!
//! Parsing consumes each query parameter and condition that it uses, and [`Parsed`] refuses a request that has any
//! left. A handler never sees the raw query or headers, so it cannot ignore a bound or an `If-Match`.

mod activity;
mod conditions;
pub(crate) mod documented;
mod input;
mod inspection;
mod locks;
mod path;
mod reads;
mod sessions;
#[cfg(test)]
mod tests;
mod writes;

pub(crate) use activity::{GetSlowRequests, GetTop};
pub(crate) use input::{IDEMPOTENCY_KEY, Parsed};
pub(crate) use locks::{GetLock, PostLock};
pub(crate) use plinth_service::NoBody;
pub(crate) use reads::{
    Format, GetKey, GetKeys, GetLease, KeyRead, KeyWatchRequest, RangeWatchRequest,
};
pub(crate) use sessions::{Envelope, InSession, SessionRead, SessionWrite};
pub(crate) use writes::{Atomic, Delete, IdempotencyHeader, Put};
