//! Ranks the nodes as places for the next director. Pure.

use plinth_system_config::NodeState;
use plinth_types::NodeId;

/// The facts that decide where the next director runs.
#[derive(Debug, Default)]
pub(super) struct Preference {
    /// Nodes whose coordinator does not respond to the leader now.
    pub(super) silent: Vec<NodeId>,
    /// The excluded nodes, with the latest fault last.
    pub(super) excluded: Vec<NodeId>,
    pub(super) stopping: Vec<NodeId>,
    /// Nodes whose coordinator is connected with fewer of the others than another one is.
    pub(super) partly_cut: Vec<NodeId>,
    /// The leader's node, if another coordinator could succeed it.
    pub(super) leader: Option<NodeId>,
    /// The last director's node. In a small cluster, the other stateless workers are already running there.
    pub(super) home: Option<NodeId>,
}

/// A node's rank. The least is the best, and the fields are in the order of their weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    is_silent: bool,
    /// A director there would end its epoch at once, to hand over.
    is_stopping: bool,
    /// The position among the excluded nodes.
    fault: Option<usize>,
    is_draining: bool,
    /// A director there would have to do without the nodes that it cannot reach.
    is_partly_cut: bool,
    /// With the director on the leader's node, that node's loss would cost an election and then a recovery.
    is_leader: bool,
    is_away: bool,
}

impl Preference {
    /// Returns `None` for a node that must get no director. Health only orders the nodes, so even a cluster in which every
    /// node is suspect gets one.
    pub(super) fn rank(&self, node: &NodeId, state: NodeState) -> Option<Rank> {
        (state != NodeState::Removed).then(|| Rank {
            is_silent: self.silent.contains(node),
            is_stopping: self.stopping.contains(node),
            fault: self.excluded.iter().position(|it| it == node),
            is_draining: state == NodeState::Draining,
            is_partly_cut: self.partly_cut.contains(node),
            is_leader: self.leader.as_ref() == Some(node),
            is_away: self.home.as_ref() != Some(node),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    #[test]
    fn a_director_goes_to_a_healthy_node_that_does_not_lead() {
        let preference = Preference {
            silent: vec![node("silent")],
            excluded: vec![node("old-fault"), node("new-fault")],
            stopping: vec![node("stopping")],
            partly_cut: vec![node("cut")],
            leader: Some(node("leader")),
            home: Some(node("home")),
        };
        let order =
            ["home", "other", "leader", "cut", "old-fault", "new-fault", "stopping", "silent"];
        let ranks = order.map(|name| preference.rank(&node(name), NodeState::InUse).unwrap());
        assert!(ranks.is_sorted_by(|better, worse| better < worse), "{ranks:?}");

        assert!(preference.rank(&node("home"), NodeState::Draining).unwrap() > ranks[2]);
        assert_eq!(preference.rank(&node("home"), NodeState::Removed), None);
    }
}
