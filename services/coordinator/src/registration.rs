//! Which foreman gets a node's name when two claim it: a second machine that was given the name by mistake, or
//! a copy of the node's directory that was started beside the original.
//!
//! A foreman that reports in place of one that has ended is the ordinary case, so the other one is asked whether
//! it lives. If it does, the leader decides: the node whose directories the recorded layout names is the right one,
//! and of equals it is the first. So a node that runs keeps its name also where all coordinators were just started
//! and hear of the other one first.

use std::sync::Arc;

use plinth_api::common::INFO;
use plinth_api::coordinator::REPORT;
use plinth_api::foreman::{NodeOrders, NodeReport};
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_service::Failure;
use tokio::time::Instant;

use crate::config::ALIVE_LIMIT;
use crate::node::{Node, Place};
use crate::state::ClusterState;

/// What becomes of a report.
pub(crate) enum Registration {
    /// It counts.
    Accepted,
    /// It does not count yet: nobody leads who could say which foreman is the right one.
    Undecided,
}

/// Decides whether a report counts.
///
/// # Errors
/// `duplicate_name`: another living foreman has the node's name.
pub(crate) async fn register(
    node: &Arc<Node>,
    report: &NodeReport,
    passed_on: bool,
) -> Result<Registration, Failure> {
    let rival = node.registry().rival(Instant::now(), report).cloned();
    let Some(rival) = rival else { return Ok(Registration::Accepted) };
    // Another process at its address refuses what is meant for it.
    let (peers, foreman) = (node.context.peers(), Target::from(&rival.foreman));
    if peers.call(&foreman, &INFO, &Nothing {}, None, ALIVE_LIMIT).await.is_err() {
        return Ok(Registration::Accepted);
    }
    match node.place(passed_on) {
        Ok(Place::Here(group)) => {
            if stores_in_use(&group.state(), report) > stores_in_use(&group.state(), &rival) {
                tracing::warn!(
                    node = %report.node, foreman = %report.foreman, second = %rival.foreman,
                    "two foremen have the node's name: the recorded layout names the directories of the first"
                );
                return Ok(Registration::Accepted);
            }
            Err(refuse(node, report, &rival))
        }
        Ok(Place::There(leader)) => {
            let NodeOrders { .. } = node.pass_on(&leader, &REPORT, report).await?;
            Ok(Registration::Accepted)
        }
        Err(_) => Ok(Registration::Undecided),
    }
}

fn refuse(node: &Node, report: &NodeReport, holder: &NodeReport) -> Failure {
    let (name, foreman) = (&report.node, &holder.foreman);
    if node.registry().refuse(report) {
        tracing::warn!(node = %name, foreman = %foreman, second = %report.foreman, "a second foreman claims the node's name, and is refused");
        node.context.runtime().mark("coordinator.refused_second_foreman");
    }
    let detail = format!(
        "the name {name} is taken: its foreman is running as process {} at {}. Stop that one first, or give this node another name and an empty directory; a copy of a data directory can't run beside the original",
        foreman.os_pid, foreman.address
    );
    Failure::new(ErrorCode::DuplicateName, detail)
}

/// How many of a node's directories the recorded layout names.
fn stores_in_use(state: &ClusterState, report: &NodeReport) -> usize {
    let Some(recorded) = &state.recorded else { return 0 };
    let stores = report.workers.iter().filter_map(|worker| worker.store);
    stores.filter(|store| recorded.config.layout.names_store(*store)).count()
}
