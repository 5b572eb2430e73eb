//! Orders about nodes: the same on a gateway, a coordinator and the director.

use plinth_system_config::{NodeState, NodeStateError, Recorded};
use plinth_types::{ConfigVersion, Epoch, NodeId, ServiceRef};
use serde::{Deserialize, Serialize};

use crate::config::PatchState;
use crate::{Endpoint, ErrorCode, Nothing, Problem};

/// Changes the state of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OrderNode {
    /// The node's name.
    pub node: NodeId,
    /// The requested state.
    pub standing: NodeState,
    /// Validate the change without applying it.
    #[serde(default)]
    pub dry_run: bool,
}

impl OrderNode {
    /// What it does, for people.
    #[must_use]
    pub fn describe(&self) -> String {
        let node = &self.node;
        match self.standing {
            NodeState::InUse => format!("{node} is in use again"),
            NodeState::Draining => format!("{node} is being drained"),
            NodeState::Removed => format!("{node} is removed"),
        }
    }

    /// The result of the change, in the configuration that is in force or would be changed.
    #[must_use]
    pub fn answer(&self, state: PatchState, recorded: &Recorded, epoch: Epoch) -> NodeOrdered {
        NodeOrdered {
            state,
            config_version: recorded.config.config_version,
            epoch,
            node: self.node.clone(),
            standing: self.standing,
            remaining: recorded.config.remaining_on(&self.node),
        }
    }
}

/// The result of draining, undraining or removing a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeOrdered {
    /// The state of the change at the time of the response.
    pub state: PatchState,
    /// The number of the current configuration. A dry run does not change it.
    pub config_version: ConfigVersion,
    /// The epoch in which the change was made.
    pub epoch: Epoch,
    /// The node's name.
    pub node: NodeId,
    /// The node's state after the change.
    pub standing: NodeState,
    /// The services that the configuration still places on the node. Draining is complete when this is empty.
    pub remaining: Vec<ServiceRef>,
}

crate::config::outcome!(NodeOrdered);

/// A node that is draining, drained or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ListedNode {
    /// The node's name.
    pub node: NodeId,
    /// The requested state.
    pub standing: NodeState,
    /// True if no services remain on the node.
    pub drained: bool,
    /// The services that the configuration still places on the node.
    pub remaining: Vec<ServiceRef>,
}

impl ListedNode {
    /// The nodes about which something is ordered, in the order of their names.
    #[must_use]
    pub fn all(recorded: &Recorded) -> Vec<ListedNode> {
        let ordered = recorded.config.nodes.iter().filter(|(_, entry)| !entry.standing.is_in_use());
        let standing = ordered.map(|(node, entry)| {
            let (node, remaining) = (node.clone(), recorded.config.remaining_on(node));
            let drained = remaining.is_empty();
            ListedNode { node, standing: entry.standing, drained, remaining }
        });
        standing.collect()
    }
}

/// Why a node can't be ordered to stand so, as a problem.
#[must_use]
pub fn refused(error: &NodeStateError) -> Problem {
    let code = match error {
        NodeStateError::Unknown(_) => ErrorCode::NotFound,
        NodeStateError::Removed(_)
        | NodeStateError::InUse(_)
        | NodeStateError::Remaining { .. }
        | NodeStateError::Needed { .. }
        | NodeStateError::NoOther { .. }
        | NodeStateError::SmallTeam { .. } => ErrorCode::Unsatisfiable,
    };
    Problem::new(code, error.to_string()).with("field", "node")
}

/// `PUT /v1/standing`.
pub const ORDER_NODE: Endpoint<OrderNode, NodeOrdered> = Endpoint::put("/v1/standing");
/// `POST /v1/nodes/{node}/drain` at a gateway or coordinator.
pub const DRAIN_NODE: Endpoint<Nothing, NodeOrdered> = Endpoint::post("/v1/nodes/{node}/drain");
/// `DELETE /v1/nodes/{node}/drain` at a gateway or coordinator.
pub const USE_NODE_AGAIN: Endpoint<Nothing, NodeOrdered> =
    Endpoint::delete("/v1/nodes/{node}/drain");
/// `DELETE /v1/nodes/{node}` at a gateway or coordinator.
pub const REMOVE_NODE: Endpoint<Nothing, NodeOrdered> = Endpoint::delete("/v1/nodes/{node}");
