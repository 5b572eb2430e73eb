//! What the node tells the coordinators: every one of them, every half second and at each change,
//! so that whichever leads knows. What they answer goes to the driver.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use plinth_api::coordinator::{DIRECT_REPORT_PATH, REPORT};
use plinth_api::{CallError, ErrorCode, Target};
use plinth_service::Context;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::config::{REFUSED_FOR, REPORT_EVERY, REPORT_LIMIT};
use crate::coordinators::Targets;
use crate::handle::{Message, Snapshot};
use crate::resources::LatestResources;

/// The pause after the first report that did not get through; it doubles up to the usual interval.
/// Short, because at a cold start everybody waits for the coordinators to appear.
const FIRST_RETRY: Duration = Duration::from_millis(20);
/// How often a node reports that is waiting for the founding of its cluster, or for its handover.
const WAITING_EVERY: Duration = Duration::from_millis(50);
/// How often a node reports whose name another one has.
const REFUSED_EVERY: Duration = Duration::from_millis(200);
/// How long a coordinator may be silent before it is said.
const PATIENCE: Duration = Duration::from_secs(5);
/// The least time between two reports, however much changes.
const BREATH: Duration = Duration::from_millis(10);
/// A coordinator that has accepted no report for this long may be out of reach. The others then pass the reports on to the
/// leader, well before its last one expires.
const OUT_OF_REACH: Duration = Duration::from_millis(750);

/// When each coordinator last accepted a report.
type Accepted = watch::Sender<BTreeMap<Target, Instant>>;

fn reaches_all(targets: &Targets, accepted: &Accepted) -> bool {
    let accepted = accepted.borrow();
    targets.borrow().iter().all(|it| accepted.get(it).is_some_and(|at| at.elapsed() < OUT_OF_REACH))
}

/// Reports to every coordinator for as long as the foreman lives, and to others as they are heard of.
pub(crate) fn spawn(
    context: &Context,
    coordinators: &Targets,
    snapshot: &watch::Receiver<Arc<Snapshot>>,
    resources: &LatestResources,
    driver: &mpsc::Sender<Message>,
) {
    let (context, snapshot, driver) = (context.clone(), snapshot.clone(), driver.clone());
    let (mut targets, resources) = (coordinators.clone(), resources.clone());
    drop(context.scope().clone().spawn("registrations", async move {
        let accepted = Accepted::default();
        let mut reported: BTreeSet<Target> = BTreeSet::new();
        loop {
            let now: BTreeSet<Target> = targets.borrow_and_update().iter().cloned().collect();
            for coordinator in now.difference(&reported) {
                let task = report(
                    context.clone(),
                    coordinator.clone(),
                    targets.clone(),
                    snapshot.clone(),
                    resources.clone(),
                    driver.clone(),
                    accepted.clone(),
                );
                drop(context.scope().spawn("registration", task));
            }
            accepted.send_modify(|all| all.retain(|coordinator, _| now.contains(coordinator)));
            reported = now;
            if targets.changed().await.is_err() {
                return;
            }
        }
    }));
}

async fn report(
    context: Context,
    coordinator: Target,
    targets: Targets,
    mut snapshot: watch::Receiver<Arc<Snapshot>>,
    resources: LatestResources,
    driver: mpsc::Sender<Message>,
    accepted: Accepted,
) {
    let mut previous = None;
    let mut retry = FIRST_RETRY;
    let mut told = false;
    let (mut silent_since, mut refused_since) = (None, None);
    // One that is named no more is left alone.
    while targets.borrow().contains(&coordinator) {
        if context.runtime().fault("foreman.stops_reporting") {
            sleep_until(Instant::now() + REPORT_EVERY).await;
            continue;
        }

        let mut report = snapshot.borrow_and_update().report.clone();
        // The snapshot changes only with the workers, so the certificate is added here.
        report.certificate = context.certificate();
        let (sent, period) = (Instant::now(), context.runtime().until_tick(REPORT_EVERY));
        let is_direct = previous.as_ref() == Some(&report) && reaches_all(&targets, &accepted);
        let path = if is_direct { DIRECT_REPORT_PATH } else { REPORT.path };

        // New measurements are no reason to forward a report, so they are left out of the comparison.
        report.resources = *resources.borrow();
        let answer =
            context.peers().call_at(&coordinator, &REPORT, path, &report, None, REPORT_LIMIT).await;
        let pause = match answer {
            Ok(orders) => {
                (told, silent_since, refused_since) = (false, None, None);
                retry = FIRST_RETRY;
                accepted.send_modify(|all| all.extend([(coordinator.clone(), Instant::now())]));
                if driver.send(Message::Orders(orders)).await.is_err() {
                    return;
                }
                if report.cluster.is_some() && !report.stopping { period } else { WAITING_EVERY }
            }
            Err(CallError::Problem(problem)) if problem.code == ErrorCode::DuplicateName => {
                let since = *refused_since.get_or_insert(sent);
                let is_final = since.elapsed() >= REFUSED_FOR;
                let refused = Message::Refused { reason: problem.detail, is_final };
                if driver.send(refused).await.is_err() || is_final {
                    return;
                }
                REFUSED_EVERY
            }
            Err(error) => {
                let away = *silent_since.get_or_insert(sent);
                // A coordinator that is away for a moment is ordinary; of others it is said once.
                if !told && away.elapsed() >= PATIENCE {
                    tracing::warn!(
                        coordinator = %coordinator.address,
                        %error,
                        "the coordinator has not answered for {} s: check that it runs, and that its address, of the cluster file or of coordinators.json, is the right one",
                        PATIENCE.as_secs()
                    );
                    told = true;
                }
                let pause = retry;
                retry = (retry * 2).min(REPORT_EVERY);
                pause
            }
        };
        report.resources = None;
        previous = Some(report);

        let earliest = Instant::now() + BREATH;
        match timeout_at(earliest.max(sent + pause), snapshot.changed()).await {
            Ok(Ok(())) => sleep_until(earliest).await,
            Err(_) => {}
            Ok(Err(_)) => return,
        }
    }
}
