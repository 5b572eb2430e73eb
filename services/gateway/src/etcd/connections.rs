//! Accepts connections, and serves HTTP/1 or HTTP/2 on each. Every task belongs to the gateway's scope.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use plinth_runtime::{Listener, Stream};
use plinth_service::{Context, LATE_FRAMES, SharedShell, StreamExecutor, WriteTimeout};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::authority::LenientAuthority;
use super::cork::Cork;
use super::dispatch::Dispatcher;
use super::server::{Peer, Server};
use crate::config::{EtcdPort, Handshake};
use crate::gateway::Gateway;

/// Connections served at a time; more wait in the system's queue.
const CONNECTIONS: u32 = 4_096;
/// The time limit for a handshake, for a first request, for the head of an HTTP/1 request, and for a stalled socket.
const PATIENCE: Duration = Duration::from_secs(30);
/// The largest head of a request, in bytes.
const HEAD_LIMIT: u32 = 16 << 10;
/// The bytes that a client may send on one HTTP/2 stream ahead of its handler.
const STREAM_WINDOW: u32 = 256 << 10;
/// The bytes that a client may send on one connection ahead of its handlers.
///
/// h2 charges nearly 256 bytes for each small unread frame, and closes the connection when the charges exceed half of
/// this window. A client sends each lease renewal or watch request in a frame of its own, of 7 bytes or more, and their
/// handlers stop reading during a recovery. A stream window full of such frames must fit.
const CONNECTION_WINDOW: u32 = 2 * 256 * STREAM_WINDOW.div_ceil(7);
/// The silence after which an HTTP/2 client is pinged. Without this, a vanished client's watches would stay open.
const PING_AFTER: Duration = Duration::from_secs(60);
/// The pause after an error of accepting, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The time for calls in flight to finish when the gateway stops.
const DRAIN: Duration = Duration::from_millis(500);
/// The most refused certificates that are logged in each [`REFUSAL_WINDOW`].
const LOGGED_REFUSALS: u64 = 20;
const REFUSAL_WINDOW: Duration = Duration::from_secs(60);

/// Logs refused certificates, because their clients often see only a closed connection.
struct RefusalLog {
    window_start: Instant,
    in_window: u64,
}

impl RefusalLog {
    fn record(&mut self, from: SocketAddr, error: &io::Error) {
        let mut left_out = 0;
        if self.window_start.elapsed() >= REFUSAL_WINDOW {
            left_out = self.in_window.saturating_sub(LOGGED_REFUSALS);
            (self.window_start, self.in_window) = (Instant::now(), 0);
        }
        self.in_window += 1;
        if self.in_window <= LOGGED_REFUSALS {
            tracing::warn!(%from, left_out, "refused an etcd client's certificate: {error}");
        }
    }
}

/// The running port.
pub(crate) struct EtcdService {
    server: Arc<Server>,
    dispatcher: Dispatcher,
    handshake: Option<Handshake>,
    http: Builder<StreamExecutor>,
    slots: Arc<Semaphore>,
    refusals: Mutex<RefusalLog>,
}

/// Starts serving etcd's API.
pub(crate) fn serve(gateway: &Gateway, shell: SharedShell, port: EtcdPort) -> Arc<EtcdService> {
    tracing::info!(url = port.url, "serving etcd's API");
    let server = Server::start(gateway.clone(), shell, &port);
    let streams = server.streams.available_permits() + server.calls.available_permits();
    let service = Arc::new(EtcdService {
        http: http_settings(gateway.context(), u32::try_from(streams).unwrap_or(u32::MAX)),
        server,
        dispatcher: Dispatcher::new(),
        handshake: port.handshake,
        slots: Arc::new(Semaphore::new(CONNECTIONS as usize)),
        refusals: Mutex::new(RefusalLog { window_start: Instant::now(), in_window: 0 }),
    });
    let accepting = Arc::clone(&service).accept(port.listener);
    drop(gateway.context().scope().spawn("accepting etcd connections", accepting));
    service
}

