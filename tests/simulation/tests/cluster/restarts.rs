//! Planned stops: a node hands over before it exits, unless the others cannot take over.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use plinth_api::coordinator::{RECOVERIES, Recovery};
use plinth_api::director::LiveLayout;
use plinth_api::{Endpoint, Nothing};
use plinth_runtime::Scope;
use plinth_simulation::{NO_INCOMING, When};
use plinth_test_simulation::{Fate, Shape, User};
use plinth_types::{NodeId, ServiceKind, ServiceName, ServiceRef};
use tokio::time::{Instant, sleep};

use crate::testbed::Testbed;

const LAYOUT: Endpoint<Nothing, LiveLayout> = Endpoint::get("/v1/layout");
const ROUND_TRIP: Duration = Duration::from_millis(2);

fn foreman(node: &NodeId) -> ServiceRef {
    ServiceRef::new(ServiceName::new(ServiceKind::Foreman, 1), node.clone())
}

/// Switches a node off. Messages to it get no response at all; a simulated partition would refuse connections.
fn vanish(testbed: &mut Testbed, node: &NodeId) {
    testbed.cluster.power_loss(&mut testbed.sim, node, false);
    for other in testbed.other_than(node) {
        testbed.sim.hold(node.as_str(), other.as_str());
    }
}

fn restart(testbed: &mut Testbed, node: &NodeId) {
    for other in testbed.other_than(node) {
        testbed.sim.release(node.as_str(), other.as_str());
    }
    assert!(testbed.cluster.power_back(&mut testbed.sim, node));
}

/// Signals the nodes, and lets each vanish when its foreman exits. Returns the time until the last one has.
fn stop(testbed: &mut Testbed, nodes: &[NodeId]) -> Duration {
    let began = testbed.sim.elapsed();
    for node in nodes {
        assert!(testbed.cluster.stop(&foreman(node)));
    }

    let mut running = nodes.to_vec();
    while !running.is_empty() {
        let exited: Vec<NodeId> =
            running.extract_if(.., |node| !testbed.cluster.is_stopping(&foreman(node))).collect();
        for node in &exited {
            vanish(testbed, node);
        }
        testbed.pass(Duration::from_millis(5));
    }
    testbed.sim.elapsed() - began
}

/// Returns the recoveries, newest first.
fn recoveries(testbed: &mut Testbed, through: &NodeId) -> Vec<Recovery> {
    let all = testbed.as_user(through, async |gateway| gateway.ask(&RECOVERIES).await);
    all.expect("the recoveries").recoveries
}

fn nodes_with_logs(recovery: &Recovery) -> BTreeSet<&NodeId> {
    let services = recovery.reused.iter().chain(&recovery.made);
    services.filter(|it| it.kind() == ServiceKind::Log).map(|log| &log.node).collect()
}

/// The longest time that a write and its read have taken through each gateway. A failure counts as for ever.
type Latencies = Rc<RefCell<BTreeMap<NodeId, Duration>>>;

fn start_writers(testbed: &mut Testbed) -> Latencies {
    let latencies = Latencies::default();
    for node in testbed.nodes() {
        let host = format!("writer-{node}");
        let (runtime, latencies) = (testbed.world.runtime(&host), Rc::clone(&latencies));
        let address = testbed.cluster.node(&node).expect("a node").gateway();

        testbed.sim.host(host, move || {
            let (scope, guard) = Scope::new();
            let gateway = User::new(runtime.clone(), scope).gateway(&address);
            let (node, latencies) = (node.clone(), Rc::clone(&latencies));
            async move {
                let _guard = guard;
                for count in 0..u64::MAX {
                    let (began, key, value) = (Instant::now(), node.as_str(), count.to_string());
                    let is_ok = matches!(gateway.put(key, value.clone()).await, Fate::Committed(_))
                        && gateway.get(key).await.is_ok_and(|(_, read)| read == Some(value.into()));
                    let time = if is_ok { began.elapsed() } else { Duration::MAX };
                    latencies
                        .borrow_mut()
                        .entry(node.clone())
                        .and_modify(|longest| *longest = time.max(*longest))
                        .or_insert(time);
                    sleep(Duration::from_millis(40)).await;
                }
                Ok(())
            }
        });
    }
    latencies
}

/// Restarts a node under load, and checks the requests through the other gateways and the recoveries.
fn check_restart(testbed: &mut Testbed, latencies: &Latencies, node: &NodeId) {
    let others = testbed.other_than(node);
    let before = testbed.leadership(node);
    let check_latencies = |when: &str| {
        let latencies = latencies.take();
        let longest = others.iter().map(|other| latencies[other]).max().expect("other nodes");
        println!("{node} {when}: requests take up to {longest:?}");
        assert!(longest < Duration::from_millis(350), "{node} {when}: {latencies:?}");
    };
    latencies.take();

    let time = stop(testbed, std::slice::from_ref(node));
    assert!(time < Duration::from_secs(4), "{node} stops in {time:?}");
    testbed.pass(Duration::from_secs(4));
    check_latencies("stops");
    let handover = recoveries(testbed, &others[0]).remove(0);
    assert_eq!(handover.epoch.0, before.epoch.0 + 1);
    assert!(handover.cause.ends_with(&format!("planned stop of {node}")), "{}", handover.cause);

    restart(testbed, node);
    testbed.pass(Duration::from_secs(9));
    check_latencies("returns");
    let last = recoveries(testbed, node).remove(0);
    assert!(last.epoch.0 <= before.epoch.0 + 2, "{last:?}");
    assert_eq!(nodes_with_logs(&last).len(), 3, "{last:?}");
    assert!(last.changes.is_empty(), "no storage moves: {last:?}");
}

