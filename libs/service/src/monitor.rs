//! The monitor stream: a line every 100 ms while a process makes progress, and the end of the stream the moment
//! it dies. `heartbeat_thread` keeps the lines of a busy process on time. A watcher in the same process reads the
//! service's `pulse` instead.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use http::{HeaderValue, Method, Request, header};
use http_body_util::{BodyDataStream, BodyExt as _, Limited};
use hyper::body::Incoming;
use plinth_api::common::{MONITOR_PATH, MonitorLine};
use plinth_api::{ErrorCode, HEADER_INCARNATION, Problem, Target, TimeLimit, TransportError};
use plinth_types::ServiceRef;
use tokio::time::{Instant, timeout_at};

use crate::link::LinkServer;
use crate::pulse::Pulse;
use crate::{Context, Failure, heartbeat_thread};

/// The time between two lines.
const PERIOD: Duration = Duration::from_millis(100);
/// A timer that fires this late shows that the watcher itself was not running.
const LATE: Duration = Duration::from_millis(10);
/// How often in a row a watcher that was late listens for another [`PERIOD`].
const EXTENSIONS: u32 = 3;
/// The longest line that a watcher takes, in bytes.
const LINE_LIMIT: usize = 64 << 10;

/// `GET /v1/monitor`.
#[utoipa::path(
    get,
    path = "/v1/monitor",
    tag = "process",
    summary = "Streams the process's state every 100 ms",
    responses((status = 200, description = "One JSON object per line; the last one has the exit reason", content_type = "application/x-ndjson", body = MonitorLine))
)]
pub(crate) async fn monitor(
    State(context): State<Context>,
    method: Method,
) -> Result<Response, Failure> {
    let slot = context.monitors().try_acquire_owned().map_err(|_| {
        Failure::new(ErrorCode::Overloaded, "too many monitor streams are open here")
    })?;
    // A response to HEAD ends, and its connection may then carry other requests.
    if method == Method::GET {
        heartbeat_thread::move_connection();
    }

    let pulse = Pulse::new(context.runtime().clone(), context.scope().clone(), context.lines());
    let stream = pulse.beats(PERIOD).map(move |line| {
        // The slot is released with the stream.
        let _slot = &slot;
        let mut text = serde_json::to_vec(&line).unwrap_or_default();
        text.push(b'\n');
        Ok::<_, Infallible>(Bytes::from(text))
    });
    let ndjson = HeaderValue::from_static("application/x-ndjson");
    let body = axum::body::Body::from_stream(stream);
    Ok(([(header::CONTENT_TYPE, ndjson)], body).into_response())
}

/// How the watching of a process ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MonitorEnd {
    /// It said so itself.
    Exited {
        /// Its reason.
        reason: String,
        /// Which services had not answered it.
        suspects: Vec<ServiceRef>,
    },
    /// The connection ended or was refused, or another process answers there: it is dead.
    Gone {
        /// What was seen.
        detail: String,
    },
    /// Nothing was heard for too long: frozen, or cut off.
    Silent {
        /// For how long.
        after: Duration,
    },
}

/// Watches a process until it ends or is silent for longer than `silence`, which is asked again with
/// every line. `on_line` sees every line; a change of its state comes at once.
pub async fn watch(
    context: &Context,
    target: &Target,
    silence: impl Fn() -> Duration + Send,
    mut on_line: impl FnMut(MonitorLine) + Send,
) -> MonitorEnd {
    let mut patience = silence();
    let neighbours = context.runtime().neighbours();
    let neighbour = target.incarnation.and_then(|process| neighbours.find::<LinkServer>(process.0));
    let pulse = neighbour.map(|server| server.pulse.clone());
    let mut lines: Lines = match pulse {
        Some(pulse) => pulse.beats(PERIOD).map(Ok).boxed(),
        None => match open(context, target, patience).await {
            Ok(body) => parse(body),
            Err(end) => return end,
        },
    };

    let mut deadline = Instant::now() + patience;
    let mut extensions = 0;
    loop {
        let line = match timeout_at(deadline, lines.next()).await {
            // After a stall of this process, lines may be waiting in the socket, and a peer that shares the process or the
            // machine has had no chance to send any.
            Err(_) if deadline.elapsed() >= LATE && extensions < EXTENSIONS => {
                extensions += 1;
                deadline = Instant::now() + PERIOD;
                continue;
            }
            Err(_) => return MonitorEnd::Silent { after: patience },
            Ok(None) => return gone("the stream ended"),
            Ok(Some(Err(end))) => return end,
            Ok(Some(Ok(line))) => line,
        };

        (patience, extensions) = (silence(), 0);
        deadline = Instant::now() + patience;
        let exit = line.exit.clone().map(|reason| (reason, line.suspects.clone()));
        on_line(line);
        if let Some((reason, suspects)) = exit {
            return MonitorEnd::Exited { reason, suspects };
        }
    }
}

type Lines = BoxStream<'static, Result<MonitorLine, MonitorEnd>>;

/// Reads the lines of a monitor stream.
fn parse(body: Incoming) -> Lines {
    const FOREIGN: &str = "the response is not a monitor stream";
    let mut chunks = BodyDataStream::new(body);
    let lines = async_stream::stream! {
        let mut buffer = BytesMut::new();
        while let Some(chunk) = chunks.next().await {
            match chunk {
                Ok(chunk) => buffer.extend_from_slice(&chunk),
                Err(error) => {
                    yield Err(gone(format!("the stream broke: {error}")));
                    break;
                }
            }

            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let line = buffer.split_to(end + 1);
                yield serde_json::from_slice::<MonitorLine>(&line).map_err(|_| gone(FOREIGN));
            }
            if buffer.len() > LINE_LIMIT {
                yield Err(gone(FOREIGN));
                break;
            }
        }
    };
    lines.boxed()
}

fn gone(detail: impl Into<String>) -> MonitorEnd {
    MonitorEnd::Gone { detail: detail.into() }
}

async fn open(
    context: &Context,
    target: &Target,
    silence: Duration,
) -> Result<Incoming, MonitorEnd> {
    let mut request = Request::get(format!("http://{}{MONITOR_PATH}", target.address))
        .body(Bytes::new())
        .map_err(|error| gone(format!("{:?} is no address: {error}", target.address)))?;
    if let Some(incarnation) = target.incarnation
        && let Ok(value) = HeaderValue::try_from(incarnation.to_string())
    {
        request.headers_mut().insert(HEADER_INCARNATION, value);
    }
    request.extensions_mut().insert(TimeLimit(silence));
    let began = Instant::now();
    let answer = context.transport().open(request).await.map_err(|error| match error {
        TransportError::Timeout { .. } => MonitorEnd::Silent { after: silence },
        // A connection that is neither made nor refused does not show that the process is dead.
        TransportError::Connect { .. } if began.elapsed() >= silence => {
            MonitorEnd::Silent { after: silence }
        }
        TransportError::Connect { .. } | TransportError::Broken { .. } => gone(error.to_string()),
    })?;
    let status = answer.status();
    if status.is_success() {
        return Ok(answer.into_body());
    }
    let body = Limited::new(answer.into_body(), LINE_LIMIT).collect();
    let body = timeout_at(Instant::now() + silence, body).await;
    let problem = body
        .ok()
        .and_then(Result::ok)
        .and_then(|body| serde_json::from_slice::<Problem>(&body.to_bytes()).ok());
    Err(gone(problem.map_or_else(|| format!("it answers {status}"), |found| found.to_string())))
}
