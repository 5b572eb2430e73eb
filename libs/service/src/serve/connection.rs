//! Serves one connection with HTTP/1 or HTTP/2, whichever its first bytes announce.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use axum::BoxError;
use futures::future::{Either, ready};
use http::{HeaderValue, Method, Request, Response, Version, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use plinth_runtime::{Scope, Stream};
use tokio::io::{copy, sink};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::activity::{Activity, STALL_LIMIT};
use super::cork::Cork;
use super::port::{Handler, Handshake, Peer, PortSettings};
use super::request_body::RequestBody;
use super::reset::until_reset;
use super::response_body::ResponseBody;
use super::upgrade::Upgrade;
use super::write_timeout::WriteTimeout;
use crate::connections::Connections;

/// The time limit for a handshake, for the head of a request, for a pause between requests, and for an orderly close.
pub(super) const IDLE_LIMIT: Duration = Duration::from_secs(30);
/// The largest head of an HTTP/1 request, and the unsent bytes above which hyper stops polling a body.
const HTTP1_BUFFER: usize = 64 << 10;
/// The frames for closed streams after which h2 ends a connection. It counts them for the connection's whole life, and
/// any request that is refused before its body has arrived can cause one.
const LATE_FRAMES: usize = 65_536;
/// The requests that a client may cancel before they have been read. One that gives up cancels all at once.
const EARLY_RESETS: usize = 8_192;
/// The silence after which an HTTP/2 client is pinged. Without this, a vanished client's watches would stay open.
const PING_AFTER: Duration = Duration::from_secs(60);

/// Runs HTTP/2 streams as tasks of a scope.
#[derive(Clone)]
struct StreamExecutor(Scope);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        drop(self.0.spawn("HTTP/2 stream", until_reset(stream)));
    }
}

/// The state that all connections of a port share.
pub(super) struct Protocols<H> {
    http: Builder<StreamExecutor>,
    settings: PortSettings,
    handshake: Option<Handshake>,
    stream_permits: Arc<Semaphore>,
    handler: H,
}

impl<H: Handler> Protocols<H> {
    pub(super) fn new(
        scope: Scope,
        settings: PortSettings,
        handshake: Option<Handshake>,
        handler: H,
    ) -> Protocols<H> {
        let mut http = Builder::new(StreamExecutor(scope));
        http.http1()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_LIMIT)
            .max_buf_size(HTTP1_BUFFER)
            .auto_date_header(settings.sends_date);
        http.http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(STALL_LIMIT)
            .max_header_list_size(settings.head_bytes)
            .max_concurrent_streams(settings.connection_streams)
            .max_local_error_reset_streams(LATE_FRAMES)
            .max_pending_accept_reset_streams(EARLY_RESETS)
            .initial_stream_window_size(settings.stream_window)
            .initial_connection_window_size(settings.connection_window)
            .max_send_buf_size(32 << 10)
            .auto_date_header(settings.sends_date);

