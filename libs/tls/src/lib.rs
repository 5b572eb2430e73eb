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
mod bundle;
mod certificate;
mod clients;
mod credentials;
mod crypto;
mod ecdsa;
mod error;
mod files;
mod incoming;
mod network;
mod plaintext;
mod validation;
mod verifier;

pub use authority::{Authority, AuthorityError, Issued, MAX_DAYS, is_host};
pub use certificate::{CertificateInfo, format_time};
pub use clients::acceptor::{ClientCertificate, UserAcceptor};
pub use clients::policy::{ClientFiles, ClientPolicy};
pub use clients::refusal::Refusal;
pub use clients::verifier::ClientVerifier;
pub use credentials::{Callers, Credentials, CredentialsStatus};
pub use error::CredentialsError;
pub use files::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, PemFiles, has_certificate};
pub use incoming::PLAINTEXT_REFUSAL;
pub use network::TlsNetwork;
pub use plaintext::Plaintext;
pub use rustls::ClientConfig;
pub use validation::{Role, validate};
pub use verifier::Trust;

/// The name that every certificate of a node has, whatever its addresses are.
pub const CLUSTER_NAME: &str = "plinth.internal";
