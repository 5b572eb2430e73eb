//! Executes the steps of a membership change at the leader. All changes of Raft's membership are made here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::ChangeMembers;
use plinth_api::coordinator::FoundingMember;
use plinth_api::members::{RECORD_MEMBERS, RecordMembers};
use plinth_api::{ErrorCode, Target};
use plinth_service::Failure;
use plinth_system_config::Coordinator;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::learners::{LearnerReservation, ReservedLearners};
use super::plan::{self, Step};
use crate::config::{
    CATCH_UP_LIMIT, CHANGE_LIMIT, LEARNER_POLL, MEMBERS_POLL, REMOVE_LEARNER_AFTER, WRITE_LIMIT,
};
use crate::consensus::{Group, Seat, no_quorum};
use crate::env::Env;
use crate::raft::Member;
use crate::state::{ClusterState, Command};

/// Owns the changes of Raft's membership.
pub(crate) struct Membership {
    env: Arc<Env>,
    /// Held during a change, whose Raft entries must not interleave with those of another.
    raft_change: tokio::sync::Mutex<()>,
    reserved_learners: ReservedLearners,
    wakeup: Notify,
}

impl Membership {
    pub(crate) fn new(env: Arc<Env>) -> Membership {
        Membership {
            env,
            raft_change: tokio::sync::Mutex::default(),
            reserved_learners: ReservedLearners::default(),
            wakeup: Notify::new(),
        }
    }

    pub(super) fn env(&self) -> &Env {
        &self.env
    }

    /// Makes [`Membership::drive`] look for the next step now.
    pub(super) fn wake(&self) {
        self.wakeup.notify_one();
    }

