//! The reasons for which a certificate directory is refused.

use std::io;

/// A certificate, key or CA bundle can't be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A file can't be read.
    #[error("{path} can't be read: {source}")]
    File {
        /// The file.
        path: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file is not in PEM, or has the wrong kind of content.
    #[error("not a certificate or key in PEM: {0}")]
    Form(String),
    /// The TLS library refused the combination.
    #[error("the certificate, its key and the authority can't be used together: {0}")]
    Tls(#[from] rustls::Error),
    /// The CA bundle can't be used.
    #[error("the authorities can't be used: {0}")]
    Authorities(String),
    /// A list of revoked certificates can't be parsed.
    #[error("{path} is not a certificate revocation list in PEM or DER")]
    RevocationList {
        /// The file.
        path: String,
    },
    /// The files are well-formed, but handshakes with them would fail.
    #[error("{file} {cause}; {remedy}")]
    Unusable {
        /// The name of the offending file.
        file: &'static str,
        /// The defect, as a predicate of the file.
        cause: String,
        /// The operator's next step.
        remedy: String,
    },
}
