//! Lets webpki verify two kinds of client certificate that Go accepts: X.509 v1, and one that is marked as an authority.
//!
//! webpki refuses both for their form, and has no option to allow them. It therefore gets a copy with version 3 and
//! without basic constraints, and makes all its other checks on that copy. The authority's signature is checked against the
//! original bytes, from which the copy is derived.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_cert::der::oid::db::rfc5280::ID_CE_BASIC_CONSTRAINTS;
use x509_cert::der::{Any, Decode as _, Encode as _, Tag, TagNumber, Tagged as _};
use x509_cert::ext::pkix::BasicConstraints;
use x509_cert::{Certificate, Version};

/// The tags of two optional fields of a certificate's body, from RFC 5280, section 4.1.
const VERSION: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
const EXTENSIONS: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };

/// The copy of a certificate that webpki gets.
#[derive(Debug)]
pub(super) struct LeafCopy {
    pub(super) der: CertificateDer<'static>,
    /// The part of the copy that a signature would cover.
    copied_body: Vec<u8>,
    /// The part of the original that its signature covers.
    signed_body: Vec<u8>,
}

impl LeafCopy {
    /// Returns `None` for a certificate that webpki should judge as it is.
    pub(super) fn of(original: &[u8]) -> Option<LeafCopy> {
        let certificate = Certificate::from_der(original).ok()?;
        let body = certificate.tbs_certificate();
        let constraints = body.get_extension::<BasicConstraints>().ok()?;
        let is_authority = constraints.is_some_and(|(_, constraints)| constraints.ca);
        if body.version() == Version::V3 && !is_authority {
            return None;
        }

        let mut extensions = body.extensions().cloned().unwrap_or_default();
        extensions.retain(|extension| extension.extn_id != ID_CE_BASIC_CONSTRAINTS);

        // A parsed certificate cannot be changed, so the copy is assembled from the original's encoded fields.
        let mut parts = Vec::<Any>::from_der(original).ok()?;
        let part = parts.first_mut()?;
        let signed_body = part.to_der().ok()?;
        let mut fields: Vec<Any> = part.decode_as().ok()?;
        fields.retain(|field| ![VERSION, EXTENSIONS].contains(&field.tag()));
        fields.insert(0, Any::new(VERSION, Version::V3.to_der().ok()?).ok()?);
        if !extensions.is_empty() {
            fields.push(Any::new(EXTENSIONS, extensions.to_der().ok()?).ok()?);
        }
        *part = Any::encode_from(&fields).ok()?;

        let copied_body = part.to_der().ok()?;
        Some(LeafCopy { der: parts.to_der().ok()?.into(), copied_body, signed_body })
    }
}

/// An algorithm that checks the original's signature when it is asked for that of the copy.
#[derive(Debug)]
pub(super) struct OnOriginal<'a> {
    pub(super) algorithm: &'static dyn SignatureVerificationAlgorithm,
    pub(super) copy: Option<&'a LeafCopy>,
}

impl SignatureVerificationAlgorithm for OnOriginal<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        // No intermediate can have the copy's body, because that body is not an authority's.
        let message = match self.copy {
            Some(copy) if message == copy.copied_body => &copy.signed_body,
            _ => message,
        };
        self.algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
