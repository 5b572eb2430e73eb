//! Times how long storages have been down or behind, so that callers wait for their history only for a limited time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_system_config::Service;
use plinth_types::{Pid, ServiceRef, Tag};
use tokio::time::Instant;

use crate::topology::Topology;

/// How long a wait for a replica that is behind is remembered. No new one begins until then.
const MEMORY: Duration = Duration::from_secs(600);
/// How long a storage that is down is expected back. A restart takes less, and a replacement begins sooner by default.
const BRIEF_OUTAGE: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(super) struct Outages(Arc<Mutex<Observations>>);

#[derive(Default)]
struct Observations {
    down_since: BTreeMap<ServiceRef, Instant>,
    /// The time since which callers have been waiting for the history of a shard's lagging replica, by the shard and
    /// the processes that serve it.
    awaited_since: BTreeMap<(Tag, Vec<Pid>), Instant>,
}

impl Outages {
    pub(super) fn record(&self, topology: &Topology) {
        let down_since = &mut self.0.lock().down_since;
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
    pub(super) fn expects_replica(&self, topology: &Topology, tag: Tag) -> bool {
        let down_since = &self.0.lock().down_since;
        topology.live.config.layout.team(tag).iter().any(|member| match &member.service {
            Service::Up(_) => false,
            Service::Down(name) => {
                down_since.get(name).is_none_or(|since| since.elapsed() < BRIEF_OUTAGE)
            }
        })
    }

    /// Returns true if one of a shard's running `replicas` that is behind is still worth waiting for. The first call begins
    /// the wait, and so does the first after a replica has restarted.
    pub(super) fn expects_catch_up(&self, tag: Tag, replicas: Vec<Pid>) -> bool {
        let awaited_since = &mut self.0.lock().awaited_since;
        awaited_since.retain(|_, since| since.elapsed() < MEMORY);
        awaited_since.entry((tag, replicas)).or_insert_with(Instant::now).elapsed() < BRIEF_OUTAGE
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::Incarnation;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_replica_ends_and_begins_again_after_its_restart() {
        let outages = Outages::default();
        let is_awaited = |incarnation| {
            let (node, address) = ("node-1".parse().unwrap(), "node-1:1".to_owned());
            let replica = Pid { node, os_pid: 1, incarnation: Incarnation(incarnation), address };
            outages.expects_catch_up(Tag(1), vec![replica])
        };

        assert!(is_awaited(1));
        tokio::time::advance(BRIEF_OUTAGE).await;
        assert!(!is_awaited(1));
        assert!(is_awaited(2));
    }
}
