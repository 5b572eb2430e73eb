//! An operator's requests to add or remove a coordinator.
//!
//! A request only begins a change, by having the director record both memberships. It then waits while the driver takes the
//! remaining steps, so the change completes even if the request or this leader does not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use plinth_api::config::PatchState;
use plinth_api::coordinator::{BOOTSTRAP, BootstrapReport, FoundingMember, STATUS};
use plinth_api::members::{MemberOrdered, OrderMember, RecordMembers, refused};
use plinth_api::{ErrorCode, Nothing, Outcome, Target};
use plinth_service::Failure;
use plinth_system_config::{Coordinator, MembersStep, Recorded, check_majority};
use plinth_types::ServiceRef;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};

use super::driver::Membership;
use super::plan;
use crate::config::{ASK_LIMIT, MEMBERS_LIMIT, MEMBERS_POLL, RECOVERY_PATIENCE};
use crate::consensus::{Group, Seats};
use crate::env::Env;
use crate::state::ClusterState;

/// The time that a newcomer has to begin waiting to join. It may have been removed a moment ago.
const NEWCOMER_LIMIT: Duration = Duration::from_secs(8);

/// The time that a newcomer has to respond at all.
const ABSENT_LIMIT: Duration = Duration::from_secs(2);

/// Executes membership requests one at a time.
pub(crate) struct MemberRequests {
    env: Arc<Env>,
    membership: Arc<Membership>,
    /// Held while a request is executed.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The request that last acquired `turn`.
    in_flight: Mutex<Option<OrderMember>>,
}

impl MemberRequests {
    pub(crate) fn new(env: Arc<Env>, membership: Arc<Membership>) -> MemberRequests {
        MemberRequests { env, membership, turn: Arc::default(), in_flight: Mutex::default() }
    }

    /// Executes a request, and waits until the result is in storage. Repeating a request continues its change.
    ///
    /// # Errors
    /// The change is not allowed; `no_quorum` if nothing was done because this is not the leader; `commit_unknown_result`
    /// if the change may have begun, in which case the next leader continues it.
    pub(crate) async fn execute(
        self: Arc<Self>,
        group: Group,
        mut request: OrderMember,
    ) -> Result<MemberOrdered, Failure> {
        // With `--join`, the group records only addresses that stay valid when a node moves.
        let permanent = self.env.cluster.virtual_address(&request.service);
        request.address = request.address.map(|given| permanent.unwrap_or(given));

        let _turn = self.wait_for_turn(&request).await?;
        let mut attempts = Attempts::default();
        let result = self.begin_and_wait(&group, &request, &mut attempts).await;
        let may_have_begun = attempts.may_have_begun;
        result.map_err(|failure| if may_have_begun { unknown_outcome(failure) } else { failure })
    }

    /// Takes the turn to execute a request. A repetition of the request in flight waits for it.
    ///
    /// # Errors
    /// A different request is in flight.
    async fn wait_for_turn(&self, request: &OrderMember) -> Result<OwnedMutexGuard<()>, Failure> {
        let in_flight = || self.in_flight.lock();
        if let Ok(turn) = Arc::clone(&self.turn).try_lock_owned() {
            *in_flight() = Some(request.clone());
            return Ok(turn);
        }

        let other = in_flight().clone();
        match other {
            Some(other) if other != *request => {
                let detail = format!(
                    "another change is in progress: {}. Retry when it is complete",
                    other.describe()
                );
                Err(Failure::new(ErrorCode::Unsatisfiable, detail).with("field", "service"))
            }
            _ => {
                let turn = Arc::clone(&self.turn).lock_owned().await;
                *in_flight() = Some(request.clone());
                Ok(turn)
            }
        }
    }

