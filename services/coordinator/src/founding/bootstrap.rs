//! Decides what to start from: gathers what can be learnt, has it weighed by the pure decision, and
//! does what that says. Again and again until it is decided, and again after a group was renounced.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::coordinator::{Bootstrap, Founding, JOIN, JoinRequest};
use plinth_api::{CallError, ErrorCode, Target};
use plinth_system_config::BootstrapSource;
use plinth_system_config::bootstrap::{
    Decision, Floor, Inputs, Known, Missing, Outcome, RaftState, decide, recovery_option,
};
use plinth_types::{Epoch, GroupId, ServiceRef, Version};
use tokio::time::{Instant, sleep, timeout};

use super::founder::Founder;
use super::inputs;
use super::paxos::{BallotPlan, Quorum};
use super::proposer::{BallotOutcome, hold_ballot, new_founding, plan_ballot, source_name};
use crate::config::{BALLOT_TURN, BOOTSTRAP_ROUND, FORWARD_LIMIT, JOIN_PAUSE};
use crate::env::Env;
use crate::startup::{StartupPhase, deciding};
use crate::state::Command;

/// How long a re-founding waits for coordinators that have not answered, before it goes on with the
/// majority that has.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long it waits before it tells that an operator may decide without the missing services.
const SUGGEST_RECOVERY_AFTER: Duration = Duration::from_secs(10);

/// Decides, whenever there is something to decide. Never returns.
pub(crate) async fn run(founder: Arc<Founder>) {
    let mut phase = founder.startup().subscribe();
    loop {
        let mut rounds = Rounds {
            founder: &founder,
            highest_ballot: 0,
            since: Instant::now(),
            rejected: vec![],
            joining: None,
            has_waited: false,
        };
        while !founder.startup().is_decided() {
            rounds.run_round().await;
            if founder.startup().is_decided() {
                break;
            }
            drop(timeout(BOOTSTRAP_ROUND, phase.wait_for(is_decided)).await);
        }
        // Ends only with the node, which this task holds.
        drop(phase.wait_for(|phase| !is_decided(phase)).await);
    }
}

fn is_decided(phase: &StartupPhase) -> bool {
    matches!(phase, StartupPhase::Decided(_))
}

struct Rounds<'a> {
    founder: &'a Arc<Founder>,
    highest_ballot: u64,
    since: Instant,
    /// What could not be used, as it was told last.
    rejected: Vec<String>,
    /// The group that it has asked to be let into, and what it started from.
    joining: Option<(GroupId, Bootstrap)>,
    /// Whether it has just waited for its turn to hold a ballot.
    has_waited: bool,
}

impl Rounds<'_> {
    async fn run_round(&mut self) {
        let (founder, env) = (self.founder, self.founder.env());
        let has_waited = std::mem::take(&mut self.has_waited);
        let inputs = match inputs::gather(founder, self.since).await {
            Ok(inputs) => inputs,
            Err(failure) => return self.waiting_for(&failure.0.detail, &[]),
        };
        if founder.startup().is_decided() {
            // A founding was taken up while others were asked: what was learnt is out of date.
            return;
        }
        let outcome = decide(&inputs);
        let rejected = describe_rejected(&outcome);
        self.report_rejected(&rejected);
        match outcome.decision.clone() {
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
            Decision::Rejoin { group_id, .. } => self.rejoin(&outcome, group_id).await,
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
                let floor = Floor { epoch: Epoch::ZERO, version: Version::ZERO };
                let founding = new_founding(env, cold_source(env), floor);
                let nobody = BTreeSet::new();
                let plan =
                    plan_ballot(env, [&members, &nobody], Quorum::All, BTreeSet::new(), founding);
                self.propose(plan, &rejected, has_waited).await;
            }
            Decision::Wait { missing } => {
                let mut what = describe_missing(&missing);
                if self.since.elapsed() > SUGGEST_RECOVERY_AFTER
                    && recovery_option(&inputs, env.context.runtime().unix_ms()).is_ok()
                {
                    what += "; if that will never happen, run `plinth recover`";
                }
                self.waiting_for(&what, &rejected);
            }
            Decision::Unready { obstacle } => {
                self.waiting_for(&format!("an operator: {obstacle}"), &rejected);
            }
        }
    }

    /// Tells of configurations that can't be used, when there are others than before.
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
        // A founding that was taken up just now, here too, has said what it started from.
        // One that was let in while it asked has been so ever since it first asked.
        let joined = self.joining.as_ref().filter(|(asked, _)| *asked == group);
        let status = joined.map_or_else(|| status(outcome), |(_, joined)| joined.clone());
        founder.decide_first(status, adopt);
    }

    async fn rejoin(&mut self, outcome: &Outcome, group: GroupId) {
        let founder = self.founder;
        self.joining = Some((group, status(outcome)));
        let raft_id = match founder.rejoin(group).await {
            Ok(raft_id) => raft_id,
            Err(failure) => return self.waiting_for(&failure.0.detail, &[]),
        };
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
                    // Asked often enough by itself: an order or a change of the membership takes longer.
                    Err(CallError::Problem(problem)) if problem.code == ErrorCode::NotReady => {
                        self.waiting_for(
                            &format!("an order to be added as a member: {}", problem.detail),
                            &[],
                        );
                        return sleep(JOIN_PAUSE).await;
                    }
                    Err(error) => self.waiting_for(&format!("{service} to admit it: {error}"), &[]),
                }
            }
        }
    }

    /// The group has let it in, which it hears of a little later.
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

    async fn propose(&mut self, plan: BallotPlan, rejected: &[String], has_waited: bool) {
        self.waiting_for("the founding of the coordinators' group", rejected);
        let me = self.founder.env().context.service();
        let turn = plan.members.keys().position(|service| service == me).unwrap_or_default();
        if turn > 0 && !has_waited {
            // The first goes ahead; should it not, the next. Ballots that meet only delay.
            let turns = u32::try_from(turn).unwrap_or(u32::MAX);
            let mut phase = self.founder.startup().subscribe();
            let wait = BALLOT_TURN.saturating_mul(turns);
            self.has_waited = timeout(wait, phase.wait_for(is_decided)).await.is_err();
            // By now the plan is old: a group that it takes for lost may have come to life.
            return;
        }
        if let BallotOutcome::Failed { highest } =
            hold_ballot(self.founder, &plan, self.highest_ballot).await
        {
            self.highest_ballot = self.highest_ballot.max(highest);
            let jitter = self.founder.env().context.runtime().random_u64() % 100;
            sleep(Duration::from_millis(jitter)).await;
        }
    }

    fn waiting_for(&self, what: &str, rejected: &[String]) {
        self.founder.startup().report_waiting(what, rejected);
    }
}

fn cold_source(env: &Env) -> BootstrapSource {
    if env.cluster.from_backup { BootstrapSource::Backup } else { BootstrapSource::Default }
}

/// Whether somebody was heard to act in a group. Nobody does before all who must have accepted its
/// founding, so one is enough: there may be no majority before the others take it up as well.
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
