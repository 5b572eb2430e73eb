//! The nodes of the cluster, and orders about them: asked of the coordinators, and passed on.

use axum::extract::State;
use axum::response::Response;
use plinth_api::ErrorCode;
use plinth_api::config::PatchQuery;
use plinth_api::coordinator::{self, Nodes};
use plinth_api::nodes::{NodeOrdered, ORDER_NODE, OrderNode};
use plinth_service::{Fails as _, Failure, LED, Path, Query, Routes, changed};
use plinth_system_config::NodeState;
use plinth_types::NodeId;
use utoipa_axum::routes;

use crate::cluster::CHANGE;
use crate::http::parse::NoBody;
use crate::http::respond::served;
use crate::http::state::HttpGateway;

/// Why a node may not be ordered to stand so.
const REFUSALS: &[ErrorCode] =
    &[ErrorCode::NotFound, ErrorCode::Unsatisfiable, ErrorCode::CommitUnknownResult];

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .observer(routes!(nodes).fails(LED))
        .administrator(routes!(drain).fails(LED).fails(REFUSALS))
        .administrator(routes!(use_again).fails(LED).fails(REFUSALS))
        .administrator(routes!(remove).fails(LED).fails(REFUSALS))
}

/// Returns the running nodes with their workers, and the nodes that are draining or removed.
#[utoipa::path(get, path = "/v1/nodes", operation_id = "list_nodes", tag = "cluster", responses((status = 200, body = Nodes)))]
async fn nodes(State(gateway): State<HttpGateway>) -> Result<Response, Failure> {
    gateway.coordinators().ask(&coordinator::NODES).await.map(served)
}

/// Moves all services and data off a node. `ordered` in `GET /v1/nodes` shows what remains.
#[utoipa::path(
    post, path = "/v1/nodes/{node}/drain", operation_id = "drain_node", tag = "cluster",
    params(("node" = NodeId, Path, description = "The node's name, such as node-4"), PatchQuery),
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = NodeOrdered),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = NodeOrdered),
    )
)]
async fn drain(
    State(gateway): State<HttpGateway>,
    Path(node): Path<NodeId>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    stand(&gateway, node, NodeState::Draining, query).await
}

/// Returns a draining or removed node to service.
#[utoipa::path(
    delete, path = "/v1/nodes/{node}/drain", operation_id = "use_node_again", tag = "cluster",
    params(("node" = NodeId, Path, description = "The node's name, such as node-4"), PatchQuery),
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = NodeOrdered),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = NodeOrdered),
    )
)]
async fn use_again(
    State(gateway): State<HttpGateway>,
    Path(node): Path<NodeId>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    stand(&gateway, node, NodeState::InUse, query).await
}

/// Removes a drained node, which is then not used even if it reports.
#[utoipa::path(
    delete, path = "/v1/nodes/{node}", operation_id = "remove_node", tag = "cluster",
    params(("node" = NodeId, Path, description = "The node's name, such as node-4"), PatchQuery),
    responses(
        (status = 200, description = "The change is durable, was not needed, or passed a dry run", body = NodeOrdered),
        (status = 202, description = "No epoch is ready. The coordinators recorded the change, and the next epoch will store it", body = NodeOrdered),
    )
)]
async fn remove(
    State(gateway): State<HttpGateway>,
    Path(node): Path<NodeId>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    stand(&gateway, node, NodeState::Removed, query).await
}

async fn stand(
    gateway: &HttpGateway,
    node: NodeId,
    standing: NodeState,
    PatchQuery { dry_run }: PatchQuery,
) -> Result<Response, Failure> {
    let order = OrderNode { node, standing, dry_run };
    let answer = gateway.coordinators().order(&ORDER_NODE, &order, CHANGE).await?;
    Ok(changed(answer.served_by, answer.body))
}
