//! Coordinators' addresses, which the coordinators pass to each other and to the foremen.

use plinth_types::ServiceRef;
use serde::{Deserialize, Serialize};

/// The address of a coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CoordinatorContact {
    /// The coordinator's service name and node, such as `coordinator-1@node-1`.
    pub service: ServiceRef,
    /// The coordinator's address, as `host:port`. The host name is resolved for each connection.
    pub address: String,
}
