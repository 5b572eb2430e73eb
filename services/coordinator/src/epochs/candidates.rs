//! Chooses the next director among the standbys. It gathers the facts by which [`Preference`] ranks their nodes.

use plinth_api::diagnosis::Blocker;
use plinth_types::NodeId;
use tokio::time::Instant;

use super::context::TermContext;
use super::past::PastDirectors;
use super::preference::{Preference, Rank};
use crate::faults;
use crate::registry::Candidate;
use crate::state::ClusterState;

/// Chooses the standby to appoint, or returns the reason why there is none.
pub(super) fn choose(
    ctx: TermContext<'_>,
    past: &PastDirectors,
    state: &ClusterState,
) -> Result<Candidate, Blocker> {
    let (now, preference) = (Instant::now(), preference(ctx, state));
    let reports = ctx.registry.reports();

    // Invariant 11: every initial node stores the cluster's id before the first epoch, and so vetoes another cold
    // start.
    if state.recorded.is_none() {
        let cluster = &ctx.env.cluster;
        let missing = reports.without_id(now, &cluster.initial_nodes, cluster.cluster_id);
        if !missing.is_empty() {
            let names: Vec<&str> = missing.iter().map(|node| node.as_str()).collect();
            let reason =
                format!("these nodes have not written the cluster's id yet: {}", names.join(", "));
            return Err(Blocker::new(reason).blaming(&missing));
        }
    }

    let mut spent = past.spent().clone();
    spent.extend(state.appointed.as_ref().map(|appointed| appointed.pid.incarnation));
    reports
        .candidate(now, &spent, |node| rank(&preference, state, node))
        .ok_or_else(|| Blocker::new("no standby director is running; start one"))
}

fn preference(ctx: TermContext<'_>, state: &ClusterState) -> Preference {
    let own = &ctx.env.context.service().node;
    let has_successor = ctx.group.members().len() > 1;
    let mut silent = ctx.silent_nodes();
    faults::on_silent_nodes(&ctx.env.context, ctx.group, &mut silent);

    let reports = ctx.registry.reports();
    let stopping = reports.nodes(Instant::now()).filter(|report| report.stopping);
    Preference {
        silent,
        excluded: ctx.faults.excluded(),
        stopping: stopping.map(|report| report.node.clone()).collect(),
        partly_cut: ctx.group.cuts.borrow().confirmed(),
        leader: has_successor.then(|| own.clone()),
        home: state.recorded.as_ref().map(|it| it.config.layout.director.node.clone()),
    }
}

/// Returns true if a standby on the last director's node would be preferred to `candidate`.
pub(super) fn is_home_better(
    ctx: TermContext<'_>,
    state: &ClusterState,
    candidate: &Candidate,
) -> bool {
    let preference = preference(ctx, state);
    let Some(home) = &preference.home else { return false };

    let other = rank(&preference, state, &candidate.service.node);
    let is_better = rank(&preference, state, home).is_some_and(|home| Some(home) < other);
    is_better && ctx.registry.reports().has_reported(Instant::now(), home)
}

fn rank(preference: &Preference, state: &ClusterState, node: &NodeId) -> Option<Rank> {
    let recorded = state.recorded.as_ref();
    preference.rank(node, recorded.map(|it| it.config.node_state(node)).unwrap_or_default())
}
