//! Bounds the pause of a recovery while the coordinators' leader has a lasting fault, or while a disk that it needs is slow.
//!
//! Every trial has a new cluster whose commits wait for a majority of the logs. No fault is repaired.

use std::time::Duration;

use plinth_simulation::{CUT_CALLEE, CUT_CALLER, NO_INCOMING, NO_OUTGOING, UNRESPONSIVE, When};
use plinth_store::DiskDelays;
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use plinth_types::{NodeId, ServiceKind};

use crate::trial::{Fault, NEAR, Role, Trial, live_layout, ms};

const NO_CALL_BACK: &str = "coordinator.asks_for_no_call_back";

/// The target for a recovery under a leader that cannot be called.
const UNREACHABLE_PAUSE: Duration = ms(3_000);

fn start(nodes: u32, role: Role, control: Option<&str>) -> Trial {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    let shape = Shape { nodes, coordinators: nodes, parameters, ..Shape::default() };
    Trial::of_shape(&shape, NEAR, role, control)
}

fn switch_on_at_coordinator(trial: &Trial, node: &NodeId, point: &str) {
    let coordinator = format!("coordinator-1@{node}");
    trial.testbed.world.faults().switch_on_at(&coordinator, point, When::Always);
}

fn switch_on_at_node(trial: &Trial, node: &NodeId, point: &str) {
    for kind in ServiceKind::ALL {
        for number in 1..10 {
            let service = format!("{kind}-{number}@{node}");
            trial.testbed.world.faults().switch_on_at(&service, point, When::Always);
        }
    }
}

/// Kills the sequencer `delay` after a fault has begun, and returns the longest pause.
fn pause_without_sequencer(
    trial: &mut Trial,
    delay: Duration,
    fault: impl FnOnce(&mut Trial),
) -> Duration {
    let layout = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout;
    fault(trial);
    trial.testbed.pass(delay);

    assert!(trial.testbed.cluster.kill(&layout.sequencer));
    trial.testbed.pass(UNREACHABLE_PAUSE + ms(2_000));
    trial.pauses()[0]
}

/// Returns the longest pause if the leader's coordinator has a fault point.
fn pause_under_leader(nodes: u32, point: &str, delay: Duration, control: Option<&str>) -> Duration {
    let mut trial = start(nodes, Role::Leader, control);
    let pause = pause_without_sequencer(&mut trial, delay, |trial| {
        switch_on_at_coordinator(trial, &trial.victim, point);
    });
    println!("{nodes} nodes, {point}, killed after {delay:?}: {pause:?}");
    pause
}

#[test]
fn leader_that_cannot_be_called_holds_up_no_recovery() {
    let mut misses = Vec::new();
    for point in [UNRESPONSIVE, NO_INCOMING] {
        for (nodes, delay) in [(3, ms(0)), (3, ms(700)), (3, ms(2_000)), (5, ms(0))] {
            if pause_under_leader(nodes, point, delay, None) > UNREACHABLE_PAUSE {
                misses.push((point, nodes, delay));
            }
        }
    }
    assert!(misses.is_empty(), "{misses:?}");
}

#[test]
fn leader_that_asks_for_no_call_back_holds_up_the_recovery() {
    for point in [UNRESPONSIVE, NO_INCOMING] {
        assert!(pause_under_leader(3, point, ms(0), Some(NO_CALL_BACK)) > UNREACHABLE_PAUSE);
    }
}

#[test]
fn leaders_node_that_cannot_be_called_holds_up_no_recovery() {
    let mut misses = Vec::new();
    for point in [UNRESPONSIVE, NO_INCOMING] {
        for delay in [ms(0), ms(2_000)] {
            let mut trial = start(3, Role::Leader, None);
            let pause = pause_without_sequencer(&mut trial, delay, |trial| {
                switch_on_at_node(trial, &trial.victim, point);
            });
            println!("{point}, killed after {delay:?}: {}", trial.account());

            // A recovery that begins before anybody knows of the fault also waits for that node's workers.
            let allowance = if delay.is_zero() { ms(1_000) } else { Duration::ZERO };
            if pause > UNREACHABLE_PAUSE + allowance {
                misses.push((point, delay));
            }
        }
    }
    assert!(misses.is_empty(), "{misses:?}");
}

