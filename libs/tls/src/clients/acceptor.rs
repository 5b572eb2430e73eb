//! The server's side of handshakes with users' programs.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use plinth_runtime::Stream;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::policy::ClientPolicy;
use super::refusal::Refusal;
use super::revocable::Revocable;
use super::verifier::ClientVerifier;
use crate::certificate::{CertificateInfo, common_name};
use crate::credentials::Credentials;
use crate::crypto::provider;
use crate::error::CredentialsError;
use crate::incoming::{Incoming, Presented};
use crate::plaintext::Plaintext;

/// Performs handshakes with the node's certificate, negotiates HTTP/2, and holds all connections to the current policy.
pub struct UserAcceptor {
    credentials: Credentials,
    plaintext: Plaintext,
    verifier: watch::Sender<Arc<ClientVerifier>>,
    settings: Mutex<Option<Settings>>,
}

/// The settings of handshakes, and what they were derived from.
struct Settings {
    node: Arc<ServerConfig>,
    verifier: Arc<ClientVerifier>,
    derived: Arc<ServerConfig>,
}

/// The certificate of an open connection.
pub struct ClientCertificate {
    /// The common name, which is empty if it has none.
    pub name: String,
    chain: Vec<CertificateDer<'static>>,
    opened_at: UnixTime,
    current: watch::Receiver<Arc<ClientVerifier>>,
    /// The last verifier that has accepted it.
    accepted_by: Mutex<Arc<ClientVerifier>>,
}

impl ClientCertificate {
    /// Returns true if the policy in force accepts the certificate. A connection that it refuses is closed, but a request
    /// may already have arrived.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        let current = Arc::clone(&self.current.borrow());
        let mut accepted_by = self.accepted_by.lock();
        if Arc::ptr_eq(&current, &accepted_by) {
            return true;
        }

        let Some((leaf, rest)) = self.chain.split_first() else { return false };
        let is_accepted = current.verify(leaf, rest, self.opened_at).is_ok();
        if is_accepted {
            *accepted_by = current;
        }
        is_accepted
    }
}

impl UserAcceptor {
    /// Begins with a policy.
    ///
    /// # Errors
    /// As [`UserAcceptor::check_authorities`].
    pub fn new(
        credentials: Credentials,
        plaintext: Plaintext,
        policy: ClientPolicy,
    ) -> Result<UserAcceptor, CredentialsError> {
        let nobody = watch::Sender::new(Arc::new(ClientVerifier::new(ClientPolicy::default())?));
        let acceptor =
            UserAcceptor { credentials, plaintext, verifier: nobody, settings: Mutex::default() };
        acceptor.enforce(policy)?;
        Ok(acceptor)
    }

    /// Returns the policy in force.
    #[must_use]
    pub fn policy(&self) -> ClientPolicy {
        self.verifier.borrow().policy.clone()
    }

    /// Replaces the policy, and closes the connections that the new one refuses.
    ///
    /// # Errors
    /// As [`UserAcceptor::check_authorities`]. The previous policy then stays in force.
    pub fn enforce(&self, policy: ClientPolicy) -> Result<(), CredentialsError> {
        if self.verifier.borrow().policy != policy {
            self.check_authorities(&policy.authorities)?;
            self.verifier.send_replace(Arc::new(ClientVerifier::new(policy)?));
        }
        Ok(())
    }

    /// Checks that authorities in PEM may be trusted for clients.
    ///
    /// # Errors
    /// One of them shares a chain with the cluster's certificates.
    pub fn check_authorities(&self, authorities: &[String]) -> Result<(), CredentialsError> {
        let node = self.credentials.files();
        let cluster =
            [CertificateInfo::all(&node.ca), CertificateInfo::all(&node.certificate)].concat();

        // Two roots may have the same name, as those of two clusters do. Only an intermediate names another authority.
        let is_below = |lower: &CertificateInfo, upper: &CertificateInfo| {
            lower.is_authority && lower.issuer != lower.subject && lower.issuer == upper.subject
        };
        for users in authorities.iter().flat_map(|pem| CertificateInfo::all(pem.as_bytes())) {
            let is_related = |ours: &&CertificateInfo| {
                ours.public_key == users.public_key
                    || is_below(&users, ours)
                    || is_below(ours, &users)
            };
            if let Some(ours) = cluster.iter().find(is_related) {
                return Err(CredentialsError::Authorities(format!(
                    "{} shares a chain with the cluster's {}, so clients could connect as services; use a separate \
                     authority for clients",
                    users.subject, ours.subject
                )));
            }
        }
        Ok(())
    }

