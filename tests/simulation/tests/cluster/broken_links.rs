//! Nodes that are avoided for their broken links must not keep commits waiting for a slow node.

use std::time::Duration;

use plinth_simulation::{NO_INCOMING, When};
use plinth_store::DiskDelays;
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use plinth_types::NodeId;

use crate::trial::{NEAR, Role, Trial, gaps, live_layout, ms};

const SLOW_SYNC: Duration = ms(300);
/// Long enough for an exclusion and its recoveries.
const SETTLING: Duration = ms(15_000);
const CONTROL: Option<&str> = Some("director.keeps_avoided_nodes");

fn slow_down_victim(trial: &mut Trial) {
    let slow = DiskDelays { sync: SLOW_SYNC..=SLOW_SYNC, ..DiskDelays::default() };
    trial.testbed.cluster.set_disk(&trial.victim, slow, false);
}

/// Starts a cluster in which the victim's disk is slow, and commits wait for it because a minority of other nodes is
/// cut off. Returns those nodes.
fn depend_on_slow_node(
    nodes: u32,
    majority_commit: u32,
    control: Option<&str>,
) -> (Trial, Vec<NodeId>) {
    let parameters = Parameters { majority_commit, ..Parameters::of_new_cluster() };
    let shape = Shape { nodes, coordinators: nodes, parameters, ..Shape::default() };
    let mut trial = Trial::of_shape(&shape, NEAR, Role::Log, control);

    slow_down_victim(&mut trial);
    trial.testbed.pass(SETTLING);
    assert!(is_fast(&mut trial), "{}", trial.account());

    let mut absent = trial.testbed.other_than(&trial.victim);
    absent.retain(|node| *node != trial.entry);
    absent.truncate((nodes as usize - 1) / 2);
    for node in &absent {
        trial.testbed.set_cut_off(node, true);
        trial.testbed.pass(SETTLING);
    }
    assert!(!is_fast(&mut trial), "{}", trial.account());
    (trial, absent)
}

/// Repairs all links of the `absent` nodes but the `broken` ones, and lets the cluster settle.
fn reconnect(trial: &mut Trial, absent: &[NodeId], broken: &[(&NodeId, &NodeId)]) {
    for node in absent {
        trial.testbed.set_cut_off(node, false);
    }
    for (one, other) in broken {
        trial.testbed.sim.partition(one.as_str(), other.as_str());
    }
    trial.testbed.pass(2 * SETTLING);
}

/// Returns true if no commit of the next seconds takes as long as the victim's syncs.
fn is_fast(trial: &mut Trial) -> bool {
    let since = trial.testbed.sim.elapsed();
    trial.testbed.pass(ms(3_000));
    gaps(&trial.commits, since, trial.testbed.sim.elapsed())[0] < SLOW_SYNC
}

fn count_exchanges(trial: &Trial) -> u64 {
    let marks = trial.testbed.world.faults().marks();
    marks.get("director.exchanges_avoided_nodes").copied().unwrap_or(0)
}

/// Returns the two healthy nodes that are not `absent`, beginning with the director's.
fn healthy_nodes(trial: &mut Trial, absent: &[NodeId]) -> Vec<NodeId> {
    let layout = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout;
    let mut nodes = trial.testbed.other_than(&trial.victim);
    nodes.retain(|node| !absent.contains(node));
    nodes.sort_by_key(|node| *node != layout.director.node);
    nodes
}

#[test]
fn a_node_that_cannot_reach_the_slow_one_takes_its_place() {
    for (majority_commit, control) in [(0, None), (1, None), (1, CONTROL)] {
        let (mut trial, absent) = depend_on_slow_node(3, majority_commit, control);
        let victim = trial.victim.clone();
        reconnect(&mut trial, &absent, &[(&absent[0], &victim)]);
        assert_eq!(is_fast(&mut trial), control.is_none(), "{}", trial.account());
    }
}

