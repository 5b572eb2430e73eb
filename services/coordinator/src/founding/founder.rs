//! Every change of the group that this coordinator belongs to: the acceptor's side of a ballot, joining and leaving.
//!
//! A change holds the lock on the identity while it writes to disk and starts or stops Raft. It runs in a task of its own,
//! so that a cancelled request cannot interrupt it between those steps, and it is durable before it is acknowledged.

use std::sync::Arc;

use futures::future::BoxFuture;
use plinth_api::ErrorCode;
use plinth_api::coordinator::{
    AcceptRequest, Bootstrap, BootstrapReport, Founding, Promise, PromiseRequest,
};
use plinth_service::Failure;
use plinth_types::{GroupId, ServiceRef};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::identity::{Identity, Participation};
use super::leaderless::LeaderlessTimer;
use super::paxos::has_member;
use super::rollback::{self, Voters};
use crate::config::ASK_LIMIT;
use crate::consensus::{Consensus, Group, StoredGroup};
use crate::env::Env;
use crate::raft::{self, Member, StoredProgress, Trust};
use crate::registry::Registry;
use crate::startup::Startup;
use crate::state::{ClusterState, Command};

/// Creates the task that monitors this coordinator's membership during one run of Raft. That task calls the founder to leave
/// the group, which starts the next run, so it is passed in rather than imported.
pub(crate) type MonitorFactory =
    Box<dyn Fn(Arc<Founder>, Group) -> BoxFuture<'static, ()> + Send + Sync>;

/// Owns this coordinator's durable identity, and keeps Raft running in the group that the identity names.
pub(crate) struct Founder {
    env: Arc<Env>,
    startup: Arc<Startup>,
    consensus: Arc<Consensus>,
    registry: Arc<Registry>,
    identity: Mutex<Identity>,
    monitor: MonitorFactory,
    leaderless: LeaderlessTimer,
}

impl Founder {
    pub(crate) fn new(
        env: Arc<Env>,
        startup: Arc<Startup>,
        consensus: Arc<Consensus>,
        registry: Arc<Registry>,
        identity: Identity,
        monitor: MonitorFactory,
    ) -> Founder {
        Founder {
            env,
            startup,
            consensus,
            registry,
            identity: Mutex::new(identity),
            monitor,
            leaderless: LeaderlessTimer::default(),
        }
    }

    /// Measures the time without a leader, for [`Founder::report`]. Never returns.
    pub(crate) async fn time_leaderless(self: Arc<Self>) {
        self.leaderless.run(self.env.context.runtime(), &self.consensus).await;
    }

    pub(crate) fn env(&self) -> &Env {
        &self.env
    }

