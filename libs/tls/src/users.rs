//! TLS on a port for users' programs: it negotiates HTTP/2, and can identify clients by their certificates.
//!
//! Any certificate of the cluster's authority is admitted to the services' ports. Users' certificates must therefore
//! come from an unrelated authority, which only this port trusts.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use plinth_runtime::Stream;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::certificate::CertificateInfo;
use crate::credentials::{Credentials, RELOAD_INTERVAL};
use crate::crypto::{provider, roots};
use crate::error::CredentialsError;
use crate::files::PemFiles;
use crate::incoming::Incoming;
use crate::plaintext::Plaintext;

/// Performs the server's side of handshakes, with the node's certificate.
pub struct UserAcceptor {
    credentials: Credentials,
    plaintext: Plaintext,
    authority_file: Option<PathBuf>,
    state: Mutex<State>,
}

struct State {
    /// The node's settings, from which `config` was derived.
    node: Arc<ServerConfig>,
    /// The users' authorities in PEM.
    authorities: Option<Vec<u8>>,
    config: Arc<ServerConfig>,
    read_at: Instant,
    /// Why the file on disk is not the one in use.
    refusal: Option<String>,
}

impl UserAcceptor {
    /// Clients may present a certificate of an authority in `authority_file`, which is read again when it changes.
    /// Without that file, no certificate is requested.
    ///
    /// # Errors
    /// The file is unreadable, has no certificate, or has an authority that is related to the cluster's.
    pub fn new(
        credentials: Credentials,
        plaintext: Plaintext,
        authority_file: Option<&Path>,
    ) -> Result<UserAcceptor, CredentialsError> {
        let authorities =
            authority_file.map(|file| read(file, &credentials.files())).transpose()?;
        let (node, _) = credentials.configs();
        let config = derive(&node, authorities.as_deref())?;
        let state = State { node, authorities, config, read_at: Instant::now(), refusal: None };
        let authority_file = authority_file.map(Path::to_owned);
        Ok(UserAcceptor { credentials, plaintext, authority_file, state: Mutex::new(state) })
    }

    /// Returns the open connection, and the common name of the client's verified certificate. The name is empty if
    /// the certificate does not have exactly one. The caller bounds the time.
    ///
    /// # Errors
    /// The handshake failed, or the client left or was refused for speaking plaintext.
    pub async fn accept(&self, stream: Stream) -> io::Result<(Stream, Option<String>)> {
        Incoming::new(stream, TlsAcceptor::from(self.config()), self.plaintext).open().await
    }

    fn config(&self) -> Arc<ServerConfig> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.read_at.elapsed() >= RELOAD_INTERVAL {
            state.read_at = Instant::now();
            let refusal = self.reload(&mut state).err().map(|error| error.to_string());
            if let Some(error) = refusal.as_ref().filter(|_| refusal != state.refusal) {
                tracing::warn!(
                    error,
                    "refused the new authorities of clients; keeping the previous ones"
                );
            }
            state.refusal = refusal;
        }
        Arc::clone(&state.config)
    }

    /// A refused file must not keep a renewed certificate of the node from taking effect.
    fn reload(&self, state: &mut State) -> Result<(), CredentialsError> {
        let (node, _) = self.credentials.configs();
        let file = self.authority_file.as_deref();
        let read = file.map(|file| read(file, &self.credentials.files())).transpose();
        let authorities = read.as_ref().unwrap_or(&state.authorities).clone();
        if !Arc::ptr_eq(&node, &state.node) || authorities != state.authorities {
            state.config = derive(&node, authorities.as_deref())?;
            (state.node, state.authorities) = (node, authorities);
        }
        read.map(drop)
    }
}

impl std::fmt::Debug for UserAcceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UserAcceptor")
            .field("authority_file", &self.authority_file)
            .finish_non_exhaustive()
    }
}

/// Reads the users' authorities, and refuses any that shares a chain with the cluster's certificates.
fn read(file: &Path, node: &PemFiles) -> Result<Vec<u8>, CredentialsError> {
    let path = file.display().to_string();
    let pem = std::fs::read(file)
        .map_err(|source| CredentialsError::File { path: path.clone(), source })?;
    roots(&pem)?;
    let cluster =
        [CertificateInfo::all(&node.ca), CertificateInfo::all(&node.certificate)].concat();
    for users in CertificateInfo::all(&pem) {
        // Two roots may have the same name, as those of two clusters do. Only an intermediate names another authority.
        let is_below = |lower: &CertificateInfo, upper: &CertificateInfo| {
            lower.is_authority && lower.issuer != lower.subject && lower.issuer == upper.subject
        };
        let is_related = |ours: &&CertificateInfo| {
            ours.public_key == users.public_key || is_below(&users, ours) || is_below(ours, &users)
        };
        if let Some(ours) = cluster.iter().find(is_related) {
            return Err(CredentialsError::Authorities(format!(
                "{} in {path} shares a chain with the cluster's {}, so clients could connect as services; \
                 use a separate authority for clients",
                users.subject, ours.subject
            )));
        }
    }
    Ok(pem)
}

fn derive(
    node: &ServerConfig,
    authorities: Option<&[u8]>,
) -> Result<Arc<ServerConfig>, CredentialsError> {
    let verifier = match authorities {
        None => WebPkiClientVerifier::no_client_auth(),
        // A client without a certificate may still send a token.
        Some(pem) => WebPkiClientVerifier::builder_with_provider(Arc::new(roots(pem)?), provider())
            .allow_unauthenticated()
            .build()
            .map_err(|error| CredentialsError::Authorities(error.to_string()))?,
    };
    // The new settings have a session cache of their own, so no session resumes on another port, or after its
    // authority was removed.
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::clone(&node.cert_resolver));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
