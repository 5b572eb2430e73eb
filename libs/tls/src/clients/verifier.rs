//! Decides whether a policy accepts a client's certificate. Handshakes and `plinth certs check` use the same code.

use std::ops::RangeInclusive;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime, alg_id};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext,
};
use x509_cert::der::asn1::UintRef;
use x509_cert::der::oid::db::rfc5280::{ANY_EXTENDED_KEY_USAGE, ID_KP_CLIENT_AUTH};
use x509_cert::der::{AnyRef, Decode as _};

use super::leaf::{LeafCopy, OnOriginal};
use super::policy::{ClientPolicy, format_serial};
use super::refusal::Refusal;
use crate::certificate::common_name;
use crate::crypto::ALGORITHMS;
use crate::crypto::roots;
use crate::error::CredentialsError;

/// The sizes of an RSA modulus that ring verifies.
const RSA_BYTES: RangeInclusive<usize> = 256..=1_024;

/// Verifies clients' certificates by one [`ClientPolicy`].
#[derive(Debug)]
pub struct ClientVerifier {
    pub(super) policy: ClientPolicy,
    roots: RootCertStore,
    subjects: Vec<DistinguishedName>,
}

impl ClientVerifier {
    /// Prepares the policy's authorities.
    ///
    /// # Errors
    /// An authority is no certificate.
    pub fn new(policy: ClientPolicy) -> Result<ClientVerifier, CredentialsError> {
        let mut all = RootCertStore::empty();
        for authority in &policy.authorities {
            all.extend(roots(authority.as_bytes())?.roots);
        }
        Ok(ClientVerifier { policy, subjects: all.subjects(), roots: all })
    }

    /// Verifies a client's certificate in PEM, which its intermediates may follow. Returns its common name, which is empty
    /// if it has none.
    ///
    /// # Errors
    /// A handshake at this time would be refused.
    pub fn check(&self, pem: &[u8], unix_ms: u64) -> Result<String, Refusal> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let chain = chain.unwrap_or_default();
        let (leaf, intermediates) = chain
            .split_first()
            .ok_or_else(|| Refusal::Malformed("the file has none in PEM".to_owned()))?;

        let now = UnixTime::since_unix_epoch(Duration::from_millis(unix_ms));
        self.verify(leaf, intermediates, now)?;
        Ok(common_name(leaf).unwrap_or_default())
    }

    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Refusal> {
        let copy = LeafCopy::of(leaf);
        let parsed = EndEntityCert::try_from(copy.as_ref().map_or(leaf, |copy| &copy.der))?;

        let on_original = |&algorithm| OnOriginal { algorithm, copy: copy.as_ref() };
        let algorithms: Vec<OnOriginal<'_>> = ALGORITHMS.all.iter().map(on_original).collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            algorithms.iter().map(|algorithm| algorithm as _).collect();
        let roots = &self.roots.roots;
        parsed.verify_for_usage(&algorithms, roots, intermediates, now, ForClients, None, None)?;

        // The handshake would fail later, but as if the client had the wrong key.
        if is_supported_key(&parsed.subject_public_key_info()) != Some(true) {
            return Err(Refusal::UnsupportedKey);
        }
        self.check_revoked(leaf, intermediates)
    }

    /// Looks up every certificate that the client has sent, as etcd does.
    pub(super) fn check_revoked(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Refusal> {
        if self.policy.revoked.is_empty() {
            return Ok(());
        }

        // An intermediate that webpki cannot parse is in no verified path.
        let leaf = readable(leaf);
        for certificate in [&leaf].into_iter().chain(intermediates) {
            if let Ok(parsed) = EndEntityCert::try_from(certificate)
                && self.policy.revoked.contains(&format_serial(parsed.serial()))
            {
                return Err(Refusal::Revoked);
            }
        }
        Ok(())
    }
}

/// Returns a client's certificate in a form that webpki parses, with the same key and serial number.
fn readable<'a>(leaf: &CertificateDer<'a>) -> CertificateDer<'a> {
    LeafCopy::of(leaf).map_or_else(|| leaf.clone(), |copy| copy.der)
}

/// Returns whether signatures of a `SubjectPublicKeyInfo` can be verified, or `None` if it is malformed.
fn is_supported_key(info: &[u8]) -> Option<bool> {
    let [kind, key] = Vec::<AnyRef<'_>>::from_der(info).ok()?.try_into().ok()?;
    if kind.value() == alg_id::RSA_ENCRYPTION.as_ref() {
        // The first byte of a bit string counts its unused bits.
        let numbers = Vec::<UintRef<'_>>::from_der(key.value().get(1..)?).ok()?;
        return Some(RSA_BYTES.contains(&numbers.first()?.as_bytes().len()));
    }

    let mut supported = ALGORITHMS.all.iter().map(|algorithm| algorithm.public_key_alg_id());
    Some(supported.any(|id| id.as_ref() == kind.value()))
}

/// Accepts a certificate that is for clients, for any purpose, or silent about its purpose.
struct ForClients;

impl ExtendedKeyUsageValidator for ForClients {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let purposes: Vec<KeyPurposeId<'_>> = purposes.collect::<Result<_, _>>()?;
        let has = |oid: &[u8]| purposes.contains(&KeyPurposeId::new(oid));
        if purposes.is_empty()
            || has(ID_KP_CLIENT_AUTH.as_bytes())
            || has(ANY_EXTENDED_KEY_USAGE.as_bytes())
        {
            return Ok(());
        }

        Err(webpki::Error::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext {
            required: KeyUsage::client_auth(),
            present: purposes.iter().map(KeyPurposeId::to_decoded_oid).collect(),
        }))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        !self.roots.is_empty()
    }

    /// A client without a certificate may still send a token.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &readable(leaf), signature, &ALGORITHMS)
            .map_err(|_| Refusal::WrongKey.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &readable(leaf), signature, &ALGORITHMS)
            .map_err(|_| Refusal::WrongKey.into())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
