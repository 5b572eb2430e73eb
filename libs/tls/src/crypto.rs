//! The cryptography provider and the root certificates that TLS configurations are built from.

use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{NamedGroup, RootCertStore};

use crate::ecdsa;
use crate::error::CredentialsError;

/// The algorithms with which signatures are verified.
pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| ecdsa::extend(ring_provider().signature_verification_algorithms));

#[expect(
    deprecated,
    reason = "the other one is C that takes minutes to build, and has ciphers that resist quantum computers"
)]
fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { signature_verification_algorithms: *ALGORITHMS, ..ring_provider() })
}

/// Returns the provider for a node's calls to other nodes. It does not offer the key exchange P-384.
///
/// A rustls server chooses P-384 whenever it is offered, in any order, and ring has no fast code for it. That takes a fifth of a
/// small node's processor time during its start. X25519 is as strong as the P-256 keys of the certificates.
pub(crate) fn node_provider() -> Arc<CryptoProvider> {
    let mut provider = Arc::unwrap_or_clone(provider());
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

/// The authorities that a text in PEM names, at least one.
pub(crate) fn roots(pem: &[u8]) -> Result<RootCertStore, CredentialsError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.map_err(|error| CredentialsError::Form(error.to_string()))?;
        roots.add(certificate)?;
    }
    if roots.is_empty() {
        return Err(CredentialsError::Form("it has no certificate".to_owned()));
    }
    Ok(roots)
}
