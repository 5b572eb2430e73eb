//! Nodes that are healthy but busy delay heartbeats and large commits. That must slow the writers down, and end no epoch.

use std::time::Duration;

use plinth_runtime::Scope;
use plinth_simulation::When;
use plinth_store::DiskDelays;
use plinth_system_config::Parameters;
use plinth_test_simulation::{Fate, Shape, User};
use plinth_types::NodeId;

use crate::testbed::Testbed;
use crate::trial::{Fault, NEAR, Role, Trial, bound, gaps, ms};

const KEEPS_TIMEOUTS: &str = "director.keeps_timeouts";
const IGNORES_BACKLOG: &str = "commit_proxy.ignores_backlog";

/// A delay that leaves between half of `failure_timeout_ms` and all of it between two heartbeats.
const LATE: Duration = ms(250);
/// A delay that exceeds `failure_timeout_ms`, and not twice that.
const VERY_LATE: Duration = ms(550);

fn start(role: Role, control: Option<&str>) -> Trial {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    Trial::of_shape(&Shape { parameters, ..Shape::default() }, NEAR, role, control)
}

/// Holds back the packets between the victim and some other nodes for a while. Then leaves the leader time to learn of it.
fn delay(trial: &mut Trial, nodes: &[NodeId], time: Duration) {
    for node in nodes {
        trial.testbed.sim.hold(trial.victim.as_str(), node.as_str());
    }
    trial.testbed.pass(time);
    for node in nodes {
        trial.testbed.sim.release(trial.victim.as_str(), node.as_str());
    }
    trial.testbed.pass(ms(1_500));
}

/// Lets the heartbeats of two nodes reach the director late three times, and then stalls the director's node. Counts the recoveries.
fn recoveries_after_late_heartbeats(control: Option<&str>) -> (usize, String) {
    let mut trial = start(Role::Director, control);
    let others = trial.testbed.other_than(&trial.victim);
    for node in others.chunks(1).cycle().take(6) {
        delay(&mut trial, node, LATE);
    }

    delay(&mut trial, &others, VERY_LATE);
    (trial.recoveries().len(), trial.account())
}

#[test]
fn late_heartbeats_of_several_nodes_lengthen_the_timeouts_before_an_epoch_ends() {
    let (recoveries, account) = recoveries_after_late_heartbeats(None);
    assert_eq!(recoveries, 0, "{account}");

    let (recoveries, account) = recoveries_after_late_heartbeats(Some(KEEPS_TIMEOUTS));
    assert!(recoveries > 0, "{account}");
}

#[test]
fn late_heartbeats_of_the_directors_node_alone_lengthen_no_timeout() {
    let mut trial = start(Role::Director, None);
    let others = trial.testbed.other_than(&trial.victim);
    for _ in 0..4 {
        delay(&mut trial, &others, LATE);
    }
    assert!(trial.recoveries().is_empty(), "{}", trial.account());

    trial.inject(Fault::Frozen);
    trial.testbed.pass(ms(3_000));
    assert!(trial.pauses()[0] <= bound(Role::Director, Fault::Frozen, NEAR), "{}", trial.account());
}

/// Lets the victim's packets pass for 15 ms in every 165, for 20 s. Returns the median gap between the commits of the last 4 s.
fn stutter(trial: &mut Trial) -> Duration {
    for _ in 0..120 {
        trial.set_frozen(true);
        trial.testbed.pass(ms(150));
        trial.set_frozen(false);
        trial.testbed.pass(ms(15));
    }

    let now = trial.testbed.sim.elapsed();
    let gaps = gaps(&trial.commits, now.saturating_sub(ms(4_000)), now);
    gaps[gaps.len() / 2]
}

#[test]
fn commits_avoid_a_stuttering_director_until_its_node_recovers() {
    let mut trial = start(Role::Director, None);
    stutter(&mut trial);
    for _ in 0..2 {
        let gap = stutter(&mut trial);
        assert!(gap < ms(60), "{gap:?}; {}", trial.account());
    }
    assert_eq!(trial.recoveries().len(), 1, "{}", trial.account());
    assert_eq!(trial.impairments().len(), 1, "{}", trial.account());

    trial.testbed.pass(ms(40_000));
    assert_eq!(trial.impairments(), Vec::<String>::new());
}

/// Commits 1 MB while every log needs longer than `peer_timeout_ms` for that much. Counts the recoveries.
fn recoveries_after_a_slow_large_commit(control: Option<&str>) -> (usize, String) {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    let shape = Shape { parameters, ..Shape::default() };
    let mut testbed = Testbed::of_shape(1, NEAR, &shape);
    if let Some(control) = control {
        testbed.world.faults().switch_on(control, When::Always);
    }
    let nodes = testbed.nodes();
    let before = testbed.leadership(&nodes[0]).epoch;

    // An idle epoch commits an empty batch now and then. A small commit postpones the next one, once its own has followed.
    testbed.time_to_commit(&nodes[0]);
    testbed.pass(ms(150));
    for node in &nodes {
        let slow = DiskDelays { sync: ms(1_300)..=ms(1_300), ..DiskDelays::default() };
        testbed.cluster.set_disk(node, slow, false);
    }

    // The disks are fast again before the commit ends, so only its own syncs are slow.
    let (runtime, address) =
        (testbed.world.runtime("greedy"), testbed.cluster.nodes()[0].gateway());
    testbed.sim.client("greedy", async move {
        let (scope, _guard) = Scope::new();
        let fate =
            User::new(runtime, scope).gateway(&address).put("large", vec![b'v'; 1_000_000]).await;
        assert!(matches!(fate, Fate::Committed(_)), "{fate:?}");
        Ok(())
    });
    testbed.pass(ms(200));
    for node in &nodes {
        testbed.cluster.set_disk(node, DiskDelays::default(), false);
    }
    testbed.pass(ms(5_000));

    let after = testbed.leadership(&nodes[0]).epoch;
    ((after.0 - before.0) as usize, format!("from epoch {before} to {after}"))
}

#[test]
fn large_commits_get_more_time_than_the_peer_timeout() {
    let (recoveries, account) = recoveries_after_a_slow_large_commit(None);
    assert_eq!(recoveries, 0, "{account}");

    let (recoveries, account) = recoveries_after_a_slow_large_commit(Some(IGNORES_BACKLOG));
    assert!(recoveries > 0, "{account}");
}
