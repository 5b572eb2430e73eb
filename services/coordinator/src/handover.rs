//! The coordinators' part in a planned stop: the leader leaves a stopping node, and tells that node when it may stop.
//! The leader also leaves a node that is excluded, unreachable or partly cut off, or that runs the commit path, and it gives way to a node
//! that an operator chooses.
//!
//! A stop's only state is the flag in the foreman's report, so a handover ends with that foreman, and any leader continues it.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::coordinator::LeaderMove;
use plinth_api::foreman::NodeReport;
use plinth_api::handover::{Handover, has_role, nodes_to_vacate};
use plinth_service::Failure;
use plinth_types::{Epoch, NodeId, ServiceRef};
use tokio::time::{Instant, sleep, timeout};

use crate::config::{LEADER_LEASE, LEADER_POLL, QUORUM_PATIENCE, TRANSFER_TIMEOUT};
use crate::consensus::Group;
use crate::node::Node;
use crate::raft::Voters;

/// A cluster that has been recovering for this long is not waited for.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A misplaced leader moves after this many checks in a row, [`PLACEMENT_PERIOD`] apart. Until then a recovery is likely to
/// follow, which moves the commit path instead.
const PLACEMENT_CHECKS: usize = 5;
const PLACEMENT_PERIOD: Duration = Duration::from_secs(1);
/// The pause between two surveys of the voters' connections.
const SURVEY_PERIOD: Duration = Duration::from_secs(5);

fn vacated(node: &Node, group: &Group) -> Result<BTreeSet<NodeId>, String> {
    let state = group.state();
    let recorded = state.recorded.as_ref().ok_or("the cluster has not started yet")?;
    let reports = node.registry.reports();
    nodes_to_vacate(&recorded.config, &reports.nodes(Instant::now()).collect::<Vec<_>>())
}

/// Returns the progress of a node's handover, or `None` if the node is not stopping or this coordinator cannot tell.
pub(crate) fn progress(node: &Node, report: &NodeReport) -> Option<Handover> {
    if !report.stopping {
        return None;
    }
    let group = node.consensus.active()?;
    let is_leader = group.is_leading() && !group.has_lost_quorum();

    // Followers decline too, because the leader may be the first to exit when all nodes stop. Otherwise they leave it to
    // the leader: one that has just started or is partly cut off does not know all nodes.
    if let Err(reason) = vacated(node, &group) {
        let is_informed = group.state().recorded.is_some() && node.registry.has_listened();
        let others_stop =
            node.registry.nodes().iter().any(|it| it.stopping && it.node != report.node);
        let may_lack_leader = others_stop || group.leader().is_none() || group.has_lost_quorum();
        return (is_leader || (is_informed && may_lack_leader))
            .then_some(Handover::Declined(reason));
    }
    if !is_leader {
        return None;
    }
    if node.consensus.recovering_for().is_some_and(|time| time >= RECOVERY_TIMEOUT) {
        return Some(Handover::Declined("the cluster is not accepting commits".to_owned()));
    }

    let state = group.state();
    let is_complete = node.env.context.service().node != report.node
        && state.ready_director().is_some()
        && !has_role(&state.recorded.as_ref()?.config.layout, &report.node);
    Some(if is_complete { Handover::Complete } else { Handover::Pending })
}

/// Transfers the leadership once this coordinator's node is stopping. Never returns: the caller drops the future when the
/// term ends.
pub(crate) async fn transfer_leadership(node: &Node, group: &Group) {
    let own = &node.env.context.service().node;
    let mut attempts = 0;
    loop {
        let next_report = node.registry.changed();
        if !node.registry.reports().nodes(Instant::now()).any(|it| it.stopping && it.node == *own) {
            next_report.await;
            continue;
        }

        // Give other nodes a moment to report that they stop too. Commits need no leader, but a recovery does, so an
        // election must not interrupt one.
        sleep(LEADER_POLL).await;
        let vacated = vacated(node, group).unwrap_or_default();
        if vacated.contains(own) && group.state().ready_director().is_some() {
            // Among five voters the successor's first election fails, because the followers' leases
            // last. This member must not win the next one.
            group.contact.abstain();
            if group.ask_successor(&vacated, attempts).await {
                node.env.context.runtime().mark("coordinator.transferred_leadership");
                sleep(TRANSFER_TIMEOUT).await;
            }
            attempts += 1;
        }
    }
}

