//! Decides which node is at fault when an epoch ends or a log fails. Commits may be waiting, so only quick questions are asked.

use std::pin::pin;
use std::time::Duration;

use futures::future::join;
use plinth_api::commit_proxy::Peer;
use plinth_api::common::INFO;
use plinth_api::{Nothing, log};
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use tokio::time::{Instant, timeout};

use super::delays::SLOW_MS;
use crate::config::{PROBE_LIMIT, SUSPECT_PROBE_LIMIT};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Evidence, Fatal};
use crate::epoch::standby::{Contact, contact};

/// How long the foreman of a dead process has to respond or refuse. Either takes only a round trip or two.
const FOREMAN_LIMIT: Duration = Duration::from_millis(250);

/// Records the fault of the node that has caused this failure, if a node has.
pub(crate) async fn blame(ctx: &EpochContext, fatal: &Fatal) {
    match fatal.evidence.as_deref() {
        None => {}
        Some(Evidence::Nodes { nodes, reason }) => {
            nodes.iter().for_each(|node| exclude_as_late(ctx, node, reason.clone()));
        }
        Some(Evidence::Died(service)) => exclude_if_down(ctx, service).await,
        Some(Evidence::Unresponsive(service)) => warn(ctx, service),
        Some(Evidence::FailedPeer { caller, peer }) => blame_peer(ctx, caller, peer).await,
    }
}

fn warn(ctx: &EpochContext, service: &ServiceRef) {
    ctx.health.warn(&service.node, format!("{service} did not respond"));
    ctx.health.count_timeout(&service.node);
}

/// Excludes a node that has missed a timeout, and may only be as slow as all the others.
fn exclude_as_late(ctx: &EpochContext, node: &NodeId, reason: String) {
    ctx.health.exclude(node, reason);
    ctx.health.count_timeout(node);
}

/// Excludes a dead service's node if the foreman has died too, or the machine has vanished. A single process is simply
/// restarted, and a planned stop is no fault.
async fn exclude_if_down(ctx: &EpochContext, service: &ServiceRef) {
    let nodes = ctx.nodes();
    let Some(report) = nodes.node(&service.node).filter(|report| !report.stopping) else { return };
    let process = nodes.named(service).unwrap_or(&report.foreman);

    // A machine that is up refuses connections to a dead process at once, however busy its foreman is.
    let machine_is_up =
        async { (contact(ctx, process, FOREMAN_LIMIT).await != Contact::Silent).then_some(()) };
    let mut foreman = pin!(contact(ctx, &report.foreman, FOREMAN_LIMIT));
    let is_down = tokio::select! {
        biased;
        foreman = &mut foreman => foreman != Contact::Responds,
        Some(()) = machine_is_up => foreman.await == Contact::Gone,
    };
    if is_down {
        ctx.health.exclude(&service.node, "it went down".to_owned());
    }
}

/// The state of a service that has failed the commit proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerState {
    /// The process no longer exists.
    Gone,
    /// The service has a reason of its own to refuse commits, such as a later epoch or a full disk.
    Refusing,
    SlowDisk,
    /// The service is silent, or shows no reason for the failure.
    Unexplained,
}

/// Finds out why `service` has failed the commit proxy `caller`.
async fn blame_peer(ctx: &EpochContext, caller: &ServiceRef, service: &ServiceRef) {
    let Some(pid) = ctx.live.directory().pid_of(service).cloned() else { return };
    let peer = Peer { service: service.clone(), pid };
    let asked = timeout(SUSPECT_PROBE_LIMIT, peer_state(ctx, &peer));
    let (state, is_caller_slow) = join(asked, is_own_node_and_slow(ctx, &caller.node)).await;

    match state.unwrap_or(PeerState::Unexplained) {
        PeerState::Gone => exclude_if_down(ctx, service).await,
        PeerState::Refusing => {}
        // A starved proxy misses its deadlines with healthy peers too.
        PeerState::Unexplained if is_caller_slow => {
            exclude_as_late(ctx, &caller.node, "it responds slowly".to_owned());
        }
        PeerState::Unexplained if service.kind() != ServiceKind::Log => warn(ctx, service),
        // The log's disk hangs, or its network loses packets. The tests will tell which.
        PeerState::SlowDisk | PeerState::Unexplained => {
            exclude_as_late(ctx, &service.node, format!("{service} did not acknowledge a commit"));
        }
    }
}

async fn peer_state(ctx: &EpochContext, peer: &Peer) -> PeerState {
    if peer.service.kind() != ServiceKind::Log {
        return match ctx.call(peer, INFO, &Nothing {}, PROBE_LIMIT).await {
            Ok(info) if info.epoch == ctx.epoch => PeerState::Unexplained,
            Ok(_) => PeerState::Refusing,
            Err(_) => PeerState::Gone,
        };
    }

    match ctx.call(peer, log::STATUS, &Nothing {}, PROBE_LIMIT).await {
        Ok(it) if it.locked != ctx.epoch || !it.open || it.disk_full => PeerState::Refusing,
        Ok(it) if it.syncs.latest_ms() >= SLOW_MS => PeerState::SlowDisk,
        Ok(_) => PeerState::Unexplained,
        Err(_) => PeerState::Gone,
    }
}

/// Returns true if `node` is the director's own, and is slow to respond even to itself. No network is involved then.
async fn is_own_node_and_slow(ctx: &EpochContext, node: &NodeId) -> bool {
    let (nodes, began) = (ctx.nodes(), Instant::now());
    let own = nodes.node(node).filter(|_| *node == ctx.service.service().node);
    let Some(report) = own else { return false };

    contact(ctx, &report.foreman, SUSPECT_PROBE_LIMIT).await;
    began.elapsed() >= SUSPECT_PROBE_LIMIT
}
