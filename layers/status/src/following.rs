//! Turns the state of a cluster that follows an etcd into findings and a metric.

use std::sync::Arc;

use futures::FutureExt as _;
use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::follow::{FollowState, FollowStatus};
use plinth_backup::format_time;
use plinth_follow::Follower;
use plinth_service::Context;
use plinth_telemetry::MetricError;

/// A follower is reported once it is this far behind, in milliseconds.
const BEHIND_MS: u64 = 10_000;

/// Exports the follower's lag.
pub fn export_lag(context: &Context, follower: &Arc<Follower>) -> Result<(), MetricError> {
    let help = "How far the cluster is behind the etcd that it follows, or -1 if it follows none";
    let behind = context.metrics().gauge("follow_behind_seconds", help)?;
    let weak = Arc::downgrade(follower);
    context.before_metrics(move || {
        let etcd = weak.upgrade().and_then(|follower| follower.last_status());
        let etcd = etcd.filter(|etcd| etcd.state != FollowState::Switched);
        behind.set(etcd.map_or(-1, |etcd| (etcd.behind_ms / 1_000) as i64));
        std::future::ready(()).boxed()
    });
    Ok(())
}

/// Tenants may read the status, so no finding names a key.
pub(super) fn findings(etcd: &FollowStatus) -> Vec<Finding> {
    if etcd.state == FollowState::Switched {
        let later = etcd.direct_writes.iter().map(|writes| {
            let (count, last) = (writes.count, format_time(writes.unix_ms));
            let cause = format!("etcd has reached {count} more revisions since the switch, the last by {last}");
            Finding::new(FindingKind::EtcdChanged, cause)
                .effect("this cluster lacks those changes")
                .action("see their keys with `plinth follow`, move their clients here, and then run `plinth follow --stop`")
        });
        return later.collect();
    }

    let mut findings = Vec::from_iter(progress(etcd));
    if !etcd.obstacles.is_empty() {
        let cause = "etcd has keys, leases or users that this cluster cannot hold";
        let finding = Finding::new(FindingKind::FollowDiffers, cause)
            .effect("the switch is refused")
            .action("list them with `plinth follow`, and change or delete them in etcd");
        findings.push(finding);
    }
    if etcd.refused_calls > 0 {
        let count = etcd.refused_calls;
        let cause =
            format!("etcd has accepted {count} forwarded calls that this cluster would refuse");
        let finding = Finding::new(FindingKind::FollowDiffers, cause)
            .effect("such calls fail after the switch")
            .action("see the last of them with `plinth follow`, and change its client");
        findings.push(finding);
    }
    findings
}

fn progress(etcd: &FollowStatus) -> Option<Finding> {
    let wait = "watch it with `plinth follow`";
    Some(match (etcd.state, &etcd.error) {
        (FollowState::Switching, error) => {
            let why = error.as_ref().map(|error| format!(", but fails: {}", error.message));
            let cause = format!("the cluster is taking over from etcd{}", why.unwrap_or_default());
            Finding::new(FindingKind::Switching, cause)
                .effect("calls may wait until the switch has ended")
                .action("if this lasts, end it with `plinth promote --cancel`")
        }
        (_, Some(error)) => {
            let cause = format!("the cluster cannot follow etcd: {}", error.message);
            Finding::new(FindingKind::FollowFailing, cause)
                .effect("the copy falls behind, and the switch is refused")
                .action("repair the cause, and the copy continues by itself")
        }
        (FollowState::Loading, None) => {
            let cause = match etcd.percent {
                Some(percent) => format!("the cluster has loaded {percent}% of etcd's keys"),
                None => "the cluster is beginning to follow etcd".to_owned(),
            };
            Finding::new(FindingKind::FollowLoading, cause)
                .effect("it cannot switch yet")
                .action(wait)
        }
        _ if etcd.behind_ms >= BEHIND_MS => {
            let cause = format!("the cluster is {} s behind etcd", etcd.behind_ms / 1_000);
            Finding::new(FindingKind::FollowFailing, cause)
                .effect("a switch must wait")
                .action(wait)
        }
        _ => return None,
    })
}