#[test]
fn leader_that_cannot_be_called_never_leads_again() {
    for point in [UNRESPONSIVE, NO_INCOMING] {
        let mut trial = start(5, Role::Leader, None);
        switch_on_at_coordinator(&trial, &trial.victim, point);
        trial.testbed.pass(ms(10_000));

        // Each of these elections is another chance for it.
        for _ in 0..6 {
            let leader = trial.testbed.leadership(&trial.entry).node;
            assert_ne!(leader, trial.victim);
            let coordinator = format!("coordinator-1@{leader}").parse().expect("a service");
            assert!(trial.testbed.cluster.kill(&coordinator));
            trial.testbed.pass(ms(4_000));
        }
        let marks = trial.testbed.world.faults().marks();
        assert_eq!(marks.get("coordinator.left_unreachable_node"), Some(&1), "{point}");
    }
}

/// Returns true if the leader is gone 4 s after it has lost all followers but one. The only majority needs that follower.
fn leaves_last_follower(control: Option<&str>) -> bool {
    let mut trial = start(5, Role::Leader, control);
    let nodes = (1..=5).map(|number| format!("node-{number}").parse::<NodeId>().expect("a name"));
    let others: Vec<NodeId> = nodes.filter(|node| *node != trial.victim).collect();

    switch_on_at_coordinator(&trial, &trial.victim, CUT_CALLER);
    switch_on_at_coordinator(&trial, &others[1], CUT_CALLEE);
    switch_on_at_coordinator(&trial, &others[2], CUT_CALLEE);
    switch_on_at_coordinator(&trial, &others[3], UNRESPONSIVE);
    switch_on_at_coordinator(&trial, &others[3], NO_OUTGOING);

    trial.testbed.pass(ms(4_000));
    let has_left =
        trial.testbed.world.faults().marks().contains_key("coordinator.left_unreachable_node");
    has_left && trial.testbed.leadership(&others[0]).node != trial.victim
}

#[test]
fn leader_without_a_majority_gives_way_to_a_follower_with_one() {
    assert!(leaves_last_follower(None));
    assert!(!leaves_last_follower(Some(NO_CALL_BACK)));
}

/// Returns the longest pause if commits wait for the log on the leader's node, and that log does not respond.
/// The other coordinators cannot call the leader, so its successor does not get its vote.
fn pause_under_excluded_leader(control: Option<&str>) -> Duration {
    let mut trial = Trial::start(3, NEAR, Role::Leader, control);
    switch_on_at_coordinator(&trial, &trial.entry, CUT_CALLER);
    switch_on_at_coordinator(&trial, &trial.peer, CUT_CALLER);
    switch_on_at_coordinator(&trial, &trial.victim, CUT_CALLEE);
    let log = format!("log-1@{}", trial.victim);
    trial.testbed.world.faults().switch_on_at(&log, UNRESPONSIVE, When::Always);

    trial.testbed.pass(ms(8_000));
    trial.pauses()[0]
}

#[test]
fn excluded_leader_does_not_win_the_election_after_its_own_transfer() {
    let bound = UNREACHABLE_PAUSE + ms(1_000);
    assert!(pause_under_excluded_leader(None) <= bound);
    assert!(pause_under_excluded_leader(Some("coordinator.excluded_leader_stands_again")) > bound);
}

/// Returns the longest pause if the leader's disk refuses writes. A silent coordinator delays each of its restarts, so that its
/// foreman sees no crash loop.
fn pause_under_leader_with_full_disk() -> Duration {
    let mut trial = start(5, Role::Leader, None);
    let mut others = trial.testbed.other_than(&trial.victim);
    others.retain(|node| *node != trial.peer && *node != trial.entry);
    switch_on_at_coordinator(&trial, &others[0], UNRESPONSIVE);

    pause_without_sequencer(&mut trial, Duration::ZERO, |trial| {
        trial.testbed.cluster.set_disk(&trial.victim, DiskDelays::default(), true);
    })
}

