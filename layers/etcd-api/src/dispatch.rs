//! Runs one request: finds its method, applies limits and deadlines, and records the outcome.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode, header};
use plinth_access::activity::RequestLabel;
use plinth_data::pool::Claim;
use plinth_etcd::{Code, Encoding, Status};
use plinth_service::{Handler, Peer, RequestBody, SuccessSeries};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::Instrument as _;

use super::call::{Call, Responses};
use super::error::Error;
use super::input::{Input, Source};
use super::methods::{self, METHODS, Method};
use super::metrics::EtcdMetrics;
use super::output::{Body, Output, error_response, http_status};
use super::server::Server;
use super::{auth, faults, probes};

/// The longest time until a short call's response begins, as in the HTTP API.
const SHORT_CALL_LIMIT: Duration = Duration::from_secs(60);

/// Dispatches requests, and caches the metrics of each method.
#[derive(Clone)]
pub(super) struct Dispatcher {
    server: Arc<Server>,
    successes: Arc<[SuccessSeries]>,
    metrics: Arc<EtcdMetrics>,
}

impl Handler for Dispatcher {
    type Body = Body;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn respond(&self, peer: &Arc<Peer>, request: Request<RequestBody>) -> Self::Future {
        let (dispatcher, peer) = (self.clone(), Arc::clone(peer));
        Box::pin(async move { Ok(dispatcher.dispatch(peer, request.map(Source::Http)).await) })
    }
}

impl Dispatcher {
    pub(super) fn new(server: Arc<Server>, metrics: Arc<EtcdMetrics>) -> Dispatcher {
        Dispatcher {
            server,
            successes: METHODS.iter().map(|_| SuccessSeries::default()).collect(),
            metrics,
        }
    }

    pub(super) async fn dispatch(
        self,
        peer: Arc<Peer>,
        request: Request<Source>,
    ) -> Response<Body> {
        let started = Instant::now();
        let (head, body) = request.into_parts();
        let kind = head.headers.get(header::CONTENT_TYPE);
        // `curl -d` sends JSON as a form, so every other type is taken for JSON.
        let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let encoding = if is_grpc { Encoding::Grpc } else { Encoding::Json };

        if let Some(response) = probes::respond(&self.server, &head.uri).await {
            return response;
        }
        let index = match methods::find(encoding, head.uri.path()) {
            Ok(index) => index,
            Err(status) => return error_response(encoding, &status.into()),
        };
        if head.method != http::Method::POST {
            let error = Status::new(Code::Unimplemented, "plinth: this path takes only POST");
            let mut response = error_response(Encoding::Json, &error.into());
            *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            return response;
        }

        let method = &METHODS[index];
        let timeout = client_timeout(&head.headers);
        let call = Call::new(self.server, peer, method.route, &head.headers, timeout);
        let shell = &call.server().shell;
        let span = shell.span(&head, method.route);
        let meter = self.metrics.calls.begin(index);
        let input = Input { encoding, body, received: self.metrics.calls.received_bytes() };
        let result = run(method, &call, &head, input).instrument(span.clone()).await;
        let result = meter.observe(result.map_err(|error| reported(&call, error)));

        let status = result.as_ref().map_or_else(http_status, |_| StatusCode::OK);
        shell.count(method.route, &self.successes[index], status, started.elapsed());
        if !span.is_none() {
            plinth_telemetry::record_status(&span, status, false);
        }
        match result {
            Ok(output) => output.into_response(&call, encoding),
            Err(error) => {
                call.audit(&error);
                error_response(encoding, &error)
            }
        }
    }
}

/// Waits for the permit of a call, or refuses the call. A probe needs no permit.
async fn admit(method: &Method, call: &Call, head: &Parts) -> Result<Option<Claim>, Error> {
    if method.route == probes::CHECK_ROUTE {
        return Ok(None);
    }

    // Clients retry after `Unavailable`, at another gateway if they know one.
    let server = call.server();
    if call.peer().is_excess {
        let limit = server.config().connections;
        let message = format!(
            "plinth: this gateway has reached its limit of {limit} connections; use another gateway, or raise --etcd-max-connections"
        );
        return Err(Status::new(Code::Unavailable, message).into());
    }

    // A browser sends a page's POST to any address without asking the server first, and this port serves no page.
    // Without a secret any token may pass, and a page that has pointed its host name at this address can send one.
    let has_secret = server.gateway.gatekeeper.openness().has_secret;
    if head.headers.contains_key(header::ORIGIN) && !(call.has_token() && has_secret) {
        let message = "plinth: a web page may not use etcd's API without a token";
        return Err(Status::new(Code::PermissionDenied, message).into());
    }
    if call.requires_leader() && server.is_cut_off() {
        return Err(Status::NO_LEADER.into());
    }

    // A stream may stay open for days, so waiting for its permit would be futile.
    let permit = if method.route == auth::AUTHENTICATE_ROUTE {
        server.logins.try_take(call.tenant())
    } else if method.is_long {
        call.identify().await;
        server.streams.try_take(call.tenant())
    } else {
        call.identify().await;
        call.throttle_in_advance().await?;
        server
            .calls
            .take(call.tenant(), server.gateway.engine.limits().slot_wait(call.timeout()))
            .await
    };
    Ok(Some(permit.ok_or(Status::TOO_MANY_REQUESTS)?))
}