/// The director counts 320 MiB more than the logs hold, which is worth 40 s of slow commits.
#[test]
fn a_backlog_that_never_drains_only_postpones_the_exchange() {
    let (mut trial, absent) = depend_on_slow_node(3, 1, Some("director.overrates_backlog"));
    let victim = trial.victim.clone();
    reconnect(&mut trial, &absent, &[(&absent[0], &victim)]);
    assert!(count_exchanges(&trial) == 0 && !is_fast(&mut trial), "{}", trial.account());

    trial.testbed.pass(3 * SETTLING);
    assert!(count_exchanges(&trial) == 1 && is_fast(&mut trial), "{}", trial.account());
}

/// Returns true if commits are fast although two nodes cannot reach the healthy node with this index.
fn is_fast_beside_far_end(index: usize, control: Option<&str>) -> bool {
    let (mut trial, absent) = depend_on_slow_node(5, 1, control);
    let victim = trial.victim.clone();
    let far_end = healthy_nodes(&mut trial, &absent).remove(index);
    let broken = [(&absent[0], &far_end), (&absent[1], &far_end), (&absent[1], &victim)];
    reconnect(&mut trial, &absent, &broken);

    // The far end's own gateway may be unable to reach the new epoch.
    let times = [(); 5].map(|()| trial.testbed.time_to_commit(&absent[0]));
    println!("commits took {times:?}; {}", trial.account());
    times.iter().all(|time| *time < SLOW_SYNC)
}

#[test]
fn two_nodes_take_the_places_of_the_slow_one_and_of_one_that_neither_reaches() {
    assert!(is_fast_beside_far_end(1, None));
    assert!(!is_fast_beside_far_end(1, CONTROL));
}

#[test]
fn two_nodes_take_the_places_of_the_slow_one_and_of_the_directors() {
    assert!(is_fast_beside_far_end(0, None));
}

/// The director's tests do not show that the two avoided nodes cannot reach each other either.
#[test]
fn an_exchange_that_fails_delays_the_next_one() {
    let (mut trial, absent) = depend_on_slow_node(5, 0, None);
    let mut far_ends = healthy_nodes(&mut trial, &absent);
    far_ends.retain(|node| *node != trial.entry);
    let broken = [(&absent[0], &far_ends[0]), (&absent[1], &far_ends[0]), (&absent[0], &absent[1])];
    reconnect(&mut trial, &absent, &broken);

    assert!(count_exchanges(&trial) == 1 && !is_fast(&mut trial), "{}", trial.account());

    trial.testbed.pass(2 * SETTLING);
    assert!(count_exchanges(&trial) == 2 && is_fast(&mut trial), "{}", trial.account());
}

#[test]
fn no_epoch_ends_while_an_excluded_nodes_log_keeps_up() {
    let shape = Shape { parameters: Parameters::of_new_cluster(), ..Shape::default() };
    let mut trial = Trial::of_shape(&shape, NEAR, Role::Log, None);
    let victim = trial.victim.clone();
    slow_down_victim(&mut trial);

    // This node does not have the director, so its log stays in the epoch.
    let absent = [trial.entry.clone()];
    trial.testbed.set_cut_off(&absent[0], true);
    trial.testbed.pass(ms(3_000));
    reconnect(&mut trial, &absent, &[(&absent[0], &victim)]);

    assert_eq!(count_exchanges(&trial), 0, "{}", trial.account());
    assert!(is_fast(&mut trial), "{}", trial.account());
}

#[test]
fn a_node_that_nobody_can_call_takes_no_place() {
    let (mut trial, absent) = depend_on_slow_node(3, 1, None);
    let layout = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout;
    assert_eq!(layout.director.node, trial.victim);

    let foreman = format!("foreman-1@{}", absent[0]);
    trial.testbed.world.faults().switch_on_at(&foreman, NO_INCOMING, When::Always);
    reconnect(&mut trial, &absent, &[]);
    assert_eq!(count_exchanges(&trial), 0, "{}", trial.account());
}
