//! The connection to one member of an etcd, with TLS, and the download of its snapshot.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Uri;
use plinth_etcd::{SnapshotRequest, SnapshotResponse};
use plinth_grpc::{CallError, Connection};
use plinth_runtime::{Runtime, Stream, read_user_file};
use plinth_system_config::backup::EtcdSource;
use plinth_tls::Trust;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const DEFAULT_PORT: u16 = 2379;
/// The wait for each part of a snapshot. Plinth reads all keys before it sends the first.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// The bytes of a snapshot that are written at once.
const WRITE_BYTES: usize = 1 << 20;

const OLD_CERTIFICATE: &str = "is an X.509 v1 certificate, and only v3 is accepted; issue it again with an \
    extension, such as extendedKeyUsage=clientAuth in the -extfile of `openssl x509 -req`";

/// A member's address, and the certificates for it.
pub(crate) struct Endpoint {
    /// The scheme and the authority.
    origin: String,
    /// `host:port`.
    address: String,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

impl Endpoint {
    /// Reads the certificates of `source`, without connecting. Like etcdctl, uses TLS for a bare
    /// `host:port` if a certificate is given.
    ///
    /// # Errors
    /// The URL or a file cannot be used. The message names the flags of the command line.
    pub(crate) fn new(url: &str, source: &EtcdSource) -> anyhow::Result<Endpoint> {
        const FORM: &str = "--from-etcd must be URLs of the form http://host:port or https://host:port, separated by commas";
        let uri: Uri = url.parse().ok().context(FORM)?;
        let host = uri.host().context(FORM)?;
        ensure!(matches!(uri.path(), "" | "/") && !url.contains(['@', ',']), FORM);

        let has_files = source.ca_file.is_some() || source.certificate_file.is_some();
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
        let tls = Some((connector(source)?, name));
        Ok(Endpoint { origin: format!("https://{address}"), address, tls })
    }

    /// Returns a connection, and the task that drives it. The caller spawns that, and bounds the time.
    ///
    /// # Errors
    /// The member is unreachable, or a handshake fails.
    pub(crate) async fn connect(
        &self,
        runtime: &Runtime,
        window_bytes: u32,
    ) -> anyhow::Result<(Connection, BoxFuture<'static, ()>)> {
        let mut stream: Stream = runtime.plain_network().connect(&self.address).await?;
        if let Some((tls, name)) = &self.tls {
            stream = Box::new(tls.connect(name.clone(), stream).await?);
        }
        let (connection, driver) =
            Connection::handshake(stream, &self.origin, window_bytes).await?;
        Ok((connection, driver.map(drop).boxed()))
    }
}

fn connector(source: &EtcdSource) -> anyhow::Result<TlsConnector> {
    let read = |path: &str| read_user_file(path).with_context(|| format!("cannot read {path}"));
    let mut config = match &source.ca_file {
        Some(path) => Trust::Authorities(&read(path)?).config().context("--etcd-cacert")?,
        None => Trust::System.config()?,
    };

    if let (Some(file), Some(key)) = (&source.certificate_file, &source.key_file) {
        let chain: Result<_, _> = CertificateDer::pem_slice_iter(&read(file)?).collect();
        let key = PrivateKeyDer::from_pem_slice(&read(key)?).context("--etcd-key")?;
        let identity =
            CertifiedKey::from_der(chain.context("--etcd-cert")?, key, config.crypto_provider());
        let identity = match identity {
            // rustls has no variant for this cause.
            Err(rustls::Error::InvalidCertificate(cause))
                if format!("{cause:?}").contains("UnsupportedCertVersion") =>
            {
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

/// Saves a snapshot in a temporary file without a name.
///
/// # Errors
/// The outer error is etcd's. The inner one is that of the disk, which no retry cures.
pub(crate) async fn save_snapshot(
    runtime: &Runtime,
    connection: &Connection,
    token: Option<&str>,
    directory: &Path,
) -> Result<io::Result<File>, CallError> {
    let request = SnapshotRequest::default();
    let call = connection.download("/etcdserverpb.Maintenance/Snapshot", token, &request);
    let mut parts = timeout(SNAPSHOT_TIMEOUT, call).await.context("no response in time")??;

    let mut saved = tempfile::tempfile_in(directory);
    let mut free_bytes = runtime.disk_space(directory).map(|space| space.free);
    let mut is_complete = false;
    while !is_complete {
        let Ok(mut file) = saved else { return Ok(saved) };
        let mut bytes = Vec::new();
        while !is_complete && bytes.len() < WRITE_BYTES {
            let next = timeout(SNAPSHOT_TIMEOUT, parts.try_next::<SnapshotResponse>());
            let part = next.await.context("no response in time")??;
            is_complete = part.is_none();

            let SnapshotResponse { remaining_bytes: size, blob, .. } = part.unwrap_or_default();
            if let Some(free) = free_bytes.take().filter(|free| size > free / 10 * 9) {
                let cause = format!("it states a size of {size} bytes, and only {free} are free");
                return Ok(Err(io::Error::other(cause)));
            }
            bytes.extend_from_slice(&blob);
        }
        saved = runtime.unblock(move || file.write_all(&bytes).map(|()| file)).await;
    }
    Ok(saved)
}