async fn run(method: &Method, call: &Call, head: &Parts, input: Input) -> Result<Output, Error> {
    let deadline = call.timeout().and_then(|limit| Instant::now().checked_add(limit));
    let permit = admit(method, call, head).await?;

    let running = (method.run)(call.clone(), input);
    let output = if method.is_long {
        tokio::select! {
            biased;
            output = running => output?,
            status = Box::pin(until_interrupted(call, deadline)) => return Err(status.into()),
        }
    } else {
        let limit = Instant::now() + SHORT_CALL_LIMIT;
        let (end, status) = match deadline.filter(|deadline| *deadline < limit) {
            Some(deadline) => (deadline, Status::DEADLINE_EXCEEDED),
            None => (limit, Status::TIMEOUT),
        };
        let running = std::pin::pin!(async { timeout_at(end, running).await.map_err(|_| status)? });

        // Maintenance surveys the cluster, and is slow whenever any node is. Passwords are slow on purpose.
        if method.route.starts_with("/v3/maintenance/") || method.route.starts_with("/v3/auth/") {
            running.await?
        } else {
            let label = RequestLabel { operation: method.route, client: Some(call.peer().address) };
            let gateway = &call.server().gateway;
            call.access_guard()
                .run(&gateway.gatekeeper, gateway.observer.recorder.observe(label, running))
                .await?
        }
    };

    Ok(match output.charged_to(call.tenant()) {
        Output::Stream(messages) => {
            Output::Stream(supervise(call.clone(), messages, deadline, permit))
        }
        // A stopping gateway finishes this response or closes the connection. Clients retry after that, but not after an error
        // inside a message.
        pieces @ Output::Pieces(_) => pieces.holding(permit),
        single @ Output::Single(_) => single,
    })
}

/// Returns the error that the client gets. Clients take "no leader" for an outage, so only a gateway that is cut off
/// reports it.
fn reported(call: &Call, error: Error) -> Error {
    let server = call.server();
    if faults::on_cut_off(server.gateway.context.runtime(), server.is_cut_off()) {
        return error;
    }
    error.with_leader()
}

/// Ends a stream when its call is interrupted, and keeps its permit until then.
fn supervise(
    call: Call,
    mut messages: Responses<Bytes>,
    deadline: Option<Instant>,
    permit: Option<Claim>,
) -> Responses<Bytes> {
    Box::pin(async_stream::stream! {
        let _permit = permit;
        let mut interrupted = std::pin::pin!(until_interrupted(&call, deadline));
        loop {
            let next = tokio::select! {
                biased;
                status = &mut interrupted => Some(Err(status.into())),
                next = messages.next() => next,
            };
            match next {
                Some(Ok(message)) => yield Ok(message),
                Some(Err(error)) => {
                    call.audit(&error);
                    yield Err(reported(&call, error));
                    break;
                }
                None => break,
            }
        }
    })
}

async fn until_interrupted(call: &Call, deadline: Option<Instant>) -> Status {
    tokio::select! {
        biased;
        status = call.server().until_unavailable(call.requires_leader()) => status,
        () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => Status::DEADLINE_EXCEEDED,
    }
}

/// Parses `grpc-timeout`: up to eight digits and a unit. A malformed value is ignored.
fn client_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok().filter(|text| text.len() <= 9)?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_have_a_unit_and_at_most_eight_digits() {
        let parse = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            client_timeout(&headers)
        };
        assert_eq!(parse("4999872u"), Some(Duration::from_micros(4_999_872)));
        assert_eq!(parse("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        for malformed in ["", "S", "5", "-1S", "5s", "100000000n"] {
            assert_eq!(parse(malformed), None, "{malformed}");
        }
    }
}
