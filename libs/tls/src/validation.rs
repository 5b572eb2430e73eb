//! Checks a certificate directory the way peers will, before it is used.
//!
//! Established connections outlive a certificate change, so a bad certificate would go unnoticed until the next recovery
//! needs new connections. The checks here run the verifiers of a real handshake and explain their errors.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error, ServerConfig};

use crate::CLUSTER_NAME;
use crate::certificate::{CertificateInfo, exceeded_authority, first_to_expire, format_time};
use crate::crypto::{node_provider, provider, roots};
use crate::error::CredentialsError;
use crate::files::PemFiles;
use crate::verifier::ClusterVerifier;

/// The purpose of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Accepts and makes connections, so it needs server and client authentication.
    Node,
    /// Only makes connections, as Prometheus does.
    Client,
}

/// Validates the chain, dates, usages and key of a certificate directory.
///
/// # Errors
/// The first defect, with its remedy.
pub fn validate(files: &PemFiles, role: Role) -> Result<(), CredentialsError> {
    Identity::new(files.clone(), role).map(drop)
}

/// Validated files and the TLS settings built from them.
pub(crate) struct Identity {
    pub(crate) files: PemFiles,
    pub(crate) first_to_expire: Option<CertificateInfo>,
    pub(crate) client: Arc<ClientConfig>,
    /// Accepts callers without a certificate.
    pub(crate) open_server: Arc<ServerConfig>,
    /// Requires a client certificate.
    pub(crate) mutual_server: Arc<ServerConfig>,
    /// Never empty; the leaf comes first.
    chain: Vec<CertificateDer<'static>>,
    server_verifier: Arc<ClusterVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl Identity {
    pub(crate) fn new(files: PemFiles, role: Role) -> Result<Identity, CredentialsError> {
        let authorities =
            |error: &dyn std::fmt::Display| CredentialsError::Authorities(error.to_string());
        certificates(files.names.ca, &files.ca)?;
        let roots = Arc::new(roots(&files.ca)?);
        let chain = certificates(files.names.certificate, &files.certificate)?;
        let certified = CertifiedKey::new(chain.clone(), signing_key(&files)?);
        certified.keys_match().map_err(|error| explain(&files, &error))?;
        let resolver = Arc::new(SingleCertAndKey::from(certified));

        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let client_verifier = clients.clone().build().map_err(|error| authorities(&error))?;
        let anyone =
            clients.allow_unauthenticated().build().map_err(|error| authorities(&error))?;
        let server = |verifier| {
            let mut config = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()?
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(resolver.clone());
            // A client that offers only protocols outside this list is refused, so it includes the oldest.
            config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
            Ok::<_, Error>(Arc::new(config))
        };

        let inner = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
        let inner = inner.map_err(|error| authorities(&error))?;
        let shared = ServerName::try_from(CLUSTER_NAME).map_err(|error| authorities(&error))?;
        let server_verifier = Arc::new(ClusterVerifier { inner, shared });
        let client_provider = if role == Role::Node { node_provider() } else { provider() };
        let client = ClientConfig::builder_with_provider(client_provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(server_verifier.clone())
            .with_client_cert_resolver(resolver.clone());

        let identity = Identity {
            first_to_expire: first_to_expire(&files.certificate, &files.ca),
            client: Arc::new(client),
            open_server: server(anyone)?,
            mutual_server: server(Arc::clone(&client_verifier))?,
            files,
            chain,
            server_verifier,
            client_verifier,
        };
        identity.verify_client(&identity).map_err(|error| explain(&identity.files, &error))?;
        let PemFiles { names, ca, certificate, .. } = &identity.files;
        if let Some(authority) = exceeded_authority(certificate, ca) {
            let cause = format!("has more intermediates than {} permits", authority.subject);
            return Err(unusable(
                names.certificate,
                cause,
                "have that authority sign the certificate directly",
            ));
        }
        if role == Role::Node {
            identity.check_server_usage()?;
        }
        Ok(identity)
    }

    /// Verifies a peer's certificate against this identity's authorities.
    pub(crate) fn verify_client(&self, peer: &Identity) -> Result<(), Error> {
        let (leaf, intermediates) = (&peer.chain[0], &peer.chain[1..]);
        self.client_verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
    }

    /// Refuses a replacement that would cut this node off: neither it nor the current files trust the other.
    ///
    /// An expired certificate may be replaced by any other, since nothing works with it anyway.
    pub(crate) fn check_successor(&self, next: &Identity) -> Result<(), CredentialsError> {
        if self.verify_client(self).is_err()
            || self.verify_client(next).is_ok()
            || next.verify_client(self).is_ok()
        {
            return Ok(());
        }
        let ca = next.files.names.ca;
        Err(unusable(
            next.files.names.certificate,
            "is from an authority that has nothing in common with the one in use",
            format!(
                "first add the new authority to {ca} on every node, or restart all nodes together"
            ),
        ))
    }

    fn verify_server(&self, host: &ServerName<'_>) -> Result<(), Error> {
        let (leaf, intermediates, now) = (&self.chain[0], &self.chain[1..], UnixTime::now());
        self.server_verifier.verify_server_cert(leaf, intermediates, host, &[], now).map(drop)
    }

    fn check_server_usage(&self) -> Result<(), CredentialsError> {
        match self.verify_server(&self.server_verifier.shared) {
            // Names are verified last, so all else is valid. `check_host` verifies them once the address is known.
            Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                presented,
                ..
            })) if !presented.is_empty() => Ok(()),
            verified => verified.map_err(|error| explain(&self.files, &error)),
        }
    }

    /// Checks that a peer that dials `host` accepts the certificate.
    pub(crate) fn check_host(&self, host: &ServerName<'_>) -> Result<(), CredentialsError> {
        self.verify_server(host).map_err(|error| explain(&self.files, &error))
    }
}

