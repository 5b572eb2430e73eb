//! Trusts the authorities of a bundle, and a server whose own certificate is in it, as curl does.
//!
//! `openssl req -x509` marks a self-signed certificate as an authority, and rustls refuses an authority as a server.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::certificate::CertificateInfo;
use crate::crypto::provider;
use crate::error::CredentialsError;

#[derive(Debug)]
pub(crate) struct BundleVerifier {
    authorities: Arc<WebPkiServerVerifier>,
    certificates: Vec<CertificateDer<'static>>,
}

impl BundleVerifier {
    /// `roots` are the certificates of `pem`.
    pub(crate) fn new(pem: &[u8], roots: RootCertStore) -> Result<Self, CredentialsError> {
        let authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .map_err(|error| CredentialsError::Form(error.to_string()))?;
        let certificates = CertificateDer::pem_slice_iter(pem).map_while(Result::ok).collect();
        Ok(BundleVerifier { authorities, certificates })
    }
}

impl ServerCertVerifier for BundleVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_listed = self.certificates.iter().any(|it| it.as_ref() == end_entity.as_ref());
        let listed = is_listed.then(|| CertificateInfo::parse(end_entity)).flatten();
        let Some(info) = listed.filter(|info| info.is_authority && info.is_for_servers) else {
            return self.authorities.verify_server_cert(
                end_entity,
                intermediates,
                name,
                ocsp_response,
                now,
            );
        };
        // The bundle replaces only the check of the issuer. The handshake still proves that the server has the key.
        let now_ms = now.as_secs().saturating_mul(1_000);
        if now_ms < info.not_before_unix_ms {
            return Err(CertificateError::NotValidYet.into());
        }
        if now_ms > info.expires_unix_ms {
            return Err(CertificateError::Expired.into());
        }
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;
    use crate::crypto::roots;

    fn self_signed() -> Certificate {
        let mut params = CertificateParams::new(["s3.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params.not_before, params.not_after) =
            (date_time_ymd(2000, 1, 1), date_time_ymd(2010, 1, 1));
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    #[test]
    fn a_self_signed_certificate_must_be_in_the_bundle_valid_and_for_the_name() {
        let (listed, other) = (self_signed(), self_signed());
        let pem = listed.pem().into_bytes();
        let verifier = BundleVerifier::new(&pem, roots(&pem).unwrap()).unwrap();
        let accepts = |certificate: &Certificate, name: &'static str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
            let name = ServerName::try_from(name).unwrap();
            verifier.verify_server_cert(certificate.der(), &[], &name, &[], now).is_ok()
        };
        assert!(accepts(&listed, "s3.example", 2005));
        assert!(!accepts(&other, "s3.example", 2005));
        assert!(!accepts(&listed, "other.example", 2005));
        assert!(!accepts(&listed, "s3.example", 1995));
        assert!(!accepts(&listed, "s3.example", 2015));
    }
}
