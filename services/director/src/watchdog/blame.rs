//! Decides which node is at fault when an epoch ends. Commits wait meanwhile, so only quick questions are asked.

use std::time::Duration;

use plinth_api::commit_proxy::Peer;
use plinth_api::common::INFO;
use plinth_api::{Nothing, log};
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use tokio::time::timeout;

use crate::config::{PROBE_LIMIT, SUSPECT_PROBE_LIMIT};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Evidence, Fatal};
use crate::epoch::standby::{Contact, contact};

/// How long the foreman of a dead process has to respond or refuse. Either takes only a round trip or two.
const FOREMAN_LIMIT: Duration = Duration::from_millis(250);

/// Records the fault of the node that has ended the epoch, if a node has.
pub(crate) async fn blame(ctx: &EpochContext, fatal: &Fatal) {
    match fatal.evidence.as_deref() {
        None => {}
        Some(Evidence::Nodes { nodes, reason }) => {
            nodes.iter().for_each(|node| ctx.health.exclude(node, reason.clone()));
        }
        Some(Evidence::Died(service)) => exclude_if_down(ctx, &service.node).await,
        Some(Evidence::Unresponsive(service)) => warn(ctx, service),
        Some(Evidence::FailedPeer(service)) => blame_peer(ctx, service).await,
    }
}

fn warn(ctx: &EpochContext, service: &ServiceRef) {
    ctx.health.warn(&service.node, format!("{service} did not respond"));
}

/// Excludes a node if its foreman has died too. A single process is simply restarted, and a planned stop is no fault.
async fn exclude_if_down(ctx: &EpochContext, node: &NodeId) {
    let nodes = ctx.nodes();
    if let Some(report) = nodes.node(node).filter(|report| !report.stopping)
        && contact(ctx, &report.foreman, FOREMAN_LIMIT).await == Contact::Gone
    {
        ctx.health.exclude(node, "it went down".to_owned());
    }
}

/// Finds out why a service has failed the commit proxy.
async fn blame_peer(ctx: &EpochContext, service: &ServiceRef) {
    let Some(pid) = ctx.live.directory().pid_of(service).cloned() else { return };
    let peer = Peer { service: service.clone(), pid };

    let is_log = service.kind() == ServiceKind::Log;
    let is_serving = async {
        if is_log {
            let status = ctx.call(&peer, log::STATUS, &Nothing {}, PROBE_LIMIT).await;
            status.map(|it| it.locked == ctx.epoch && it.open && !it.disk_full)
        } else {
            ctx.call(&peer, INFO, &Nothing {}, PROBE_LIMIT).await.map(|it| it.epoch == ctx.epoch)
        }
    };

    match timeout(SUSPECT_PROBE_LIMIT, is_serving).await {
        Ok(Err(_)) => exclude_if_down(ctx, &service.node).await,
        Ok(Ok(false)) => {}
        // The log's disk hangs, or its network loses packets. The tests will tell which.
        Ok(Ok(true)) | Err(_) if is_log => {
            ctx.health.exclude(&service.node, format!("{service} did not acknowledge a commit"));
        }
        Ok(Ok(true)) | Err(_) => warn(ctx, service),
    }
}
