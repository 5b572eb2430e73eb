//! Power that fails while the cluster starts for the first time. Nothing else breaks before it serves, and
//! who is founding the coordinators' group then must come to an end all the same.

use std::time::Duration;

use plinth_simulation::Simulation;
use plinth_types::NodeId;
use turmoil::Sim;

use crate::cluster::Cluster;
use crate::scene::Weather;

/// One seed in so many has that.
const SHARE: u64 = 4;
/// By then most clusters serve.
const LATEST_MS: u64 = 600;

/// When the power fails, and whose.
pub(crate) struct FalseStart {
    at: Duration,
    nodes: Vec<NodeId>,
}

impl FalseStart {
    /// What this history has of it.
    pub(crate) fn draw(world: &Simulation, cluster: &Cluster) -> Option<FalseStart> {
        let random = world.random("false start");
        let at = Duration::from_millis(random.next_u64() % LATEST_MS);
        let is_hit = |_: &&NodeId| !random.next_u64().is_multiple_of(3);
        let nodes: Vec<NodeId> =
            cluster.nodes().iter().map(|node| &node.id).filter(is_hit).cloned().collect();
        let is_drawn = random.next_u64().is_multiple_of(SHARE) && !nodes.is_empty();
        is_drawn.then_some(FalseStart { at, nodes })
    }

    /// Whether it is due.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        now >= self.at
    }

    /// The nodes lose what they had not synced, and start again at once.
    pub(crate) fn take_place(&self, sim: &mut Sim<'_>, cluster: &mut Cluster, weather: &Weather) {
        for node in &self.nodes {
            cluster.power_loss(sim, node, false);
            cluster.power_back(sim, node);
            // The gateway's last response may already be on its way, and start the users.
            weather.disturb(node, sim.elapsed());
        }
    }

    /// In words, for the account.
    pub(crate) fn describe(&self) -> String {
        let names: Vec<&str> = self.nodes.iter().map(NodeId::as_str).collect();
        let at = self.at.as_secs_f64();
        format!("{at:>9.3} {} lose power, if nobody is served yet", names.join(", "))
    }
}
