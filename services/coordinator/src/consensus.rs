//! Starts and stops this coordinator's Raft instance, and routes requests to the leader.

mod cuts;
mod group;
mod seats;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::ServerState;
use plinth_api::coordinator::Founding;
use plinth_api::{Endpoint, Target};
use plinth_service::Failure;
use plinth_store::Store;
use plinth_types::{GroupId, ServiceRef};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::{
    FORWARD_LIMIT, INITIALIZE_TURN, LEADER_LEASE, LEADER_POLL, SILENT_LEADER_WAIT,
};
use crate::env::Env;
use crate::raft::{
    self, Admission, ElectionTimer, IncomingSnapshot, LeaderContact, LogStore, Machine, Member,
    Network, ProgressTable, Raft, ServerMetrics, StoredProgress, Trust, with_random,
};
use crate::startup::Startup;

pub(crate) use cuts::Cuts;
pub(crate) use group::{Group, no_quorum};
pub(crate) use seats::{Seat, Seats, seat_names};

/// The destination of a request that needs the leader.
pub(crate) enum Route {
    /// This coordinator leads.
    Local(Group),
    /// Another coordinator leads.
    Remote(Leader),
}

/// The name and address of a remote leader.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) service: ServiceRef,
    pub(crate) target: Target,
}

/// The group that this coordinator belongs to according to its disk.
pub(crate) struct StoredGroup<'a> {
    pub(crate) id: GroupId,
    pub(crate) raft_id: u64,
    /// `None` if this coordinator joined after the founding.
    pub(crate) founding: Option<&'a Founding>,
    pub(crate) store: &'a Arc<dyn Store>,
}

/// Owns the running Raft instance. The founder's lock serializes the calls of `start` and `stop`.
pub(crate) struct Consensus {
    env: Arc<Env>,
    startup: Arc<Startup>,
    group: watch::Sender<Option<Group>>,
    /// The end of the last ready epoch, or the start of this process. `None` while an epoch is ready.
    recovering_since: watch::Sender<Option<Instant>>,
}

impl Consensus {
    pub(crate) fn new(env: Arc<Env>, startup: Arc<Startup>) -> Consensus {
        Consensus {
            env,
            startup,
            group: watch::Sender::new(None),
            recovering_since: watch::Sender::new(Some(Instant::now())),
        }
    }

    /// Returns the group in which Raft is running, if any.
    #[must_use]
    pub(crate) fn active(&self) -> Option<Group> {
        self.group.borrow().clone()
    }

