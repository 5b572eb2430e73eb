//! The runtime's network with TLS on every connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_runtime::{Accept, Handshaking, Listener, Network, Stream};
use rustls::InvalidMessage;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::Credentials;
use crate::incoming::Incoming;
use crate::plaintext::Plaintext;
use crate::verifier::server_name;

/// The limit for the TCP connection. Callers wait much longer for a slow peer's handshake, but a connection to an unreachable
/// peer is retried at ever longer intervals, and would miss its return.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The network, with TLS on every connection.
pub struct TlsNetwork {
    plain: Arc<dyn Network>,
    credentials: Arc<Credentials>,
    plaintext: Plaintext,
}

impl TlsNetwork {
    /// TLS on the connections of this network.
    #[must_use]
    pub fn new(
        plain: Arc<dyn Network>,
        credentials: Credentials,
        plaintext: Plaintext,
    ) -> TlsNetwork {
        TlsNetwork { plain, credentials: Arc::new(credentials), plaintext }
    }

    async fn shake_hands(&self, address: &str, stream: Stream) -> io::Result<Stream> {
        let (_, client) = self.credentials.configs();
        let name = server_name(address)?;
        match TlsConnector::from(client).connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream) as Stream),
            Err(error) if self.plaintext == Plaintext::Both && is_plain(&error) => {
                self.plain.connect(address).await
            }
            Err(error) => Err(error),
        }
    }
}

impl std::fmt::Debug for TlsNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsNetwork").finish_non_exhaustive()
    }
}

impl Network for TlsNetwork {
    fn scheme(&self) -> &'static str {
        "https"
    }

    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        async move {
            let plain = self.plain.bind(address).await?;
            let credentials = Arc::clone(&self.credentials);
            Ok(Box::new(TlsListener { plain, credentials, plaintext: self.plaintext }) as Listener)
        }
        .boxed()
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        async move { self.begin_connect(address).await?.await }.boxed()
    }

    fn begin_connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Handshaking<'a>>> {
        Box::pin(async move {
            let stream = timeout(CONNECT_TIMEOUT, self.plain.connect(address)).await??;
            let handshake: Handshaking<'a> = Box::pin(self.shake_hands(address, stream));
            Ok(handshake)
        })
    }
}

/// Whether a handshake failed because the other side speaks HTTP alone: it answers in text, or hangs up.
fn is_plain(error: &io::Error) -> bool {
    let answered = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match answered {
        Some(rustls::Error::InvalidMessage(message)) => {
            matches!(message, InvalidMessage::InvalidContentType)
        }
        Some(_) => false,
        None => {
            matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
        }
    }
}

struct TlsListener {
    plain: Listener,
    credentials: Arc<Credentials>,
    plaintext: Plaintext,
}

impl Accept for TlsListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        async move {
            let (stream, from) = self.plain.accept().await?;
            let (server, _) = self.credentials.configs();
            // The handshake is the connection's: the next one must not wait for it.
            let stream = Incoming::new(stream, TlsAcceptor::from(server), self.plaintext);
            Ok((Box::new(stream) as Stream, from))
        }
        .boxed()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.plain.local_addr()
    }
}
