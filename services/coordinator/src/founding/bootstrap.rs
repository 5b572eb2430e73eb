//! The bootstrap loop. Each round gathers the inputs, passes them to the pure function [`decide`], and acts on the
//! result. Rounds repeat until this coordinator is in a group, and begin again if that decision is withdrawn.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::coordinator::{Bootstrap, Founding, JOIN, JoinRequest};
use plinth_api::diagnosis::Blocker;
use plinth_api::foreman::UNPREPARED;
use plinth_api::{CallError, ErrorCode, Target};
use plinth_system_config::BootstrapSource;
use plinth_system_config::bootstrap::{
    Decision, Floor, Inputs, Known, Missing, Obstacle, Outcome, RaftState, decide, recovery_option,
};
use plinth_telemetry::{record_cause, record_error, tolerate_failures};
use plinth_types::{Epoch, GroupId, ServiceRef, Version};
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;

use super::founder::Founder;
use super::inputs;
use super::paxos::{BallotPlan, Quorum};
use super::proposer::{BallotOutcome, hold_ballot, new_founding, plan_ballot, source_name};
use crate::config::{BALLOT_TURN, BOOTSTRAP_ROUND, FORWARD_LIMIT, JOIN_PAUSE};
use crate::env::Env;
use crate::faults;
use crate::startup::{StartupPhase, deciding};
use crate::state::Command;
use crate::traces::BootstrapTrace;

/// The time that a new founding waits for silent coordinators before it continues with a majority.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);

/// The time after which a waiting bootstrap suggests `plinth recover`.
const SUGGEST_RECOVERY_AFTER: Duration = Duration::from_secs(10);

/// Runs rounds whenever the bootstrap is undecided. Never returns.
pub(crate) async fn run(founder: Arc<Founder>, cold_start_wait: Duration) {
    let mut phase = founder.startup().subscribe();
    loop {
        let mut rounds = Rounds {
            founder: &founder,
            cold_start_wait,
            highest_ballot: 0,
            since: Instant::now(),
            rejected: vec![],
            joining: None,
            has_waited: false,
            trace: BootstrapTrace::begin(founder.env().context.service()),
        };
        while !founder.startup().is_decided() {
            rounds.run_round().await;
            if founder.startup().is_decided() {
                break;
            }
            drop(timeout(BOOTSTRAP_ROUND, phase.wait_for(is_decided)).await);
        }
        rounds.trace.end();

        // This cannot fail, because the founder keeps the sender alive.
        drop(phase.wait_for(|phase| !is_decided(phase)).await);
    }
}

fn is_decided(phase: &StartupPhase) -> bool {
    matches!(phase, StartupPhase::Decided(_))
}

/// The state that the rounds of one bootstrap share.
struct Rounds<'a> {
    founder: &'a Arc<Founder>,
    cold_start_wait: Duration,
    highest_ballot: u64,
    since: Instant,
    /// The unusable configurations that were last reported.
    rejected: Vec<String>,
    /// The group that this coordinator has asked to join, and the status to show once it has.
    joining: Option<(GroupId, Bootstrap)>,
    /// True if the previous round waited for this coordinator's turn to propose.
    has_waited: bool,
    trace: BootstrapTrace,
}