fn certificates(file: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.is_empty() => Err(CredentialsError::Form(format!(
            "{file} has no BEGIN CERTIFICATE block; convert DER with `openssl x509 -inform der`, or PKCS #12 with `openssl pkcs12 -nokeys`"
        ))),
        Ok(certificates) => Ok(certificates),
        Err(_) => {
            Err(CredentialsError::Form(format!("{file} is truncated or damaged; copy it again")))
        }
    }
}

fn signing_key(files: &PemFiles) -> Result<Arc<dyn SigningKey>, CredentialsError> {
    let file = files.names.key;
    let text = String::from_utf8_lossy(&files.key);
    if text.contains("BEGIN ENCRYPTED") || text.contains("Proc-Type: 4,ENCRYPTED") {
        let remedy = format!("decrypt it with `openssl pkey -in {file}`");
        return Err(unusable(file, "is protected by a passphrase", remedy));
    }
    let key = PrivateKeyDer::from_pem_slice(&files.key).map_err(|_| {
        CredentialsError::Form(format!(
            "{file} has no complete PRIVATE KEY block; convert DER with `openssl pkey -inform der`"
        ))
    })?;
    provider().key_provider.load_private_key(key).map_err(|_| {
        unusable(
            file,
            "has a key of an unsupported type or size",
            "reissue the certificate with ECDSA P-256 or P-384, Ed25519, or RSA of 2048, 3072 or 4096 bits",
        )
    })
}

fn unusable(
    file: &'static str,
    cause: impl Into<String>,
    remedy: impl Into<String>,
) -> CredentialsError {
    CredentialsError::Unusable { file, cause: cause.into(), remedy: remedy.into() }
}

/// Translates a verification error into its cause and remedy.
fn explain(files: &PemFiles, error: &Error) -> CredentialsError {
    let (file, ca) = (files.names.certificate, files.names.ca);
    let error = match error {
        Error::InvalidCertificate(error) => error,
        Error::InconsistentKeys(_) => {
            return unusable(
                files.names.key,
                format!("is not the key of the first certificate in {file}"),
                "install both files of the same issuance, with the node's certificate first",
            );
        }
        other => return CredentialsError::Tls(other.clone()),
    };
    let chain = CertificateInfo::all(&files.certificate);
    let time = |time: &UnixTime| format_time(time.as_secs() * 1_000);
    match error {
        CertificateError::ExpiredContext { not_after, .. } => unusable(
            file,
            format!("expired at {}", time(not_after)),
            "renew it with `plinth certs renew` or your own authority",
        ),
        CertificateError::NotValidYetContext { not_before, .. } => unusable(
            file,
            format!("is not valid before {}", time(not_before)),
            "wait until then, or correct this machine's clock",
        ),
        CertificateError::InvalidPurposeContext { required, .. } => unusable(
            file,
            format!("does not permit {required}"),
            "reissue it with extendedKeyUsage serverAuth,clientAuth (in cert-manager, usages: [server auth, client auth])",
        ),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => unusable(
            file,
            format!(
                "has no valid signature of an authority in {ca} (its issuer is {})",
                chain.last().map_or("unknown", |last| &last.issuer)
            ),
            format!(
                "add that authority to {ca} on every node, or append the intermediates to {file}"
            ),
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => unusable(
            file,
            "is signed with an unsupported algorithm",
            "have it signed with SHA-256 or SHA-384 by an RSA, P-256 or P-384 authority, or with Ed25519",
        ),
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
            unusable(
                file,
                "has no subject alternative name",
                "reissue it with the node's addresses in subjectAltName; the common name is ignored",
            )
        }
        CertificateError::NotValidForNameContext { expected, .. } => unusable(
            file,
            format!("does not name {}, where peers reach this node", expected.to_str()),
            format!("reissue it with that name or {CLUSTER_NAME} in subjectAltName"),
        ),
        _ if chain.first().is_some_and(|leaf| leaf.is_authority) => unusable(
            file,
            "is a CA certificate",
            "issue a separate certificate for the node, with basicConstraints CA:FALSE",
        ),
        other => unusable(
            file,
            match other {
                CertificateError::Other(detail) => format!("is not supported ({detail})"),
                _ => format!("is not supported ({other})"),
            },
            "reissue it as X.509 version 3, with subjectAltName and without custom critical extensions",
        ),
    }
}
