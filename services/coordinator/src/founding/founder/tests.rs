use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use openraft::{ChangeMembers, ServerState};
use plinth_api::coordinator::Founding;
use plinth_runtime::Runtime;
use plinth_service::{Host, HostOptions, Secrets};
use plinth_store::{Disk as _, DiskDelays, SimulatedDisk};
use plinth_types::{ClusterId, Epoch, GroupId, Version};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::*;
use crate::config::ClusterFile;
use crate::founding::TABLES;
use crate::founding::paxos::Acceptor;
use crate::node::Node;
use crate::startup::deciding;

/// Where the store is.
pub(crate) const STORE: &str = "coordinator-1";

/// A coordinator that is not active, with its disk.
pub(crate) async fn node() -> (Host, SimulatedDisk, Arc<Node>) {
    let cluster = ClusterFile {
        cluster_id: ClusterId(7),
        coordinators: Vec::new(),
        initial_nodes: BTreeSet::new(),
        from_backup: false,
    };
    let options = HostOptions {
        service: "coordinator-1@node-1".parse().unwrap(),
        bind: "127.0.0.1:0".to_owned(),
        advertise: None,
        cluster: Some(cluster.cluster_id),
        secrets: Secrets::default(),
    };
    let runtime = Runtime::real();
    let host = Host::bind(runtime.clone(), options).await.unwrap();
    let disk = SimulatedDisk::new("node-1", runtime.random(), DiskDelays::none(), None);
    let store = disk.open_journal(Path::new(STORE), TABLES).await.unwrap().store;
    let identity = Identity::open(store, &runtime).await.unwrap();
    let (events, _) = mpsc::channel(1);
    let node = Node::new(
        host.context(),
        cluster,
        None,
        std::time::Duration::from_secs(60),
        identity,
        events,
    );
    (host, disk, node)
}

/// Leads a group of its own, as far as Raft is concerned.
pub(crate) async fn lead_alone(node: &Arc<Node>) -> Group {
    let mut identity = node.founder.identity.lock().await;
    let group = GroupId(3);
    let founding = Founding {
        group,
        members: vec![node.env.as_member(identity.raft_id())],
        recorded: None,
        epoch_floor: Epoch::ZERO,
        version_floor: Version::ZERO,
        loss_floor: None,
        source: "default".to_owned(),
        storage: None,
        events: Vec::new(),
    };
    let acceptor = Acceptor { group: Some(group), ..Acceptor::default() };
    let participation = Participation { acceptor, founding: Some(founding), is_joining: false };
    identity.enter(participation).await.expect("a record");
    node.founder.start_raft(&identity, Trust::Whole).await.expect("a group");
    let group = node.consensus.active().expect("it is active");
    let mut metrics = group.raft.metrics();
    let leads = metrics.wait_for(|metrics| metrics.state == ServerState::Leader);
    drop(timeout(Duration::from_secs(10), leads).await.expect("in time").expect("it runs"));
    group
}

fn from(source: &str) -> Bootstrap {
    Bootstrap { source: source.to_owned(), ..deciding() }
}

/// A round asks others, and a founding may be taken up while it does. The founding says what the
/// cluster started from; the round would call it `raft`, since the group is on the disk by then.
#[tokio::test]
async fn what_a_founding_has_decided_no_late_round_decides_again() {
    let (_host, _disk, node) = node().await;
    node.startup.decide(from("default"), None);
    node.founder.decide_first(from("raft"), None);
    assert_eq!(node.startup.status().source, "default");
    assert!(node.startup.is_decided());
}

#[tokio::test]
async fn a_round_decides_where_nothing_is_decided_and_a_founding_has_the_last_word() {
    let (_host, _disk, node) = node().await;
    node.founder.decide_first(from("raft"), None);
    assert!(!node.startup.is_decided(), "it is in no group");
    lead_alone(&node).await;
    node.founder.decide_first(from("raft"), None);
    assert!(node.startup.is_decided() && node.startup.status().source == "raft");
    node.startup.decide(from("default"), None);
    assert_eq!(node.startup.status().source, "default");
}

#[tokio::test]
async fn a_late_decision_to_rejoin_does_not_leave_a_newly_founded_group() {
    let (_host, _disk, node) = node().await;
    let founded = lead_alone(&node).await;
    node.startup.decide(from("storage"), None);

    assert!(node.founder.rejoin(GroupId(2)).await.is_err());
    assert!(node.consensus.active().is_some_and(|active| active.is_same_run(&founded)));
}

/// What is waited for in one place and read in another may be read too early, and is then waited for for ever:
/// an address that nobody records, a leader that does not know that it leads no more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_woken_by_a_membership_change_sees_the_new_members() {
    let (_host, _disk, node) = node().await;
    let group = lead_alone(&node).await;
    let me = node.env.as_member(group.raft_id);
    drop(group.metrics().wait_for(|it| it.vote.committed && it.state == ServerState::Leader).await);
    // Raft refuses a change of members until the leader's first entry is committed. A read waits
    // for that entry.
    group.read().await.expect("a leader");

    for number in 1..=1_000 {
        let mut metrics = group.metrics();
        metrics.mark_unchanged();
        let elsewhere =
            Member { service: Some(me.service.clone()), address: format!("host:{number}") };
        let nodes = BTreeMap::from([(group.raft_id, elsewhere.clone())]);
        let raft = group.raft.clone();
        let change = ChangeMembers::SetNodes(nodes);
        let change = async move { raft.change_membership(change, true).await };
        let changing = node.env.context.scope().spawn("change", change);
        // A task would be woken too late to see what there is to see.
        let deadline = Instant::now() + Duration::from_secs(10);
        let mut is_told = false;
        while !is_told && Instant::now() < deadline {
            is_told = metrics.has_changed().expect("Raft runs");
        }
        let members = group.members();

        changing.await.expect("a task").expect("its end").expect("a change");
        assert!(is_told, "no change is told");
        assert_eq!(members[0].address, elsewhere.address);
    }
}
