//! The nodes of the cluster, and orders about them: asked of the coordinators, and passed on.

use axum::extract::State;
use axum::response::Response;
use plinth_api::config::PatchQuery;
use plinth_api::nodes::{DRAIN_NODE, ORDER_NODE, OrderNode, REMOVE_NODE, USE_NODE_AGAIN};
use plinth_api::{ErrorCode, coordinator};
use plinth_service::{Failure, LED, Path, Query, Routes, changed, operations};
use plinth_status::coordinators::CHANGE;
use plinth_system_config::NodeState;
use plinth_types::NodeId;

use crate::parse::NoBody;
use crate::respond::served;
use crate::state::HttpGateway;

/// Why a node may not be ordered to stand so.
const REFUSALS: &[ErrorCode] =
    &[ErrorCode::NotFound, ErrorCode::Unsatisfiable, ErrorCode::CommitUnknownResult];

/// Describes the parameter of the paths.
const NODE_NAME: &str = "The node's name, such as node-4";

pub(crate) fn routes() -> Routes<HttpGateway> {
    operations! {
        tag = "cluster";

        /// Returns the running nodes with their workers, and the nodes that are draining or removed.
        observer: custom(coordinator::NODES, list_nodes).fails(LED);
        /// Moves all services and data off a node. `ordered` in `GET /v1/nodes` shows what remains.
        administrator: custom(DRAIN_NODE, drain_node)
            .path_parameter::<NodeId>("node", NODE_NAME)
            .parameters::<PatchQuery>()
            .returns_made_or_recorded()
            .fails(LED)
            .fails(REFUSALS);
        /// Returns a draining or removed node to service.
        administrator: custom(USE_NODE_AGAIN, use_node_again)
            .path_parameter::<NodeId>("node", NODE_NAME)
            .parameters::<PatchQuery>()
            .returns_made_or_recorded()
            .fails(LED)
            .fails(REFUSALS);
        /// Removes a drained node, which is then not used even if it reports.
        administrator: custom(REMOVE_NODE, remove_node)
            .path_parameter::<NodeId>("node", NODE_NAME)
            .parameters::<PatchQuery>()
            .returns_made_or_recorded()
            .fails(LED)
            .fails(REFUSALS);
    }
}

async fn list_nodes(State(gateway): State<HttpGateway>) -> Result<Response, Failure> {
    gateway.observer.coordinators.ask(&coordinator::NODES).await.map(served)
}

async fn drain_node(
    State(gateway): State<HttpGateway>,
    Path(node): Path<NodeId>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    stand(&gateway, node, NodeState::Draining, query).await
}

async fn use_node_again(
    State(gateway): State<HttpGateway>,
    Path(node): Path<NodeId>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    stand(&gateway, node, NodeState::InUse, query).await
}

async fn remove_node(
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
    let answer = gateway.observer.coordinators.order(&ORDER_NODE, &order, CHANGE).await?;
    Ok(changed(answer.served_by, answer.body))
}
