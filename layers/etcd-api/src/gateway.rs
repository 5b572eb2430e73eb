//! The lower layers, as etcd's API uses them.

use std::path::PathBuf;
use std::sync::Arc;

use plinth_access::gatekeeper::Gatekeeper;
use plinth_data::engine::Engine;
use plinth_import::Imports;
use plinth_service::Context;
use plinth_status::client_certificates::ClientCertificates;
use plinth_status::observer::Observer;

use super::config::EtcdConfig;

/// The parts of a gateway that etcd's API needs. A gateway without a port for that API has them
/// too, because it can export snapshots.
pub struct EtcdGateway {
    /// The service's runtime, tasks and peers.
    pub context: Context,
    /// The limits of this API.
    pub config: EtcdConfig,
    /// Takes the temporary file of a snapshot. If it is empty, the system's directory is used.
    pub directory: PathBuf,
    /// Authenticates callers.
    pub gatekeeper: Arc<Gatekeeper>,
    /// The only way to users' keys.
    pub engine: Arc<Engine>,
    /// Reports whether an import is unfinished.
    pub imports: Arc<Imports>,
    /// The view of the control plane.
    pub observer: Arc<Observer>,
    /// `None` unless the port has TLS.
    pub client_certificates: Option<ClientCertificates>,
}
