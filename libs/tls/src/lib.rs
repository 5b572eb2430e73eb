//! TLS under every connection of a cluster.
//!
//! [`TlsNetwork`] stands in place of the runtime's plain network, so no service knows of it: both ends of a connection
//! authenticate with their node's certificate. A directory holds what a node needs ([`Credentials`]), and is read
//! again when it changes. [`Authority`] issues certificates for clusters whose operators have no authority of their
//! own.
//!
//! Services are not told apart by their names: any certificate of the cluster's authority may stand for any address, as
//! addresses change and containers have several. People's programs check names as usual.

mod authority;
mod credentials;
mod incoming;
mod network;
mod verifier;

pub use authority::{Authority, AuthorityError, Issued};
pub use credentials::{CA_FILE, CERTIFICATE_FILE, Credentials, CredentialsError, KEY_FILE};
pub use network::{Callers, Plaintext, TlsNetwork};
pub use rustls::ClientConfig;
pub use verifier::Trust;

/// The name that every certificate of a node has, whatever its addresses are.
pub const CLUSTER_NAME: &str = "plinth.internal";
