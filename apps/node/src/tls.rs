//! A service's TLS settings.

use std::sync::Arc;

use plinth_runtime::Runtime;
use plinth_tls::{Credentials, Plaintext, TlsNetwork};

/// How a service's connections are encrypted.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The node's certificate and trusted authorities.
    pub credentials: Credentials,
    /// The treatment of connections without TLS.
    pub plaintext: Plaintext,
}

impl Tls {
    /// Returns the runtime with TLS on every connection.
    #[must_use]
    pub fn encrypt(&self, runtime: Runtime) -> Runtime {
        let credentials = self.credentials.clone();
        runtime.with_network(|plain| Arc::new(TlsNetwork::new(plain, credentials, self.plaintext)))
    }
}

/// The cause and the remedy for [`is_old_certificate`], to follow the certificate's name.
pub const OLD_CERTIFICATE: &str = "is an X.509 v1 certificate, and only v3 is accepted; issue it again with an \
    extension, such as extendedKeyUsage=clientAuth in the -extfile of `openssl x509 -req`";

/// Returns true if a certificate was refused for its X.509 version. rustls has no variant for that.
#[must_use]
pub fn is_old_certificate(error: &rustls::CertificateError) -> bool {
    format!("{error:?}").contains("UnsupportedCertVersion")
}
