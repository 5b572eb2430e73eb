//! The side that is called.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use futures::future::{AbortHandle, Abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http::{StatusCode, header};
use hyper_util::rt::TokioIo;
use plinth_api::common::MonitorLine;
use plinth_api::{ErrorCode, LINK_LEVEL, LINK_PROTOCOL, Payload, Problem};
use plinth_runtime::{Runtime, Scope};
use plinth_telemetry::ServerCall;
use plinth_types::ServiceRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::Instrument as _;

use super::frame::{self, Call, Frame, Kind};
use super::outbox::Outbox;
use super::routes::{LinkRoute, LinkRoutes};
use super::{REQUEST_LIMIT, make_room};
use crate::Failure;
use crate::connections::Connections;
use crate::pulse::Pulse;
use crate::request_metrics::RequestMetrics;

/// The most calls of a link that are worked on at a time. The rest waits in the connection.
const CALLS: usize = 4096;
/// The most bytes of answers that wait for a caller that reads slowly, before no more calls are taken from it.
const UNSENT: usize = 8 << 20;

/// What links of a service are served by.
pub(crate) struct LinkServer {
    pub(crate) service: ServiceRef,
    pub(crate) runtime: Runtime,
    pub(crate) scope: Scope,
    pub(crate) connections: Connections,
    /// The service's current epoch and state.
    pub(crate) line: watch::Receiver<MonitorLine>,
    pub(crate) pulse: Pulse,
    pub(crate) routes: LinkRoutes<()>,
    pub(crate) metrics: Arc<RequestMetrics>,
}

