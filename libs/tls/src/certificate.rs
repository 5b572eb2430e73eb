//! Describes X.509 certificates for people. Trust decisions are left to rustls.

use std::net::IpAddr;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_cert::Certificate;
use x509_cert::der::asn1::BmpString;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::der::{DateTime, Decode as _, Tag, Tagged as _};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, SubjectAltName};
use x509_cert::time::Time;

/// The fields of a certificate that matter to an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The distinguished name, such as `CN=node-1`.
    pub subject: String,
    /// The distinguished name of the authority that signed it.
    pub issuer: String,
    /// The host names and IP addresses among its subject alternative names.
    pub names: Vec<String>,
    /// The start of its validity, in milliseconds since 1970.
    pub not_before_unix_ms: u64,
    /// The end of its validity, in milliseconds since 1970.
    pub expires_unix_ms: u64,
    /// Whether it is a CA certificate.
    pub is_authority: bool,
    /// Whether its extended key usage permits server authentication.
    pub is_for_servers: bool,
    /// How many intermediate authorities may follow it; unlimited if absent.
    pub(crate) path_length: Option<u8>,
    pub(crate) public_key: Vec<u8>,
}

impl CertificateInfo {
    /// Describes the certificates in a PEM text, skipping any that can't be parsed.
    #[must_use]
    pub fn all(pem: &[u8]) -> Vec<CertificateInfo> {
        let certificates = CertificateDer::pem_slice_iter(pem).map_while(Result::ok);
        certificates.filter_map(|der| CertificateInfo::parse(&der)).collect()
    }

    pub(crate) fn parse(der: &[u8]) -> Option<CertificateInfo> {
        let certificate = Certificate::from_der(der).ok()?;
        let fields = certificate.tbs_certificate();
        let unix_ms = |time: Time| time.to_unix_duration().as_secs() * 1_000;
        let names = fields.get_extension::<SubjectAltName>().ok()?;
        let constraints = fields.get_extension::<BasicConstraints>().ok()?;
        let usages = fields.get_extension::<ExtendedKeyUsage>().ok()?;
        Some(CertificateInfo {
            subject: fields.subject().to_string(),
            issuer: fields.issuer().to_string(),
            names: names.iter().flat_map(|(_, names)| &names.0).filter_map(host).collect(),
            not_before_unix_ms: unix_ms(fields.validity().not_before),
            expires_unix_ms: unix_ms(fields.validity().not_after),
            path_length: constraints.as_ref().and_then(|(_, it)| it.path_len_constraint),
            is_authority: constraints.is_some_and(|(_, constraints)| constraints.ca),
            is_for_servers: usages.is_none_or(|(_, usages)| usages.0.contains(&ID_KP_SERVER_AUTH)),
            public_key: fields.subject_public_key_info().subject_public_key.raw_bytes().to_vec(),
        })
    }
}

/// Returns the last common name of a certificate's subject, as Go does. In a directory's `DC=corp, CN=Users, CN=app`, the
/// earlier ones name containers.
pub(crate) fn common_name(der: &[u8]) -> Option<String> {
    let certificate = Certificate::from_der(der).ok()?;
    let attributes = certificate.tbs_certificate().subject().iter();
    let name = &attributes.filter(|attribute| attribute.oid == COMMON_NAME).last()?.value;

    // Bytes that are read in the wrong encoding could be mistaken for another name.
    match name.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => {
            String::from_utf8(name.value().to_vec()).ok()
        }
        Tag::TeletexString if name.value().is_ascii() => {
            String::from_utf8(name.value().to_vec()).ok()
        }
        Tag::BmpString => Some(BmpString::from_ucs2(name.value()).ok()?.to_string()),
        _ => None,
    }
}

fn host(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(address) => {
            let v4 = <[u8; 4]>::try_from(address.as_bytes()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(address.as_bytes()).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    }
}

/// Returns the certificate that expires first on the path from a leaf to its trusted authority.
///
/// The authority is included: rustls ignores the dates of a trust anchor, but curl and browsers do not. Other entries of
/// the CA bundle are not, so an old authority that was never removed raises no alarm.
pub(crate) fn first_to_expire(chain: &[u8], bundle: &[u8]) -> Option<CertificateInfo> {
    let authorities = CertificateInfo::all(bundle);
    let mut path = Vec::new();
    for certificate in CertificateInfo::all(chain) {
        let issuers = authorities.iter().filter(|it| it.subject == certificate.issuer);
        let anchor = issuers.max_by_key(|it| it.expires_unix_ms).cloned();
        path.push(certificate);
        if let Some(anchor) = anchor {
            path.push(anchor);
            break;
        }
    }
    // `min_by_key` returns the first of equals. Prefer the authority, since renewing the leaf would not help.
    path.into_iter().rev().min_by_key(|it| it.expires_unix_ms)
}

/// Returns the trusted authority of a chain if it forbids as many intermediates as the chain has. As with dates, rustls
/// ignores this constraint of a trust anchor, but OpenSSL does not.
pub(crate) fn exceeded_authority(chain: &[u8], bundle: &[u8]) -> Option<CertificateInfo> {
    let authorities = CertificateInfo::all(bundle);
    let anchored = CertificateInfo::all(chain).into_iter().enumerate().find_map(
        |(intermediates, certificate)| {
            let issuers = authorities.iter().filter(|it| it.subject == certificate.issuer);
            Some((intermediates, issuers.max_by_key(|it| it.path_length.unwrap_or(u8::MAX))?))
        },
    );
    let (intermediates, anchor) = anchored?;
    anchor.path_length.is_some_and(|most| intermediates > most.into()).then(|| anchor.clone())
}

/// Formats milliseconds since 1970 like `2027-03-01T12:00:00Z`.
#[must_use]
pub fn format_time(unix_ms: u64) -> String {
    DateTime::from_unix_duration(Duration::from_millis(unix_ms))
        .unwrap_or(DateTime::INFINITY)
        .to_string()
}
