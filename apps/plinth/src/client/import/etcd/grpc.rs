//! Blocking unary gRPC calls on one HTTP/2 connection.
//!
//! etcd's JSON gateway would need no such code, but it is off in servers that start from a configuration file, and it
//! refuses users who are identified by a certificate.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, Request, Uri};
use percent_encoding::percent_decode;
use plinth_runtime::Runtime;
use plinth_tls::Trust;
use prost::Message;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::cli::EtcdSourceArgs;
use crate::connection::tls::{OLD_CERTIFICATE, is_old_certificate};

const DEFAULT_PORT: u16 = 2379;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// HTTP/2's default window of 64 KiB would need a round trip for every few values.
const WINDOW_BYTES: u32 = 4 << 20;
/// A flag for compression, and the message's length.
const FRAME_HEADER: usize = 5;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    /// The server responded with this gRPC status.
    #[error("{message}")]
    Status { code: u32, message: String },
    #[error("{0:#}")]
    Transport(#[from] anyhow::Error),
}

/// A server, which is connected to when needed.
pub(super) struct Channel {
    executor: tokio::runtime::Runtime,
    endpoint: Endpoint,
    connection: Option<SendRequest<Bytes>>,
}

impl Channel {
    /// Checks the flags and reads the certificates, without connecting.
    pub(super) fn new(url: &str, args: &EtcdSourceArgs) -> anyhow::Result<Channel> {
        let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Channel { executor, endpoint: Endpoint::new(url, args)?, connection: None })
    }

    /// Calls a method such as `/etcdserverpb.KV/Range`. After a transport error, the next call connects again.
    pub(super) fn call<Response: Message + Default>(
        &mut self,
        method: &str,
        token: Option<&str>,
        request: &impl Message,
    ) -> Result<Response, CallError> {
        let Channel { executor, endpoint, connection } = self;
        let mut head = Request::post(format!("{}{method}", endpoint.origin))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if let Some(token) = token {
            head = head.header("token", token);
        }
        let (trailers, body) = executor.block_on(async {
            let sender = match connection.take() {
                Some(sender) => sender,
                None => timeout(CONNECT_TIMEOUT, endpoint.connect(executor))
                    .await
                    .context("no connection in time")??,
            };
            let response = exchange(sender.clone(), head.body(())?, request.encode_to_vec());
            let response = timeout(CALL_TIMEOUT, response).await.context("no response in time")?;
            *connection = response.is_ok().then_some(sender);
            response
        })?;
        check_status(&trailers)?;
        let message = body.slice(FRAME_HEADER.min(body.len())..);
        Ok(Response::decode(message).context("the response is malformed")?)
    }
}

/// Returns the trailers and the body of the response.
async fn exchange(
    sender: SendRequest<Bytes>,
    head: Request<()>,
    message: Vec<u8>,
) -> anyhow::Result<(HeaderMap, Bytes)> {
    let (response, mut stream) = sender.ready().await?.send_request(head, false)?;
    let length = u32::try_from(message.len())?.to_be_bytes();
    stream.send_data([&[0][..], &length, &message].concat().into(), true)?;
    let (head, mut stream) = response.await?.into_parts();
    let mut body = Vec::new();
    while let Some(chunk) = stream.data().await.transpose()? {
        stream.flow_control().release_capacity(chunk.len())?;
        body.extend_from_slice(&chunk);
    }
    // A response without a message may carry its status in the headers.
    Ok((stream.trailers().await?.unwrap_or(head.headers), body.into()))
}

fn check_status(trailers: &HeaderMap) -> Result<(), CallError> {
    let code = trailers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok());
    match code.context("the server does not speak gRPC")? {
        0 => Ok(()),
        code => {
            let message = trailers.get("grpc-message").map_or(&[][..], |it| it.as_bytes());
            let message = percent_decode(message).decode_utf8_lossy().into_owned();
            Err(CallError::Status { code, message })
        }
    }
}

struct Endpoint {
    /// The scheme and the authority.
    origin: String,
    /// `host:port`.
    address: String,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

impl Endpoint {
    /// Like etcdctl, uses TLS for a bare `host:port` if a certificate is given.
    fn new(url: &str, args: &EtcdSourceArgs) -> anyhow::Result<Endpoint> {
        const FORM: &str =
            "--from-etcd must be one URL of the form http://host:port or https://host:port";
        let uri: Uri = url.parse().ok().context(FORM)?;
        let host = uri.host().context(FORM)?;
        ensure!(matches!(uri.path(), "" | "/") && !url.contains(['@', ',']), FORM);
        let has_files = args.etcd_cacert.is_some() || args.etcd_cert.is_some();
        let is_encrypted = match uri.scheme_str() {
            Some("http") if has_files => bail!("certificates need an https:// URL in --from-etcd"),
            Some("http") => false,
            Some("https") => true,
            Some(_) => bail!(FORM),
            None => has_files,
        };
        let address = format!("{host}:{}", uri.port_u16().unwrap_or(DEFAULT_PORT));
        if !is_encrypted {
            return Ok(Endpoint { origin: format!("http://{address}"), address, tls: None });
        }
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).context(FORM)?;
        let tls = Some((connector(args)?, name));
        Ok(Endpoint { origin: format!("https://{address}"), address, tls })
    }

    async fn connect(
        &self,
        executor: &tokio::runtime::Runtime,
    ) -> anyhow::Result<SendRequest<Bytes>> {
        let stream = Runtime::real().network().connect(&self.address).await?;
        match &self.tls {
            Some((tls, name)) => {
                handshake(executor, tls.connect(name.clone(), stream).await?).await
            }
            None => handshake(executor, stream).await,
        }
    }
}

async fn handshake(
    executor: &tokio::runtime::Runtime,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> anyhow::Result<SendRequest<Bytes>> {
    let (sender, connection) = h2::client::Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .handshake(stream)
        .await?;
    drop(executor.spawn(connection));
    Ok(sender)
}

fn connector(args: &EtcdSourceArgs) -> anyhow::Result<TlsConnector> {
    let read = |path: &Path| {
        std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
    };
    let mut config = match &args.etcd_cacert {
        Some(path) => Trust::Authorities(&read(path)?).config().context("--etcd-cacert")?,
        None => Trust::System.config()?,
    };
    if let (Some(certificate), Some(key)) = (&args.etcd_cert, &args.etcd_key) {
        let chain: Result<_, _> = CertificateDer::pem_slice_iter(&read(certificate)?).collect();
        let key = PrivateKeyDer::from_pem_slice(&read(key)?).context("--etcd-key")?;
        let identity =
            CertifiedKey::from_der(chain.context("--etcd-cert")?, key, config.crypto_provider());
        let file = certificate.display();
        let identity = match identity {
            Err(rustls::Error::InvalidCertificate(cause)) if is_old_certificate(&cause) => {
                bail!("--etcd-cert {file} {OLD_CERTIFICATE}")
            }
            other => {
                other.with_context(|| format!("cannot use --etcd-cert {file} with --etcd-key"))?
            }
        };
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    }
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}
