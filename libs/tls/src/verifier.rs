//! Which certificates a connecting side trusts.

use std::io;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::bundle::BundleVerifier;
use crate::crypto::{provider, roots};
use crate::error::CredentialsError;

/// Which authorities an external HTTPS client trusts. Names are checked as browsers do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust<'a> {
    /// Nobody: for programs that only use HTTP.
    Nobody,
    /// These authorities, in PEM. A server may also present one of these certificates as its own.
    Authorities(&'a [u8]),
    /// The system's authorities.
    System,
}

impl Trust<'_> {
    /// What a client connects with.
    ///
    /// # Errors
    /// The text has no certificate.
    pub fn config(self) -> Result<ClientConfig, CredentialsError> {
        let roots = match self {
            Trust::Nobody => RootCertStore::empty(),
            Trust::Authorities(pem) => roots(pem)?,
            Trust::System => {
                let mut roots = RootCertStore::empty();
                // What can't be read is trusted as little as what is not there.
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                roots
            }
        };
        let config = ClientConfig::builder_with_provider(provider());
        let config = config.with_safe_default_protocol_versions()?;
        let config = match self {
            Trust::Authorities(pem) => {
                let verifier = Arc::new(BundleVerifier::new(pem, roots)?);
                config.dangerous().with_custom_certificate_verifier(verifier)
            }
            Trust::Nobody | Trust::System => config.with_root_certificates(roots),
        };
        Ok(config.with_no_client_auth())
    }
}

/// Takes a certificate of the authorities for the name that was dialled, or for the name that all nodes share.
#[derive(Debug)]
pub(crate) struct ClusterVerifier {
    pub(crate) inner: Arc<WebPkiServerVerifier>,
    pub(crate) shared: ServerName<'static>,
}

impl ServerCertVerifier for ClusterVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |name| {
            self.inner.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
        };
        match verify(&self.shared) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => verify(server_name),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// The host of `host:port`, without the brackets of an IPv6 address.
pub(crate) fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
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
