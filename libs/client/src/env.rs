//! The client's access to the cluster, on which all owners of state are built.

use std::sync::Arc;

use plinth_runtime::Runtime;
use plinth_service::Peers;

use crate::topology::{Followed, Topology};

/// The process's runtime, its connections, and the cluster's layout. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Env {
    pub(crate) runtime: Runtime,
    pub(crate) peers: Peers,
    pub(crate) followed: Followed,
    /// A random number that selects this client's commit proxy and first replica.
    pub(crate) affinity: u64,
}

impl Env {
    /// Returns the newest topology, or `None` before the first layout has arrived.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.followed.newest()
    }
}