    /// Begins the change if necessary, and polls until it is complete.
    async fn begin_and_wait(
        &self,
        group: &Group,
        request: &OrderMember,
        attempts: &mut Attempts,
    ) -> Result<MemberOrdered, Failure> {
        let (began, runtime) = (Instant::now(), self.env.context.runtime());
        let mut has_begun = false;
        loop {
            // Derive the progress from the replicated state, since an earlier request or leader may have made some.
            let state = group.read().await?;
            let recorded = state.recorded.as_ref().ok_or_else(|| {
                Failure::new(ErrorCode::NotReady, "no configuration is recorded yet")
            })?;
            let step = classify(&state, recorded, &group.seats(), request)?;
            let is_late = began.elapsed() >= MEMBERS_LIMIT;
            let response = |status: PatchState, members: &[Coordinator]| {
                MemberOrdered::new(request, status, recorded, members, state.epoch)
            };

            match step {
                MembersStep::Done => {
                    let status = match (plan::is_config_stored(&state), request.dry_run) {
                        (true, _) if has_begun => Some(PatchState::Durable),
                        (true, _) | (false, true) => Some(PatchState::Unchanged),
                        // Only the coordinators have the change, so it would be lost with their disks.
                        (false, false) => is_late.then_some(PatchState::Recorded),
                    };
                    if let Some(status) = status {
                        return Ok(response(status, &recorded.config.coordinators));
                    }
                }

                // The driver takes the remaining steps.
                MembersStep::UnderWay if runtime.fault("coordinator.answers_begun") => {
                    return Ok(response(PatchState::Durable, &recorded.config.next_coordinators));
                }
                MembersStep::UnderWay => {
                    (has_begun, attempts.may_have_begun) = (true, true);
                    self.membership.wake();
                    if is_late {
                        return Err(still_in_progress(request));
                    }
                }

                // A change begins only from a configuration that is in storage.
                MembersStep::Begin(after) => {
                    if request.dry_run {
                        self.check_preconditions(group, request, &after).await?;
                        return Ok(response(PatchState::DryRun, &after));
                    }
                    if plan::is_config_stored(&state) {
                        has_begun |=
                            self.begin(group, (&state, recorded), request, after, attempts).await?;
                    } else if began.elapsed() >= RECOVERY_PATIENCE || has_begun && is_late {
                        return Err(not_ready());
                    }
                }

                // Removing a coordinator that is still being added cancels the addition.
                MembersStep::TakeBack if request.dry_run => {
                    return Ok(response(PatchState::DryRun, &recorded.config.coordinators));
                }
                MembersStep::TakeBack => {
                    if plan::is_config_stored(&state) {
                        let cancel = cancellation(recorded, request);
                        let response = self.membership.record(&state, &cancel).await;
                        has_begun |= attempts.was_recorded(response)?;
                    } else if is_late {
                        return Err(not_ready());
                    }
                }
            }

            if is_late {
                return Err(attempts.failure_at_deadline());
            }
            sleep(MEMBERS_POLL).await;
        }
    }

    /// Checks that the newcomer, if any, is waiting to join, and that a majority of the new members respond. Returns the
    /// newcomer.
    async fn check_preconditions(
        &self,
        group: &Group,
        request: &OrderMember,
        after: &[Coordinator],
    ) -> Result<Option<FoundingMember>, Failure> {
        let newcomer = match &request.address {
            Some(address) => Some(self.find_newcomer(group, &request.service, address).await?),
            None => None,
        };

        let mut responding = self.responding_members(group, after).await;
        responding.extend(newcomer.iter().map(|newcomer| newcomer.service.clone()));
        check_majority(after, &responding).map_err(|error| Failure::from(refused(&error)))?;
        Ok(newcomer)
    }

