//! The three PEM files of a certificate directory.

use std::path::Path;

use plinth_runtime::read_user_file;

use crate::error::CredentialsError;

/// The trusted authorities, in PEM. There are several while an authority is being replaced.
pub const CA_FILE: &str = "ca.pem";
/// The node's certificate followed by any intermediates, in PEM.
pub const CERTIFICATE_FILE: &str = "cert.pem";
/// The certificate's private key, in PEM.
pub const KEY_FILE: &str = "key.pem";

/// A convention for naming the files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileNames {
    pub(crate) ca: &'static str,
    pub(crate) certificate: &'static str,
    pub(crate) key: &'static str,
}

const PLINTH: FileNames = FileNames { ca: CA_FILE, certificate: CERTIFICATE_FILE, key: KEY_FILE };
/// The entries of a Kubernetes TLS secret, as cert-manager writes it.
const CERT_MANAGER: FileNames = FileNames { ca: "ca.crt", certificate: "tls.crt", key: "tls.key" };

impl FileNames {
    fn used_in(directory: &Path) -> Option<FileNames> {
        [PLINTH, CERT_MANAGER].into_iter().find(|names| directory.join(names.certificate).exists())
    }
}

/// Returns true if the directory contains `cert.pem` or `tls.crt`.
#[must_use]
pub fn has_certificate(directory: &Path) -> bool {
    FileNames::used_in(directory).is_some()
}

/// The unvalidated contents of a certificate directory.
#[derive(Clone, PartialEq, Eq)]
pub struct PemFiles {
    pub(crate) names: FileNames,
    pub(crate) ca: Vec<u8>,
    pub(crate) certificate: Vec<u8>,
    pub(crate) key: Vec<u8>,
}

impl PemFiles {
    /// Holds contents that have not been written yet.
    #[must_use]
    pub fn new(ca: &[u8], certificate: &[u8], key: &[u8]) -> PemFiles {
        PemFiles { names: PLINTH, ca: ca.into(), certificate: certificate.into(), key: key.into() }
    }

    /// Reads `ca.pem`, `cert.pem` and `key.pem`, or `ca.crt`, `tls.crt` and `tls.key`.
    ///
    /// # Errors
    /// A file is missing or unreadable.
    pub fn read(directory: &Path) -> Result<PemFiles, CredentialsError> {
        let names = FileNames::used_in(directory).unwrap_or(PLINTH);
        let read = |name: &str| {
            let path = directory.join(name);
            read_user_file(&path).map_err(|source| CredentialsError::File {
                path: path.display().to_string(),
                source,
            })
        };
        let (ca, certificate, key) = (read(names.ca)?, read(names.certificate)?, read(names.key)?);
        Ok(PemFiles { names, ca, certificate, key })
    }

    /// Returns the same certificate and key with other trusted authorities.
    #[must_use]
    pub fn with_authorities(self, ca: &[u8]) -> PemFiles {
        PemFiles { ca: ca.into(), ..self }
    }

    /// The certificate chain, in PEM.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Joins the files with NUL, which does not occur in PEM. The result contains the private key.
    #[must_use]
    pub fn pack(&self) -> Vec<u8> {
        [&self.ca[..], &self.certificate, &self.key].join(&0)
    }

    /// Reverses [`PemFiles::pack`].
    #[must_use]
    pub fn unpack(packed: &[u8]) -> Option<PemFiles> {
        let mut parts = packed.splitn(3, |byte| *byte == 0);
        Some(PemFiles::new(parts.next()?, parts.next()?, parts.next()?))
    }
}