    pub(crate) fn startup(&self) -> &Startup {
        &self.startup
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// Returns true if this coordinator is still waiting to become a voter.
    pub(crate) async fn is_joining(&self) -> bool {
        self.identity.lock().await.participation().is_joining
    }

    /// Records the decision of a bootstrap round, unless a founding has decided or the group was left meanwhile.
    pub(super) fn decide_first(&self, status: Bootstrap, adopt: Option<Arc<Command>>) {
        self.startup.decide_first(status, adopt, &|| self.consensus.active().is_some());
    }

    /// Starts Raft and the rollback check when the process starts, if the disk names a group.
    ///
    /// # Errors
    /// The store cannot be read or written, or Raft fails to start.
    pub(crate) async fn start_from_disk(self: &Arc<Self>) -> Result<(), String> {
        let mut identity = self.identity.lock().await;
        let record = identity.participation().clone();
        if record.acceptor.active_group().is_none() {
            return Ok(());
        }

        // A joiner with an empty log knows no voter to ask. It loses nothing by taking a new Raft id, which needs no
        // check.
        let stored =
            StoredProgress::read(identity.store()).await.map_err(|error| error.to_string())?;
        if stored.is_blank() && record.is_joining {
            let raft_id = self.env.context.runtime().random_u64();
            identity.enter_as(raft_id, record).await.map_err(|error| error.to_string())?;
            return self.start_raft(&identity, Trust::Whole).await;
        }

        // Find the voters to ask: those in Raft's log, or the founding's members if the log names none yet.
        let peek = raft::peek(identity.store()).map_err(|error| error.to_string())?;
        for (_, member) in peek.voters.iter().flatten() {
            if let Some(service) = &member.service {
                self.env.contacts.learn(service, &member.address);
            }
        }
        let mut memberships: Vec<Voters> = peek
            .voters
            .into_iter()
            .map(|voters| voters.into_iter().map(|(id, member)| (id, member.service)).collect())
            .collect();
        if memberships.is_empty()
            && let Some(founding) = &record.founding
        {
            let members = founding.members.iter();
            memberships =
                vec![members.map(|one| (one.raft_id, Some(one.service.clone()))).collect()];
        }

        self.start_raft(&identity, Trust::Asked).await?;
        if let Some(group) = self.consensus.active() {
            let check = Arc::clone(self).check_for_rollback(group, memberships);
            drop(self.env.context.scope().spawn("admission", check));
        }
        Ok(())
    }

    /// Finds out whether the disk is current. If it is not, rejoins the group under a new Raft id.
    async fn check_for_rollback(self: Arc<Self>, group: Group, memberships: Vec<Voters>) {
        let admission = group.admission.clone();
        let is_trusted = tokio::select! {
            biased;
            // A message from the leader may settle the question first.
            is_trusted = admission.decided() => is_trusted,
            responses = rollback::ask_voters(&self.env, &group, &memberships) => {
                if let Some(second) = responses.iter().find_map(|response| response.second.as_ref()) {
                    return self.env.set_broken(format!(
                        "{} is running as process {} at {}: stop that one first; a copy of a data directory can't run beside the original",
                        self.env.context.service(), second.os_pid, second.address
                    ));
                }
                admission.decide(responses.iter().filter_map(|response| response.shown.as_ref()));
                admission.decided().await
            }
        };
        if is_trusted {
            return;
        }

        // The old Raft id may have cast votes that the disk has lost, so it must never vote again.
        tracing::warn!(group = %group.id, "this coordinator's disk lacks what it had acknowledged, as after it was put back to an earlier time: it joins the group anew");
        self.env.context.runtime().mark("coordinator.rolled_back");
        self.abandon_id(&group).await;
    }

    /// Like [`Founder::leave`], but retries until it succeeds. Meanwhile Raft cannot resume under the old id, which may
    /// not have passed the rollback check.
    pub(crate) async fn abandon_id(self: &Arc<Self>, group: &Group) {
        self.identity.lock().await.mark_rolled_back(group.id, group.raft_id);
        while let Err(failure) = self.leave(group).await {
            tracing::error!(
                why = failure.0.detail,
                "the coordinator's old identity can't be given up"
            );
            sleep(ASK_LIMIT).await;
        }
    }

    /// Starts Raft in the identity's group, if it has one and Raft is not running in it.
    async fn start_raft(self: &Arc<Self>, identity: &Identity, trust: Trust) -> Result<(), String> {
        let record = identity.participation();
        let Some(id) = record.acceptor.active_group() else { return Ok(()) };

        let group = StoredGroup {
            id,
            raft_id: identity.raft_id(),
            founding: record.founding.as_ref(),
            store: identity.store(),
        };
        let monitor = |group| (self.monitor)(Arc::clone(self), group);
        self.consensus.start(group, trust, &monitor).await
    }

    /// Handles a ballot's first phase. The request may also make this coordinator renounce a lost group.
    ///
    /// # Errors
    /// The store cannot be written.
    pub(crate) async fn promise(
        self: &Arc<Self>,
        request: PromiseRequest,
    ) -> Result<Promise, Failure> {
        let this = Arc::clone(self);
        let work = async move {
            let mut identity = this.identity.lock().await;
            let mut record = identity.participation().clone();
            let promise =
                record.acceptor.promise(request.ballot, &request.renounce, identity.raft_id());
            let has_left = record.acceptor.active_group().is_none();

            // Raft stops only once the renunciation is durable, and before the proposer hears of it.
            identity.set(record).await.map_err(|error| this.env.disk_failure(&error))?;
            if has_left {
                this.consensus.stop().await;
            }
            Ok(promise)
        };
        self.env.run_to_completion("promise", work).await
    }

    /// Handles a ballot's second phase. Returns true if the founding is accepted.
    ///
    /// # Errors
    /// The store cannot be written.
    pub(crate) async fn accept(self: &Arc<Self>, request: AcceptRequest) -> Result<bool, Failure> {
        let this = Arc::clone(self);
        let work = async move {
            let mut identity = this.identity.lock().await;
            let mut record = identity.participation().clone();
            let is_accepted = record.acceptor.accept(request.ballot, request.founding);
            if is_accepted {
                // The message that the founding was chosen may not arrive.
                this.env.outage_trace.record_founding(request.traceparent);
            }
            identity.set(record).await.map_err(|error| this.env.disk_failure(&error))?;
            Ok(is_accepted)
        };
        self.env.run_to_completion("accept", work).await
    }

    /// Adopts a founding that the required coordinators have accepted. Returns true if this coordinator is in its group.
    ///
    /// # Errors
    /// The store cannot be written, or Raft fails to start.
    pub(crate) async fn choose(self: &Arc<Self>, request: AcceptRequest) -> Result<bool, Failure> {
        let this = Arc::clone(self);
        let work = async move {
            let AcceptRequest { ballot, founding, traceparent } = request;
            let mut identity = this.identity.lock().await;

            // A coordinator that the founding does not name under its current Raft id has to join instead.
            if !has_member(&founding, this.env.context.service(), identity.raft_id()) {
                return Ok(false);
            }

            let mut record = identity.participation().clone();
            let was_active = record.acceptor.active_group();
            if !record.acceptor.choose(ballot, &founding) {
                return Ok(false);
            }

            // A repeated message must not erase the log of the running group.
            if was_active.is_none() {
                this.env.outage_trace.record_founding(traceparent);
                record.founding = Some(founding);
                record.is_joining = false;
                this.enter_founded_group(&mut identity, record).await?;
            }
            Ok(true)
        };
        self.env.run_to_completion("choose", work).await
    }

    /// Adopts the accepted founding of `group`, after a peer was seen in that group. The message that it was chosen is
    /// sent only once, and may be lost. Returns false if there is no such founding.
    ///
    /// # Errors
    /// The store cannot be written, or Raft fails to start.
    pub(super) async fn adopt_accepted(self: &Arc<Self>, group: GroupId) -> Result<bool, Failure> {
        let this = Arc::clone(self);
        let work = async move {
            let mut identity = this.identity.lock().await;
            let mut record = identity.participation().clone();
            let (me, raft_id) = (this.env.context.service(), identity.raft_id());
            let Some(founding) = record.acceptor.accepted_of(group, me, raft_id).cloned() else {
                return Ok(false);
            };

            tracing::info!(%group, "the founding that was accepted here was chosen");
            record.acceptor.join(group);
            record.founding = Some(founding);
            record.is_joining = false;
            this.enter_founded_group(&mut identity, record).await?;
            Ok(true)
        };
        self.env.run_to_completion("take up the founding", work).await
    }

    /// Durably enters a newly founded group, starts Raft in it, and completes the bootstrap.
    async fn enter_founded_group(
        self: &Arc<Self>,
        identity: &mut Identity,
        record: Participation,
    ) -> Result<(), Failure> {
        let bootstrap = record.founding.as_ref().map(status_after_founding);
        identity.enter(record).await.map_err(|error| self.env.disk_failure(&error))?;
        // The new group gets the full time for its first election.
        self.leaderless.reset();
        self.start_raft(identity, Trust::Whole).await.map_err(|error| self.start_failure(error))?;

        // Keep this coordinator's own list of unusable configurations, whoever proposed the founding.
        if let Some(bootstrap) = bootstrap {
            let rejected = self.startup.status().rejected;
            self.startup.decide(Bootstrap { rejected, ..bootstrap }, None);
        }
        Ok(())
    }

    /// Restarts Raft if this coordinator belongs to `group`. Raft is stopped if an attempt to leave failed on a full
    /// disk.
    ///
    /// # Errors
    /// Raft fails to start.
    pub(super) async fn resume(self: &Arc<Self>, group: GroupId) -> Result<(), Failure> {
        let this = Arc::clone(self);
        let work = async move {
            let identity = this.identity.lock().await;
            if identity.participation().acceptor.active_group() != Some(group) {
                return Ok(());
            }

            // The rollback check keeps trying to store a new id. Until then, Raft must stay stopped (invariant 1).
            if identity.is_rolled_back(group) {
                let detail = "a new Raft id to be stored, because the disk was rolled back";
                return Err(Failure::new(ErrorCode::NotReady, detail));
            }
            this.start_raft(&identity, Trust::Whole)
                .await
                .map_err(|error| this.start_failure(error))
        };
        self.env.run_to_completion("resume", work).await
    }

    /// Prepares to join a running group under a Raft id that has never voted, and returns that id.
    ///
    /// # Errors
    /// The bootstrap is already complete, the store cannot be written, or Raft fails to start.
    pub(super) async fn rejoin(self: &Arc<Self>, group: GroupId) -> Result<u64, Failure> {
        let this = Arc::clone(self);
        let work = async move {
            let mut identity = this.identity.lock().await;
            let mut record = identity.participation().clone();

            // A founding may have been adopted while this call waited for the lock. Joining would erase its seat.
            if this.startup.is_decided() {
                return Err(Failure::new(ErrorCode::Superseded, "a group was founded meanwhile"));
            }

            // A repeated attempt keeps its Raft id, which the leader may have added already.
            if record.acceptor.active_group() != Some(group) || identity.is_rolled_back(group) {
                this.consensus.stop().await;
                record.acceptor.join(group);
                record.founding = None;
                record.is_joining = true;
                let raft_id = this.env.context.runtime().random_u64();
                identity
                    .enter_as(raft_id, record)
                    .await
                    .map_err(|error| this.env.disk_failure(&error))?;
            }

            this.start_raft(&identity, Trust::Whole)
                .await
                .map_err(|error| this.start_failure(error))?;
            Ok(identity.raft_id())
        };
        self.env.run_to_completion("rejoin", work).await
    }

    /// Records that this coordinator has become a voter.
    ///
    /// # Errors
    /// The store cannot be written.
    pub(crate) async fn record_joined(self: &Arc<Self>) -> Result<(), Failure> {
        let this = Arc::clone(self);
        let work = async move {
            let mut identity = this.identity.lock().await;
            let record = Participation { is_joining: false, ..identity.participation().clone() };
            identity.set(record).await.map_err(|error| this.env.disk_failure(&error))
        };
        self.env.run_to_completion("joined", work).await
    }

    /// Discards the Raft id and the log after a removal or a rollback, and waits to be added again under a new id. Does
    /// nothing if the group or the id has changed meanwhile.
    ///
    /// # Errors
    /// The store cannot be written, or Raft fails to start.
    pub(crate) async fn leave(self: &Arc<Self>, group: &Group) -> Result<(), Failure> {
        let (this, id, raft_id) = (Arc::clone(self), group.id, group.raft_id);
        let work = async move {
            let mut identity = this.identity.lock().await;
            let mut record = identity.participation().clone();
            if record.acceptor.active_group() != Some(id) || identity.raft_id() != raft_id {
                return Ok(());
            }

            // Stop Raft first, so that it writes nothing after its log is erased.
            this.consensus.stop().await;
            record.acceptor.join(id);
            record.founding = None;
            record.is_joining = true;
            let raft_id = this.env.context.runtime().random_u64();
            identity
                .enter_as(raft_id, record)
                .await
                .map_err(|error| this.env.disk_failure(&error))?;

            this.start_raft(&identity, Trust::Whole)
                .await
                .map_err(|error| this.start_failure(error))
        };
        self.env.run_to_completion("leave", work).await
    }

    /// Runs the bootstrap again, as after a restart. Raft keeps running, so a false alarm changes nothing.
    pub(crate) async fn restart_bootstrap(&self, group: &Group, why: &str) {
        // A founding decides under this lock, so its decision cannot be withdrawn by mistake.
        let _guard = self.identity.lock().await;
        if self.startup.is_decided()
            && self.consensus.active().is_some_and(|active| active.is_same_run(group))
        {
            tracing::warn!(group = %group.id, why, "this coordinator decides anew what to start from");
            self.env.context.runtime().mark("coordinator.doubted");
            self.startup.undecide(why);
        }
    }

    /// Describes this coordinator's store, for its own bootstrap and those of its peers.
    ///
    /// # Errors
    /// The store cannot be read.
    pub(crate) async fn report(&self) -> Result<BootstrapReport, Failure> {
        let identity = self.identity.lock().await;
        let peek = raft::peek(identity.store()).map_err(|error| self.env.disk_failure(&error))?;
        let Participation { acceptor, is_joining, founding } = identity.participation();
        let state = self.founded_state(peek.state, founding.as_ref());

        // An accepted founding counts only if it names the current Raft id. Otherwise this coordinator has to join.
        let is_me = |founding: &&Founding| {
            has_member(founding, self.env.context.service(), identity.raft_id())
        };
        let accepted = acceptor.accepted.as_ref().map(|(_, founding)| founding).filter(is_me);

        let mut memberships = peek.voters.iter();
        let names = |voters: Option<&Vec<(u64, Member)>>| -> Vec<ServiceRef> {
            let members = voters.into_iter().flatten();
            members.filter_map(|(_, member)| member.service.clone()).collect()
        };
        let (members, next_members) = (names(memberships.next()), names(memberships.next()));
        let ids = |voters: &Vec<(u64, Member)>| voters.iter().map(|(id, _)| *id).collect();
        let voter_ids = peek.voters.iter().map(ids).collect();
        for (_, member) in peek.voters.iter().flatten() {
            if let Some(service) = &member.service {
                self.env.contacts.learn(service, &member.address);
            }
        }

        // A joiner counts as having no group, unless its log names it as a voter: then it may have voted.
        let mut voters = peek.voters.iter().flatten();
        let is_waiting = *is_joining && !voters.any(|(raft_id, _)| *raft_id == identity.raft_id());

        let nodes = self.registry.nodes();
        Ok(BootstrapReport {
            service: self.env.context.service().clone(),
            raft_id: identity.raft_id(),
            group: acceptor.group.filter(|_| !is_waiting),
            joining: acceptor.active_group().filter(|_| *is_joining),
            recorded: state.stamp().map(|stamp| (stamp.epoch, stamp.config_version)),
            epoch: state.epoch,
            promised: acceptor.promised,
            formatted: accepted.map(|founding| founding.group),
            renounced: acceptor.renounced,
            // Without members, the group cannot have committed anything.
            running: peek.is_used && !members.is_empty() && !is_waiting,
            members,
            next_members,
            voter_ids,
            configuration: state.recorded.clone(),
            nodes,
            is_fresh: !self.registry.has_seen_director(),
            leaderless_ms: u64::try_from(self.leaderless.elapsed().as_millis()).ok(),
        })
    }

    /// Applies the founding to a copy of the state if the leader has not committed it yet. A new group would otherwise
    /// seem older than the one that it replaces.
    fn founded_state(
        &self,
        mut state: Arc<ClusterState>,
        founding: Option<&Founding>,
    ) -> Arc<ClusterState> {
        if let Some(founding) = founding.filter(|_| state.group.is_none()) {
            let cluster = self.env.cluster.cluster_id;
            let found = Command::Found { cluster, founding: founding.clone() };
            Arc::make_mut(&mut state).apply_in(found, &[]);
        }
        state
    }

    /// Ends the process because Raft failed to start, and returns the error for the caller.
    fn start_failure(&self, error: String) -> Failure {
        self.env.set_broken(error.clone());
        Failure::new(ErrorCode::Damaged, error)
    }
}

fn status_after_founding(founding: &Founding) -> Bootstrap {
    let stamp = founding.recorded.as_ref().map(|recorded| recorded.stamp()).unwrap_or_default();
    Bootstrap {
        source: founding.source.clone(),
        storage: founding.storage.clone(),
        epoch: stamp.epoch,
        config_version: stamp.config_version,
        rejected: Vec::new(),
        waiting_for: None,
        blocker: None,
    }
}

#[cfg(test)]
pub(crate) mod tests;