    /// Returns the open connection, and the client's verified certificate. `report` gets the cause if the certificate is
    /// refused, now or by a later policy.
    ///
    /// `report` is called if the certificate is refused, in the handshake or by a later policy.
    ///
    /// # Errors
    /// The handshake failed, or the client left or was refused for speaking plaintext.
    pub async fn accept(
        &self,
        stream: Stream,
        report: impl Fn(&Refusal) + Send + Sync + 'static,
    ) -> io::Result<(Stream, Option<ClientCertificate>)> {
        // Subscribe first, so that a policy which arrives during the handshake is applied afterwards.
        let mut later = self.verifier.subscribe();
        let verifier = Arc::clone(&later.borrow_and_update());
        let acceptor = TlsAcceptor::from(self.settings(&verifier).map_err(io::Error::other)?);
        let opened = Incoming::new(stream, acceptor, self.plaintext).open().await;
        let (stream, Presented { chain, is_resumed }) = opened.inspect_err(|error| {
            if let Some(refusal) = Refusal::of_handshake(error) {
                report(&refusal);
            }
        })?;

        // Each resumption yields a new ticket, so a certificate would otherwise outlive its last day.
        let opened_at = UnixTime::now();
        if is_resumed && let Some((leaf, intermediates)) = chain.split_first() {
            let verified = verifier.verify(leaf, intermediates, opened_at);
            verified.inspect_err(&report).map_err(io::Error::other)?;
        }

        let certificate = chain.first().map(|leaf| ClientCertificate {
            name: common_name(leaf).unwrap_or_default(),
            chain: chain.clone(),
            opened_at,
            current: later.clone(),
            accepted_by: Mutex::new(Arc::clone(&verifier)),
        });
        let revocation = async move {
            if let Some(refusal) = until_refused(&chain, opened_at, verifier, later).await {
                report(&refusal);
            }
        };
        Ok((Box::new(Revocable::new(stream, Box::pin(revocation))), certificate))
    }

    /// Returns the settings for a verifier and the node's current certificate.
    fn settings(&self, verifier: &Arc<ClientVerifier>) -> Result<Arc<ServerConfig>, rustls::Error> {
        let (node, _) = self.credentials.configs();
        let mut settings = self.settings.lock();
        if let Some(known) = &*settings
            && Arc::ptr_eq(&known.node, &node)
            && Arc::ptr_eq(&known.verifier, verifier)
        {
            return Ok(Arc::clone(&known.derived));
        }

        // The new settings have a session cache of their own, so no session resumes on another port, or under another policy.
        let mut derived = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::clone(verifier) as _)
            .with_cert_resolver(Arc::clone(&node.cert_resolver));
        derived.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        let known = Settings { node, verifier: Arc::clone(verifier), derived: Arc::new(derived) };
        Ok(Arc::clone(&settings.insert(known).derived))
    }
}

impl std::fmt::Debug for UserAcceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UserAcceptor").finish_non_exhaustive()
    }
}

/// Waits until a later policy requires the end of a connection. Returns the cause, if that is the client's certificate.
///
/// Dates are judged as of `opened_at`: as in etcd, a connection outlasts its certificate's last day.
async fn until_refused(
    chain: &[CertificateDer<'static>],
    opened_at: UnixTime,
    mut before: Arc<ClientVerifier>,
    mut later: watch::Receiver<Arc<ClientVerifier>>,
) -> Option<Refusal> {
    while later.changed().await.is_ok() {
        let now = Arc::clone(&later.borrow_and_update());
        let checked = match chain.split_first() {
            // The client was not asked for a certificate, and can show one only in a new handshake.
            None if before.policy.authorities.is_empty() && !now.policy.authorities.is_empty() => {
                return None;
            }
            None => Ok(()),
            // Certificates identify nobody any more, which is no fault of this one.
            Some(_) if now.policy.authorities.is_empty() => return None,
            Some((leaf, rest)) if now.policy.authorities == before.policy.authorities => {
                now.check_revoked(leaf, rest)
            }
            Some((leaf, rest)) => now.verify(leaf, rest, opened_at),
        };
        if checked.is_err() {
            return checked.err();
        }
        before = now;
    }

    // The port is closing, and lets its calls finish.
    std::future::pending().await
}
