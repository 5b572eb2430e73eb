//! Forwards requests to the gateway that holds their interactive transaction.

use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::{HeaderName, Method};
use plinth_api::{
    ErrorCode, HEADER_INCARNATION, HEADER_SERVED_BY, HEADER_VERSION, Problem, Target, TimeLimit,
    TransportError, coordinator,
};
use plinth_data::timeline::{self, Stage};
use plinth_service::Failure;
use tower::ServiceExt as _;

use crate::execute::interactive::Remote;
use crate::parse::Envelope;
use crate::request::ended;
use crate::state::HttpGateway;

/// The header that names the original caller of a forwarded request.
pub(super) const ON_BEHALF_OF: HeaderName = HeaderName::from_static("plinth-on-behalf-of");
/// The time allowed beyond the other gateway's own deadline.
const GRACE: Duration = Duration::from_secs(1);

/// Forwards an authorized request and relays the response.
///
/// # Errors
/// `transaction_ended` if the other gateway is gone, `commit_unknown_result` if it may have begun to commit.
pub(super) async fn forward(
    gateway: &HttpGateway,
    remote: &Remote,
    envelope: Envelope,
    body: Bytes,
) -> Result<Response, Failure> {
    let _stage = timeline::enter(Stage::Forward);
    let Envelope { method, path_and_query, headers, .. } = envelope;
    // Take the address from the coordinators, so that an id can only lead to a gateway of this cluster.
    let processes =
        gateway.observer.coordinators.ask(&coordinator::PROCESSES).await?.body.processes;
    let name = remote.id().gateway.to_string();
    let row = processes.iter().find(|row| {
        row.service.starts_with("gateway-") && format!("{}@{}", row.service, row.node) == name
    });
    let address = Target::address(&row.ok_or_else(ended)?.url).address;
    let mut request = http::Request::builder()
        .method(method)
        .uri(format!("http://{address}{path_and_query}"))
        .header(HEADER_INCARNATION, remote.id().incarnation.to_string())
        .extension(TimeLimit(gateway.engine.deadline() + GRACE));
    if let Some(owner) = remote.owner() {
        request = request.header(ON_BEHALF_OF, owner);
    }
    let mut request =
        request.body(body).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
    request.headers_mut().extend(headers);
    let commits = request.method() == Method::POST && request.uri().path().ends_with("/commit");
    let sent = gateway.context.transport().clone().oneshot(request).await;
    let (head, body) = sent.map_err(|error| lost(&error, commits))?.into_parts();
    if head.status == http::StatusCode::CONFLICT
        && serde_json::from_slice::<Problem>(&body)
            .is_ok_and(|problem| problem.code == ErrorCode::WrongIncarnation)
    {
        return Err(ended());
    }
    let mut response = (head.status, body).into_response();
    for name in ["content-type", "etag", "retry-after", HEADER_VERSION, HEADER_SERVED_BY] {
        if let Some(value) = head.headers.get(name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    Ok(response)
}

fn lost(error: &TransportError, commits: bool) -> Failure {
    match error {
        TransportError::Broken { .. } | TransportError::Timeout { .. } if commits => Failure::new(
            ErrorCode::CommitUnknownResult,
            format!("the transaction's gateway may have begun to commit it: {error}"),
        ),
        TransportError::Connect { .. }
        | TransportError::Broken { .. }
        | TransportError::Timeout { .. } => ended(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_that_may_have_begun_is_never_said_to_have_ended() {
        let (peer, detail) = ("node-2:1".to_owned(), "reset".to_owned());
        let broken = TransportError::Broken { peer: peer.clone(), detail: detail.clone() };
        let late = TransportError::Timeout { peer: peer.clone(), after_ms: 6_000 };
        let refused = TransportError::Connect { peer, detail };
        for (error, commits, code) in [
            (&broken, true, ErrorCode::CommitUnknownResult),
            (&late, true, ErrorCode::CommitUnknownResult),
            (&refused, true, ErrorCode::TransactionEnded),
            (&broken, false, ErrorCode::TransactionEnded),
            (&late, false, ErrorCode::TransactionEnded),
        ] {
            assert_eq!(lost(error, commits).0.code, code, "{error}, commits: {commits}");
        }
    }
}