    /// Begins a change. Returns true if the director has confirmed it.
    async fn begin(
        &self,
        group: &Group,
        (state, recorded): (&ClusterState, &Recorded),
        request: &OrderMember,
        mut after: Vec<Coordinator>,
        attempts: &mut Attempts,
    ) -> Result<bool, Failure> {
        assert!(
            plan::is_config_stored(state),
            "invariant 11: a membership change begins from a stored configuration"
        );

        let newcomer = self.check_preconditions(group, request, &after).await?;

        // Let the newcomer catch up as a learner. Until the configuration names it, only the reservation keeps it in
        // Raft.
        let _reservation =
            newcomer.as_ref().map(|newcomer| self.membership.reserve_learner(newcomer.raft_id));
        if let Some(newcomer) = &newcomer {
            self.membership.add_learner(group, newcomer).await?;
            let is_same_service = |member: &&mut Coordinator| member.service == newcomer.service;
            if let Some(member) = after.iter_mut().find(is_same_service) {
                member.raft_id = newcomer.raft_id;
            }
        }

        attempts.was_recorded(self.record_both(state, recorded, request, after).await)
    }

    /// Has the director record both the current and the next members.
    async fn record_both(
        &self,
        state: &ClusterState,
        recorded: &Recorded,
        request: &OrderMember,
        next_coordinators: Vec<Coordinator>,
    ) -> Result<(), Failure> {
        let what = request.describe();
        let config_version = recorded.config.config_version.next();
        tracing::info!(target: "plinth_audit", %config_version, what, "the coordinators' membership changes");

        let both = RecordMembers {
            expected: recorded.config.config_version,
            coordinators: recorded.config.coordinators.clone(),
            next_coordinators,
            what,
        };
        self.membership.record(state, &both).await
    }

