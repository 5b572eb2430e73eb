//! Runs one request: finds its method, applies limits and deadlines, and records the outcome.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::{SinkExt as _, StreamExt as _, stream};
use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode, header};
use plinth_access::activity::{Recorder, RequestLabel};
use plinth_data::pool::Claim;
use plinth_etcd::{Code, Encoding, Status};
use plinth_service::{Handler, Peer, RequestBody, SuccessSeries};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::Instrument as _;

use super::call::{Call, Responses};
use super::error::Error;
use super::input::{Input, Source};
use super::methods::{self, Lifetime, METHODS, Method};
use super::metrics::EtcdMetrics;
use super::output::{Body, Output, error_response, http_status};
use super::server::Server;
use super::{auth, faults, forward, probes};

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

    // Clients retry after `Unavailable`, at another gateway if they know one. They do not retry a list, so that gets
    // the short time for which an excess connection lives.
    let server = call.server();
    if call.peer().is_excess && method.lifetime != Lifetime::List {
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

    if method.route == auth::AUTHENTICATE_ROUTE {
        return Ok(Some(server.logins.try_take(call.tenant()).ok_or(Status::TOO_MANY_REQUESTS)?));
    }

    call.identify().await;
    if method.lifetime != Lifetime::Long {
        call.throttle_in_advance().await?;
    }
    let permit = match method.lifetime {
        Lifetime::Short => {
            let wait = server.gateway.engine.limits().slot_wait(call.timeout());
            server.calls.take(call.tenant(), wait).await
        }
        // A stream may stay open for days, so waiting for its permit would be futile.
        Lifetime::List | Lifetime::Long => server.streams.try_take(call.tenant()),
    };
    Ok(Some(permit.ok_or(Status::TOO_MANY_REQUESTS)?))
}

async fn run(method: &Method, call: &Call, head: &Parts, input: Input) -> Result<Output, Error> {
    let deadline = call.timeout().and_then(|limit| Instant::now().checked_add(limit));

    // This comes first, because a caller who is identified before a switch is still behind the import's fence.
    let upstream = call.server().gateway.observer.follower.upstream();
    let permit = admit(method, call, head).await?;

    let running = forward::run(method, upstream, call.clone(), input);
    if method.lifetime == Lifetime::List {
        call.allow_pauses(permit);
        return Box::pin(run_list(method.route, call, running, deadline)).await;
    }

    let output = if method.lifetime == Lifetime::Long {
        tokio::select! {
            biased;
            output = running => output?,
            status = Box::pin(until_interrupted(call, Lifetime::Long, deadline)) => return Err(status.into()),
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
            observe(method.route, call, running).await?
        }
    };

    Ok(match output.charged_to(call.tenant()) {
        Output::Stream(messages) => {
            Output::Stream(supervise(call.clone(), Lifetime::Long, messages, deadline, permit))
        }
        // A stopping gateway finishes this response or closes the connection. Clients retry after that, but not after an error
        // inside a message.
        pieces @ Output::Pieces(_) => pieces.holding(permit),
        single @ Output::Single(_) => single,
    })
}

/// Records the duration of a request for data, and stops the request if its caller loses access during a recovery.
fn observe<T>(
    route: &'static str,
    call: &Call,
    running: Pin<&mut impl Future<Output = Result<T, Error>>>,
) -> impl Future<Output = Result<T, Error>> {
    let label = RequestLabel { operation: route, client: Some(call.peer().address) };
    let gateway = &call.server().gateway;
    call.access_guard().run(&gateway.gatekeeper, gateway.observer.recorder.observe(label, running))
}

/// Runs a list until its first message, so that it fails and is counted as a Range would be.
async fn run_list(
    route: &'static str,
    call: &Call,
    running: BoxFuture<'static, Result<Output, Error>>,
    deadline: Option<Instant>,
) -> Result<Output, Error> {
    let mut messages = observe_list(route, call.clone(), running);
    let first = tokio::select! {
        biased;
        first = messages.next() => first.transpose()?,
        status = until_interrupted(call, Lifetime::List, deadline) => return Err(status.into()),
    };

    let messages: Responses<Bytes> = Box::pin(stream::iter(first.map(Ok)).chain(messages));
    let messages = call.tenant().meter(messages);
    Ok(Output::Stream(supervise(call.clone(), Lifetime::List, messages, deadline, None)))
}

/// Produces all messages of a list as one recorded request. The time between a message and the next poll is the client's.
fn observe_list(
    route: &'static str,
    call: Call,
    running: BoxFuture<'static, Result<Output, Error>>,
) -> Responses<Bytes> {
    // Without a buffer, `send` returns only after its message was taken, so nothing is read ahead of the client.
    let (mut sender, receiver) = mpsc::channel::<Bytes>(0);
    let produce = async move {
        let mut messages = running.await?.into_stream();
        while let Some(message) = messages.next().await {
            // The receiver lives as long as this future.
            let _ = Recorder::wait_for_client(sender.send(message?)).await;
        }
        Ok::<(), Error>(())
    };

    let failure: Responses<Bytes> = Box::pin(async_stream::stream! {
        let produce = std::pin::pin!(produce);
        if let Err(error) = observe(route, &call, produce).await {
            yield Err(error);
        }
    });
    Box::pin(stream::select(receiver.map(Ok), failure))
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
    lifetime: Lifetime,
    mut messages: Responses<Bytes>,
    deadline: Option<Instant>,
    permit: Option<Claim>,
) -> Responses<Bytes> {
    Box::pin(async_stream::stream! {
        let _permit = permit;
        let mut interrupted = std::pin::pin!(until_interrupted(&call, lifetime, deadline));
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

/// Waits until a call must end, and returns its error. A stopping gateway finishes its lists.
async fn until_interrupted(call: &Call, lifetime: Lifetime, deadline: Option<Instant>) -> Status {
    let server = call.server();
    tokio::select! {
        biased;
        () = server.stopping.cancelled(), if lifetime == Lifetime::Long => Status::STOPPED,
        () = server.until_cut_off(), if call.requires_leader() => Status::NO_LEADER,
        () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => Status::DEADLINE_EXCEEDED,
        else => std::future::pending().await,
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