/// `GET /v1/link`.
#[utoipa::path(
    get,
    path = "/v1/link",
    tag = "process",
    summary = "Upgrades the connection to a binary link between services",
    responses((status = 101, description = "The connection is now a link"))
)]
pub(crate) async fn link(
    State(server): State<Arc<LinkServer>>,
    mut request: Request,
) -> Result<Response, Failure> {
    let upgrade = request.headers().get(header::UPGRADE).and_then(|value| value.to_str().ok());
    let level = upgrade.and_then(|upgrade| upgrade.strip_prefix(LINK_PROTOCOL)?.strip_prefix('/'));
    if level.and_then(|level| level.parse().ok()) != Some(LINK_LEVEL) {
        let detail = format!("send `Upgrade: {LINK_PROTOCOL}/{LINK_LEVEL}`, or call by HTTP");
        return Err(Failure::new(ErrorCode::NotFound, detail));
    }
    let upgrade = hyper::upgrade::on(&mut request);
    let task = {
        let server = Arc::clone(&server);
        async move {
            // Else the caller has gone.
            if let Ok(connection) = upgrade.await {
                serve(&server, TokioIo::new(connection)).await;
            }
        }
    };
    drop(server.scope.spawn("connection", task));
    let headers = [
        (header::CONNECTION, "upgrade".to_owned()),
        (header::UPGRADE, format!("{LINK_PROTOCOL}/{LINK_LEVEL}")),
    ];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Serves until the connection ends, or the service does: then what is under way is finished.
async fn serve(server: &LinkServer, connection: impl AsyncRead + AsyncWrite) {
    let _slot = server.connections.slot();
    let (reader, writer) = tokio::io::split(connection);
    let outbox = Outbox::default();
    let error = tokio::select! {
        biased;
        error = answer(server, &outbox, reader) => error,
        error = outbox.write_to(writer) => error,
    };
    tracing::debug!(%error, "a link has ended");
}

async fn answer(
    server: &LinkServer,
    outbox: &Outbox,
    mut connection: impl AsyncRead + Unpin,
) -> io::Error {
    let mut running = FuturesUnordered::new();
    let mut aborts: BTreeMap<u64, AbortHandle> = BTreeMap::new();
    let mut buffer = BytesMut::new();
    let mut closing = std::pin::pin!(server.connections.closing());
    let mut is_closing = false;
    loop {
        let takes_more = !is_closing && running.len() < CALLS;
        tokio::select! {
            biased;
            Some((call, answer)) = running.next() => {
                aborts.remove(&call);
                if call != frame::ONE_WAY && let Ok(answer) = answer {
                    put_answer(outbox, call, answer);
                }
                if outbox.len() > UNSENT {
                    outbox.has_room(UNSENT).await;
                }
            }
            read = connection.read_buf(&mut buffer), if takes_more => {
                match read {
                    Ok(0) => return io::ErrorKind::UnexpectedEof.into(),
                    Ok(_) => {}
                    Err(error) => return error,
                }
                loop {
                    let frame = match frame::take(&mut buffer, 2 * REQUEST_LIMIT) {
                        Ok(Some(frame)) => frame,
                        Ok(None) => break,
                        Err(error) => return io::Error::new(io::ErrorKind::InvalidData, error),
                    };
                    let Frame { kind, call, body } = frame;
                    match kind {
                        Kind::Call => {
                            let (abort, registration) = AbortHandle::new_pair();
                            if call != frame::ONE_WAY {
                                aborts.insert(call, abort);
                            }
                            let handling = Abortable::new(read_and_handle(server, body), registration);
                            running.push(handling.map(move |answer| (call, answer)));
                        }
                        Kind::Cancelled => {
                            if let Some(abort) = aborts.remove(&call) {
                                abort.abort();
                            }
                        }
                        Kind::Done | Kind::Refused | Kind::Unlinked => {}
                    }
                }
                make_room(&mut buffer);
            }
            () = &mut closing, if !is_closing => is_closing = true,
            else => {
                outbox.is_sent().await;
                return io::ErrorKind::ConnectionAborted.into();
            }
        }
    }
}

fn put_answer(outbox: &Outbox, call: u64, answer: Option<Result<Payload, Failure>>) {
    let (kind, body) = match answer {
        Some(Ok(Payload::Encoded(answer))) => (Kind::Done, answer),
        Some(Ok(Payload::Typed(_))) => unreachable!("a response has the form of its request"),
        Some(Err(Failure(problem))) => (Kind::Refused, encode(&problem)),
        None => (Kind::Unlinked, Bytes::new()),
    };
    outbox.add(|to| frame::put(to, kind, call, &[&body[..]]));
}

/// A problem as it travels.
pub(super) fn encode(problem: &Problem) -> Bytes {
    serde_json::to_vec(problem).unwrap_or_default().into()
}

async fn read_and_handle(server: &LinkServer, body: Bytes) -> Option<Result<Payload, Failure>> {
    let Call { route, traceparent, request } = match Call::read(body) {
        Ok(call) => call,
        Err(error) => {
            return Some(Err(Failure::new(ErrorCode::InvalidRequest, error.to_string())));
        }
    };
    let text = |bytes| std::str::from_utf8(bytes).unwrap_or_default();
    let (method, path) = text(&route).split_once(' ')?;
    handle(server, [method, path], text(&traceparent), Payload::Encoded(request)).await
}

/// Does what a call asks for; none where its operation is not called on links here. `traceparent` is empty where the
/// caller is not sampled: such a call costs no span.
pub(super) async fn handle(
    server: &LinkServer,
    route: [&str; 2],
    traceparent: &str,
    request: Payload,
) -> Option<Result<Payload, Failure>> {
    let LinkRoute { method, path, handler, successes } = server.routes.find(route)?;
    let began = Instant::now();
    let handling = handler((), request);
    let answer = if traceparent.is_empty() {
        handling.await
    } else {
        let service = &server.service.to_string();
        let call = ServerCall { method, route: path, service, request_id: "" };
        let span = plinth_telemetry::server_span(call);
        plinth_telemetry::set_parent_from_traceparent(&span, traceparent);
        plinth_telemetry::record_epoch(&span, server.line.borrow().epoch.0);
        handling.instrument(span).await
    };
    let status = match &answer {
        Ok(_) => StatusCode::OK,
        Err(Failure(problem)) => {
            mark(server, problem);
            problem.code.status()
        }
    };
    server.metrics.observe(method, path, Some(successes), status, began.elapsed());
    Some(answer)
}

fn mark(server: &LinkServer, problem: &Problem) {
    let kind = server.service.kind();
    server.runtime.mark(format_args!("{kind}.answers.{}", problem.code.as_str()));
}
