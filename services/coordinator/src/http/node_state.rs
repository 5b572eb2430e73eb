//! Orders about nodes: to drain one, to take that back, to remove it.

use axum::extract::State;
use axum::response::Response;
use plinth_api::config::PatchQuery;
use plinth_api::nodes::OrderNode;
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Failure, Json, NoBody, Path, Query};
use plinth_system_config::NodeState;
use plinth_types::NodeId;

use super::config_change::carry_out;
use super::{Forwarded, Shared};

/// Why a node may not be ordered to stand so.
pub(super) const REFUSALS: &[ErrorCode] =
    &[ErrorCode::NotFound, ErrorCode::Unsatisfiable, ErrorCode::CommitUnknownResult];

/// `POST /v1/nodes/{node}/drain`.
pub(super) async fn drain_node(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Path(meant): Path<NodeId>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    give(node, forwarded, meant, NodeState::Draining, query).await
}

/// `DELETE /v1/nodes/{node}/drain`.
pub(super) async fn use_node_again(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Path(meant): Path<NodeId>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    give(node, forwarded, meant, NodeState::InUse, query).await
}

/// `DELETE /v1/nodes/{node}`.
pub(super) async fn remove_node(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Path(meant): Path<NodeId>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    give(node, forwarded, meant, NodeState::Removed, query).await
}

/// `PUT /v1/standing`.
pub(super) async fn order_node(
    State(node): State<Shared>,
    forwarded: Forwarded,
    _: Query<Nothing>,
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
