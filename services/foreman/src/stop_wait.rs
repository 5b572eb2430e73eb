//! Delays a planned stop while the cluster depends on this node, as `--stop-wait` requests.
//!
//! An orchestrator may signal a node while another is down, or signal several at once. The node then keeps running as
//! usual, and only reports that it waits to stop. The handover begins once `turns` finds that the others can continue
//! without it. Nothing is stored, and the coordinators only pass the reports on.

mod turns;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::coordinator::{COORDINATED_STATE, NODES};
use plinth_api::foreman::NodeReport;
use plinth_api::{Endpoint, Nothing, Target};
use plinth_service::Context;
use plinth_types::{NodeId, ServiceKind};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use self::turns::{Census, OUTAGE_TIMEOUT, Stayers, groups_of};
use crate::coordinators::Targets;
use crate::handle::Message;

const REJOINED: Endpoint<Nothing, Nothing> = Endpoint::get("/rejoined");

/// The pause before each survey. Before the first, it lets nodes that were signalled together learn of each other.
const POLL: Duration = Duration::from_millis(500);
/// The time limit for each request of a survey.
const ASK: Duration = Duration::from_secs(2);

/// The result of one survey.
enum Verdict {
    Stop,
    /// The cluster needs this node, for this reason.
    Wait(String),
    /// No node is in service, or no coordinator responds.
    Outage,
}

/// Returns a signal that follows `signal` once the cluster can spare this node, after `limit`, or when it is repeated.
pub(crate) fn delay(
    context: &Context,
    mut signal: watch::Receiver<bool>,
    limit: Duration,
    coordinators: Targets,
    driver: mpsc::Sender<Message>,
) -> watch::Receiver<bool> {
    let (sender, delayed) = watch::channel(false);
    let context = context.clone();
    drop(context.scope().clone().spawn("waiting to stop", async move {
        let is_signalled = signal.wait_for(|is_set| *is_set).await.is_ok();
        if !is_signalled || driver.send(Message::WaitsToStop).await.is_err() {
            return;
        }

        tokio::select! {
            biased;
            Ok(()) = signal.changed() => tracing::warn!("stopping without waiting, after a second signal"),
            () = sleep(limit) => tracing::warn!("--stop-wait has expired; stopping although the cluster may need this node"),
            () = await_turn(&context, &coordinators) => {}
        }
        sender.send_replace(true);
    }));
    delayed
}

async fn await_turn(context: &Context, coordinators: &Targets) {
    let (mut in_service_at, mut logged) = (Instant::now(), String::new());
    let mut stayers = Stayers::default();
    loop {
        sleep(POLL).await;
        let targets = coordinators.borrow().clone();
        match survey(context, &targets, &mut stayers).await {
            Verdict::Stop => return,
            Verdict::Wait(reason) => {
                if reason != logged {
                    tracing::warn!("waiting to stop: {reason}; repeat the signal to stop now");
                }
                (in_service_at, logged) = (Instant::now(), reason);
            }
            Verdict::Outage if in_service_at.elapsed() >= OUTAGE_TIMEOUT => {
                tracing::warn!("stopping without waiting, because the cluster is out of service");
                return;
            }
            Verdict::Outage => {}
        }
    }
}

/// Asks the first coordinator that responds. Each forwards to the leader, if there is one.
async fn survey(context: &Context, coordinators: &[Target], stayers: &mut Stayers) -> Verdict {
    for coordinator in coordinators {
        if let Some(verdict) = survey_through(context, coordinator, stayers).await {
            return verdict;
        }
    }
    Verdict::Outage
}

async fn survey_through(
    context: &Context,
    coordinator: &Target,
    stayers: &mut Stayers,
) -> Option<Verdict> {
    let (own, peers) = (&context.service().node, context.peers());
    let reports = peers.call(coordinator, &NODES, &Nothing {}, None, ASK).await.ok()?.nodes;
    stayers.update(own, &reports, Instant::now());
    if stayers.is_empty() {
        return Some(Verdict::Stop);
    }

    let state = peers.call(coordinator, &COORDINATED_STATE, &Nothing {}, None, ASK).await.ok()?;
    let probed = join_all(reports.iter().map(|report| probe(context, report))).await;
    let rejoined: BTreeSet<NodeId> = probed.into_iter().flatten().collect();
    let Some(recorded) = state.recorded.filter(|_| !rejoined.is_empty()) else {
        return Some(Verdict::Outage);
    };

    // The probes may have been slow, and another node may have taken its turn meanwhile.
    let reports = peers.call(coordinator, &NODES, &Nothing {}, None, ASK).await.ok()?.nodes;
    let census = Census { groups: &groups_of(&recorded), reports: &reports, rejoined };
    Some(census.obstacle(own).map_or(Verdict::Stop, Verdict::Wait))
}

/// Returns the node's name if it passes `/rejoined`, or has no gateway.
async fn probe(context: &Context, report: &NodeReport) -> Option<NodeId> {
    if let Some(gateway) = report.workers.iter().find(|it| it.name.kind == ServiceKind::Gateway) {
        let target = Target::from(gateway.pid.as_ref()?);
        context.peers().call(&target, &REJOINED, &Nothing {}, None, ASK).await.ok()?;
    }
    Some(report.node.clone())
}
