//! The causes for which a client's certificate is refused, in words for an operator.

use std::io;
use std::sync::Arc;

use rustls::{CertificateError, OtherError};

/// Why a client's certificate is refused. Each message has the cause and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Refusal {
    #[error(
        "no trusted authority has signed it; send its intermediates with it, add its authority to the trusted ones, or \
         issue it again"
    )]
    UnknownAuthority,
    #[error(
        "the trusted authority of that name has another key, or an RSA key of fewer than 2048 bits; add its authority to \
         the trusted ones, or issue it again"
    )]
    WrongSignature,
    #[error("it or an intermediate has expired; renew it")]
    Expired,
    #[error("it or an intermediate is not valid yet; check the clocks")]
    NotYetValid,
    #[error("its serial number, or that of an intermediate, is revoked; issue it again")]
    Revoked,
    #[error(
        "its extended key usage, or that of an intermediate, excludes clients; issue it again with clientAuth"
    )]
    NotForClients,
    #[error(
        "its key is none of RSA with 2048 to 8192 bits, P-256, P-384, P-521 and Ed25519; issue it again for a new key"
    )]
    UnsupportedKey,
    #[error(
        "it or an intermediate is signed with an unsupported algorithm, such as SHA-1, or by an unsupported key; sign it \
         with SHA-256, SHA-384 or SHA-512, and with RSA, P-256, P-384, P-521 or Ed25519"
    )]
    UnsupportedSignature,
    #[error(
        "it or an intermediate has an unsupported extension that is marked as critical; issue it again without that mark"
    )]
    CriticalExtension,
    #[error(
        "one of its intermediates is no authority, or may not have signed it; check their basic constraints and name \
         constraints"
    )]
    Constraints,
    #[error(
        "the client has not proved that it has the certificate's private key; check its key file"
    )]
    WrongKey,
    #[error("it or an intermediate is not a valid X.509 certificate ({0}); issue it again")]
    Malformed(String),
}

impl Refusal {
    /// Returns the refusal that ended a handshake, if one did.
    pub(super) fn of_handshake(error: &io::Error) -> Option<Refusal> {
        let rustls::Error::InvalidCertificate(cause) = error.get_ref()?.downcast_ref()? else {
            return None;
        };
        match cause {
            CertificateError::UnknownIssuer => Some(Refusal::UnknownAuthority),
            CertificateError::Expired => Some(Refusal::Expired),
            CertificateError::Revoked => Some(Refusal::Revoked),
            CertificateError::Other(OtherError(other)) => other.downcast_ref().cloned(),
            _ => None,
        }
    }
}

impl From<Refusal> for rustls::Error {
    /// rustls chooses the alert by this error, so the causes that have an alert of their own keep their variant.
    fn from(refusal: Refusal) -> rustls::Error {
        rustls::Error::InvalidCertificate(match refusal {
            Refusal::UnknownAuthority => CertificateError::UnknownIssuer,
            Refusal::Expired => CertificateError::Expired,
            Refusal::Revoked => CertificateError::Revoked,
            other => CertificateError::Other(OtherError(Arc::new(other))),
        })
    }
}

impl From<webpki::Error> for Refusal {
    fn from(error: webpki::Error) -> Refusal {
        use webpki::Error;
        match error {
            Error::UnknownIssuer => Refusal::UnknownAuthority,
            Error::InvalidSignatureForPublicKey => Refusal::WrongSignature,
            Error::CertExpired { .. } | Error::InvalidCertValidity => Refusal::Expired,
            Error::CertNotValidYet { .. } => Refusal::NotYetValid,
            Error::RequiredEkuNotFoundContext(_) | Error::EmptyEkuExtension => {
                Refusal::NotForClients
            }
            Error::UnsupportedSignatureAlgorithmContext(_)
            | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
                Refusal::UnsupportedSignature
            }
            Error::UnsupportedCriticalExtension => Refusal::CriticalExtension,
            Error::EndEntityUsedAsCa
            | Error::PathLenConstraintViolated
            | Error::NameConstraintViolation => Refusal::Constraints,
            other => Refusal::Malformed(other.to_string()),
        }
    }
}