    #[must_use]
    pub(super) fn reserve_learner(&self, raft_id: u64) -> LearnerReservation<'_> {
        self.reserved_learners.reserve(raft_id)
    }

    /// Continues any change that is in progress, whichever leader began it. Never returns.
    pub(crate) async fn drive(&self, group: &Group) {
        let mut states = group.states.clone();
        let mut metrics = group.metrics();
        let mut unused: Option<(BTreeSet<u64>, Instant)> = None;
        loop {
            // Subscribe before choosing the step, so that no change is missed.
            states.mark_unchanged();
            metrics.mark_unchanged();
            let wakeup = self.wakeup.notified();

            let step = self.next_step(group).await;
            if !matches!(step, Step::RemoveLearners(_)) {
                unused = None;
            }
            let is_idle = step == Step::Idle;
            if let Err(failure) = self.execute(group, step, &mut unused).await {
                tracing::debug!(why = failure.0.detail, "a change of the membership has to wait");
            }

            // Poll during a change: no event reports, for example, that a learner has caught up.
            let poll = async {
                if is_idle { std::future::pending().await } else { sleep(MEMBERS_POLL).await }
            };
            tokio::select! {
                biased;
                changed = states.changed() => if changed.is_err() { return std::future::pending().await },
                changed = metrics.changed() => if changed.is_err() { return std::future::pending().await },
                () = wakeup => {}
                () = poll => {}
            }
        }
    }

    /// Returns the next step. Any action is based on a linearizable read, because a new leader's state may be
    /// stale.
    async fn next_step(&self, group: &Group) -> Step {
        let step_for = |state: &ClusterState| {
            let seats = group.seats();
            plan::next(state, &seats, &self.reserved_learners.raft_ids())
        };

        if step_for(&group.state()) == Step::Idle {
            return Step::Idle;
        }
        match group.read().await {
            Ok(state) => step_for(&state),
            Err(_) => Step::Wait,
        }
    }

    /// Attempts one step. `unused` holds the learners that await removal, and the time since which they have.
    async fn execute(
        &self,
        group: &Group,
        step: Step,
        unused: &mut Option<(BTreeSet<u64>, Instant)>,
    ) -> Result<(), Failure> {
        match step {
            Step::Idle | Step::Wait => Ok(()),
            Step::FinishJoint(voters) | Step::ReplaceVoters(voters) => {
                if self.raft_change.try_lock().is_err() {
                    // Another task is changing the membership.
                    return Ok(());
                }

                tracing::info!(?voters, "the coordinators' group takes up other members");
                self.env.context.runtime().mark("coordinator.members.vote");
                // A removed voter stays a learner for a while, so that it receives the entry that removes it.
                self.change_raft(group, ChangeMembers::ReplaceAllVoters(voters)).await
            }
            Step::Move { to, newcomers } => {
                if let Some(newcomer) =
                    newcomers.iter().find(|newcomer| !has_caught_up(group, **newcomer))
                {
                    return Err(no_quorum(format!("member {newcomer} does not have the log yet")));
                }
                self.env.context.runtime().mark("coordinator.members.move");
                group.write(Command::Move { to }).await.map(drop)
            }
            Step::Record { expected, members } => {
                let state = group.state();
                self.env.context.runtime().mark("coordinator.members.record");
                let what = format!("the coordinators are {}", list(&members));
                let next_coordinators = Vec::new();
                let request =
                    RecordMembers { expected, coordinators: members, next_coordinators, what };
                self.record(&state, &request).await
            }
            Step::RemoveLearners(learners) => {
                let since = match unused {
                    Some((known, since)) if *known == learners => *since,
                    _ => unused.insert((learners.clone(), Instant::now())).1,
                };
                if since.elapsed() < REMOVE_LEARNER_AFTER {
                    return Ok(());
                }
                self.env.context.runtime().mark("coordinator.members.forget");
                self.change_raft(group, ChangeMembers::RemoveNodes(learners)).await
            }
        }
    }

    /// Commits a change of Raft's membership. Removed voters become learners.
    async fn change_raft(
        &self,
        group: &Group,
        change: ChangeMembers<u64, Member>,
    ) -> Result<(), Failure> {
        let _guard = self.raft_change.lock().await;
        match timeout(WRITE_LIMIT, group.raft.change_membership(change, true)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => {
                Err(no_quorum(format!("the membership can't be changed now: {error}")))
            }
            Err(_) => Err(no_quorum("the membership change timed out")),
        }
    }

    /// Has the director of the ready epoch record the members in the configuration.
    pub(super) async fn record(
        &self,
        state: &ClusterState,
        request: &RecordMembers,
    ) -> Result<(), Failure> {
        let Some(appointed) = state.ready_director() else {
            return Err(Failure::new(ErrorCode::NotReady, "no epoch is ready"));
        };

        let target = Target::from(&appointed.pid);
        let peers = self.env.context.peers();
        peers.call(&target, &RECORD_MEMBERS, request, None, CHANGE_LIMIT).await?;
        Ok(())
    }

    /// Makes a newcomer a learner, and waits until it has the log.
    pub(super) async fn add_learner(
        &self,
        group: &Group,
        newcomer: &FoundingMember,
    ) -> Result<(), Failure> {
        self.set_address(group, newcomer).await?;
        if timeout(CATCH_UP_LIMIT, until_caught_up(group, newcomer.raft_id)).await.is_err() {
            let detail = format!(
                "{} has not caught up within {} s",
                newcomer.service,
                CATCH_UP_LIMIT.as_secs()
            );
            return Err(Failure::new(ErrorCode::NotReady, detail));
        }
        Ok(())
    }

    /// Sets a coordinator's address in Raft. A coordinator that is not in the group becomes a learner.
    pub(super) async fn set_address(
        &self,
        group: &Group,
        member: &FoundingMember,
    ) -> Result<(), Failure> {
        // Remove learners with this name and an earlier Raft id, which will never respond again.
        let seats = group.seats();
        let is_former_identity =
            |seat: &&Seat| seat.service == member.service && seat.raft_id != member.raft_id;
        let unused: BTreeSet<u64> =
            seats.learners.iter().filter(is_former_identity).map(|seat| seat.raft_id).collect();
        if !unused.is_empty() {
            self.change_raft(group, ChangeMembers::RemoveNodes(unused)).await?;
        }

        if seats.all_voters().iter().all(|seat| seat.raft_id != member.raft_id) {
            group.progress.note_learner(member.raft_id);
        }
        let known =
            Member { service: Some(member.service.clone()), address: member.address.clone() };
        let nodes = BTreeMap::from([(member.raft_id, known)]);
        self.change_raft(group, ChangeMembers::SetNodes(nodes)).await
    }

    /// Replaces a voter that has lost its disk with the same service under its new Raft id.
    pub(super) async fn replace_voter(
        &self,
        group: &Group,
        member: FoundingMember,
    ) -> Result<(), Failure> {
        let _guard = self.raft_change.lock().await;
        let Some(seats) = group.seats().stable_voters().map(<[_]>::to_vec) else {
            return Err(no_quorum("the membership is being changed"));
        };
        let mut voters: BTreeSet<u64> = seats
            .iter()
            .filter(|known| known.service != member.service)
            .map(|known| known.raft_id)
            .collect();
        voters.insert(member.raft_id);

        // The new id votes only once it has the whole log.
        tracing::info!(service = %member.service, raft_id = member.raft_id, by = %self.env.context.service(), "joins");
        let newcomer = Member { service: Some(member.service), address: member.address };
        let _reservation = self.reserve_learner(member.raft_id);
        if seats.iter().all(|seat| seat.raft_id != member.raft_id) {
            group.progress.note_learner(member.raft_id);
        }
        let change = async {
            group.raft.add_learner(member.raft_id, newcomer, false).await?;
            until_caught_up(group, member.raft_id).await;
            if self.env.context.runtime().fault("coordinator.late_promotion") {
                sleep(WRITE_LIMIT / 4).await;
            }
            group.raft.change_membership(voters, false).await
        };
        match timeout(WRITE_LIMIT, change).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => {
                Err(no_quorum(format!("the membership can't be changed now: {error}")))
            }
            Err(_) => Err(no_quorum("the membership change timed out")),
        }
    }
}

/// Returns true if a learner has the leader's whole log, and so every committed entry. openraft's own check would accept
/// a learner that lags by up to a snapshot interval.
fn has_caught_up(group: &Group, raft_id: u64) -> bool {
    let metrics = group.raft.metrics();
    let metrics = metrics.borrow();
    let matched =
        metrics.replication.as_ref().and_then(|replication| *replication.get(&raft_id)?);
    matched.is_some_and(|matched| Some(matched.index) >= metrics.last_log_index)
}

async fn until_caught_up(group: &Group, raft_id: u64) {
    while !has_caught_up(group, raft_id) {
        sleep(LEARNER_POLL).await;
    }
}

fn list(members: &[Coordinator]) -> String {
    let names: Vec<String> = members.iter().map(|member| member.service.to_string()).collect();
    names.join(", ")
}
