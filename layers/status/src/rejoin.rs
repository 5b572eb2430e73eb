//! Decides whether this gateway's node has rejoined the cluster, so that the next node may stop or lose its disk.
//!
//! Nothing that the node reported before its restart can satisfy a condition:
//!
//! | condition | evidence |
//! |---|---|
//! | the node is registered | its report lists this very process |
//! | the layout is stored | a linearizable read at the coordinators |
//! | its coordinator votes | the running coordinator's own response |
//! | its copies are current | the running storages' own responses |
//! | its logs work | the running logs' own responses; if commits wait for all logs, a read version of the layout's epoch |
//!
//! The result is then kept until the gateway exits. Otherwise one failure would take the survivors out of service.
//! Only `/readyz` and the node's own foreman are checked on every probe.

mod placement;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use plinth_api::coordinator::{COORDINATED_STATE, CoordinatedState, NODES, VOTER};
use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_api::{CallError, Nothing, Target};
use plinth_service::Failure;
use plinth_system_config::{Recorded, Stamp};
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::placement::Placement;
use super::coordinators::ASK;
use super::copies::CopySurvey;
use super::foreman_contact::ForemanContact;
use super::observer::Observer;

/// Probes within this time share one failed check, since anyone may probe.
const FRESH: Duration = Duration::from_millis(200);
/// The longest wait for the logs to spread, if they would survive the loss of the next node as they are.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The state behind `/rejoined`.
pub struct RejoinProbe {
    observer: Arc<Observer>,
    /// `None` for a gateway that runs by itself, which no node reports.
    foreman: Option<ForemanContact>,
    has_rejoined: AtomicBool,
    /// The first time at which only the logs were left to wait for.
    awaits_logs_since: OnceLock<Instant>,
    /// The last obstacle, and when it was found. Locked during a check.
    obstacle: Arc<Mutex<Option<(Instant, String)>>>,
}

impl RejoinProbe {
    /// Starts no task. `foreman` is `None` for a gateway that runs by itself.
    pub fn new(observer: Arc<Observer>, foreman: Option<ForemanContact>) -> Arc<RejoinProbe> {
        Arc::new(RejoinProbe {
            observer,
            foreman,
            has_rejoined: AtomicBool::new(false),
            awaits_logs_since: OnceLock::new(),
            obstacle: Arc::default(),
        })
    }

    /// Runs the probe, and returns the obstacle if it fails.
    pub async fn probe(self: &Arc<Self>) -> Result<(), String> {
        self.foreman.as_ref().map_or(Ok(()), ForemanContact::check)?;

        if self.has_rejoined.load(Ordering::Relaxed) {
            self.observer.readiness.serves().await?;
        } else {
            self.check_once().await?;
        }

        // Apply any other checks of `/readyz`.
        let failing = self.observer.context.readiness().checks.into_iter().find(|it| !it.ok);
        failing.map_or(Ok(()), |check| Err(check.detail.unwrap_or(check.name)))
    }

    /// Runs one check at a time. It continues if the caller gives up, or probes with a short timeout might never pass.
    async fn check_once(self: &Arc<Self>) -> Result<(), String> {
        let mut last = Arc::clone(&self.obstacle).lock_owned().await;
        if self.has_rejoined.load(Ordering::Relaxed) {
            return Ok(());
        }
        if let Some((_, obstacle)) = last.as_ref().filter(|(at, _)| at.elapsed() < FRESH) {
            return Err(obstacle.clone());
        }

        let this = Arc::clone(self);
        let task = self.observer.context.scope().spawn("checking the rejoin", async move {
            let result = this.check().await;
            if let Err(obstacle) = &result {
                *last = Some((Instant::now(), obstacle.clone()));
            } else {
                tracing::info!(target: crate::LOG_TARGET, "this node has rejoined the cluster");
                this.has_rejoined.store(true, Ordering::Relaxed);
            }
            result
        });
        task.await.ok().flatten().unwrap_or_else(|| Err("the gateway is stopping".to_owned()))
    }

