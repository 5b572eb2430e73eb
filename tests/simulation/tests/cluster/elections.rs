//! The coordinators keep their leader over slow networks and short faults, and replace a lost one quickly.

use std::time::Duration;

use plinth_api::director::LiveLayout;
use plinth_api::{Endpoint, Nothing};
use plinth_store::DiskDelays;
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use plinth_types::{ServiceKind, ServiceRef};
use tokio::time::{Instant, sleep};

use crate::testbed::{PATIENCE, Testbed};

const LAYOUT: Endpoint<Nothing, LiveLayout> = Endpoint::get("/v1/layout");

fn cluster_commits_and_fails_over(round_trip: Duration) {
    let mut testbed = Testbed::start(1, round_trip);
    let before = testbed.leadership(&testbed.nodes()[0]);
    for node in testbed.nodes() {
        let mut times: Vec<Duration> = (0..9).map(|_| testbed.time_to_commit(&node)).collect();
        times.sort();
        println!("round trip {round_trip:?}: a write through {node} takes {:?}", times[4]);
        assert!(times[4] < 4 * round_trip, "{node}: {times:?}");
    }
    testbed.pass(Duration::from_secs(30));
    assert_eq!(testbed.leadership(&before.node), before);

    assert!(testbed.cluster.power_loss(&mut testbed.sim, &before.node, true));
    let survivor = testbed.other_than(&before.node).remove(0);
    let outage = testbed.time_to_commit(&survivor);
    println!("round trip {round_trip:?}: without the leader's node, commits wait {outage:?}");
    assert_ne!(testbed.leadership(&survivor).node, before.node);
}

fn cluster_replaces_its_director(round_trip: Duration) {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    let mut testbed = Testbed::of_shape(1, round_trip, &Shape { parameters, ..Shape::default() });
    let first = testbed.nodes().remove(0);
    testbed.pass(Duration::from_secs(30));
    let before = testbed.leadership(&first);
    let layout = testbed.as_user(&first, async |gateway| gateway.ask(&LAYOUT).await);
    let director = layout.expect("a layout").recorded.config.layout.director.node;

    assert!(testbed.cluster.power_loss(&mut testbed.sim, &director, true));
    let survivor = testbed.other_than(&director).remove(0);
    let outage = testbed.time_to_commit(&survivor);
    println!("round trip {round_trip:?}: without the director's node, commits wait {outage:?}");
    assert!(testbed.leadership(&survivor).epoch > before.epoch);
}

#[test]
fn cluster_works_with_round_trips_of_70_ms() {
    cluster_commits_and_fails_over(Duration::from_millis(70));
    cluster_replaces_its_director(Duration::from_millis(70));
}

#[test]
fn cluster_works_with_round_trips_of_200_ms() {
    cluster_commits_and_fails_over(Duration::from_millis(200));
    cluster_replaces_its_director(Duration::from_millis(200));
}

#[test]
fn follower_that_was_cut_off_does_not_depose_the_leader() {
    let mut testbed = Testbed::start(1, Duration::from_millis(2));
    let before = testbed.leadership(&testbed.nodes()[0]);
    let follower = testbed.other_than(&before.node).remove(0);
    testbed.set_cut_off(&follower, true);
    testbed.pass(Duration::from_secs(3));
    testbed.set_cut_off(&follower, false);
    testbed.pass(Duration::from_secs(3));
    let after = testbed.leadership(&follower);
    assert_eq!((after.node, after.term), (before.node, before.term));
}

#[test]
fn slow_syncs_of_both_followers_stop_neither_a_recovery_nor_an_election() {
    let mut testbed = Testbed::start(1, Duration::from_millis(2));
    let before = testbed.leadership(&testbed.nodes()[0]);
    let sync = Duration::from_millis(700);
    for follower in testbed.other_than(&before.node) {
        testbed.cluster.set_disk(
            &follower,
            DiskDelays { sync: sync..=sync, ..DiskDelays::none() },
            false,
        );
    }
    let services = testbed.cluster.nodes().iter().flat_map(|node| node.services());
    for director in services.filter(|service| service.kind() == ServiceKind::Director) {
        testbed.cluster.kill(&director);
    }
    testbed.pass(Duration::from_secs(1));
    testbed.time_to_commit(&before.node);
    let after = testbed.leadership(&before.node);
    assert!(after.epoch > before.epoch);
    assert_eq!((&after.node, after.term), (&before.node, before.term));

    // The two slow ones elect a leader without voiding each other's elections.
    assert!(testbed.cluster.power_loss(&mut testbed.sim, &before.node, true));
    let survivor = testbed.other_than(&before.node).remove(0);
    let term = testbed.as_user(&survivor, async move |gateway| {
        let began = Instant::now();
        loop {
            let status = gateway.status().await.ok().and_then(|status| status.coordinator);
            let is_new = |leader: &ServiceRef| leader.node != after.node;
            if let Some(status) = status.filter(|it| it.leader.as_ref().is_some_and(is_new)) {
                return status.term;
            }
            assert!(began.elapsed() < PATIENCE, "no leader is elected");
            sleep(Duration::from_millis(100)).await;
        }
    });
    assert!(term <= before.term + 2, "term {term} follows term {}", before.term);
}

#[test]
fn leader_that_is_cut_off_is_replaced_quickly_on_a_local_network() {
    for seed in 1..=5 {
        let mut testbed = Testbed::start(seed, Duration::from_millis(2));
        let leader = testbed.leadership(&testbed.nodes()[0]).node;
        testbed.set_cut_off(&leader, true);
        let outage = testbed.time_to_commit(&testbed.other_than(&leader)[0]);
        println!("seed {seed}: commits wait {outage:?}");
        assert!(outage < Duration::from_millis(1_300), "seed {seed}: {outage:?}");
    }
}

/// A leader that is cut off takes the director for dead. It must not act on that when it leads again.
#[test]
fn leader_that_was_cut_off_keeps_the_epoch_when_it_is_elected_again() {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    let shape = Shape { parameters, ..Shape::default() };
    let mut testbed = Testbed::of_shape(1, Duration::from_millis(2), &shape);
    testbed.pass(Duration::from_secs(20));
    let first = testbed.leadership(&testbed.nodes()[0]);

    // Each pause lets the leadership leave the director's node, which is therefore never cut off.
    let mut leader = first.node.clone();
    for _ in 0..5 {
        testbed.set_cut_off(&leader, true);
        // A simulated connection never retransmits. The write makes the proxy give up its link to the cut-off log.
        testbed.time_to_commit(&testbed.other_than(&leader)[0]);
        testbed.pass(Duration::from_secs(3));
        testbed.set_cut_off(&leader, false);
        testbed.pass(Duration::from_secs(45));

        let now = testbed.leadership(&leader);
        assert_eq!(now.epoch, first.epoch, "{leader} was cut off, and {} leads", now.node);
        if now.node == first.node {
            assert!(now.term > first.term);
            return;
        }
        leader = now.node;
    }
    panic!("{} never leads again", first.node);
}
