//! The trusted authorities and the revoked certificates of clients, and the files that they come from.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use pem::{EncodeConfig, LineEnding, Pem};
use plinth_runtime::read_user_file;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_cert::der::{AnyRef, Decode as _, Tag, Tagged as _};

use crate::crypto::roots;
use crate::error::CredentialsError;

/// Decides which clients' certificates are accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientPolicy {
    /// The trusted authorities, each one certificate in PEM. Without any, clients are not asked for a certificate.
    pub authorities: Vec<String>,
    /// The serial numbers of revoked certificates, in lower-case hexadecimal without leading zeros. As in etcd, a number
    /// counts for every authority.
    pub revoked: BTreeSet<String>,
}

/// The files of a [`ClientPolicy`].
#[derive(Clone, Debug, Default)]
pub struct ClientFiles {
    /// Certificates of authorities, in PEM.
    pub authorities: Option<PathBuf>,
    /// One revocation list in DER, or several in PEM.
    pub revoked: Option<PathBuf>,
}

impl ClientFiles {
    /// Reads both files.
    ///
    /// # Errors
    /// A file is unreadable, or has nothing of its kind.
    pub fn read(&self) -> Result<ClientPolicy, CredentialsError> {
        Ok(ClientPolicy { authorities: self.read_authorities()?, revoked: self.read_revoked()? })
    }

    /// Returns the authorities without the rest of their file, which may have a private key.
    ///
    /// # Errors
    /// The file is unreadable, or has no certificate.
    pub fn read_authorities(&self) -> Result<Vec<String>, CredentialsError> {
        let Some(path) = &self.authorities else { return Ok(Vec::new()) };
        ClientPolicy::split_authorities(&read(path)?)
    }

    /// Returns the revoked serial numbers. As in etcd, neither the signature of a list nor its dates are checked: the file is
    /// as trusted as that of the authorities, and a list that is out of date still names revoked certificates.
    ///
    /// # Errors
    /// The file is unreadable, or is no revocation list.
    pub fn read_revoked(&self) -> Result<BTreeSet<String>, CredentialsError> {
        let Some(path) = &self.revoked else { return Ok(BTreeSet::new()) };
        let malformed = || CredentialsError::RevocationList { path: path.display().to_string() };

        let bytes = read(path)?;
        let lists: Result<Vec<_>, _> =
            CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
        let mut lists = lists.map_err(|_| malformed())?;
        if lists.is_empty() {
            lists.push(bytes.into());
        }

        let mut revoked = BTreeSet::new();
        for list in lists {
            revoked.extend(serial_numbers(&list).ok_or_else(malformed)?);
        }
        Ok(revoked)
    }
}

impl ClientPolicy {
    /// Returns each certificate of a text in PEM once, and always in the same spelling.
    ///
    /// # Errors
    /// The text has no certificate, or a damaged one.
    pub fn split_authorities(text: &[u8]) -> Result<Vec<String>, CredentialsError> {
        roots(text)?;

        let form = EncodeConfig::new().set_line_ending(LineEnding::LF);
        let certificates = CertificateDer::pem_slice_iter(text).flatten();
        let encode = |der: CertificateDer<'_>| {
            pem::encode_config(&Pem::new("CERTIFICATE", der.to_vec()), form)
        };
        Ok(certificates.map(encode).collect::<BTreeSet<_>>().into_iter().collect())
    }
}

fn read(path: &Path) -> Result<Vec<u8>, CredentialsError> {
    read_user_file(path)
        .map_err(|source| CredentialsError::File { path: path.display().to_string(), source })
}

/// Spells the bytes of a serial number as [`ClientPolicy::revoked`] has them.
pub(super) fn format_serial(bytes: &[u8]) -> String {
    match hex::encode(bytes).trim_start_matches('0') {
        "" => "0".to_owned(),
        significant => significant.to_owned(),
    }
}

/// Returns the serial numbers of a revocation list in DER.
///
/// The typed parsers of webpki and x509-cert refuse lists of version 1, which `openssl ca -gencrl` makes by default.
fn serial_numbers(list: &[u8]) -> Option<Vec<String>> {
    fn fields(sequence: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
        sequence.decode_as().ok()
    }
    let is_time = |field: &AnyRef<'_>| matches!(field.tag(), Tag::UtcTime | Tag::GeneralizedTime);

    // The entries follow the list's one or two dates, and are absent if nothing is revoked.
    let signed = fields(*fields(AnyRef::from_der(list).ok()?)?.first()?)?;
    let last_date = signed.iter().rposition(is_time)?;
    let entries = match signed.get(last_date + 1) {
        Some(entries) if entries.tag() == Tag::Sequence => fields(*entries)?,
        _ => Vec::new(),
    };

    let serial_number = |entry| match fields(entry)?.first()? {
        number if number.tag() == Tag::Integer => Some(format_serial(number.value())),
        _ => None,
    };
    entries.into_iter().map(serial_number).collect()
}
