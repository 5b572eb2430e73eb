//! Orders about nodes: to drain one, to take that back, to remove it.

use axum::extract::State;
use axum::response::Response;
use plinth_api::ErrorCode;
use plinth_api::config::PatchQuery;
use plinth_api::nodes::{NodeOrdered, OrderNode};
use plinth_service::{Failure, Json, Path, Query};
use plinth_system_config::NodeState;
use plinth_types::NodeId;

use super::config_change::carry_out;
use super::{Forwarded, Shared};

/// Why a node may not be ordered to stand so.
pub(super) const REFUSALS: &[ErrorCode] =
    &[ErrorCode::NotFound, ErrorCode::Unsatisfiable, ErrorCode::CommitUnknownResult];

/// `POST /v1/nodes/{node}/drain`.
#[utoipa::path(
    post,
    path = "/v1/nodes/{node}/drain",
    operation_id = "drain_node",
    tag = "nodes",
    summary = "Moves all services and data off a node",
    params(("node" = NodeId, Path, description = "The node's name, such as node-4"), PatchQuery),
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = NodeOrdered),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = NodeOrdered),
    )
)]
pub(super) async fn drain(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Path(meant): Path<NodeId>,
    Query(query): Query<PatchQuery>,
) -> Result<Response, Failure> {
    give(node, forwarded, meant, NodeState::Draining, query).await
}

/// `DELETE /v1/nodes/{node}/drain`.
#[utoipa::path(
    delete,
    path = "/v1/nodes/{node}/drain",
    operation_id = "use_node_again",
    tag = "nodes",
    summary = "Returns a draining or removed node to service",
    params(("node" = NodeId, Path, description = "The node's name, such as node-4"), PatchQuery),
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = NodeOrdered),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = NodeOrdered),
    )
)]
pub(super) async fn use_again(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Path(meant): Path<NodeId>,
    Query(query): Query<PatchQuery>,
) -> Result<Response, Failure> {
    give(node, forwarded, meant, NodeState::InUse, query).await
}

/// `DELETE /v1/nodes/{node}`.
#[utoipa::path(
    delete,
    path = "/v1/nodes/{node}",
    operation_id = "remove_node",
    tag = "nodes",
    summary = "Removes a drained node, which is then not used even if it reports",
    params(("node" = NodeId, Path, description = "The node's name, such as node-4"), PatchQuery),
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = NodeOrdered),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = NodeOrdered),
    )
)]
pub(super) async fn remove(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Path(meant): Path<NodeId>,
    Query(query): Query<PatchQuery>,
) -> Result<Response, Failure> {
    give(node, forwarded, meant, NodeState::Removed, query).await
}

/// `PUT /v1/standing`.
#[utoipa::path(
    put,
    path = "/v1/standing",
    operation_id = "order_node",
    tag = "nodes",
    summary = "Changes the state of a node, as forwarded by a gateway or coordinator",
    request_body = OrderNode,
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = NodeOrdered),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = NodeOrdered),
    )
)]
pub(super) async fn order(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<OrderNode>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}

async fn give(
    node: Shared,
    forwarded: Forwarded,
    meant: NodeId,
    standing: NodeState,
    query: PatchQuery,
) -> Result<Response, Failure> {
    let order = OrderNode { node: meant, standing, dry_run: query.dry_run };
    carry_out(node, forwarded, order).await
}
