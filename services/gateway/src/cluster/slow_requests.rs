//! The finding about persistently slow requests. It names no key or user, because status and metrics check no grants.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use plinth_api::diagnosis::Finding;
use plinth_api::foreman::NodeReport;
use plinth_api::{Nothing, Target, log};
use plinth_client::timeline::Stage;
use plinth_service::Context;
use plinth_types::{NodeId, ServiceKind};

use super::activity::{ActivityRequest, GatewayActivity, workers};
use super::wording::{WARNING, list};
use crate::activity::{Recorder, Slowness};

/// The time limit of each of the two rounds of questions. A frozen node must not delay the status.
const LIMIT: Duration = Duration::from_millis(300);

/// Returns the finding if requests are persistently slow at any gateway.
pub(super) async fn at_any_gateway(
    context: &Context,
    recorder: &Recorder,
    nodes: &[NodeReport],
) -> Option<Finding> {
    let gateways =
        ActivityRequest::default().ask_nodes(context, recorder, nodes, LIMIT).await.gateways;
    diagnose(context, &gateways, nodes, recorder.threshold_ms()).await
}

/// Returns the finding if requests are persistently slow at this gateway. Sends no request otherwise.
pub(super) async fn at_this_gateway(
    context: &Context,
    recorder: &Recorder,
    nodes: &[NodeReport],
) -> Option<Finding> {
    let own = ActivityRequest::default().ask_locally(context, recorder);
    diagnose(context, &[own], nodes, recorder.threshold_ms()).await
}

async fn diagnose(
    context: &Context,
    gateways: &[GatewayActivity],
    nodes: &[NodeReport],
    threshold_ms: u64,
) -> Option<Finding> {
    let worst = gateways
        .iter()
        .flat_map(|it| &it.slowness)
        .max_by_key(|it| u64::from(it.slow) * it.mean_ms)?;
    let affected: BTreeSet<NodeId> = gateways
        .iter()
        .filter(|gateway| gateway.slowness.iter().any(|it| it.class == worst.class))
        .map(|it| it.gateway.node.clone())
        .collect();

    Some(finding(worst, &Vec::from_iter(affected), sync_times(context, nodes).await, threshold_ms))
}

/// Returns the median time of a sync on each node that has a log of this epoch, in milliseconds.
async fn sync_times(context: &Context, nodes: &[NodeReport]) -> BTreeMap<NodeId, u64> {
    let calls = workers(nodes, ServiceKind::Log).into_iter().map(|(service, pid)| async move {
        let target = Target::from(&pid?);
        let status = context.peers().call(&target, &log::STATUS, &Nothing {}, None, LIMIT).await;
        let status = status.ok().filter(|it| it.open && it.locked >= context.epoch())?;

        let mut times = status.syncs.recent_ms;
        times.sort_unstable();
        Some((service.node, *times.get(times.len() / 2)?))
    });
    join_all(calls).await.into_iter().flatten().collect()
}

fn finding(
    worst: &Slowness,
    gateways: &[NodeId],
    mut syncs: BTreeMap<NodeId, u64>,
    threshold_ms: u64,
) -> Finding {
    let Slowness { class, requests, slow, mean_ms, stage } = worst;
    let stage = Stage::ALL.into_iter().find(|it| it.name() == stage).unwrap_or(Stage::Gateway);

    // The director replaces a log only if its disk is very slow, and much slower than the others. A commit waits for up
    // to three syncs in a row, and contended keys are written one commit at a time.
    let waits_for_logs = matches!(stage, Stage::Commit | Stage::Conflicts | Stage::ReadVersion);
    syncs.retain(|_, ms| waits_for_logs && *ms > threshold_ms / 3);
    let nodes: Vec<NodeId> = syncs.keys().cloned().collect();

    let (cause, advice) = match syncs.values().max() {
        Some(ms) => (
            format!("{class} are slow because a disk sync takes up to {ms} ms on {}", list(&nodes)),
            "check for a failing disk, and for other programs that use it",
        ),
        None => (
            format!("{class} are slow, and spend most of their time {}", stage.description()),
            advice(stage),
        ),
    };
    let percent = u64::from(*slow) * 100 / u64::from(*requests).max(1);
    Finding {
        kind: "slow_requests".to_owned(),
        severity: WARNING.to_owned(),
        nodes,
        cause,
        effect: Some(format!(
            "{percent}% of the {class} sent to {} take about {mean_ms} ms",
            list(gateways)
        )),
        action: Some(format!("{advice}; `plinth slow` lists the requests")),
    }
}

fn advice(stage: Stage) -> &'static str {
    match stage {
        Stage::Conflicts => "find the contended keys with `plinth top --by conflicts`",
        Stage::Throttled => "find the heaviest writers with `plinth top --by writes`",
        Stage::Read => {
            "look for large ranges and hot keys with `plinth top --by reads`, and check the storages' disks"
        }
        Stage::Memory => "read large ranges in smaller pages, or add gateways",
        Stage::Commit => "look for large transactions, and check the nodes' processors and network",
        Stage::Admission | Stage::Gateway => "check the gateways' processors, or add gateways",
        Stage::Recovery | Stage::Retry | Stage::Forward | Stage::ReadVersion => {
            "check the nodes' processors and network"
        }
    }
}
