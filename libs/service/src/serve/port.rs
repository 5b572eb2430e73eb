//! Everything that differs between ports: limits, handshake and handler.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::BoxError;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use plinth_runtime::{Listener, Stream};

use super::request_body::RequestBody;

/// Prepares a new connection from an address, usually with TLS. Returns the open connection, and the client's
/// verified certificate.
pub type Handshake = Box<
    dyn Fn(Stream, SocketAddr) -> BoxFuture<'static, io::Result<(Stream, Option<PeerCertificate>)>>
        + Send
        + Sync,
>;

/// A socket to serve.
pub struct Port {
    /// The bound socket.
    pub listener: Listener,
    /// Runs on each connection before HTTP begins.
    pub handshake: Option<Handshake>,
    /// The limits.
    pub settings: PortSettings,
}

/// The limits of a port. The defaults are those of a service's own HTTP API.
#[derive(Clone, Copy, Debug)]
pub struct PortSettings {
    /// Connections that are served in full. For further ones, see [`Peer::is_excess`].
    pub connections: usize,
    /// HTTP/2 streams of all connections. Further ones get `REFUSED_STREAM`, so a handler's own limits, whose errors explain
    /// more, should be lower.
    pub streams: usize,
    /// HTTP/2 streams of one connection. A client waits silently at this limit.
    pub connection_streams: u32,
    /// The largest head of an HTTP/2 request, in bytes.
    pub head_bytes: u32,
    /// The bytes that a client may send on one HTTP/2 stream ahead of its handler.
    pub stream_window: u32,
    /// The same for all streams of a connection.
    pub connection_window: u32,
    /// True if an HTTP/2 connection that has carried a request stays open while it is idle.
    pub keeps_idle: bool,
    /// True if a request body without a length may stay open indefinitely, so that a refusal must not wait for its end.
    pub has_request_streams: bool,
    /// True if responses have a `Date` header. Simulations never send one, because they need the same bytes each time.
    pub sends_date: bool,
}

impl Default for PortSettings {
    fn default() -> PortSettings {
        PortSettings {
            connections: 4_096,
            streams: 8_192,
            // With more, a burst of small bodies would exceed h2's limit on unread small frames.
            connection_streams: 1_024,
            // A key of 10 kB fits, percent-encoded.
            head_bytes: 64 << 10,
            // A stream whose handler is not reading must leave most of the connection's window to the others.
            stream_window: 128 << 10,
            connection_window: 512 << 10,
            keeps_idle: false,
            has_request_streams: false,
            sends_date: true,
        }
    }
}

/// The verified certificate of a connection's client.
pub struct PeerCertificate {
    /// The common name.
    pub name: String,
    /// Returns false if the certificate has been revoked since the handshake, or its authority withdrawn.
    pub is_accepted: Box<dyn Fn() -> bool + Send + Sync>,
}

impl std::fmt::Debug for PeerCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerCertificate").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The client of one connection.
#[derive(Debug)]
pub struct Peer {
    /// The client's address.
    pub address: SocketAddr,
    /// The client's certificate, if the port's [`Handshake`] returned one.
    pub certificate: Option<PeerCertificate>,
    /// True if the port was full when the client connected. The handler should respond to probes and refuse requests for
    /// data. The connection is closed after its first requests, and may be cut off at any time.
    pub is_excess: bool,
}

/// Responds to the requests of a port.
pub trait Handler: Send + Sync + 'static {
    /// The body of a response. The server keeps each `Bytes` until it has been written, so its owner can hold a reservation.
    type Body: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static;
    /// A response in the making. hyper moves it several times, so a large one should be boxed.
    type Future: Future<Output = Result<Response<Self::Body>, Infallible>> + Send + 'static;

    /// Begins a response. The future is dropped if the client leaves.
    fn respond(&self, peer: &Arc<Peer>, request: Request<RequestBody>) -> Self::Future;
}