        let stream_permits = Arc::new(Semaphore::new(settings.streams));
        Protocols { http, settings, handshake, stream_permits, handler }
    }

    /// Serves requests until the connection ends. Once `connections` are closing, only those in flight are finished.
    pub(super) async fn serve(
        &self,
        stream: Stream,
        address: SocketAddr,
        is_excess: bool,
        connections: &Connections,
    ) {
        let served = async {
            let (stream, certificate) = match &self.handshake {
                Some(handshake) => timeout(IDLE_LIMIT, handshake(stream, address)).await??,
                None => (stream, None),
            };
            let peer = Arc::new(Peer { address, certificate, is_excess });
            self.speak_http(stream, peer, connections).await
        };
        if let Err(error) = served.await {
            // Clients that leave or are slow are routine.
            tracing::debug!(%error, client = %address, "a connection ended with an error");
        }
    }

    async fn speak_http(
        &self,
        stream: Stream,
        peer: Arc<Peer>,
        connections: &Connections,
    ) -> Result<(), BoxError> {
        let socket = Cork::new(WriteTimeout::new(stream, peer.address, STALL_LIMIT));
        let activity = Arc::new(Activity::default());
        let protocol = OnceLock::new();
        let service = service_fn(|mut request: Request<Incoming>| {
            // hyper batches the writes of HTTP/1 itself, and such a connection may become a link that outlives this task.
            if protocol.set(request.version()).is_ok() && request.version() == Version::HTTP_2 {
                socket.defer_flushes();
            }
            Upgrade::prepare(&mut request, connections);
            self.respond(&peer, &activity, request)
        });
        let io = TokioIo::new(socket.clone());
        {
            let mut connection = pin!(self.http.serve_connection_with_upgrades(io, service));

            // The connection is polled first, so the other branches see what it has just read and written without a wake-up.
            let first_request = poll_fn(|_| protocol.get().map_or(Poll::Pending, Poll::Ready));
            let has_ended = tokio::select! {
                biased;
                result = socket.drive(connection.as_mut()) => result.map(|()| true)?,
                () = activity.until_stalled(peer.address) => {
                    tracing::warn!(client = %peer.address, "closing the connection of a client that does not read its responses");
                    return Ok(());
                }
                _ = first_request, if peer.is_excess => false,
                () = connections.closing() => false,
                () = self.until_idle(&activity, &protocol) => false,
            };

            if !has_ended {
                connection.as_mut().graceful_shutdown();
                timeout(IDLE_LIMIT, socket.drive(connection)).await??;
            }
        }

        // The last response may still be in the system's buffers, and an HTTP/2 client sends window updates while it reads.
        // A closed socket would respond to them with a reset, which discards the rest. So the client closes first.
        if protocol.get() == Some(&Version::HTTP_2) {
            timeout(IDLE_LIMIT, copy(&mut socket.clone(), &mut sink())).await??;
        }
        Ok(())
    }

    /// Waits until a connection has been idle for one to two times [`IDLE_LIMIT`]. This includes the wait for the first
    /// request of HTTP/2, which hyper does not limit.
    async fn until_idle(&self, activity: &Activity, protocol: &OnceLock<Version>) {
        loop {
            sleep(IDLE_LIMIT).await;
            match protocol.get() {
                // hyper closes an idle HTTP/1 connection itself.
                Some(&version) if version != Version::HTTP_2 || self.settings.keeps_idle => {
                    return pending().await;
                }
                _ if activity.take_was_used() => {}
                _ => return,
            }
        }
    }

    fn respond(
        &self,
        peer: &Arc<Peer>,
        activity: &Arc<Activity>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<ResponseBody<H::Body>>, h2::Error>> + Send + use<H>
    {
        // With HTTP/1, the limit on connections bounds the requests.
        let is_http2 = request.version() == Version::HTTP_2;
        let permit = is_http2.then(|| Arc::clone(&self.stream_permits).try_acquire_owned());
        let Ok(permit) = permit.transpose() else {
            // This reason tells the client that the request had no effect.
            return Either::Left(ready(Err(h2::Reason::REFUSED_STREAM.into())));
        };
        let mut exchange = activity.begin(permit);

        // hyper omits the body of a response to HEAD only with HTTP/1.
        let has_body = !is_http2 || request.method() != Method::HEAD;
        let is_last = peer.is_excess && !is_http2;
        let (request, unread_body) = RequestBody::track(request, self.settings.has_request_streams);
        let responding = self.handler.respond(peer, request);

        Either::Right(async move {
            let Ok(mut response) = responding.await;

            // A request that succeeded may have had an effect, so its response must not wait.
            if let Some(body) = unread_body.filter(|_| !response.status().is_success()) {
                body.discard().await;
            }

            if is_last {
                // Otherwise the client would send its next request on a closed connection.
                response
                    .headers_mut()
                    .entry(header::CONNECTION)
                    .or_insert(HeaderValue::from_static("close"));
            }
            if let Some(policy) = response.extensions_mut().remove() {
                exchange.set_policy(policy);
            }
            Ok(response.map(|body| ResponseBody::new(has_body.then_some(body), exchange)))
        })
    }
}
