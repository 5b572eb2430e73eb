//! The nodes' resources and logs in status, and the finding about a shortage of processor time.

use std::time::Duration;

use futures::future::join_all;
use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::foreman::NodeReport;
use plinth_api::resources::{LogFigures, NodeFigures, NodeResources};
use plinth_api::{Nothing, Target, log};
use plinth_service::Context;
use plinth_types::ServiceKind;

use super::activity::workers;

/// A frozen log must not delay the status.
const LOG_TIMEOUT: Duration = Duration::from_millis(300);
/// A shorter shortage accompanies many starts and bursts, and is no finding.
const STARVED_SECONDS: u32 = 15;

/// Returns the figures of every node that reports.
pub(super) async fn collect(context: &Context, nodes: &[NodeReport]) -> Vec<NodeFigures> {
    let logs = survey_logs(context, nodes).await;
    let figures = nodes.iter().map(|report| NodeFigures {
        node: report.node.clone(),
        resources: report.resources,
        logs: logs.iter().filter(|log| log.service.node == report.node).cloned().collect(),
    });
    figures.collect()
}

/// Returns the figures of this epoch's logs, as far as they respond.
pub(super) async fn survey_logs(context: &Context, nodes: &[NodeReport]) -> Vec<LogFigures> {
    let calls = workers(nodes, ServiceKind::Log).into_iter().map(|(service, pid)| async move {
        let (peers, target) = (context.peers(), Target::from(&pid?));
        let status = peers.call(&target, &log::STATUS, &Nothing {}, None, LOG_TIMEOUT).await;
        Some((service, status.ok().filter(|it| it.open && it.locked >= context.epoch())?))
    });
    let logs: Vec<_> = join_all(calls).await.into_iter().flatten().collect();

    let newest = logs.iter().map(|(_, status)| status.end.0).max().unwrap_or(0);
    let figures = logs.into_iter().map(|(service, status)| LogFigures {
        service,
        sync_ms: status.syncs.median_ms(),
        lag_ms: status.syncs.pending_ms,
        lag_versions: newest - status.end.0,
    });
    figures.collect()
}

/// Returns the finding if the node has been short of processor time for a while.
pub(super) fn starvation(report: &NodeReport) -> Option<Finding> {
    let NodeResources { cpu_millicores, cpu_limit_millicores, cpu_wait_percent, .. } =
        report.resources.filter(|it| it.starved_seconds >= STARVED_SECONDS)?;
    let node = &report.node;

    // A node that waits although it uses little of its limit shares the processors with something else.
    let action = if u64::from(cpu_millicores) * 4 >= u64::from(cpu_limit_millicores) * 3 {
        let limit = f64::from(cpu_limit_millicores) / 1e3;
        format!("give {node} more processors (it has {limit}), or reduce the load")
    } else {
        format!(
            "look for other programs that use the processors of {node}, and check its CPU limit"
        )
    };
    let cause = format!(
        "{node} is short of processor time: it waits for a processor {cpu_wait_percent}% of the time"
    );
    let finding = Finding::new(FindingKind::CpuStarved, cause).blaming([node]);
    Some(finding.effect("requests that involve this node are slow").action(action))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn finding(cpu_millicores: u32, starved_seconds: u32) -> Option<Finding> {
        let pid =
            json!({"node": "a", "os_pid": 1, "incarnation": "0000000000000001", "address": "a:1"});
        let resources = NodeResources {
            cpu_millicores,
            cpu_limit_millicores: 500,
            cpu_wait_percent: 80,
            starved_seconds,
            ..NodeResources::default()
        };
        let report = json!({"node": "a", "zone": "a", "foreman": pid, "kinds": [], "workers": [],
            "settled": true, "resources": resources});
        starvation(&serde_json::from_value(report).unwrap())
    }

    #[test]
    fn a_lasting_shortage_is_a_finding_whose_remedy_depends_on_who_uses_the_processors() {
        assert_eq!(finding(490, 10), None);

        let at_limit = finding(490, 15).unwrap();
        assert!(at_limit.cause.ends_with("waits for a processor 80% of the time"), "{at_limit}");
        assert!(at_limit.action.unwrap().contains("more processors (it has 0.5)"));
        assert!(finding(20, 15).unwrap().action.unwrap().contains("other programs"));
    }
}
