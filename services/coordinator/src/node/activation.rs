//! Starts and stops Raft.

use std::sync::Arc;

use openraft::ServerState;
use plinth_api::coordinator::Founding;
use tokio::time::Instant;

use super::Node;
use crate::config::INITIALIZE_TURN;
use crate::group::Group;
use crate::membership_watch::belong;
use crate::raft::{
    self, Admission, ElectionTimer, LeaderContact, LogStore, Machine, Member, Network,
    ProgressTable, Raft, StoredProgress, Trust, with_random,
};
use crate::records::Records;

impl Node {
    /// Starts Raft in the group of the records, if there is one and it does not run. The store is trusted: this
    /// process has written it.
    ///
    /// # Errors
    /// The store can't be read, or Raft does not start on it.
    pub(crate) async fn activate(self: &Arc<Self>, records: &Records) -> Result<(), String> {
        self.activate_as(records, Trust::Whole).await
    }

    /// The same with a store that is trusted so far.
    ///
    /// # Errors
    /// As above.
    pub(crate) async fn activate_as(
        self: &Arc<Self>,
        records: &Records,
        trust: Trust,
    ) -> Result<(), String> {
        let part = records.part();
        let Some(id) = part.acceptor.active_group() else { return Ok(()) };
        if self.active().is_some_and(|group| group.id == id) {
            return Ok(());
        }
        let store = Arc::clone(records.store());
        let raft_id = records.raft_id();
        let (machine, states) =
            Machine::open(Arc::clone(&store)).map_err(|error| error.to_string())?;
        let stored = StoredProgress::read(&store).await.map_err(|error| error.to_string())?;
        let progress = ProgressTable::of_store(&stored);
        let admission = Admission::new(stored, trust);
        let (peers, contacts) = (self.context.peers().clone(), self.contacts.clone());
        let network =
            Network::new(peers, contacts, (id, raft_id), progress.clone(), admission.clone());
        let config = raft::config().map_err(|error| error.to_string())?;
        let log = LogStore::new(store).behind(machine.saved());
        let log = log.with_faults_of(self.context.runtime());
        let raft = Raft::new(raft_id, config, network.clone(), log, machine);
        let raft = self
            .context
            .scope()
            .enter(with_random(self.context.runtime().random(), raft))
            .await
            .map_err(|error| format!("Raft does not start: {error}"))?;
        let founding = part.founding.clone().map(Arc::new);
        let caught_up = Arc::default();
        let group = Group {
            id,
            raft_id,
            raft,
            states,
            founding,
            since: Instant::now(),
            progress,
            admission,
            contact: LeaderContact::new(),
            caught_up,
        };
        self.group.send_replace(Some(group.clone()));
        let scope = self.context.scope();
        drop(scope.spawn("group", follow(Arc::clone(self), group.clone())));
        let timer = ElectionTimer {
            raft_id,
            raft: group.raft.clone(),
            network,
            contact: group.contact.clone(),
            runtime: self.context.runtime().clone(),
        };
        let admission = group.admission.clone();
        drop(scope.spawn("elections", async move {
            if admission.decided().await {
                timer.run().await;
            }
        }));
        drop(scope.spawn("belonging", belong(Arc::clone(self), group.clone())));
        if let Some(founding) = group.founding.clone() {
            drop(scope.spawn("initialize", initialize(group, founding)));
        }
        Ok(())
    }

    /// Stops Raft, if it runs. It never acts in that group again before [`Node::activate`].
    pub(crate) async fn deactivate(&self) {
        let Some(group) = self.group.send_replace(None) else { return };
        self.undecide("the group was renounced");
        // Its result only says that it had ended before.
        drop(group.raft.shutdown().await);
    }
}

/// Shows the group's epoch, and notes its end.
async fn follow(node: Arc<Node>, group: Group) {
    let mut states = group.states.clone();
    let mut metrics = group.raft.metrics();
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        node.context.set_epoch(state.epoch);
        node.recovering_since.send_modify(|since| {
            let is_recovering = state.ready_director().is_none();
            *since = is_recovering.then(|| since.unwrap_or_else(Instant::now));
        });
        let is_current = node.active().is_some_and(|active| active.is(&group));
        {
            let metrics = metrics.borrow_and_update();
            node.context.set_state(match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Candidate => "candidate",
                ServerState::Follower | ServerState::Learner | ServerState::Shutdown => "follower",
            });
            match &metrics.running_state {
                Ok(()) => {}
                Err(openraft::error::Fatal::Stopped) if !is_current => return,
                Err(error) => return node.set_broken(format!("Raft has stopped: {error}")),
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

/// One of the founders starts the group: the first, and should it be lost before it has, the next.
/// All name the same members, so a second call changes nothing.
async fn initialize(group: Group, founding: Arc<Founding>) {
    let Some(turn) = founding.members.iter().position(|member| member.raft_id == group.raft_id)
    else {
        return;
    };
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