/// Transfers the leadership while this coordinator's node is a bad place for it. That pauses no commit. Never returns.
pub(crate) async fn place_leadership(node: &Node, group: &Group) {
    let mut checks: usize = 0;
    loop {
        sleep(PLACEMENT_PERIOD).await;
        let Some(unfit) = unfit_nodes(node, group) else {
            checks = 0;
            continue;
        };

        checks += 1;
        if checks.is_multiple_of(PLACEMENT_CHECKS)
            && group.ask_successor(&unfit, checks / PLACEMENT_CHECKS - 1).await
        {
            node.env.context.runtime().mark("coordinator.left_unfit_node");

            // The successor's request for a vote cannot reach this member, so its election fails, and another follows.
            if !hears_other_nodes(node) {
                group.contact.abstain();
            }
        }
    }
}

/// Transfers the leadership if the other coordinators cannot call this one, even during a recovery. Never returns.
pub(crate) async fn leave_if_unreachable(node: &Node, group: &Group) {
    let runtime = node.env.context.runtime();
    let own = BTreeSet::from([node.env.context.service().node.clone()]);
    let mut attempts = 0;
    loop {
        // A deliberate fault: the leader stays as long as its own calls succeed.
        let is_checked = !runtime.fault("coordinator.asks_for_no_call_back");
        let epoch = group.state().epoch;
        let voters = Voters::new(&group.raft, &group.network);
        if is_checked && voters.should_give_way(until_appointment(group, epoch)).await {
            tracing::warn!("the other coordinators cannot call this one; giving up the leadership");
            runtime.mark("coordinator.left_unreachable_node");
            group.contact.abstain();
            group.ask_successor(&own, attempts).await;
            attempts += 1;
            continue;
        }

        // Commits wait for a new director, so an appointment brings the next check forward.
        let _ =
            timeout(runtime.until_tick(PLACEMENT_PERIOD), until_appointment(group, epoch)).await;
    }
}