#[test]
fn leader_with_a_full_disk_does_not_resume_after_its_restart() {
    // One election and one recovery suffice.
    let pause = pause_under_leader_with_full_disk();
    assert!(pause <= UNREACHABLE_PAUSE / 2, "{pause:?}");
}

/// A leader that continued in its term could know less to be committed than it has served before.
#[test]
fn restarted_leader_does_not_continue_its_term() {
    let mut trial = start(3, Role::Leader, None);
    let before = trial.testbed.leadership(&trial.entry);
    let coordinator = format!("coordinator-1@{}", before.node).parse().expect("a service");
    assert!(trial.testbed.cluster.kill(&coordinator));

    trial.testbed.pass(ms(3_000));
    assert!(trial.testbed.leadership(&trial.entry).term > before.term);
}

/// Returns true if commits resume although the next director's node can run no log, and it cannot call one of the others.
fn resumes_after_cut_off_director(control: Option<&str>) -> bool {
    let mut trial = start(3, Role::Log, control);
    let layout = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout;
    trial.testbed.cluster.set_disk(&trial.victim, DiskDelays::default(), true);
    for kind in ["log", "foreman"] {
        let callee = format!("{kind}-1@{}", trial.peer);
        trial.testbed.world.faults().switch_on_at(&callee, CUT_CALLEE, When::Always);
    }
    let director = format!("director-1@{}", trial.victim);
    trial.testbed.world.faults().switch_on_at(&director, CUT_CALLER, When::Always);
    assert!(trial.testbed.cluster.kill(&layout.director));

    trial.testbed.pass(ms(15_000));
    let before = trial.commits.borrow().len();
    trial.testbed.pass(ms(1_000));
    trial.commits.borrow().len() > before
}

#[test]
fn director_that_cannot_call_a_needed_log_gives_way() {
    assert!(resumes_after_cut_off_director(None));
    assert!(!resumes_after_cut_off_director(Some("director.stays_when_cut_off")));
}

#[test]
fn log_that_fails_the_system_transaction_is_left_out() {
    let mut trial = Trial::start(3, NEAR, Role::Log, None);
    let pause = pause_without_sequencer(&mut trial, Duration::ZERO, |trial| {
        let faults = trial.testbed.world.faults();
        for node in [&trial.victim, &trial.peer, &trial.entry] {
            for number in 1..10 {
                let proxy = format!("commit-proxy-{number}@{node}");
                faults.switch_on_at(&proxy, CUT_CALLER, When::Always);
            }
        }
        faults.switch_on_at(&format!("log-1@{}", trial.victim), CUT_CALLEE, When::Always);
    });
    assert!(pause <= UNREACHABLE_PAUSE, "{}", trial.account());
}

/// Shields only the director, whose heartbeats continue, and restarts the writer's gateway. Returns true if the writer resumes.
fn resumes_beside_shielded_director(control: Option<&str>) -> bool {
    let mut trial = start(3, Role::Director, control);
    let director = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout.director;
    trial.testbed.world.faults().switch_on_at(&director.to_string(), NO_INCOMING, When::Always);
    let gateway = format!("gateway-1@{}", trial.entry).parse().expect("a service");
    assert!(trial.testbed.cluster.kill(&gateway));

    trial.testbed.pass(ms(10_000));
    let before = trial.commits.borrow().len();
    trial.testbed.pass(ms(1_000));
    trial.commits.borrow().len() > before
}

#[test]
fn director_that_cannot_be_called_is_replaced() {
    assert!(resumes_beside_shielded_director(None));
    assert!(!resumes_beside_shielded_director(Some("coordinator.keeps_unreachable_director")));
}

#[test]
fn log_that_cannot_catch_up_holds_up_only_one_recovery() {
    let mut trial = start(3, Role::Leader, None);
    let log = format!("log-1@{}", trial.entry);
    trial.testbed.world.faults().switch_on_at(&log, NO_OUTGOING, When::Always);
    assert!(trial.testbed.cluster.kill(&log.parse().expect("a service")));
    trial.testbed.pass(ms(3_000));

    // The recovery avoids the node that has vanished, and so depends on the log that is behind.
    trial.inject(Fault::Vanishes);
    trial.testbed.pass(ms(5_000));
    assert!(trial.testbed.cluster.power_back(&mut trial.testbed.sim, &trial.victim));
    trial.testbed.pass(ms(25_000));

    let account = trial.account();
    println!("{account}");
    assert_eq!(account.matches("does not catch up").count(), 1, "{account}");
    assert!(trial.pauses()[0] < ms(15_000), "{account}");
}