    /// Returns a receiver that changes whenever Raft starts or stops.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Group>> {
        self.group.subscribe()
    }

    /// Returns the time since an epoch was last ready, or `None` while one is.
    pub(crate) fn recovering_for(&self) -> Option<Duration> {
        self.recovering_since.borrow().map(|since| since.elapsed())
    }

    /// Finds the leader for a request. A request that another coordinator has `forwarded` is not forwarded again.
    ///
    /// # Errors
    /// `no_quorum`, without waiting for an election.
    pub(crate) fn route(&self, forwarded: bool) -> Result<Route, Failure> {
        let group = self.active().ok_or_else(|| {
            let waiting = self.startup.status().waiting_for;
            let why = waiting.unwrap_or_else(|| "the bootstrap is under way".to_owned());
            no_quorum(format!("the coordinators' group is not founded or joined yet: {why}"))
        })?;

        if group.is_leading() {
            if group.has_lost_quorum() {
                return Err(no_quorum("no majority of the coordinators answers the leader"));
            }
            return Ok(Route::Local(group));
        }

        let leader = group.leader().filter(|leader| *leader != group.raft_id && !forwarded);
        let leader = leader.and_then(|leader| {
            let member = group.members().into_iter().find(|member| member.raft_id == leader)?;
            Some(Leader { target: Target::address(&member.address), service: member.service })
        });
        leader.map(Route::Remote).ok_or_else(|| no_quorum("the coordinators have no leader now"))
    }

    /// Forwards a request to the leader.
    ///
    /// # Errors
    /// The leader's error, or the leader does not respond.
    pub(crate) async fn forward<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        leader: &Leader,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
    ) -> Result<Resp, Failure> {
        let peers = self.env.context.peers();
        Ok(peers.call(&leader.target, endpoint, request, None, FORWARD_LIMIT).await?)
    }

    /// Forwards a query that this coordinator could also respond to from its own knowledge. Returns `None` if the leader fails
    /// it, or is slow and has also fallen silent in Raft or been replaced. The caller's time limit is shorter than that of
    /// [`Consensus::forward`].
    pub(crate) async fn ask_leader<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        leader: &Leader,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
    ) -> Option<Resp> {
        let silent = async {
            tokio::time::sleep(SILENT_LEADER_WAIT).await;
            let is_heard = |group: Group| {
                let is_same = matches!(self.route(false), Ok(Route::Remote(now)) if now.service == leader.service);
                is_same && group.contact.silence() < LEADER_LEASE
            };
            while self.active().is_some_and(is_heard) {
                tokio::time::sleep(LEADER_POLL).await;
            }
        };

        tokio::select! {
            biased;
            response = self.forward(leader, endpoint, request) => response.ok(),
            () = silent => None,
        }
    }

    /// Starts Raft and its tasks, unless Raft is already running in this group. With [`Trust::Asked`], it neither votes
    /// nor accepts entries until the rollback check has passed.
    ///
    /// # Errors
    /// The store cannot be read, or Raft fails to start.
    pub(crate) async fn start(
        self: &Arc<Self>,
        stored_group: StoredGroup<'_>,
        trust: Trust,
        monitor: &(dyn Fn(Group) -> BoxFuture<'static, ()> + Sync),
    ) -> Result<(), String> {
        let StoredGroup { id, raft_id, founding, store } = stored_group;
        if self.active().is_some_and(|group| group.id == id) {
            return Ok(());
        }

        // Note what the store holds before Raft changes it: the rollback check compares this with the peers' view.
        let store = Arc::clone(store);
        let (machine, states) =
            Machine::open(Arc::clone(&store)).map_err(|error| error.to_string())?;
        let stored = StoredProgress::read(&store).await.map_err(|error| error.to_string())?;
        let progress = ProgressTable::of_store(&stored);
        let admission = Admission::new(stored, trust);

        // Start Raft on this service's tasks and randomness, so that a simulation stays deterministic.
        let (peers, contacts) = (self.env.context.peers().clone(), self.env.contacts.clone());
        let network =
            Network::new(peers, contacts, (id, raft_id), progress.clone(), admission.clone());
        let config = raft::config().map_err(|error| error.to_string())?;
        let log = LogStore::new(store).behind(machine.saved());
        let log = log.with_faults_of(self.env.context.runtime());
        let raft = Raft::new(raft_id, config, network.clone(), log, machine);
        let raft = with_random(self.env.context.runtime().random(), raft);

        // openraft keeps the current span open for as long as it runs, so the step that starts it
        // would never reach its trace. A new task has no current span.
        let scope = self.env.context.scope();
        let Ok(Some(started)) = scope.spawn("start Raft", raft).await else {
            return Err("the coordinator is stopping".to_owned());
        };
        let raft = started.map_err(|error| format!("Raft does not start: {error}"))?;

        // Publish the group before its tasks start, since they exit if it is not the active one.
        let founding = founding.cloned().map(Arc::new);
        let (role_sender, role) = watch::channel(raft.server_metrics().borrow().clone());
        let group = Group {
            id,
            raft_id,
            raft,
            states,
            network: Arc::new(network.clone()),
            founding,
            since: Instant::now(),
            progress,
            admission,
            contact: LeaderContact::new(),
            incoming_snapshot: IncomingSnapshot::default(),
            role,
            chosen_term: Arc::default(),
            cuts: watch::Sender::default(),
        };
        self.group.send_replace(Some(group.clone()));

        drop(scope.spawn("group", Arc::clone(self).publish_status(group.clone())));
        drop(scope.spawn("role", forward_role(group.raft.server_metrics(), role_sender)));
        let timer = ElectionTimer {
            raft_id,
            raft: group.raft.clone(),
            network,
            contact: group.contact.clone(),
            runtime: self.env.context.runtime().clone(),
        };
        let admission = group.admission.clone();
        drop(scope.spawn("elections", async move {
            if admission.decided().await {
                timer.run().await;
            }
        }));
        drop(scope.spawn("belonging", monitor(group.clone())));
        if let Some(founding) = group.founding.clone() {
            drop(scope.spawn("initialize", initialize(group, founding)));
        }
        Ok(())
    }

    /// Stops Raft if it is running, and withdraws the bootstrap's decision.
    pub(crate) async fn stop(&self) {
        let Some(group) = self.group.send_replace(None) else { return };
        self.startup.undecide("the group was renounced");

        // An error only means that Raft had stopped already.
        drop(group.raft.shutdown().await);
    }

    /// Publishes the epoch and the Raft role during one run of Raft, and ends the process if Raft fails.
    async fn publish_status(self: Arc<Self>, group: Group) {
        let mut states = group.states.clone();
        let mut metrics = group.raft.metrics();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            self.env.context.set_epoch(state.epoch);
            self.recovering_since.send_modify(|since| {
                let is_recovering = state.ready_director().is_none();
                *since = is_recovering.then(|| since.unwrap_or_else(Instant::now));
            });

            // Raft may stop only after `stop` has withdrawn its group.
            let is_current = self.active().is_some_and(|active| active.is_same_run(&group));
            {
                let metrics = metrics.borrow_and_update();
                self.env.context.set_state(match metrics.state {
                    ServerState::Leader => "leader",
                    ServerState::Candidate => "candidate",
                    ServerState::Follower | ServerState::Learner | ServerState::Shutdown => {
                        "follower"
                    }
                });
                match &metrics.running_state {
                    Ok(()) => {}
                    Err(openraft::errors::Fatal::Stopped) if !is_current => return,
                    Err(error) => return self.env.set_broken(format!("Raft has stopped: {error}")),
                }
            }
            if !is_current {
                return;
            }

            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() { return },
                changed = states.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Forwards the changes of the role, the vote and the members until Raft ends. Raft's own channel also changes at each heartbeat.
async fn forward_role(mut from: watch::Receiver<ServerMetrics>, to: watch::Sender<ServerMetrics>) {
    let essence =
        |it: &ServerMetrics| (it.state, it.vote, it.current_leader, *it.membership_config.log_id());
    loop {
        let now = from.borrow_and_update().clone();
        if essence(&now) != essence(&to.borrow()) {
            to.send_replace(now);
        }
        if from.changed().await.is_err() {
            return;
        }
    }
}

/// Writes a new group's first membership to Raft. The founding members try in turn, in case an earlier one has died. All
/// of them name the same members, so a second attempt changes nothing.
///
/// The second member begins, and so becomes the leader. The director and the commit proxy avoid the leader's node, which
/// leaves them the first node: the one whose gateway most clients try first.
async fn initialize(group: Group, founding: Arc<Founding>) {
    let Some(position) = founding.members.iter().position(|it| it.raft_id == group.raft_id) else {
        return;
    };
    let turn = position.checked_sub(1).unwrap_or(founding.members.len() - 1);
    let turn = u32::try_from(turn).unwrap_or(u32::MAX);
    tokio::time::sleep(INITIALIZE_TURN.saturating_mul(turn)).await;
    if !matches!(group.raft.is_initialized().await, Ok(false)) {
        return;
    }

    let members: std::collections::BTreeMap<u64, Member> = founding
        .members
        .iter()
        .map(|member| {
            let service = Some(member.service.clone());
            (member.raft_id, Member { service, address: member.address.clone() })
        })
        .collect();
    if let Err(error) = group.raft.initialize(members).await {
        // The others were faster.
        tracing::debug!(%error, "the group was initialized already");
    }
}
