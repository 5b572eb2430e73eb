//! How many failures the cluster still tolerates.

use axum::extract::State;
use plinth_api::Nothing;
use plinth_api::coordinator::{ClusterHealth, HEALTH};
use plinth_service::Failure;

use super::status::own_status;
use super::{Forwarded, Served, Shared, served};
use crate::config::{QUORUM_PATIENCE, REPORT_LIFE};
use crate::consensus::{Group, Route};
use crate::registry::health::{HealthInputs, assess};

/// `GET /v1/cluster/health`. It answers whatever is broken.
pub(super) async fn health(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
) -> Served<ClusterHealth> {
    let route = node.consensus.route(forwarded);
    if let Ok(Route::Remote(leader)) = &route
        && let Some(health) = node.consensus.ask_leader(leader, &HEALTH, &Nothing {}).await
    {
        return Ok(served(&leader.service, health));
    }
    let group = node.consensus.active();
    let status = own_status(&node, group.as_ref());
    let ready = match route {
        Err(Failure(problem)) => Err(problem.detail),
        Ok(Route::Remote(leader)) => Err(format!("the leader {} does not respond", leader.service)),
        Ok(Route::Local(_)) if status.ready => Ok(()),
        Ok(Route::Local(_)) => {
            let why = status.problem.map(|problem| format!(": {problem}")).unwrap_or_default();
            Err(format!("epoch {} is in {}{why}", status.epoch, status.phase))
        }
    };
    let rejoining = group.as_ref().map(|group| group.seats().rejoining()).unwrap_or_default();
    let has_majority = group.as_ref().is_some_and(Group::leads_majority);
    let mut silent = Vec::new();
    if let Some(group) = group.as_ref().filter(|_| has_majority) {
        let responding = group.responding(QUORUM_PATIENCE);
        silent.extend(status.members.iter().filter(|it| !responding.contains(it)).cloned());
    }
    let recorded = group.and_then(|group| group.state().recorded.clone());
    let nodes = node.registry.nodes();
    let health = assess(&HealthInputs {
        nodes: &nodes,
        voters: &status.members,
        rejoining: &rejoining,
        silent: &silent,
        has_majority,
        config: recorded.as_ref().map(|recorded| &recorded.config),
        ready,
        recovering: node.consensus.recovering_for(),
        is_settled: node.env.started_at.elapsed() >= REPORT_LIFE,
    });
    Ok(served(node.env.context.service(), health))
}