impl Rounds<'_> {
    async fn run_round(&mut self) {
        let (founder, env) = (self.founder, self.founder.env());
        let has_waited = std::mem::take(&mut self.has_waited);

        let inputs = match inputs::gather(founder, self.since, &self.trace).await {
            Ok(inputs) => inputs,
            Err(failure) => return self.waiting_for(&failure.0.detail, &[]),
        };
        if founder.startup().is_decided() {
            // A founding was adopted meanwhile, so the inputs are out of date.
            return;
        }

        let outcome = decide(&inputs);
        let rejected = describe_rejected(&outcome);
        self.report_rejected(&rejected);

        match outcome.decision.clone() {
            // This coordinator's group is still the right one.
            Decision::GoOn { group_id, .. } => self.resume(&inputs, &outcome, group_id, None).await,
            Decision::GoOnFounding { group_id, discard } => {
                for manifest in discard {
                    tracing::info!(service = %manifest.service, store = %manifest.store, "left over by a founding that did not finish");
                }
                self.resume(&inputs, &outcome, group_id, None).await;
            }
            Decision::AdoptHigher { group_id, recorded, floor, .. } => {
                let floor = floor.apart(env.context.runtime().random_u128());
                let command = Command::Adopt {
                    recorded: Arc::unwrap_or_clone(recorded),
                    epoch_floor: floor.epoch,
                    version_floor: floor.version,
                };
                self.resume(&inputs, &outcome, group_id, Some(Arc::new(command))).await;
            }

            // The group is alive without this coordinator.
            Decision::Rejoin { group_id, .. } => self.rejoin(&outcome, group_id).await,

            // The group can never have a majority again. Found another from the newest surviving configuration.
            Decision::Refound { recorded, from, members, former, renounce, floor }
            | Decision::RebuildFromManifests { recorded, from, members, former, renounce, floor } =>
            {
                let mut participants = members.iter().chain(&former);
                let is_complete = participants.all(|member| has_responded(&inputs, member));
                if !is_complete && self.since.elapsed() < STRAGGLER_TIMEOUT {
                    return self.waiting_for("the other coordinators' answers", &rejected);
                }

                let mut lost: BTreeSet<GroupId> = renounce.into_values().collect();
                lost.insert(recorded.config.group_id);
                let source = match &outcome.decision {
                    Decision::RebuildFromManifests { .. } => BootstrapSource::Manifests,
                    _ => BootstrapSource::Storage,
                };
                let founding = Founding {
                    recorded: Some(Arc::unwrap_or_clone(recorded)),
                    storage: from.map(|keeper| keeper.service),
                    ..new_founding(env, source, floor)
                };
                let plan = plan_ballot(env, [&members, &former], Quorum::Majority, lost, founding);
                self.propose(plan, &rejected, has_waited).await;
            }

            Decision::ColdStart { members } => {
                self.cold_start(&members, &rejected, has_waited).await
            }

            // No start is known to be safe.
            Decision::Wait { missing } => {
                let nodes = missing.iter().filter_map(Missing::node);
                let mut blocker = Blocker::new(describe_missing(&missing)).blaming(nodes);
                if self.since.elapsed() > SUGGEST_RECOVERY_AFTER
                    && recovery_option(&inputs, env.context.runtime().unix_ms()).is_ok()
                {
                    blocker.description += "; if that will never happen, run `plinth recover`";
                    blocker.suggests_recovery = true;
                }
                self.founder.startup().report_waiting(&blocker, &rejected);
            }
            Decision::Unready { obstacle } => {
                self.founder.startup().report_waiting(&request_for_operator(&obstacle), &rejected);
            }
        }
    }

    /// Proposes a group with the default configuration.
    async fn cold_start(
        &mut self,
        members: &BTreeSet<ServiceRef>,
        rejected: &[String],
        has_waited: bool,
    ) {
        // Invariant 11: empty nodes may have lost their disks, or not have mounted them.
        let nodes = match self.founder.report().await {
            Ok(report) => report.nodes,
            Err(failure) => return self.waiting_for(&failure.0.detail, rejected),
        };
        let is_prepared = nodes.iter().any(|node| node.is_prepared);
        if !faults::on_preparation(self.founder.env().context.runtime(), is_prepared) {
            let what = format!("an operator: all nodes are empty. {UNPREPARED}");
            return self.waiting_for(&what, rejected);
        }

        if members.len() == 1 && self.since.elapsed() < self.cold_start_wait {
            return self.waiting_for("reports of nodes that have joined later", rejected);
        }

        // Invariant 11: defaults need the promise of every coordinator, since a silent one may have a configuration.
        let (env, nobody) = (self.founder.env(), BTreeSet::new());
        let floor = Floor { epoch: Epoch::ZERO, version: Version::ZERO };
        let founding = new_founding(env, cold_source(env), floor);
        let plan = plan_ballot(env, [members, &nobody], Quorum::All, BTreeSet::new(), founding);
        self.propose(plan, rejected, has_waited).await;
    }

    /// Logs the configurations that have become unusable since the last round, and updates the metric.
    fn report_rejected(&mut self, rejected: &[String]) {
        if self.rejected == rejected {
            return;
        }
        for one in rejected.iter().filter(|one| !self.rejected.contains(one)) {
            tracing::warn!(rejected = one, "a configuration can't be used");
        }
        self.founder.env().meters.show_rejected(rejected.len());
        self.rejected = rejected.to_vec();
    }

    /// Completes the bootstrap in a group that this coordinator belongs to, or whose founding it has accepted.
    async fn resume(
        &mut self,
        inputs: &Inputs,
        outcome: &Outcome,
        group: GroupId,
        adopt: Option<Arc<Command>>,
    ) {
        let founder = self.founder;
        if let Err(failure) = founder.resume(group).await {
            return self.waiting_for(&failure.0.detail, &[]);
        }

        // The message that the founding was chosen may have been lost.
        if founder.consensus().active().is_none()
            && is_founded(inputs, group)
            && let Err(failure) = founder.adopt_accepted(group).await
        {
            return self.waiting_for(&failure.0.detail, &[]);
        }
        if founder.consensus().active().is_none_or(|active| active.id != group) {
            return self.waiting_for(
                "the founding of the coordinators' group",
                &describe_rejected(outcome),
            );
        }

        // If an earlier round asked to join this group, the source is still the peers and not this disk. A founding that
        // was adopted above has decided already, and keeps its status.
        let joined = self.joining.as_ref().filter(|(asked, _)| *asked == group);
        let status = joined.map_or_else(|| status(outcome), |(_, joined)| joined.clone());
        founder.decide_first(status, adopt);
    }

    /// Asks a running group to admit this coordinator under a new Raft id.
    async fn rejoin(&mut self, outcome: &Outcome, group: GroupId) {
        let founder = self.founder;
        self.joining = Some((group, status(outcome)));
        let raft_id = match founder.rejoin(group).await {
            Ok(raft_id) => raft_id,
            Err(failure) => return self.waiting_for(&failure.0.detail, &[]),
        };

        // Try each peer in turn. Only the leader can admit, so the others' errors matter only if all fail.
        let mut obstacle = None;
        let request = JoinRequest { group, member: founder.env().as_member(raft_id) };
        for (service, addresses) in founder.env().contacts.everybody() {
            if service == *founder.env().context.service() {
                continue;
            }
            for address in addresses {
                let target = Target::address(&address);
                let peers = founder.env().context.peers();
                let response = peers.call(&target, &JOIN, &request, None, 2 * FORWARD_LIMIT).await;
                match response {
                    Ok(_) => return self.await_membership(outcome).await,
                    // An operator or a membership change must act first, so retry slowly.
                    Err(CallError::Problem(problem)) if problem.code == ErrorCode::NotReady => {
                        let reason =
                            format!("an order to be added as a member: {}", problem.detail);
                        let blocker = Blocker::new(reason).blaming([&request.member.service.node]);
                        founder.startup().report_waiting(&blocker, &[]);
                        return sleep(JOIN_PAUSE).await;
                    }
                    Err(error) => {
                        let blocker = Blocker::new(format!("{service} to admit it: {error}"));
                        obstacle = Some(blocker.blaming([&service.node]));
                    }
                }
            }
        }

        if let Some(obstacle) = obstacle {
            founder.startup().report_waiting(&obstacle, &[]);
        }
    }

    /// Completes the bootstrap once the entry that admits this coordinator has been applied locally.
    async fn await_membership(&self, outcome: &Outcome) {
        let founder = self.founder;
        let deadline = Instant::now() + FORWARD_LIMIT;
        while founder.is_joining().await {
            if Instant::now() >= deadline {
                return self.waiting_for("confirmation that it was added", &[]);
            }
            sleep(BOOTSTRAP_ROUND).await;
        }
        founder.decide_first(status(outcome), None);
    }

    /// Holds a ballot, or waits for this coordinator's turn to do so.
    async fn propose(&mut self, plan: BallotPlan, rejected: &[String], has_waited: bool) {
        self.waiting_for("the founding of the coordinators' group", rejected);

        // Members propose in the order of their names. Competing ballots are safe, but delay each other.
        let me = self.founder.env().context.service();
        let turn = plan.members.keys().position(|service| service == me).unwrap_or_default();
        if turn > 0 && !has_waited {
            let turns = u32::try_from(turn).unwrap_or(u32::MAX);
            let mut phase = self.founder.startup().subscribe();
            let wait = BALLOT_TURN.saturating_mul(turns);
            self.has_waited = timeout(wait, phase.wait_for(is_decided)).await.is_err();
            // Gather the inputs again: a group that the plan takes for lost may have come back meanwhile.
            return;
        }

        // A cold start has read nothing, so its recovery has a trace of its own.
        let traceparent = plan.founding.recorded.as_ref().and(self.trace.traceparent());
        let span = self.trace.begin_ballot();
        record_cause(&span, &describe_origin(&plan.founding));
        let ballot = hold_ballot(self.founder, &plan, self.highest_ballot, traceparent);
        let outcome = async { tolerate_failures(ballot).await }.instrument(span.clone()).await;

        if let BallotOutcome::Failed { highest } = outcome {
            record_error(&span, &"too few coordinators took part in the ballot");
            self.highest_ballot = self.highest_ballot.max(highest);
            let jitter = self.founder.env().context.runtime().random_u64() % 100;
            sleep(Duration::from_millis(jitter)).await;
        }
    }

    fn waiting_for(&self, what: &str, rejected: &[String]) {
        self.founder.startup().report_waiting(&Blocker::new(what), rejected);
    }
}

