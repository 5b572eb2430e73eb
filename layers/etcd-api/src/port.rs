//! Starts and stops the port, with the limits and the handshake that etcd's clients need, and routes its requests.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join, ready};
use http::{Request, Response};
use parking_lot::Mutex;
use plinth_runtime::Stream;
use plinth_service::{
    Handler, Peer, PeerCertificate, Port, PortServer, PortSettings, RequestBody, SharedShell,
};
use plinth_status::client_certificates::ClientCertificates;
use plinth_telemetry::MetricError;
use plinth_tls::Refusal;
use tokio::time::{Instant, timeout};

use super::authority::WithoutAuthority;
use super::config::EtcdPort;
use super::dispatch::Dispatcher;
use super::gateway::EtcdGateway;
use super::metrics::EtcdMetrics;
use super::output::Body;
use super::server::Server;
use super::websocket::WebSocket;

/// HTTP/2 streams beyond the limits on calls, for probes, waiting calls, refusals, and responses that are still being written.
const SPARE_STREAMS: usize = 16_384;
/// The bytes that a client may send on one HTTP/2 stream ahead of its handler.
const STREAM_WINDOW: u32 = 256 << 10;
/// The bytes that a client may send on one connection ahead of its handlers.
///
/// h2 charges nearly 256 bytes for each small unread frame, and closes the connection when the charges exceed half of
/// this window. A client sends each lease renewal or watch request in a frame of its own, of 7 bytes or more, and their
/// handlers stop reading during a recovery. A stream window full of such frames must fit.
const CONNECTION_WINDOW: u32 = 2 * 256 * STREAM_WINDOW.div_ceil(7);
/// The time for writes in flight to finish when the gateway stops.
const WRITE_DRAIN: Duration = Duration::from_millis(500);
/// The time for all responses to be sent. It is as long as the node's other services wait for the gateway, because Go's
/// client does not repeat a RangeStream.
const DRAIN: Duration = Duration::from_millis(1_500);
/// The most refused certificates that are logged in each [`REFUSAL_WINDOW`].
const LOGGED_REFUSALS: u64 = 20;
const REFUSAL_WINDOW: Duration = Duration::from_secs(60);

/// Logs refused certificates, because their clients often see only a closed connection.
struct RefusalLog {
    window_start: Instant,
    in_window: u64,
}

impl RefusalLog {
    fn record(&mut self, from: SocketAddr, refusal: &Refusal) {
        let mut left_out = 0;
        if self.window_start.elapsed() >= REFUSAL_WINDOW {
            left_out = self.in_window.saturating_sub(LOGGED_REFUSALS);
            (self.window_start, self.in_window) = (Instant::now(), 0);
        }
        self.in_window += 1;
        if self.in_window <= LOGGED_REFUSALS {
            tracing::warn!(
                target: crate::LOG_TARGET,
                %from,
                left_out,
                "refused an etcd client's certificate: {refusal}"
            );
        }
    }
}

/// The running port.
pub struct EtcdService {
    server: Arc<Server>,
    port: PortServer,
}

impl EtcdService {
    /// Returns a function that counts the port's open connections.
    pub fn connection_counter(&self) -> Box<dyn Fn() -> usize + Send + Sync> {
        self.port.connection_counter()
    }

    /// Closes the port, ends the calls that could run indefinitely, and waits briefly for the others. Clients continue
    /// at another gateway. `after_writes` runs once the writes have had their time, while long lists are still sent.
    pub async fn stop<T>(self, after_writes: impl Future<Output = T>) -> T {
        self.server.stopping.cancel();
        let mut drained = pin!(self.port.drain(DRAIN));
        if timeout(WRITE_DRAIN, &mut drained).await.is_ok() {
            return after_writes.await;
        }
        join(drained, after_writes).await.1
    }
}

/// Responds to scrapes and to the handshakes of WebSockets, and passes other requests on.
struct Router {
    server: Arc<Server>,
    metrics: Arc<EtcdMetrics>,
    calls: Dispatcher,
}

impl Handler for Router {
    type Body = Body;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn respond(&self, peer: &Arc<Peer>, mut request: Request<RequestBody>) -> Self::Future {
        if request.uri().path() == "/metrics" {
            let (server, metrics) = (Arc::clone(&self.server), Arc::clone(&self.metrics));
            let method = request.method().clone();
            return Box::pin(async move { Ok(metrics.scrape(&server, &method).await) });
        }

        if let Some(socket) = WebSocket::requested(peer, &mut request) {
            let (server, calls) = (Arc::clone(&self.server), self.calls.clone());
            let response = socket.accept(server, calls, Arc::clone(peer), request.map(drop));
            return Box::pin(ready(Ok(response)));
        }
        self.calls.respond(peer, request)
    }
}

/// Starts serving etcd's API.
pub fn serve(
    gateway: &Arc<EtcdGateway>,
    shell: SharedShell,
    port: EtcdPort,
) -> Result<EtcdService, MetricError> {
    let metrics = Arc::new(EtcdMetrics::new()?);
    tracing::info!(
        target: crate::LOG_TARGET,
        url = port.url,
        settings = ?gateway.config,
        "serving etcd's API"
    );
    let server = Server::start(Arc::clone(gateway), shell, &port);

    let port = Port {
        listener: port.listener,
        handshake: Some(handshake(gateway.client_certificates.clone())),
        settings: settings(&server),
    };
    let calls = Dispatcher::new(Arc::clone(&server), Arc::clone(&metrics));
    let router = Router { server: Arc::clone(&server), metrics, calls };
    let port = PortServer::start(&gateway.context, port, router);
    Ok(EtcdService { server, port })
}

fn settings(server: &Server) -> PortSettings {
    let calls = server.streams.limit() + server.calls.limit();
    PortSettings {
        connections: server.config().connections,
        streams: calls + SPARE_STREAMS,
        // A client waits silently at this limit, so the gateway's own limits, which return an error, come first.
        connection_streams: u32::try_from(calls + 1).unwrap_or(u32::MAX),
        head_bytes: 16 << 10,
        stream_window: STREAM_WINDOW,
        connection_window: CONNECTION_WINDOW,
        keeps_idle: true,
        has_request_streams: true,
        sends_date: false,
    }
}

/// Returns a handshake that adds TLS if the port has it, and then removes the authority from requests.
fn handshake(tls: Option<ClientCertificates>) -> plinth_service::Handshake {
    let refusals = Arc::new(Mutex::new(RefusalLog { window_start: Instant::now(), in_window: 0 }));
    Box::new(move |stream, from| {
        let refusals = Arc::clone(&refusals);
        let report = move |refusal: &Refusal| {
            refusals.lock().record(from, refusal);
        };
        let tls = tls.clone();

        Box::pin(async move {
            let (stream, certificate) = match tls {
                Some(mut tls) => {
                    tls.until_informed().await;
                    tls.acceptor.accept(stream, report).await?
                }
                None => (stream, None),
            };
            let certificate = certificate.map(|certificate| PeerCertificate {
                name: certificate.name.clone(),
                is_accepted: Box::new(move || certificate.is_accepted()),
            });
            Ok((Box::new(WithoutAuthority::new(stream)) as Stream, certificate))
        })
    })
}
