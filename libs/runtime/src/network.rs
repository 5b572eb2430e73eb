//! The network seam: byte streams between named endpoints.

use std::future::ready;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// A two-way byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// One connection.
pub type Stream = Box<dyn Io>;

/// A connection that the peer's machine has accepted. It is usable once the peer's process has completed the handshake.
pub type Handshaking<'a> = BoxFuture<'a, io::Result<Stream>>;

/// A socket that accepts connections.
pub trait Accept: Send {
    /// The next connection and who made it. Cancel-safe.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>>;
    /// The address it is bound to, the port resolved.
    ///
    /// # Errors
    /// When the operating system does not say.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Returns the bound address if other machines can reach it. An unknown address counts as reachable.
    fn public_addr(&self) -> Option<SocketAddr> {
        let address = self.local_addr().unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        (!address.ip().to_canonical().is_loopback()).then_some(address)
    }
}

/// A listening socket.
pub type Listener = Box<dyn Accept>;

/// Connects and listens. The real one is TCP.
pub trait Network: Send + Sync {
    /// What URLs of its addresses begin with: `https` where every connection is by TLS.
    fn scheme(&self) -> &'static str {
        "http"
    }
    /// Listens at `host:port`; port 0 takes a free one.
    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>>;
    /// Connects to `host:port`, resolving the host afresh. The caller bounds the time.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>>;
    /// Connects in two steps, so that the caller can tell an unreachable machine from a slow process.
    fn begin_connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Handshaking<'a>>> {
        Box::pin(async move {
            let stream = self.connect(address).await?;
            let complete: Handshaking<'a> = Box::pin(ready(Ok(stream)));
            Ok(complete)
        })
    }
}
