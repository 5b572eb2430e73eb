//! This client's recent observations of storages: which have fallen behind, and for how long others have been down.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plinth_api::Target;
use plinth_runtime::Scope;
use plinth_system_config::Service;
use plinth_types::{Pid, ServiceRef, Tag};
use tokio::time::Instant;

use crate::topology::{Followed, Topology};

/// How long watches prefer other replicas to one that has fallen behind.
const AVOIDANCE: Duration = Duration::from_secs(600);
/// How long a storage that is down is expected back. A restart takes less, and a replacement begins sooner by default.
const BRIEF_OUTAGE: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(crate) struct ReplicaHealth(Arc<Mutex<Observations>>);

#[derive(Default)]
struct Observations {
    /// The last time that each storage was behind, or did not respond.
    lagged: BTreeMap<Target, Instant>,
    down_since: BTreeMap<ServiceRef, Instant>,
    /// The time since which callers have been waiting for the history of a shard's lagging replica, by the shard and
    /// the processes that serve it.
    awaited_since: BTreeMap<(Tag, Vec<Pid>), Instant>,
}

impl ReplicaHealth {
    /// Times the outages in the layout for as long as the scope lives.
    pub(crate) fn start(scope: &Scope, followed: &Followed) -> ReplicaHealth {
        let (health, mut layouts) = (ReplicaHealth::default(), followed.watch());
        let own = health.clone();
        layouts.mark_changed();
        drop(scope.spawn("timing outages of storages", async move {
            while layouts.changed().await.is_ok() {
                let topology = layouts.borrow_and_update().clone();
                topology.inspect(|topology| own.record_outages(topology));
            }
        }));
        health
    }

    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_outages(&self, topology: &Topology) {
        let down_since = &mut self.lock().down_since;
        let earlier = std::mem::take(down_since);
        for member in
            topology.live.config.layout.storage_teams.iter().flat_map(|team| &team.members)
        {
            if let Service::Down(name) = &member.service {
                down_since
                    .insert(name.clone(), earlier.get(name).copied().unwrap_or_else(Instant::now));
            }
        }
    }

    /// Returns true if a replica of the shard has gone down recently.
    pub(crate) fn expects_replica(&self, topology: &Topology, tag: Tag) -> bool {
        let down_since = &self.lock().down_since;
        topology.live.config.layout.team(tag).iter().any(|member| match &member.service {
            Service::Up(_) => false,
            Service::Down(name) => {
                down_since.get(name).is_none_or(|since| since.elapsed() < BRIEF_OUTAGE)
            }
        })
    }

    /// Returns true if one of a shard's running `replicas` that is behind is still worth waiting for. The first call begins
    /// the wait, and so does the first after a replica has restarted.
    pub(crate) fn expects_catch_up(&self, tag: Tag, replicas: Vec<Pid>) -> bool {
        let awaited_since = &mut self.lock().awaited_since;
        awaited_since.retain(|_, since| since.elapsed() < AVOIDANCE);
        awaited_since.entry((tag, replicas)).or_insert_with(Instant::now).elapsed() < BRIEF_OUTAGE
    }

    /// Records that a storage has kept a watch waiting for a commit.
    pub(crate) fn record_lag(&self, storage: &Pid) {
        self.lock().lagged.insert(Target::from(storage), Instant::now());
    }

    /// Moves the replicas that have lagged to the end, the most recent one last.
    pub(crate) fn prefer_current<'a>(&self, mut replicas: Vec<&'a Pid>) -> Vec<&'a Pid> {
        let lagged = &mut self.lock().lagged;
        lagged.retain(|_, at| at.elapsed() < AVOIDANCE);
        if !lagged.is_empty() {
            replicas.sort_by_cached_key(|replica| lagged.get(&Target::from(*replica)).copied());
        }
        replicas
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::Incarnation;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_replica_ends_and_begins_again_after_its_restart() {
        let health = ReplicaHealth::default();
        let is_awaited = |incarnation| {
            let (node, address) = ("node-1".parse().unwrap(), "node-1:1".to_owned());
            let replica = Pid { node, os_pid: 1, incarnation: Incarnation(incarnation), address };
            health.expects_catch_up(Tag(1), vec![replica])
        };

        assert!(is_awaited(1));
        tokio::time::advance(BRIEF_OUTAGE).await;
        assert!(!is_awaited(1));
        assert!(is_awaited(2));
    }
}
