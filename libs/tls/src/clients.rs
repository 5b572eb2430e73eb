//! TLS on a port for users' programs, which can identify clients by their certificates as etcd does.
//!
//! | module | contents |
//! |---|---|
//! | `policy` | the trusted authorities and the revoked certificates, and the files that they come from |
//! | `verifier` | whether a policy accepts a certificate; `refusal` has the causes |
//! | `leaf` | the clients' certificates that Go accepts, and webpki only with help |
//! | `acceptor` | the server's side of handshakes; `revocable` closes a connection that a new policy refuses |
//!
//! Any certificate of the cluster's authority is admitted to the services' ports. Users' certificates must therefore
//! come from an unrelated authority, which only this port trusts.

pub(crate) mod acceptor;
mod leaf;
pub(crate) mod policy;
pub(crate) mod refusal;
mod revocable;
pub(crate) mod verifier;