#[test]
fn rolling_restart_hardly_delays_requests() {
    let mut testbed = Testbed::start(1, ROUND_TRIP);
    let latencies = start_writers(&mut testbed);
    for node in testbed.nodes().iter().rev() {
        check_restart(&mut testbed, &latencies, node);
    }
}

#[test]
fn leader_of_five_hands_over_while_a_coordinator_is_missing() {
    let shape = Shape { nodes: 5, coordinators: 5, ..Shape::default() };
    let mut testbed = Testbed::of_shape(2, ROUND_TRIP, &shape);
    let leader = testbed.leadership(&testbed.nodes()[0]).node;

    // The missing coordinator is not on the director's node. It still calls the others, and must not be elected.
    let silent = format!("coordinator-1@{}", testbed.other_than(&leader)[3]);
    testbed.world.faults().switch_on_at(&silent, NO_INCOMING, When::Always);
    testbed.pass(Duration::from_secs(3));

    let latencies = start_writers(&mut testbed);
    check_restart(&mut testbed, &latencies, &leader);
}

#[test]
fn leader_that_nobody_can_call_gives_up_the_leadership() {
    let mut testbed = Testbed::start(2, ROUND_TRIP);
    let leader = testbed.leadership(&testbed.nodes()[0]).node;
    let others = testbed.other_than(&leader);

    // Its heartbeats and their responses still arrive, so Raft sees nothing wrong.
    let deaf = format!("coordinator-1@{leader}");
    testbed.world.faults().switch_on_at(&deaf, NO_INCOMING, When::Always);
    testbed.pass(Duration::from_secs(12));
    assert_ne!(testbed.leadership(&others[0]).node, leader);

    // A recovery needs a leader that can be called.
    let sequencer = testbed.as_user(&others[0], async |gateway| gateway.ask(&LAYOUT).await);
    let sequencer = sequencer.expect("a layout").recorded.config.layout.sequencer;
    assert!(testbed.cluster.kill(&sequencer));
    assert!(testbed.time_to_commit(&others[0]) < Duration::from_secs(3));
}

#[test]
fn whole_cluster_stops_at_once_and_starts_without_any_one_node() {
    let mut testbed = Testbed::start(3, ROUND_TRIP);
    let nodes = testbed.nodes();
    let before = testbed.leadership(&nodes[0]);
    let time = stop(&mut testbed, &nodes);
    assert!(time < Duration::from_secs(1), "{time:?}");

    let others = testbed.other_than(&before.node);
    for node in &others {
        restart(&mut testbed, node);
    }
    testbed.time_to_commit(&others[0]);
    let all = recoveries(&mut testbed, &others[0]);
    assert_eq!(all[1].epoch, before.epoch, "{all:?}");

    // Neither of the last two nodes has anybody to hand over to.
    for node in others {
        let time = stop(&mut testbed, &[node]);
        assert!(time < Duration::from_secs(1), "{time:?}");
    }
}

#[test]
fn crash_during_a_handover_is_an_ordinary_failure() {
    let mut testbed = Testbed::start(4, ROUND_TRIP);
    for (mark, delay_ms) in [
        ("coordinator.transferred_leadership", 0),
        ("director.hands_over", 0),
        ("director.hands_over", 60),
    ] {
        let node = testbed.leadership(&testbed.nodes()[0]).node;
        let other = testbed.other_than(&node).remove(0);
        let count = |testbed: &Testbed| testbed.world.faults().marks().get(mark).copied();
        let (before, deadline) = (count(&testbed), testbed.sim.elapsed() + Duration::from_secs(5));
        assert!(testbed.cluster.stop(&foreman(&node)));
        while count(&testbed) == before {
            assert!(testbed.sim.elapsed() < deadline, "{mark} is not reached");
            testbed.pass(Duration::from_millis(1));
        }
        testbed.pass(Duration::from_millis(delay_ms));

        vanish(&mut testbed, &node);
        let outage = testbed.time_to_commit(&other);
        println!("crash {delay_ms} ms after {mark}: commits wait {outage:?}");
        assert!(outage < Duration::from_secs(8), "{mark}: {outage:?}");

        // The next foreman is not stopping, so the node gets a log again.
        restart(&mut testbed, &node);
        testbed.pass(Duration::from_secs(15));
        assert!(nodes_with_logs(&recoveries(&mut testbed, &other)[0]).contains(&node), "{mark}");
    }
}