/// Explains to the reader of a trace why a group is founded, and with which configuration.
/// The origin comes first, because the Jaeger UI shows only the beginning of a tag until it is clicked.
fn describe_origin(founding: &Founding) -> String {
    let Some(recorded) = &founding.recorded else { return "cold start".to_owned() };
    let origin = match &founding.storage {
        Some(storage) => storage.to_string(),
        None => founding.source.clone(),
    };
    format!(
        "the newest configuration came from {origin} (number {} of epoch {}); the coordinators' group is lost",
        recorded.config.config_version.0, recorded.config.epoch
    )
}

fn cold_source(env: &Env) -> BootstrapSource {
    if env.cluster.from_backup { BootstrapSource::Backup } else { BootstrapSource::Default }
}

/// Returns true if a peer is active in the group. One peer proves that the founding was chosen, and a majority may not
/// exist until the others adopt it too.
fn is_founded(inputs: &Inputs, group: GroupId) -> bool {
    inputs.peers.values().any(|state| {
        matches!(state, Known::Has(RaftState::Running(report))
            if report.group_id == group && !report.is_renounced)
    })
}

fn has_responded(inputs: &Inputs, member: &ServiceRef) -> bool {
    *member == inputs.me || inputs.peers.get(member).is_some_and(|state| *state != Known::Unknown)
}