/// Waits until an epoch after `epoch` is appointed.
async fn until_appointment(group: &Group, epoch: Epoch) {
    let mut states = group.states.clone();
    if states.wait_for(|state| state.epoch != epoch).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Finds the nodes that are partly cut off, so that the leader and the director avoid them. Never returns.
pub(crate) async fn survey_connections(node: &Node, group: &Group) {
    let runtime = node.env.context.runtime();
    loop {
        // A deliberate fault: the leader stays where one node cannot reach it.
        if !runtime.fault("coordinator.surveys_no_connections") {
            let cut = Voters::new(&group.raft, &group.network).find_partly_cut().await;
            let members = group.members().into_iter().filter(|it| cut.contains(&it.raft_id));
            let nodes = members.map(|member| member.service.node).collect();
            group.cuts.send_modify(|cuts| cuts.record(nodes));
        }
        sleep(runtime.until_tick(SURVEY_PERIOD)).await;
    }
}

/// Makes one attempt to move the leadership to `target`. The caller repeats it until the request reaches the new leader, which
/// learns from it that it was chosen.
///
/// # Errors
/// `invalid_request` if the node cannot lead, and `not_ready` if it may be able to soon.
pub(crate) async fn move_leadership(
    node: &Node,
    group: &Group,
    target: &NodeId,
) -> Result<LeaderMove, Failure> {
    // A leader that has just been deposed must not report success.
    group.read().await?;
    if node.env.context.service().node == *target {
        group.mark_chosen();
        return Ok(LeaderMove { is_complete: true });
    }
    check_successor(node, group, target)?;

    let voters = group.members().into_iter().map(|member| member.service.node);
    let others: BTreeSet<NodeId> = voters.filter(|voter| voter != target).collect();
    if group.ask_successor(&others, 0).await {
        node.env.context.runtime().mark("coordinator.moved_leadership_on_request");

        // Another attempt would restart the election that is in progress.
        let mut metrics = group.metrics();
        let deposed = metrics.wait_for(|it| it.current_leader != Some(group.raft_id));
        drop(timeout(TRANSFER_TIMEOUT, deposed).await);
    }
    Ok(LeaderMove { is_complete: false })
}

/// Refuses a node that cannot win an election, or that would give the leadership up again.
fn check_successor(node: &Node, group: &Group, target: &NodeId) -> Result<(), Failure> {
    let refuse = |code, reason: &str| Err(Failure::new(code, format!("{target} {reason}")));
    let state = group.state();
    let config = state.recorded.as_ref().map(|it| &it.config);

    if !group.members().iter().any(|member| member.service.node == *target) {
        return refuse(ErrorCode::InvalidRequest, "has no coordinator; see `plinth members`");
    }
    if config.is_some_and(|it| !it.node_state(target).is_in_use()) {
        return refuse(ErrorCode::InvalidRequest, "is draining or removed");
    }
    if node.registry.nodes().iter().any(|it| it.node == *target && it.stopping) {
        return refuse(ErrorCode::InvalidRequest, "is stopping");
    }

    // These also hold for the first seconds after a node's restart.
    if config.is_some_and(|it| !it.next_coordinators.is_empty()) {
        return refuse(ErrorCode::NotReady, "cannot lead while the coordinators are changing");
    }
    if !group.responding(QUORUM_PATIENCE).iter().any(|it| it.node == *target) {
        return refuse(ErrorCode::NotReady, "does not respond to the leader");
    }
    if node.appointer.faults().excluded().contains(target) {
        return refuse(ErrorCode::NotReady, "is excluded after a fault; see `plinth status`");
    }
    Ok(())
}

/// Returns true if another node's reports arrive. A leader needs them to appoint a director. While the other coordinators run
/// release 0.4, which does not call back, they are also the only sign that this one can be called.
pub(crate) fn hears_other_nodes(node: &Node) -> bool {
    let own = &node.env.context.service().node;
    node.registry.reports().nodes(Instant::now()).any(|it| it.node != *own)
}

/// Returns the nodes that should not lead, if this is one of them and the cluster is calm enough for an election.
fn unfit_nodes(node: &Node, group: &Group) -> Option<BTreeSet<NodeId>> {
    let (own, state) = (&node.env.context.service().node, group.state());
    let config = &state.recorded.as_ref()?.config;
    let reports = node.registry.nodes();
    if !config.next_coordinators.is_empty() || reports.iter().any(|it| it.stopping) {
        return None;
    }

    // With the director and the sequencer here, this node's loss would cost an election and then a recovery. That matters only
    // while the cluster could survive the loss, so an election is not risked while another node is missing.
    let excluded = node.appointer.faults().excluded();
    let runs = |service: &ServiceRef| {
        let mut workers = reports.iter().filter(|it| it.node == *own).flat_map(|it| &it.workers);
        service.node == *own && workers.any(|worker| worker.name == service.name)
    };
    let is_whole =
        excluded.is_empty() && group.responding(LEADER_LEASE).len() == group.members().len();
    let runs_director = state.ready_director().is_some_and(|it| runs(&it.service));

    // An operator's choice outweighs that cost. The next recovery moves the director away instead.
    let shares_fate =
        is_whole && runs_director && runs(&config.layout.sequencer) && !group.is_chosen();

    // A node that cannot reach the leader reports that there is none, and fails the operators' requests.
    let cuts = group.cuts.borrow().clone();
    let is_partly_cut = cuts.confirmed().contains(own) && !group.is_chosen();

    // An excluded or unreachable leader leaves even during a recovery, which it may be holding up.
    let must_leave = excluded.contains(own) || !hears_other_nodes(node);
    if !(must_leave || shares_fate || is_partly_cut) {
        return None;
    }

    let leaving = config.nodes.keys().filter(|it| !config.node_state(it).is_in_use());
    let mut unfit: BTreeSet<NodeId> =
        excluded.iter().chain(leaving).chain([own]).cloned().collect();

    // A successor that is partly cut off would hand the leadership back.
    if !must_leave {
        unfit.extend(cuts.suspected().iter().cloned());
    }
    Some(unfit)
}
