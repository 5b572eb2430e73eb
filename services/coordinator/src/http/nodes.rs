//! The registry of nodes.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use plinth_api::coordinator::{
    CHANGED_NODES, CoordinatorContact, Nodes, NodesQuery, PROCESSES, Processes, REPORT, ReportQuery,
};
use plinth_api::foreman::{NodeOrders, NodeReport};
use plinth_api::nodes::ListedNode;
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, Failure, Json, Query};
use plinth_system_config::{Recorded, SERVED_LEVEL};
use plinth_types::{Pid, ServiceKind, ServiceRef};
use tokio::time::{Instant, sleep};

use super::{Forwarded, Shared};
use crate::config::REPORT_ROUND;
use crate::consensus::Route;
use crate::handover;
use crate::node::Node;
use crate::registry::{Registration, Registry};
use crate::state::ClusterState;

/// What a node's foreman is told: the cluster's id once the cluster is founded, and what is ordered
/// about the node.
fn orders(node: &Node, report: &NodeReport) -> NodeOrders {
    let state = node.consensus.active().map(|group| group.state());
    let state = state.filter(|state| state.group.is_some());
    let recorded = state.as_ref().and_then(|state| state.recorded.as_ref());
    NodeOrders {
        handover: handover::progress(node, report),
        stamp: recorded.map(|recorded| recorded.stamp()).unwrap_or_default(),
        standing: recorded
            .map(|recorded| recorded.config.node_state(&report.node))
            .unwrap_or_default(),
        coordinators: recorded.map(contacts).unwrap_or_default(),
        cluster: state.as_ref().and_then(|state| state.cluster),
        epoch: state.map(|state| state.epoch).unwrap_or_default(),
    }
}

/// Where the coordinators answer, those of both memberships during a change.
fn contacts(recorded: &Recorded) -> Vec<CoordinatorContact> {
    let known = recorded.config.coordinator_addresses().into_iter();
    known.map(|(service, address)| CoordinatorContact { service, address }).collect()
}

/// Waits for one round of reports if the registry has just begun to fill. Its callers would otherwise take running
/// nodes for dead: a gateway, for example, would end the transactions that another gateway holds.
async fn until_informed(registry: &Registry, has_enough: fn(&Registry) -> bool) {
    const POLL: Duration = Duration::from_millis(20);
    let deadline = Instant::now() + REPORT_ROUND;
    while !registry.has_listened() && !has_enough(registry) && Instant::now() < deadline {
        sleep(POLL).await;
    }
}

/// `GET /v1/nodes`.
pub(super) async fn nodes(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    Query(query): Query<NodesQuery>,
) -> Json<Nodes> {
    if let Ok(Route::Remote(leader)) = node.consensus.route(forwarded)
        && let Some(nodes) = node.consensus.ask_leader(&leader, &CHANGED_NODES, &query).await
    {
        return Json(nodes);
    }
    // A recovery waits for this list, and needs only the nodes of the layout.
    until_informed(&node.registry, Registry::has_all_of_layout).await;
    let mut nodes = node.registry.nodes();
    if query.known.is_some_and(|known| known == NodesQuery::digest(&nodes)) {
        tokio::select! {
            biased;
            () = node.env.context.stopping() => {}
            () = node.registry.until_other_than(&nodes) => {}
            () = sleep(NodesQuery::WAIT) => {}
        }
        // This process may have been frozen meanwhile.
        until_informed(&node.registry, Registry::has_all_of_layout).await;
        nodes = node.registry.nodes();
    }

    let state = node.consensus.active().map(|group| group.state());
    Json(Nodes { nodes, ordered: state.map(|state| ordered(&state)).unwrap_or_default() })
}

/// What is ordered about nodes. What the last ready epoch has on a node is still there until the next one
/// is ready: its config team must confirm that.
fn ordered(state: &ClusterState) -> Vec<ListedNode> {
    let mut ordered = state.recorded.as_ref().map(ListedNode::all).unwrap_or_default();
    for one in &mut ordered {
        let before = state.ready.iter().flat_map(|ready| ready.config.remaining_on(&one.node));
        one.remaining.extend(before);
        one.remaining.sort();
        one.remaining.dedup();
        one.drained = one.remaining.is_empty();
    }
    ordered
}

/// `POST /v1/nodes`.
pub(super) async fn report_node(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    Query(query): Query<ReportQuery>,
    Json(report): Json<NodeReport>,
) -> Answer<NodeOrders> {
    if !node.guard.admits(&report).await? {
        return Ok(Json(NodeOrders::default()));
    }
    check_release(&node, &report)?;
    if let Registration::Undecided = node.registry.register(&report, forwarded).await? {
        return Ok(Json(NodeOrders::default()));
    }

    // The leader appoints, so it must hear of every node, whomever the foreman has asked.
    if !query.direct
        && let Ok(Route::Remote(leader)) = node.consensus.route(forwarded)
    {
        let (this, report) = (Arc::clone(&node), report.clone());
        drop(node.env.context.scope().spawn("pass on a report", async move {
            // The foreman reports again in a second; one that is lost matters little.
            drop(this.consensus.forward(&leader, &REPORT, &report).await);
        }));
    }
    Ok(Json(orders(&node, &report)))
}

/// Refuses a node that was away while the format level rose, and has returned with its old release. Its services would
/// accept assignments, and silently ignore the fields that they do not know (invariant 10).
fn check_release(node: &Node, report: &NodeReport) -> Result<(), Failure> {
    let Some(group) = node.consensus.active() else { return Ok(()) };
    let Some(level) = group.state().recorded.as_ref().map(|recorded| recorded.config.format_level)
    else {
        return Ok(());
    };

    // The first recovery on older data waits for such nodes to stop, so it must see them.
    if level < SERVED_LEVEL || !report.runs_release_below(level) {
        return Ok(());
    }
    let detail = format!(
        "the cluster is at format level {level}, which a process on {} does not read: run a newer release there",
        report.node
    );
    Err(Failure::new(ErrorCode::Unsatisfiable, detail))
}

/// `GET /v1/processes`.
pub(super) async fn processes(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
) -> Json<Processes> {
    if let Ok(Route::Remote(leader)) = node.consensus.route(forwarded)
        && let Some(processes) = node.consensus.ask_leader(&leader, &PROCESSES, &Nothing {}).await
    {
        return Json(processes);
    }
    // A node with only a gateway is in no layout, so nothing shows early that this list is complete.
    until_informed(&node.registry, |_| false).await;
    let group = node.consensus.active();
    let director = group
        .as_ref()
        .and_then(|group| group.state().appointed.clone())
        .map(|appointed| appointed.pid.incarnation);
    let leader = group.and_then(|group| {
        let leader = group.leader()?;
        group.members().into_iter().find(|member| member.raft_id == leader)
    });
    let role = |service: &ServiceRef, pid: &Pid| match service.kind() {
        ServiceKind::Director if Some(pid.incarnation) == director => "active",
        ServiceKind::Director => "standby",
        ServiceKind::Coordinator
            if leader.as_ref().is_some_and(|leader| leader.service == *service) =>
        {
            "leader"
        }
        ServiceKind::Coordinator => "follower",
        _ => "serving",
    };
    let processes = node.registry.processes(&role);
    Json(Processes { processes })
}