pub(crate) fn describe_missing(missing: &[Missing]) -> String {
    let all: Vec<String> = missing.iter().map(ToString::to_string).collect();
    all.join(", ")
}

fn request_for_operator(obstacle: &Obstacle) -> Blocker {
    let blocker = Blocker::new(format!("an operator: {obstacle}"));
    match obstacle {
        // The remedy is a repair of the disk, or another node.
        Obstacle::OwnStoreUnreadable => blocker,
        Obstacle::ForeignNode { node, .. } => blocker.blaming([node]),
        Obstacle::NodeInUse { node, .. } | Obstacle::UnrecordedWorkers(ServiceRef { node, .. }) => {
            blocker.blaming([node]).suggesting_recovery()
        }
        _ => blocker.suggesting_recovery(),
    }
}

fn describe_rejected(outcome: &Outcome) -> Vec<String> {
    outcome
        .rejected
        .iter()
        .map(|rejected| {
            format!("{} (store {}): {}", rejected.service, rejected.store, rejected.reason)
        })
        .collect()
}

fn status(outcome: &Outcome) -> Bootstrap {
    let mut bootstrap = deciding();
    if let Some(status) = outcome.status() {
        source_name(status.source).clone_into(&mut bootstrap.source);
        bootstrap.storage = status.storage;
        bootstrap.epoch = status.epoch;
        bootstrap.config_version = status.config_version;
    }
    bootstrap.rejected = describe_rejected(outcome);
    bootstrap
}

#[cfg(test)]
mod tests;
