//! Detects a second cold start under one cluster id, and stops it (invariant 11).
//!
//! A cluster that was founded on one node keeps its cluster file when it grows. If that node loses its disk while the
//! others are unreachable, nothing vetoes a cold start. Once the others report again, the new director would take their
//! logs and storages for unused, and have them removed.
//!
//! A cluster that still consists of one node therefore asks a new node's logs and storages for their configuration before
//! it registers the node. If they belong to another group, it ignores that node and refuses its own foreman, which then
//! stops all workers and exits.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;
use plinth_api::foreman::NodeReport;
use plinth_api::{CallError, ErrorCode, Nothing, Target, log};
use plinth_service::Failure;
use plinth_system_config::bootstrap::EPOCH_GAP;
use plinth_types::{GroupId, Incarnation, NodeId};

use super::inputs::keeps_configuration;
use crate::config::ALIVE_LIMIT;
use crate::consensus::Consensus;
use crate::env::Env;

/// Examines the reports of other nodes for as long as the cluster has only this one.
pub(crate) struct ColdStartGuard {
    env: Arc<Env>,
    consensus: Arc<Consensus>,
    findings: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    /// The foremen whose nodes have no data of another group.
    cleared: BTreeMap<NodeId, Incarnation>,
    /// A node that has such data.
    witness: Option<NodeId>,
}

impl ColdStartGuard {
    pub(crate) fn new(env: Arc<Env>, consensus: Arc<Consensus>) -> ColdStartGuard {
        ColdStartGuard { env, consensus, findings: Mutex::default() }
    }

    /// Returns true if the report may be registered, and false if it must be ignored for now.
    ///
    /// # Errors
    /// `duplicate_name` for this coordinator's own node, once its cold start has proved to be the second.
    pub(crate) async fn admits(&self, report: &NodeReport) -> Result<bool, Failure> {
        let Some(group) = self.lone_group() else { return Ok(true) };
        let (node, foreman) = (&report.node, report.foreman.incarnation);
        if *node == self.env.context.service().node {
            let Some(witness) = self.findings.lock().witness.clone() else { return Ok(true) };
            let detail = format!(
                "node {node} has founded a second cluster, probably after losing its disk: node {witness} has the data of the first. To rejoin, move the data directory of {node} away, and start it while the other nodes run; the writes that it has accepted alone are only in that directory. To keep the second cluster instead, empty the data directory of {witness}"
            );
            return Err(Failure::new(ErrorCode::DuplicateName, detail));
        }
        if self.findings.lock().cleared.get(node) == Some(&foreman) {
            return Ok(true);
        }

        // Ask each log and storage. One that is starting or silent may still turn out to have a configuration.
        let durable = || report.workers.iter().filter(|it| keeps_configuration(it.name.kind));
        let asked = durable().filter_map(|worker| worker.pid.as_ref()).map(|pid| async move {
            let (peers, target) = (self.env.context.peers(), Target::from(pid));
            peers.call(&target, &log::KEPT, &Nothing {}, None, ALIVE_LIMIT).await
        });
        let responses = join_all(asked).await;

        // A worker announces itself before it opens its store, and responds with `not_ready` meanwhile.
        let is_final = |error: &CallError| error.code() == Some(ErrorCode::Damaged);
        let is_complete = (report.settled || durable().next().is_none())
            && responses.iter().all(|it| it.as_ref().err().is_none_or(is_final));

        let mut kept = responses.iter().flatten().filter_map(|kept| kept.recorded.as_ref());
        let cluster = self.env.cluster.cluster_id;
        if kept.any(|it| it.config.cluster_id == cluster && it.config.group_id != group) {
            self.findings.lock().witness = Some(node.clone());
            return Ok(false);
        }

        // A worker that is down now is asked once it runs.
        if is_complete && durable().all(|worker| worker.pid.is_some()) {
            self.findings.lock().cleared.insert(node.clone(), foreman);
        }
        Ok(is_complete)
    }

    /// Returns the group if it comes from a cold start, and nothing of the cluster is on another node.
    fn lone_group(&self) -> Option<GroupId> {
        let group = self.consensus.active()?;
        let (state, own) = (group.state(), &self.env.context.service().node);
        let mut services = state.recorded.iter().flat_map(|it| it.config.layout.services());

        // A group that has replaced a lost one begins above the gap, and finds that group's configurations on the workers.
        let is_lone = state.epoch.0 < EPOCH_GAP
            && services.all(|(_, service)| service.node == *own)
            && group.members().len() == 1;
        state.group.filter(|_| is_lone)
    }
}
