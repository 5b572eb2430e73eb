//! The lower layers, as etcd's API uses them.

use std::path::PathBuf;
use std::sync::Arc;

use plinth_service::Context;

use super::config::EtcdConfig;
use crate::access::Gatekeeper;
use crate::cluster::{ClientCertificates, Observer};
use crate::core::engine::Engine;
use crate::import::Imports;

/// The parts of a gateway that etcd's API needs. A gateway without a port for that API has them
/// too, because it can export snapshots.
pub(crate) struct EtcdGateway {
    /// The service's runtime, tasks and peers.
    pub(crate) context: Context,
    /// The limits of this API.
    pub(crate) config: EtcdConfig,
    /// Takes the temporary file of a snapshot. If it is empty, the system's directory is used.
    pub(crate) directory: PathBuf,
    /// Authenticates callers.
    pub(crate) gatekeeper: Arc<Gatekeeper>,
    /// The only way to users' keys.
    pub(crate) engine: Arc<Engine>,
    /// Reports whether an import is unfinished.
    pub(crate) imports: Arc<Imports>,
    /// The view of the control plane.
    pub(crate) observer: Arc<Observer>,
    /// `None` unless the port has TLS.
    pub(crate) client_certificates: Option<ClientCertificates>,
}
