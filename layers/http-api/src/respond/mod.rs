//! Turns results into HTTP responses.

pub(crate) mod events;

use axum::body::HttpBody as _;
use axum::response::{IntoResponse as _, Response};
use futures::{FutureExt as _, StreamExt as _};
use http::{HeaderName, HeaderValue};
use plinth_access::tenant::Tenant;
use plinth_api::gateway::{KeyAnswer, ReadResult, TransactionAnswer, Written};
use plinth_api::{Answered, ErrorCode, HEADER_SERVED_BY, HEADER_VERSION};
use plinth_data::errors::invalid;
use plinth_data::memory::{Outgoing, Reservation};
use plinth_service::{Body, Failure, Json, tagged};
use plinth_types::{Value, Version};
use serde::Serialize;

use super::parse::Format;
use super::request::tag;

/// Counts a stream against its user's limit of bytes.
pub(crate) fn metered(tenant: &Tenant, response: Response) -> Response {
    if !tenant.is_user() {
        return response;
    }
    response
        .map(|body| axum::body::Body::from_stream(tenant.meter(body.into_data_stream().boxed())))
}

/// Counts a response against its user's limit of bytes, and keeps its memory until it has been written or abandoned. Its body
/// must be complete, not a stream.
pub(crate) fn until_sent(reservation: Reservation, response: Response) -> Response {
    reservation.tenant().charge(response.body().size_hint().lower() as usize);
    if reservation.is_empty() {
        return response;
    }

    // A body of one buffer is taken without a copy.
    let (head, body) = response.into_parts();
    let Some(Ok(encoded)) = axum::body::to_bytes(body, usize::MAX).now_or_never() else {
        return Failure::new(ErrorCode::Internal, "the response is incomplete").into_response();
    };

    let outgoing = Outgoing::new();
    outgoing.supervise(Response::from_parts(head, outgoing.attach(encoded, reservation).into()))
}

/// Returns a JSON body with the version at which it was read or committed.
pub(crate) fn json(version: Version, body: impl Serialize) -> Response {
    with_version(Json(body).into_response(), version)
}

/// Returns a value with its entity tag, or 304 or 412 as the request's conditions require.
pub(crate) fn value(mut answer: KeyAnswer, format: &Format) -> Result<Response, Failure> {
    if format
        .if_match
        .as_ref()
        .is_some_and(|expected| !expected.holds(Some(&answer.value), answer.fields.mod_version))
    {
        return Err(precondition_failed());
    }
    let (tag, version) = (tag(&answer.value, answer.fields.mod_version), answer.version);
    if format.is_counter {
        answer.value = decimal(&answer.value)?;
    }
    let response = if format.is_json {
        tagged(&format.if_none_match, &tag, Json(answer))
    } else {
        tagged(&format.if_none_match, &tag, Body(answer.value.0))
    };
    Ok(with_version(response, version))
}

/// Spells a counter as a number. An empty value is 0, as for `add`.
fn decimal(counter: &Value) -> Result<Value, Failure> {
    let number = counter.to_counter_or_zero().map_err(|error| invalid("as", error.to_string()))?;
    Ok(Value::from(number.to_string().as_str()))
}

/// Returns the result of a write whose checks came from headers.
pub(crate) fn written(
    result: Result<(Written, Option<Reservation>), Failure>,
) -> Result<Response, Failure> {
    let (written, reservation) = result.map_err(unmet)?;
    let response = json(written.version, written);
    Ok(match reservation {
        Some(reservation) => until_sent(reservation, response),
        None => response,
    })
}

/// Returns the result of a transaction. The reads of a failed check count like those of a commit.
pub(crate) fn transacted(
    result: Result<TransactionAnswer, Failure>,
    reservation: Reservation,
) -> Result<Response, Failure> {
    match result {
        Ok(answer) => Ok(until_sent(reservation, json(answer.version, answer))),
        Err(failure) if failure.0.reads.is_empty() || reservation.is_empty() => {
            reservation.tenant().charge(failure.0.reads.iter().map(ReadResult::size).sum());
            Err(failure)
        }
        Err(failure) => {
            // The server would encode a `Failure` again to add the request's id, outside the budget.
            // That id is also in a header.
            let mut response = failure.into_response();
            response.extensions_mut().remove::<Failure>();
            Ok(until_sent(reservation, response))
        }
    }
}

/// Reports a failed check as the 412 that HTTP specifies for a conditional header.
pub(crate) fn unmet(failure: Failure) -> Failure {
    if failure.0.code == ErrorCode::CheckFailed { precondition_failed() } else { failure }
}

fn precondition_failed() -> Failure {
    Failure::new(
        ErrorCode::PreconditionFailed,
        "the key does not satisfy If-Match or If-None-Match",
    )
}

/// Relays another service's response, with that service's name.
pub(crate) fn served<T: Serialize>(answer: Answered<T>) -> Response {
    let mut response = Json(answer.body).into_response();
    if let Some(by) = answer.served_by {
        response.headers_mut().insert(HEADER_SERVED_BY, by);
    }
    response
}

fn with_version(mut response: Response, version: Version) -> Response {
    response
        .headers_mut()
        .insert(const { HeaderName::from_static(HEADER_VERSION) }, HeaderValue::from(version.0));
    response
}
