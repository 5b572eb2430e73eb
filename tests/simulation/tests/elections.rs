//! The coordinators keep their leader over slow networks and short faults, and replace a lost one quickly.

#![expect(clippy::expect_used, reason = "a failed expectation fails the test")]

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use plinth_runtime::Scope;
use plinth_simulation::{Options, Simulation};
use plinth_store::DiskDelays;
use plinth_test_simulation::{Cluster, Fate, Gateway, Shape, User, log_if_asked};
use plinth_types::{Epoch, NodeId, ServiceKind, ServiceRef};
use tokio::time::{Instant, sleep};

const PATIENCE: Duration = Duration::from_secs(60);

/// The coordinators' leader, its term and the epoch, as the status reports them.
#[derive(Clone, Debug, PartialEq)]
struct Leadership {
    node: NodeId,
    term: u64,
    epoch: Epoch,
}

/// Three nodes with the same round-trip time between any two, and users that are next to their gateway.
struct Testbed {
    world: Simulation,
    sim: turmoil::Sim<'static>,
    cluster: Cluster,
    users: u32,
}

impl Testbed {
    fn start(seed: u64, round_trip: Duration) -> Testbed {
        log_if_asked();
        let options = Options {
            latency: round_trip / 2..=round_trip / 2,
            duration: Duration::from_secs(600),
            ..Options::default()
        };
        let world = Simulation::new(seed, options);
        let mut sim = world.sim();
        let mut cluster = Cluster::new(&world, &Shape::default()).expect("a cluster");
        cluster.power_on(&mut sim);
        let mut testbed = Testbed { world, sim, cluster, users: 0 };
        testbed.time_to_commit(&testbed.nodes()[0]);
        // Nodes that reported late may still be given their roles.
        testbed.pass(Duration::from_secs(10));
        testbed
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.cluster.nodes().iter().map(|node| node.id.clone()).collect()
    }

    fn other_than(&self, node: &NodeId) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|other| other != node).collect()
    }

    fn pass(&mut self, time: Duration) {
        let end = self.sim.elapsed() + time;
        while self.sim.elapsed() < end {
            self.sim.step().expect("no host fails");
        }
    }

    /// Runs the simulation until a user of the node's gateway has finished.
    fn as_user<T: 'static>(
        &mut self,
        node: &NodeId,
        work: impl AsyncFnOnce(Gateway) -> T + 'static,
    ) -> T {
        self.users += 1;
        let host = format!("user-{}", self.users);
        let runtime = self.world.runtime(&host);
        let address = self.cluster.node(node).expect("a node").gateway();
        let result = Rc::new(Cell::new(None));
        let slot = Rc::clone(&result);
        self.sim.client(host.as_str(), async move {
            let (scope, _guard) = Scope::new();
            slot.set(Some(work(User::new(runtime, scope).gateway(&address)).await));
            Ok(())
        });
        self.sim.set_link_latency(host.as_str(), node.as_str(), Duration::ZERO);
        self.sim.run().expect("the user finishes");
        result.take().expect("a result")
    }

    fn leadership(&mut self, through: &NodeId) -> Leadership {
        self.as_user(through, async |gateway| {
            let status = gateway.ready(PATIENCE).await.expect("a ready cluster");
            let coordinator = status.coordinator.expect("the coordinators' status");
            let node = coordinator.leader.expect("a leader").node;
            Leadership { node, term: coordinator.term, epoch: status.epoch }
        })
    }

    /// Returns how long it takes until a write succeeds.
    fn time_to_commit(&mut self, through: &NodeId) -> Duration {
        self.as_user(through, async |gateway| {
            let began = Instant::now();
            while !matches!(gateway.put("key", "value").await, Fate::Committed(_)) {
                assert!(began.elapsed() < PATIENCE, "nothing commits");
                sleep(Duration::from_millis(10)).await;
            }
            began.elapsed()
        })
    }

    fn set_cut_off(&mut self, node: &NodeId, is_cut_off: bool) {
        for other in self.other_than(node) {
            if is_cut_off {
                self.sim.partition(node.as_str(), other.as_str());
            } else {
                self.sim.repair(node.as_str(), other.as_str());
            }
        }
    }
}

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

#[test]
fn cluster_works_with_round_trips_of_70_ms() {
    cluster_commits_and_fails_over(Duration::from_millis(70));
}

#[test]
fn cluster_works_with_round_trips_of_200_ms() {
    cluster_commits_and_fails_over(Duration::from_millis(200));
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
