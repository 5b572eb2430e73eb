//! The runtime's network with TLS on every connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_runtime::{Accept, Listener, Network, Stream};
use rustls::InvalidMessage;
use rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::Credentials;
use crate::incoming::Incoming;

/// Who may connect to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    /// Anyone: users and operators, who prove themselves by what they send.
    Anyone,
    /// Any caller with a certificate from one of the authorities.
    Services,
}

/// What is done without TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Plaintext {
    /// Nothing.
    #[default]
    Refused,
    /// Callers without it are served.
    Accepted,
    /// So they are, and who does not speak it is called without: for as long as a cluster is being changed over.
    Both,
}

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
        async move {
            let stream = self.plain.connect(address).await?;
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
        .boxed()
    }
}

/// The host of `host:port`, without the brackets of an IPv6 address.
fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_hosts_or_addresses() {
        for (address, name) in
            [("node-1:80", "node-1"), ("10.0.0.1:80", "10.0.0.1"), ("[::1]:80", "::1")]
        {
            assert_eq!(server_name(address).unwrap().to_str(), name);
        }
        assert!(server_name("a b:1").is_err());
    }
}
