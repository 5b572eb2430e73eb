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
