//! Serves one connection with HTTP/1 or HTTP/2, whichever its first bytes announce.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use axum::{BoxError, Router};
use futures::future::{Either, ready};
use http::{Method, Request, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use plinth_runtime::{Scope, Stream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::Service as _;

use super::streams::{Neglect, OpenStream, PERIOD, Streams};
use super::unread_body::UnreadBody;
use crate::shell::PeerAddress;
use crate::write_timeout::WriteTimeout;

/// The time that the head of a request may take, and that a connection may be idle between two.
const HEAD_TIME: Duration = Duration::from_secs(30);
/// The time that a caller may take to read what is written to it.
const STALL_LIMIT: Duration = Duration::from_secs(30);
/// The largest head of a request, in bytes: a key of 10 kB, percent-encoded, fits.
const HEAD_LIMIT: u32 = 64 << 10;
/// The HTTP/2 streams of a service. A gateway's own limits, which return an error that explains them, are lower.
pub(super) const STREAMS: u32 = 8_192;
/// Those of one connection. With more, a burst of small bodies would exceed h2's limit on unread small frames.
pub(super) const CONNECTION_STREAMS: u32 = 1_024;
/// The frames for closed streams after which h2 ends a connection. It counts them for the connection's whole life, and
/// any request that is refused before its body has arrived can cause one.
pub const LATE_FRAMES: usize = 65_536;
/// The silence after which an HTTP/2 client is pinged. Without this, a vanished client's watches would stay open.
const PING_AFTER: Duration = Duration::from_secs(60);

/// Runs HTTP/2 streams as tasks of a scope.
#[derive(Clone, Debug)]
pub struct StreamExecutor(pub Scope);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        drop(self.0.spawn("HTTP/2 stream", stream));
    }
}

/// The settings and limits that all connections of a service share.
pub(super) struct Protocols {
    http: Builder<StreamExecutor>,
    stream_permits: Arc<Semaphore>,
    router: Router,
}

impl Protocols {
    /// Simulations pass no `sends_date`, because they need the same bytes each time.
    pub(super) fn new(scope: Scope, router: Router, sends_date: bool) -> Protocols {
        let mut http = Builder::new(StreamExecutor(scope));
        http.http1()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIME)
            .max_buf_size(HEAD_LIMIT as usize)
            .auto_date_header(sends_date);
        http.http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(STALL_LIMIT)
            .max_header_list_size(HEAD_LIMIT)
            .max_concurrent_streams(CONNECTION_STREAMS)
            .max_local_error_reset_streams(LATE_FRAMES)
            // A client that gives up cancels all its requests at once.
            .max_pending_accept_reset_streams(STREAMS as usize)
            // A stream whose handler is not reading must leave most of the connection's window to the others.
            .initial_stream_window_size(128 << 10)
            .initial_connection_window_size(512 << 10)
            .max_send_buf_size(32 << 10)
            .auto_date_header(sends_date);
        Protocols { http, stream_permits: Arc::new(Semaphore::new(STREAMS as usize)), router }
    }

    /// Serves requests until the connection ends. After `closing`, only those in flight are finished.
    pub(super) async fn serve(
        &self,
        stream: Stream,
        from: SocketAddr,
        closing: &CancellationToken,
    ) -> Result<(), BoxError> {
        let streams = Streams::new(Arc::clone(&self.stream_permits));
        let is_http1 = AtomicBool::new(false);
        let service = service_fn(|mut request: Request<Incoming>| {
            request.extensions_mut().insert(PeerAddress(from));
            let is_head = request.method() == Method::HEAD;
            let stream = if request.version() == Version::HTTP_2 {
                let Some(stream) = streams.open() else {
                    // This reason tells the client that the request had no effect.
                    return Either::Left(ready(Err(h2::Error::from(h2::Reason::REFUSED_STREAM))));
                };
                Some(stream)
            } else {
                is_http1.store(true, Ordering::Relaxed);
                None
            };
            let (request, unread_body) = UnreadBody::track(request);
            let responding = self.router.clone().call(request);
            Either::Right(async move {
                let Ok(response) = responding.await;
                // A request that succeeded may have had an effect, so its response must not wait.
                if let Some(body) = unread_body.filter(|_| !response.status().is_success()) {
                    body.discard().await;
                }
                Ok(on_stream(response, stream, is_head))
            })
        });
        let stream = TokioIo::new(WriteTimeout::new(stream, STALL_LIMIT));
        let mut connection =
            std::pin::pin!(self.http.serve_connection_with_upgrades(stream, service));
        // This also covers the wait for the first bytes, which hyper does not limit.
        let neglected = async {
            let neglect = streams.until_neglected().await;
            if is_http1.load(Ordering::Relaxed) { pending().await } else { neglect }
        };
        tokio::select! {
            biased;
            result = connection.as_mut() => return result,
            () = closing.cancelled() => {}
            neglect = neglected => if neglect == Neglect::Stalled {
                tracing::warn!(client = %from, "closing the connection of a client that does not read its responses");
                return Ok(());
            },
        }
        connection.as_mut().graceful_shutdown();
        timeout(PERIOD, connection).await?
    }
}

fn on_stream(response: Response, stream: Option<OpenStream>, is_head: bool) -> Response {
    let Some(stream) = stream else { return response };
    // hyper omits the body of a response to HEAD only with HTTP/1.
    response.map(|body| if is_head { Body::empty() } else { stream.send(body) })
}
