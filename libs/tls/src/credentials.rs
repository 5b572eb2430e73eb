//! What a node proves itself with, and which authorities it trusts: three files, read again when they change.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ServerConfig};
use tokio::time::Instant;

use crate::network::Callers;
use crate::verifier::{ClusterVerifier, provider, roots};
use crate::{CLUSTER_NAME, TlsNetwork};

/// The authorities that are trusted, in PEM. Several while they are replaced.
pub const CA_FILE: &str = "ca.pem";
/// The node's certificate, then those between it and the authority, in PEM.
pub const CERTIFICATE_FILE: &str = "cert.pem";
/// The certificate's private key, in PEM.
pub const KEY_FILE: &str = "key.pem";

/// How often the files are looked at.
const LOOK: Duration = Duration::from_secs(1);

/// The files can't be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A file can't be read.
    #[error("{path} can't be read")]
    File {
        /// The file.
        path: String,
        /// What the system said.
        source: io::Error,
    },
    /// A file is not in PEM, or not what it should be.
    #[error("not a certificate or key in PEM: {0}")]
    Form(String),
    /// The parts don't fit together.
    #[error("the certificate, its key and the authority can't be used together")]
    Tls(#[from] rustls::Error),
    /// The authorities can't be used.
    #[error("the authorities can't be used: {0}")]
    Authorities(String),
}

/// The contents of the three files.
#[derive(Clone, PartialEq, Eq)]
struct Files([Vec<u8>; 3]);

struct Current {
    files: Files,
    looked: Instant,
    /// Whether the files have changed to something that can't be used, which is said once.
    refused: Option<Files>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

/// The credentials of a node.
pub struct Credentials {
    directory: PathBuf,
    callers: Callers,
    current: Mutex<Current>,
}

impl Credentials {
    /// Reads a directory with [`CA_FILE`], [`CERTIFICATE_FILE`] and [`KEY_FILE`].
    ///
    /// # Errors
    /// Why it can't be used.
    pub fn read(directory: &Path, callers: Callers) -> Result<Credentials, CredentialsError> {
        let files = Files::read(directory)?;
        let (server, client) = files.configs(callers)?;
        let current = Current { files, looked: Instant::now(), refused: None, server, client };
        Ok(Credentials { directory: directory.to_owned(), callers, current: Mutex::new(current) })
    }

    /// The two sides' settings, of the files as they are. While a file is being replaced the others may not fit it yet:
    /// then what was read before goes on to count.
    pub(crate) fn configs(&self) -> (Arc<ServerConfig>, Arc<ClientConfig>) {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.looked.elapsed() >= LOOK {
            current.looked = Instant::now();
            self.look(&mut current);
        }
        (Arc::clone(&current.server), Arc::clone(&current.client))
    }

    /// What a program connects with that proves itself as this node does.
    #[must_use]
    pub fn client_config(&self) -> ClientConfig {
        let (_, client) = self.configs();
        (*client).clone()
    }

    fn look(&self, current: &mut Current) {
        let Ok(files) = Files::read(&self.directory) else { return };
        if files == current.files || current.refused.as_ref() == Some(&files) {
            return;
        }
        let directory = self.directory.display();
        match files.configs(self.callers) {
            Ok((server, client)) => {
                tracing::info!(%directory, "new certificates are used from now on");
                (current.server, current.client) = (server, client);
                (current.files, current.refused) = (files, None);
            }
            Err(error) => {
                tracing::warn!(%directory, %error, "the certificates have changed and can't be used yet");
                current.refused = Some(files);
            }
        }
    }
}

impl Files {
    fn read(directory: &Path) -> Result<Files, CredentialsError> {
        let read = |name: &str| {
            let path = directory.join(name);
            std::fs::read(&path).map_err(|source| CredentialsError::File {
                path: path.display().to_string(),
                source,
            })
        };
        Ok(Files([read(CA_FILE)?, read(CERTIFICATE_FILE)?, read(KEY_FILE)?]))
    }

    fn configs(
        &self,
        callers: Callers,
    ) -> Result<(Arc<ServerConfig>, Arc<ClientConfig>), CredentialsError> {
        let Files([ca, certificate, key]) = self;
        let form = |error: rustls::pki_types::pem::Error| CredentialsError::Form(error.to_string());
        let authorities =
            |error: &dyn std::fmt::Display| CredentialsError::Authorities(error.to_string());
        let roots = Arc::new(roots(ca)?);
        let chain: Vec<CertificateDer<'static>> =
            CertificateDer::pem_slice_iter(certificate).collect::<Result<_, _>>().map_err(form)?;
        let key = || PrivateKeyDer::from_pem_slice(key).map_err(form);

        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let clients = match callers {
            Callers::Anyone => clients.allow_unauthenticated(),
            Callers::Services => clients,
        };
        let clients = clients.build().map_err(|error| authorities(&error))?;
        let server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.clone(), key()?)?;

        let inner = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
        let inner = inner.map_err(|error| authorities(&error))?;
        let shared = ServerName::try_from(CLUSTER_NAME).map_err(|error| authorities(&error))?;
        let client = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ClusterVerifier { inner, shared }))
            .with_client_auth_cert(chain, key()?)?;
        Ok((Arc::new(server), Arc::new(client)))
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for TlsNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsNetwork").finish_non_exhaustive()
    }
}
