//! The cluster id, shared by a service and its transport.

use parking_lot::RwLock;
use plinth_types::ClusterId;

/// The cluster that a service belongs to, once it is known.
#[derive(Debug, Default)]
pub(crate) struct ClusterCell(RwLock<Option<ClusterId>>);

impl ClusterCell {
    pub(crate) fn new(cluster: Option<ClusterId>) -> Self {
        ClusterCell(RwLock::new(cluster))
    }

    pub(crate) fn get(&self) -> Option<ClusterId> {
        *self.0.read()
    }

    pub(crate) fn set(&self, cluster: ClusterId) {
        *self.0.write() = Some(cluster);
    }
}