fn http_settings(context: &Context, streams: u32) -> Builder<StreamExecutor> {
    let mut http = Builder::new(StreamExecutor(context.scope().clone()));
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(PATIENCE)
        .max_buf_size(4 * HEAD_LIMIT as usize)
        .auto_date_header(false);
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_AFTER)
        .keep_alive_timeout(PATIENCE)
        .max_header_list_size(HEAD_LIMIT)
        // A client waits silently at this limit, so the gateway's own limits, which return an error, come first.
        .max_concurrent_streams(streams)
        .max_local_error_reset_streams(LATE_FRAMES)
        // A client that gives up cancels all its calls at once, and that is no attack.
        .max_pending_accept_reset_streams(4_096)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(32 << 10)
        .auto_date_header(false);
    http
}

impl EtcdService {
    /// Closes the port, ends all streams, and waits briefly for the other calls. Clients continue at another gateway.
    pub(crate) async fn stop(&self) {
        self.server.stopping.cancel();
        // Connections that take longer end with the scope.
        let _ = timeout(DRAIN, self.slots.acquire_many(CONNECTIONS)).await;
    }

    async fn accept(self: Arc<Self>, mut listener: Listener) {
        let mut is_failing = false;
        loop {
            let next =
                async { (Arc::clone(&self.slots).acquire_owned().await, listener.accept().await) };
            let Some((slot, accepted)) = self.server.stopping.run_until_cancelled(next).await
            else {
                return;
            };
            match accepted {
                Ok((stream, from)) => {
                    is_failing = false;
                    let service = Arc::clone(&self);
                    drop(self.server.gateway.context().scope().spawn("etcd connection", async move {
                        if let Err(error) = service.connect(stream, from).await {
                            tracing::debug!(%error, %from, "an etcd connection ended with an error");
                        }
                        drop(slot);
                    }));
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(%error, "cannot accept etcd connections");
                    }
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn connect(
        self: &Arc<Self>,
        stream: Stream,
        address: SocketAddr,
    ) -> Result<(), axum::BoxError> {
        let (stream, certificate_name) = match &self.handshake {
            Some(handshake) => {
                timeout(PATIENCE, handshake(stream)).await?.inspect_err(|error| {
                    if error.kind() == io::ErrorKind::PermissionDenied {
                        self.refusals
                            .lock()
                            .unwrap_or_else(PoisonError::into_inner)
                            .record(address, error);
                    }
                })?
            }
            None => (stream, None),
        };
        let (server, abort) = (Arc::clone(&self.server), CancellationToken::new());
        let peer = Arc::new(Peer { server, address, certificate_name, abort });
        let has_requests = AtomicBool::new(false);
        let respond = service_fn(|request| {
            has_requests.store(true, Ordering::Relaxed);
            let (service, peer) = (Arc::clone(self), Arc::clone(&peer));
            // Boxed, because hyper moves this future several times.
            Box::pin(
                async move { Ok::<_, Infallible>(service.dispatcher.respond(peer, request).await) },
            )
        });
        let socket = Cork::new(Box::new(WriteTimeout::new(stream, PATIENCE)));
        let stream = TokioIo::new(LenientAuthority::new(Box::new(socket.clone())));
        let mut connection = std::pin::pin!(self.http.serve_connection(stream, respond));
        // hyper waits forever for the first bytes, by which it recognizes the protocol.
        let stays_unused = || async {
            sleep(PATIENCE).await;
            if has_requests.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            result = socket.drive(connection.as_mut()) => return result,
            () = peer.abort.cancelled() => return Ok(()),
            () = self.server.stopping.cancelled() => {}
            () = stays_unused() => {}
        }
        connection.as_mut().graceful_shutdown();
        tokio::select! {
            biased;
            result = socket.drive(connection) => result,
            () = peer.abort.cancelled() => Ok(()),
            () = stays_unused() => Ok(()),
        }
    }
}
