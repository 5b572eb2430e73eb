use serde_json::{Value, json};

use super::*;

const START: &str = "start a new node with `--coordinator HOST:PORT`";
const ADD: &str = "run `plinth members add coordinator-1@NODE HOST:PORT`";
const REMOVE: &str = "run `plinth members remove coordinator-1@c`";
const DRAIN: &str = "run `plinth nodes drain c`";
const WAIT: &str = "wait for the drain, and add a node if it makes no progress";

/// A cluster whose nodes are named by one letter each.
struct Cluster {
    nodes: Nodes,
    members: Vec<ServiceRef>,
    recorded: Vec<Coordinator>,
}

impl Cluster {
    /// Takes the nodes that report, those that run a coordinator, and those whose coordinator is a member.
    fn new(running: &str, coordinators: &str, members: &str) -> Cluster {
        let report = |node: char| {
            let pid = json!({"node": node, "os_pid": 1, "incarnation": "00000000000000ff",
                "address": format!("{node}:4400")});
            let worker = json!({"name": "coordinator-1", "state": "up", "pid": pid, "store": null,
                "announced": false, "exits": 0, "last_exit": null});
            let workers = Vec::from_iter(coordinators.contains(node).then_some(worker));
            json!({"node": node, "zone": node, "foreman": pid, "cluster": null, "kinds": [],
                "workers": workers, "settled": true})
        };
        let reports: Vec<Value> = running.chars().map(report).collect();
        let member = |node: char| format!("coordinator-1@{node}").parse().unwrap();
        Cluster {
            nodes: serde_json::from_value(json!({"nodes": reports})).unwrap(),
            members: members.chars().map(member).collect(),
            recorded: Vec::new(),
        }
    }

    fn draining(mut self, node: &str, remaining: &[&str]) -> Cluster {
        self.nodes.ordered.push(ListedNode {
            node: node.parse().unwrap(),
            standing: NodeState::Draining,
            drained: remaining.is_empty(),
            remaining: remaining.iter().map(|it| format!("{it}@{node}").parse().unwrap()).collect(),
        });
        self
    }

    fn inventory(&self) -> Inventory<'_> {
        Inventory { nodes: &self.nodes, members: &self.members, recorded: &self.recorded }
    }

    /// Returns the steps for the nodes that are down. A drain needs three other nodes.
    fn steps(&self, down: &str) -> Vec<String> {
        let refusal = |node: &NodeId| {
            let refusal = NodeStateError::NoOther { node: node.clone(), kind: ServiceKind::Log };
            (self.nodes.nodes.len() < 3).then_some(refusal)
        };
        self.inventory().replace_one(&names(down), refusal).unwrap().1
    }

    fn notices(&self, down: &str) -> Vec<String> {
        self.inventory().notices(&names(down)).iter().map(ToString::to_string).collect()
    }
}

fn names(nodes: &str) -> Vec<NodeId> {
    nodes.chars().map(|node| node.to_string().parse().unwrap()).collect()
}

#[test]
fn each_step_for_a_lost_node_disappears_once_it_is_done() {
    assert_eq!(Cluster::new("ab", "ab", "abc").steps("c"), [START, ADD, REMOVE, DRAIN]);
    let add = "run `plinth members add coordinator-1@d d:4400`";
    assert_eq!(Cluster::new("abd", "abd", "abc").steps("c"), [add, REMOVE, DRAIN]);
    assert_eq!(Cluster::new("abd", "abd", "abcd").steps("c"), [REMOVE, DRAIN]);
    let moved = Cluster::new("abd", "abd", "abd");
    assert_eq!(moved.steps("c"), [DRAIN]);
    assert_eq!(moved.draining("c", &["storage-1"]).steps("c"), [WAIT]);
}

#[test]
fn a_lost_node_that_was_drained_first_still_needs_its_coordinator_moved() {
    let cluster = Cluster::new("abd", "ab", "abc").draining("c", &["coordinator-1"]);
    let start =
        "start a new node, or restart one that has no coordinator, with `--coordinator HOST:PORT`";
    assert_eq!(cluster.steps("c"), [start, ADD, REMOVE]);
    assert_eq!(cluster.notices("c"), ["c is being drained; coordinator-1@c is still on it"]);
}

#[test]
fn a_replacement_at_the_lost_address_joins_after_the_removal() {
    let add = "run `plinth members add coordinator-1@d d:4400`";
    let mut cluster = Cluster::new("abd", "abd", "abc");
    let (service, address) = (cluster.members[2].clone(), Some("d:4400".to_owned()));
    cluster.recorded.push(Coordinator { service, raft_id: 3, address });
    assert_eq!(cluster.steps("c"), [REMOVE, add, DRAIN]);
    assert_eq!(Cluster::new("abd", "abd", "ab").steps("c"), [add, DRAIN]);
}

#[test]
fn a_drain_that_would_be_refused_comes_after_a_new_node() {
    assert_eq!(Cluster::new("ab", "a", "a").steps("c"), ["start a new node", DRAIN]);
}

#[test]
fn a_second_lost_node_is_drained_without_waiting_for_the_first() {
    let cluster = Cluster::new("def", "def", "def").draining("b", &["storage-1"]);
    assert_eq!(cluster.steps("bc"), [DRAIN]);
}

#[test]
fn a_long_procedure_is_given_one_step_at_a_time() {
    let advice = in_order(&[START, ADD, REMOVE, DRAIN].map(str::to_owned));
    assert_eq!(advice, format!("{START}; status then shows the next of 3 further steps"));
}

#[test]
fn notices_follow_a_drain_to_its_end() {
    let cluster = |members| Cluster::new("abcd", "abcd", members);
    assert!(cluster("abd").notices("").is_empty());
    let cause = "c is being drained; coordinator-1@c and log-1@c are still on it";
    assert_eq!(
        cluster("abcd").draining("c", &["coordinator-1", "log-1"]).notices(""),
        [format!("{cause}; {REMOVE}, then {WAIT}")]
    );
    let drained = cluster("abd").draining("c", &[]).notices("");
    assert!(drained[0].starts_with("c is drained; run `plinth nodes remove c`"), "{drained:?}");
}

#[test]
fn a_single_copy_is_noticed_only_if_there_are_nodes_for_more() {
    for (nodes, replication, is_noticed) in [("a", 1, false), ("ab", 1, true), ("abc", 2, false)] {
        let mut cluster = Cluster::new(nodes, "a", "a");
        for report in &mut cluster.nodes.nodes {
            report.kinds.push(ServiceKind::Storage);
        }
        assert_eq!(cluster.inventory().single_copy(replication).is_some(), is_noticed, "{nodes}");
    }
}

#[test]
fn a_small_group_of_coordinators_is_noticed_only_if_there_are_nodes_for_more() {
    assert!(Cluster::new("ab", "a", "a").notices("").is_empty());
    let notices = Cluster::new("abd", "abd", "ab").notices("");
    assert!(notices[0].ends_with("`plinth members add coordinator-1@d d:4400`"), "{notices:?}");
}