    async fn check(&self) -> Result<(), String> {
        let Observer { context, coordinators, readiness, .. } = &*self.observer;
        let unreachable =
            |Failure(problem)| format!("waiting for the coordinators: {}", problem.detail);
        let state = coordinators.ask(&COORDINATED_STATE).await.map_err(unreachable)?.body;
        let stamp = stored_layout(&state)?;
        let reports = coordinators.ask(&NODES).await.map_err(unreachable)?.body.nodes;

        let own = reports.iter().find(|it| it.node == context.service().node);
        if self.foreman.is_some() {
            self.check_report(own)?;
        }
        self.check_coordinator(&state, own, stamp).await?;

        // A later layout may not be stored yet.
        let topology = readiness.topology_since(stamp).await?;
        if topology.live.recorded.stamp() != stamp {
            return Err(UNSTORED.to_owned());
        }
        let copies = CopySurvey::take(context.peers(), topology).await?;
        let placement = Placement::new(&context.service().node, &copies, &reports);
        placement.check_copies()?;
        self.check_logs(&placement)?;

        // If the epoch has ended meanwhile, the next one may have its logs elsewhere.
        readiness.serves().await?;
        if readiness.topology().is_none_or(|it| it.epoch() != stamp.epoch) {
            return Err(RECOVERING.to_owned());
        }
        Ok(())
    }

    /// The director may postpone spreading the logs indefinitely, for example under heavy writes. That must not stop a rollout
    /// unless data is at risk.
    fn check_logs(&self, placement: &Placement<'_>) -> Result<(), String> {
        placement.check_own_logs()?;

        let obstacle = match placement.crowded_log() {
            Some(log) => format!("{log} shares its zone"),
            None if placement.lacks_log() => "this node has none yet".to_owned(),
            None => return Ok(()),
        };
        let waited = self.awaits_logs_since.get_or_init(Instant::now).elapsed();
        if waited >= SPREAD_TIMEOUT && placement.logs_survive_a_loss() {
            return Ok(());
        }
        Err(format!(
            "waiting for the logs to spread: {obstacle}. Logs do not move during a copy, with a large backlog, or to an impaired node"
        ))
    }

    fn check_report(&self, report: Option<&NodeReport>) -> Result<(), String> {
        let context = &self.observer.context;
        let node = &context.service().node;
        let is_current = |report: &&NodeReport| {
            let mut processes = report.workers.iter().filter_map(|it| it.pid.as_ref());
            processes.any(|it| it.incarnation == context.pid().incarnation)
        };
        let Some(report) = report.filter(is_current) else {
            return Err(format!("waiting for {node} to register with the coordinators"));
        };

        if !report.settled || report.workers.iter().any(|it| it.state == WorkerState::Starting) {
            return Err(format!("waiting for the services of {node} to start"));
        }
        Ok(())
    }

    /// Checks the node's coordinators that are members. One that waits to be added is no obstacle.
    async fn check_coordinator(
        &self,
        state: &CoordinatedState,
        report: Option<&NodeReport>,
        stamp: Stamp,
    ) -> Result<(), String> {
        let context = &self.observer.context;
        let workers = report.map_or(&[][..], |it| &it.workers);
        for member in &state.coordinators {
            let service = &member.service;
            if service.node != context.service().node {
                continue;
            }

            let worker = workers.iter().find(|it| it.name == service.name);
            let Some(target) = worker.and_then(|it| it.pid.as_ref()).map(Target::from) else {
                return Err(format!("waiting for {service} to start"));
            };
            let reason = match context.peers().call(&target, &VOTER, &Nothing {}, None, ASK).await {
                Ok(voter) if voter.group == state.group && voter.stamp >= stamp => continue,
                Ok(_) => "it does not have the latest configuration".to_owned(),
                Err(CallError::Problem(problem)) => problem.detail,
                Err(_) => "it does not respond".to_owned(),
            };
            return Err(format!("waiting for {service} to vote: {reason}"));
        }
        Ok(())
    }
}

const RECOVERING: &str = "waiting for a recovery; see `plinth status`";
const UNSTORED: &str = "waiting for a change of the layout to be stored";

/// Returns the stamp of the recorded layout, if its epoch is ready and storage has it.
///
/// Until then a recovery also needs a majority of the previous config team (invariant 6), in which a rebuilt copy does not
/// count.
fn stored_layout(state: &CoordinatedState) -> Result<Stamp, String> {
    let epoch = state.appointed.as_ref().map(|it| it.epoch);
    let ready = state.ready.as_ref().map(Recorded::stamp);
    let ready = ready.filter(|it| Some(it.epoch) == epoch).ok_or(RECOVERING)?;

    let is_stored = state.recorded.as_ref().map(Recorded::stamp) == Some(ready);
    if is_stored { Ok(ready) } else { Err(UNSTORED.to_owned()) }
}