/// The calls that fail between the leader's node and one other node.
#[derive(Clone, Copy, Debug)]
enum Cut {
    ToLeader,
    FromLeader,
    Both,
}

/// Cuts the leader's node from the one that has neither the leadership nor the director, and lets the cluster adapt.
fn cut_leader(cut: Cut, control: Option<&str>) -> Trial {
    let mut trial = start(3, Role::Leader, control);
    let (leader, other) = (&trial.victim, &trial.entry);
    match cut {
        Cut::ToLeader => cut_calls(&trial, other, leader),
        Cut::FromLeader => cut_calls(&trial, leader, other),
        Cut::Both => trial.testbed.sim.hold(leader.as_str(), other.as_str()),
    }
    trial.testbed.pass(ms(25_000));
    trial
}

#[test]
fn leadership_moves_to_the_node_that_reaches_both_others_and_stays() {
    for cut in [Cut::ToLeader, Cut::FromLeader, Cut::Both] {
        let mut trial = cut_leader(cut, None);
        let settled = trial.testbed.leadership(&trial.entry);
        assert_eq!(settled.node, trial.peer, "{cut:?}");
        trial.testbed.pass(ms(12_000));

        let pause = pause_without_sequencer(&mut trial, Duration::ZERO, |_| ());
        let account = trial.account();
        println!("{cut:?}: {account}");
        assert!(pause <= ms(2_000), "{cut:?}: {account}");
        assert_eq!(trial.testbed.leadership(&trial.entry).term, settled.term, "{cut:?}");
    }
}

#[test]
fn leader_that_surveys_no_connections_stays_where_one_node_cannot_call_it() {
    let mut trial = cut_leader(Cut::ToLeader, Some("coordinator.surveys_no_connections"));
    assert_eq!(trial.testbed.leadership(&trial.peer).node, trial.victim);
}

fn cut_calls(trial: &Trial, from: &NodeId, to: &NodeId) {
    switch_on_at_node(trial, from, CUT_CALLER);
    switch_on_at_node(trial, to, CUT_CALLEE);
}

#[test]
fn leader_stays_if_the_others_cannot_do_without_it() {
    let mut trial = start(3, Role::Leader, None);
    let before = trial.testbed.leadership(&trial.victim);
    switch_on_at_coordinator(&trial, &trial.entry, UNRESPONSIVE);
    switch_on_at_coordinator(&trial, &trial.peer, CUT_CALLER);
    switch_on_at_coordinator(&trial, &trial.victim, CUT_CALLEE);
    trial.testbed.pass(ms(15_000));
    assert_eq!(trial.testbed.leadership(&trial.victim), before);
}

const SLOW_SYNC: Duration = ms(300);
/// Eight syncs are in series, and three of them may have to wait for one that has just begun. etcd needs about seven in all.
const SLOW_DISK_PAUSE: Duration = ms(3_400);

#[test]
fn slow_disk_lengthens_a_recovery_by_few_syncs() {
    let mut misses = Vec::new();
    for is_leader_slow in [false, true] {
        for delay in [ms(1_000), ms(1_150)] {
            let mut trial = start(3, Role::Director, None);
            let slow = if is_leader_slow { trial.peer.clone() } else { trial.entry.clone() };
            let delays = DiskDelays { sync: SLOW_SYNC..=SLOW_SYNC, ..DiskDelays::default() };
            trial.testbed.cluster.set_disk(&slow, delays, false);
            trial.testbed.pass(delay);

            trial.inject(Fault::Killed);
            trial.testbed.pass(ms(6_000));
            println!("{slow} is slow for {delay:?}, {}", trial.account());
            if trial.pauses()[0] > SLOW_DISK_PAUSE || trial.recoveries().len() != 1 {
                misses.push((is_leader_slow, delay));
            }
        }
    }
    assert!(misses.is_empty(), "{misses:?}");
}