    /// Returns the members that respond from within this group, counting this coordinator.
    async fn responding_members(
        &self,
        group: &Group,
        members: &[Coordinator],
    ) -> BTreeSet<ServiceRef> {
        let me = self.env.context.service();
        let seats = group.seats().all_voters();
        let seats: BTreeMap<&ServiceRef, &str> =
            seats.iter().map(|seat| (&seat.service, seat.address.as_str())).collect();

        let asked = members.iter().map(|member| async {
            if member.service == *me {
                return Some(member.service.clone());
            }
            let target = Target::address(seats.get(&member.service)?);
            let peers = self.env.context.peers();
            let status = peers.call(&target, &STATUS, &Nothing {}, None, ASK_LIMIT).await.ok()?;
            let is_same_service =
                status.service == member.service && status.group == Some(group.id);
            is_same_service.then(|| member.service.clone())
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Waits until the coordinator at an address is ready to join, and returns it with its Raft id.
    async fn find_newcomer(
        &self,
        group: &Group,
        service: &ServiceRef,
        address: &str,
    ) -> Result<FoundingMember, Failure> {
        let target = Target::address(address);
        let began = Instant::now();
        loop {
            let peers = self.env.context.peers();
            let report = peers.call(&target, &BOOTSTRAP, &Nothing {}, None, ASK_LIMIT).await;
            let why = match report {
                Ok(report) => match check_waiting(group, service, &report) {
                    Ok(()) => {
                        let (service, raft_id) = (report.service, report.raft_id);
                        return Ok(FoundingMember { service, raft_id, address: target.address });
                    }
                    Err(why) => (NEWCOMER_LIMIT, Failure::new(ErrorCode::Unsatisfiable, why)),
                },
                Err(error) => (
                    ABSENT_LIMIT,
                    Failure::new(
                        ErrorCode::Unsatisfiable,
                        format!(
                            "no coordinator answers at {address} ({error}): start it there first, with `plinth node --coordinator {address}` on {}",
                            service.node
                        ),
                    ),
                ),
            };

            let (limit, failure) = why;
            if began.elapsed() >= limit {
                return Err(failure);
            }
            sleep(MEMBERS_POLL).await;
        }
    }
}

/// Validates a request against the configuration, and returns how far its change has come.
fn classify(
    state: &ClusterState,
    recorded: &Recorded,
    seats: &Seats,
    request: &OrderMember,
) -> Result<MembersStep, Failure> {
    let step = match &request.address {
        Some(address) => {
            let address = Some(Target::address(address).address);
            let newcomer = Coordinator { service: request.service.clone(), raft_id: 0, address };
            recorded.joining(&newcomer)
        }
        None => recorded.leaving(&request.service, plan::has_moved(state, seats)),
    };
    step.map_err(|error| refused(&error).into())
}

fn check_waiting(
    group: &Group,
    service: &ServiceRef,
    report: &BootstrapReport,
) -> Result<(), String> {
    if report.service != *service {
        return Err(format!("the service at that address is {}, not {service}", report.service));
    }
    if report.joining != Some(group.id) {
        return Err(format!(
            "{service} is not waiting to join this group: its own /v1/status shows what it is waiting for"
        ));
    }
    Ok(())
}

/// The results of a request's attempts to record its change.
#[derive(Default)]
struct Attempts {
    /// True once a failure no longer means that nothing has changed.
    may_have_begun: bool,
    /// The director's last `not_ready`, which may name the storages that block the change.
    last_refusal: Option<Failure>,
}

impl Attempts {
    /// Interprets the director's response. Only a final refusal is an error. If the director is not ready, is
    /// unreachable or has a newer configuration, the result is false, and the next read of the state shows what happened.
    fn was_recorded(&mut self, response: Result<(), Failure>) -> Result<bool, Failure> {
        let Err(failure) = response else {
            self.may_have_begun = true;
            return Ok(true);
        };
        match failure.0.code {
            ErrorCode::Unsatisfiable | ErrorCode::InvalidRequest => return Err(failure),
            ErrorCode::NotReady => self.last_refusal = Some(failure),
            _ => self.may_have_begun = true,
        }
        Ok(false)
    }

    /// Returns the director's last refusal if nothing may have begun, and a timeout otherwise.
    fn failure_at_deadline(&mut self) -> Failure {
        self.last_refusal.take().filter(|_| !self.may_have_begun).unwrap_or_else(|| {
            let detail = "the change is not complete; repeat the request to continue it";
            Failure::new(ErrorCode::DeadlineExceeded, detail)
        })
    }
}

fn cancellation(recorded: &Recorded, request: &OrderMember) -> RecordMembers {
    RecordMembers {
        expected: recorded.config.config_version,
        coordinators: recorded.config.coordinators.clone(),
        next_coordinators: Vec::new(),
        what: format!("the addition of coordinator {} is cancelled", request.service),
    }
}

/// Converts an error that claims that nothing was committed, for a change that may have begun.
pub(crate) fn unknown_outcome(failure: Failure) -> Failure {
    let Failure(problem) = failure;
    if problem.outcome != Outcome::NotCommitted {
        return Failure(problem);
    }
    let detail = format!(
        "the change may have begun, in which case it continues by itself ({}); see /v1/members",
        problem.detail
    );
    Failure::new(ErrorCode::CommitUnknownResult, detail)
}

fn still_in_progress(request: &OrderMember) -> Failure {
    let what = request.describe();
    let detail = format!("{what} is in progress and continues automatically; see /v1/members");
    Failure::new(ErrorCode::DeadlineExceeded, detail)
}

fn not_ready() -> Failure {
    let detail = "no epoch is ready, and a membership change must be stored first; /v1/status shows the cause";
    Failure::new(ErrorCode::NotReady, detail)
}

#[cfg(test)]
mod tests {
    use super::{Attempts, ErrorCode, Failure};

    #[test]
    fn the_deadline_returns_the_last_refusal_unless_the_change_may_have_begun() {
        let failure_after = |responses: [(ErrorCode, &str); 2]| {
            let mut attempts = Attempts::default();
            for (code, detail) in responses {
                let result = attempts.was_recorded(Err(Failure::new(code, detail)));
                assert!(matches!(result, Ok(false)));
            }
            attempts.failure_at_deadline().0
        };
        let refusal = (ErrorCode::NotReady, "storage-1@node-2: it does not respond");

        let problem = failure_after([(ErrorCode::NotReady, "no epoch is ready"), refusal]);
        assert_eq!((problem.code, problem.detail.as_str()), refusal);

        let problem = failure_after([(ErrorCode::CommitUnknownResult, "it is exiting"), refusal]);
        assert_eq!(problem.code, ErrorCode::DeadlineExceeded);
    }
}
