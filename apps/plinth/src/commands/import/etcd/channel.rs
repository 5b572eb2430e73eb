//! Blocking gRPC calls to the etcd that the flags name, with TLS, timeouts and reconnection.
//!
//! etcd's JSON gateway would need no such code, but it is off in servers that start from a configuration file, and it
//! refuses users who are identified by a certificate.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use http::Uri;
use plinth_etcd::{SnapshotRequest, SnapshotResponse};
use plinth_grpc::{CallError, Connection};
use plinth_node::tls::{OLD_CERTIFICATE, is_old_certificate};
use plinth_runtime::Runtime;
use plinth_tls::Trust;
use prost::Message;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::commands::import::flags::EtcdSourceArgs;
use crate::shared::input_file::check_free_space;

const DEFAULT_PORT: u16 = 2379;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The wait for each part of a snapshot. Plinth reads all keys before it sends the first.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// HTTP/2's default window of 64 KiB would need a round trip for every few values.
const WINDOW_BYTES: u32 = 4 << 20;

/// The members of an etcd, one of which is connected to when needed.
pub(super) struct Channel {
    executor: tokio::runtime::Runtime,
    /// Never empty. The first is in use.
    endpoints: Vec<Endpoint>,
    connection: Option<Connection>,
}

impl Channel {
    /// Checks the flags and reads the certificates, without connecting.
    pub(super) fn new(urls: &str, args: &EtcdSourceArgs) -> anyhow::Result<Channel> {
        let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let endpoints: anyhow::Result<_> =
            urls.split(',').map(|url| Endpoint::new(url, args)).collect();
        Ok(Channel { executor, endpoints: endpoints?, connection: None })
    }

    /// Returns the number of members.
    pub(super) fn members(&self) -> usize {
        self.endpoints.len()
    }

    /// Sends further calls to the next member.
    pub(super) fn leave_member(&mut self) {
        self.connection = None;
        self.endpoints.rotate_left(1);
    }

    /// Calls a method such as `/etcdserverpb.KV/Range`. After a transport error, the next call connects again.
    pub(super) fn call<Response: Message + Default>(
        &mut self,
        method: &str,
        token: Option<&str>,
        request: &impl Message,
    ) -> Result<Response, CallError> {
        let Channel { executor, endpoints, connection } = self;
        executor.block_on(async {
            let open = match connection.take() {
                Some(open) => open,
                None => timeout(CONNECT_TIMEOUT, endpoints[0].connect(executor))
                    .await
                    .context("no connection in time")??,
            };

            let call = open.call::<Response>(method, token, request);
            let response = timeout(CALL_TIMEOUT, call).await.context("no response in time")?;
            if !matches!(response, Err(CallError::Transport(_))) {
                *connection = Some(open);
            }
            response
        })
    }

    /// Saves a snapshot in a temporary file without a name. The inner error is that of the disk, which no retry cures.
    pub(super) fn snapshot(&self, token: Option<&str>) -> Result<io::Result<File>, CallError> {
        self.executor.block_on(async {
            let connecting = timeout(CONNECT_TIMEOUT, self.endpoints[0].connect(&self.executor));
            let connection = connecting.await.context("no connection in time")??;
            let request = SnapshotRequest::default();
            let call = connection.download("/etcdserverpb.Maintenance/Snapshot", token, &request);
            let mut parts =
                timeout(SNAPSHOT_TIMEOUT, call).await.context("no response in time")??;

            let (mut saved, mut is_first) = (tempfile::tempfile(), true);
            while let Ok(file) = &mut saved {
                let next = timeout(SNAPSHOT_TIMEOUT, parts.try_next::<SnapshotResponse>());
                let Some(part) = next.await.context("no response in time")?? else { break };

                let space = if is_first { check_free_space(part.remaining_bytes) } else { Ok(()) };
                is_first = false;
                if let Err(error) = space.and_then(|()| file.write_all(&part.blob)) {
                    return Ok(Err(error));
                }
            }
            Ok(saved)
        })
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
        const FORM: &str = "--from-etcd must be URLs of the form http://host:port or https://host:port, separated by commas";
        let uri: Uri = url.parse().ok().context(FORM)?;
        let host = uri.host().context(FORM)?;
        ensure!(matches!(uri.path(), "" | "/") && !url.contains('@'), FORM);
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

    async fn connect(&self, executor: &tokio::runtime::Runtime) -> anyhow::Result<Connection> {
        let stream = Runtime::real().network().connect(&self.address).await?;
        match &self.tls {
            Some((tls, name)) => {
                self.handshake(executor, tls.connect(name.clone(), stream).await?).await
            }
            None => self.handshake(executor, stream).await,
        }
    }

    async fn handshake(
        &self,
        executor: &tokio::runtime::Runtime,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> anyhow::Result<Connection> {
        let (connection, driver) =
            Connection::handshake(stream, &self.origin, WINDOW_BYTES).await?;
        drop(executor.spawn(driver));
        Ok(connection)
    }
}

fn connector(args: &EtcdSourceArgs) -> anyhow::Result<TlsConnector> {
    let read = |path: &Path| {
        plinth_runtime::read_user_file(path)
            .with_context(|| format!("cannot read {}", path.display()))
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
