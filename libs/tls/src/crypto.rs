//! The cryptography provider and the root certificates that TLS configurations are built from.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::error::CredentialsError;

#[expect(
    deprecated,
    reason = "the other one is C that takes minutes to build, and has ciphers that resist quantum computers"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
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
