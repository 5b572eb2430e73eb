//! The finding about persistently slow requests. It names no key or user, because status and metrics check no grants.

use std::collections::{BTreeMap, BTreeSet};

use plinth_access::activity::{Recorder, Slowness};
use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::foreman::NodeReport;
use plinth_api::resources::{LogFigures, NodeResources};
use plinth_client::Topology;
use plinth_client::timeline::Stage;
use plinth_service::Context;
use plinth_types::NodeId;

use super::activity::{ActivityRequest, GatewayActivity};
use super::node_figures::survey_logs;
use super::wording::{are, list};

/// Returns the finding if requests are persistently slow at this gateway. Sends no request otherwise.
pub(super) async fn at_this_gateway(
    context: &Context,
    recorder: &Recorder,
    nodes: &[NodeReport],
    topology: Option<&Topology>,
) -> Option<Finding> {
    let own = ActivityRequest::default().ask_locally(context, recorder);
    diagnose(context, &[own], nodes, topology, recorder.threshold_ms()).await
}

/// Returns the finding if requests are persistently slow at any of `gateways`.
pub(super) async fn diagnose(
    context: &Context,
    gateways: &[GatewayActivity],
    nodes: &[NodeReport],
    topology: Option<&Topology>,
    threshold_ms: u64,
) -> Option<Finding> {
    let (worst_node, worst) = gateways
        .iter()
        .flat_map(|it| it.slowness.iter().map(move |slowness| (&it.gateway.node, slowness)))
        .max_by_key(|(_, it)| u64::from(it.slow) * it.mean_ms)?;
    let affected: BTreeSet<NodeId> = gateways
        .iter()
        .filter(|gateway| gateway.slowness.iter().any(|it| it.class == worst.class))
        .map(|it| it.gateway.node.clone())
        .collect();

    let mut logs = survey_logs(context, nodes).await;
    if topology.is_some_and(|it| has_fast_majority(it, &logs, threshold_ms)) {
        logs.clear();
    }
    let syncs = logs.into_iter().filter_map(|log| Some((log.service.node, log.sync_ms?))).collect();
    let waits =
        nodes.iter().filter_map(|it| Some((it.node.clone(), it.resources?.cpu_wait_percent)));
    Some(finding(worst, worst_node, Vec::from_iter(affected), syncs, waits.collect(), threshold_ms))
}

/// Returns true if a commit is slowed by a sync that takes this long. It waits for up to three syncs in a row.
fn is_slow_sync(ms: u64, threshold_ms: u64) -> bool {
    ms > threshold_ms / 3
}

/// Returns true if enough logs are fast that no commit waits for the slow ones.
fn has_fast_majority(topology: &Topology, logs: &[LogFigures], threshold_ms: u64) -> bool {
    let layout = &topology.live.recorded.config.layout;
    let is_fast = |index: usize| {
        let figures = logs.iter().find(|it| it.service == layout.logs[index].service);
        figures.and_then(|it| it.sync_ms).is_some_and(|ms| !is_slow_sync(ms, threshold_ms))
    };
    layout.majority && layout.log_quorums().cover_every_tag(is_fast)
}

/// `worst` was measured on `worst_node`, which is one of the `gateways` at which its class of requests is slow.
/// `syncs` has each node's median sync time in milliseconds, and `waits` its percentage of time waiting for a processor.
fn finding(
    worst: &Slowness,
    worst_node: &NodeId,
    mut gateways: Vec<NodeId>,
    mut syncs: BTreeMap<NodeId, u64>,
    mut waits: BTreeMap<NodeId, u32>,
    threshold_ms: u64,
) -> Finding {
    let Slowness { class, requests, slow, mean_ms, stage } = worst;
    let stage = Stage::ALL.into_iter().find(|it| it.name() == stage).unwrap_or(Stage::Gateway);

    // The director replaces a log only if its disk is very slow, and much slower than the others. Contended keys are
    // written one commit at a time.
    let waits_for_syncs =
        class.as_str() == "writes" && matches!(stage, Stage::Commit | Stage::Conflicts);
    syncs.retain(|_, ms| waits_for_syncs && is_slow_sync(*ms, threshold_ms));

    // A log that waits for a processor is late to notice that its sync has ended, so its disk only seems slow.
    waits.retain(|_, percent| *percent >= NodeResources::STARVED_PERCENT);
    syncs.retain(|node, _| !waits.contains_key(node));

    // A starved gateway is late in every stage, so its figures are no evidence against another node.
    let is_gateway_starved = waits.contains_key(worst_node);
    if is_gateway_starved {
        syncs.clear();
        gateways.retain(|node| waits.contains_key(node));
        waits.retain(|node, _| gateways.contains(node));
    }

    let nodes: Vec<NodeId> = if syncs.is_empty() {
        waits.into_keys().collect()
    } else {
        syncs.keys().cloned().collect()
    };

    let (cause, advice) = match syncs.values().max() {
        Some(ms) => (
            format!("{class} are slow because a disk sync takes up to {ms} ms on {}", list(&nodes)),
            "check for a failing disk, and for other programs that use it",
        ),
        None if !nodes.is_empty() => (
            if is_gateway_starved {
                format!("{class} are slow because {} short of processor time", are(&nodes))
            } else {
                format!("{class} are slow, and {} short of processor time", are(&nodes))
            },
            "add processors, or reduce the load and that of other programs",
        ),
        None => (
            format!("{class} are slow, and spend most of their time {}", stage.description()),
            advice(stage),
        ),
    };
    let percent = u64::from(*slow) * 100 / u64::from(*requests).max(1);
    let gateways = list(&gateways);
    Finding::new(FindingKind::SlowRequests, cause)
        .blaming(&nodes)
        .effect(format!("{percent}% of the {class} sent to {gateways} take about {mean_ms} ms"))
        .action(format!("{advice}; `plinth slow` lists the requests"))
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the finding for requests that are slow at the gateways of `c` and `d`, and slowest at that of `c`.
    fn explain(class: &str, stage: &str, slow_syncs: &str, starved: &str) -> Finding {
        let worst: Slowness = serde_json::from_value(
            json!({"class": class, "requests": 10, "slow": 5, "mean_ms": 900, "stage": stage}),
        )
        .unwrap();
        let node = |name: &str| name.parse::<NodeId>().unwrap();
        let syncs = BTreeMap::from([(node(slow_syncs), 300)]);
        let waits = BTreeMap::from([(node(starved), 90), (node("d"), 5)]);
        finding(&worst, &node("c"), vec![node("c"), node("d")], syncs, waits, 100)
    }

    #[test]
    fn the_disk_of_a_starved_node_is_not_blamed() {
        let cause = |slow_syncs: &str| explain("writes", "commit", slow_syncs, "a").cause;

        assert_eq!(cause("a"), "writes are slow, and a is short of processor time");
        assert_eq!(cause("b"), "writes are slow because a disk sync takes up to 300 ms on b");
    }

    #[test]
    fn reads_do_not_wait_for_a_sync() {
        let found = explain("reads", "read_version", "b", "a");
        assert_eq!(found.cause, "reads are slow, and a is short of processor time");
    }

    #[test]
    fn a_starved_gateway_explains_its_own_requests() {
        let found = explain("writes", "commit", "b", "c");
        assert_eq!(found.cause, "writes are slow because c is short of processor time");
        assert_eq!(found.effect.unwrap(), "50% of the writes sent to c take about 900 ms");
    }
}
