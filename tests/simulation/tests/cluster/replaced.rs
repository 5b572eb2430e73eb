//! A coordinator that was cut off while all others lost their disks: the group that it belongs to was replaced,
//! which it learns once it hears them again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use plinth_api::Nothing;
use plinth_api::coordinator::{BOOTSTRAP, STATUS};
use plinth_runtime::Scope;
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::{Options, Simulation, child};
use plinth_test_simulation::{Cluster, Fate, Shape, User, log_if_asked};
use plinth_types::GroupId;
use tokio::time::{Instant, sleep};

/// The longest that anything may take in simulated time.
const PATIENCE: Duration = Duration::from_secs(30);
const ASK: Duration = Duration::from_secs(1);

/// What the user has come to.
const WRITTEN: u32 = 1;
const SERVED: u32 = 2;

/// Of three, the one that is cut off and the others: in every third history that is the leader.
fn parts(seed: u64, leader: u64) -> [usize; 3] {
    [0, 1, 2].map(|place| usize::try_from((leader + seed + place) % 3).unwrap_or(0))
}

fn history(seed: u64) {
    log_if_asked();
    let world = Simulation::new(seed, Options::default());
    let mut sim = world.sim();
    let mut cluster = Cluster::new(&world, &Shape::default()).expect("a cluster");
    cluster.power_on(&mut sim);
    let gateways: Vec<String> = cluster.nodes().iter().map(|node| node.gateway()).collect();
    let coordinators = cluster.coordinators();
    let secrets = cluster.secrets().clone();
    let (stage, leads) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU64::new(0)));
    let (runtime, at, leader) = (world.runtime("user"), Arc::clone(&stage), Arc::clone(&leads));
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let user = User::new(runtime.clone(), scope.clone());
        let service = "gateway-99@user".parse()?;
        let sender = Sender { service: Some(service), secrets };
        let peers = Peers::new(Transport::new(runtime, scope, &sender));
        user.gateway(&gateways[0]).ready(PATIENCE).await?;
        let fate = user.gateway(&gateways[0]).put("hello", "world").await;
        assert!(matches!(fate, Fate::Committed(_)), "{fate:?}");
        let told = peers.call(&coordinators[0].1, &STATUS, &Nothing {}, None, ASK).await?;
        let leads =
            coordinators.iter().position(|(service, _)| Some(service) == told.leader.as_ref());
        leader.store(u64::try_from(leads.expect("a leader"))?, Ordering::Relaxed);
        let [_, first, second] = parts(seed, leader.load(Ordering::Relaxed));
        at.store(WRITTEN, Ordering::Relaxed);
        sleep(Duration::from_secs(2)).await;
        user.gateway(&gateways[first]).ready(PATIENCE).await?;
        let (_, value) = user.gateway(&gateways[second]).get("hello").await?;
        assert_eq!(value.as_deref(), Some(&b"world"[..]));
        at.store(SERVED, Ordering::Relaxed);
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut groups: BTreeSet<Option<GroupId>> = BTreeSet::new();
            for (_, target) in &coordinators {
                let told = peers.call(target, &BOOTSTRAP, &Nothing {}, None, ASK).await;
                groups.insert(told.ok().and_then(|told| told.group.filter(|_| told.running)));
            }
            if groups.len() == 1 && !groups.contains(&None) {
                return Ok(());
            }
            assert!(Instant::now() < deadline, "the groups are still {groups:?}");
            sleep(Duration::from_millis(100)).await;
        }
    });
    while stage.load(Ordering::Relaxed) < WRITTEN {
        sim.step().expect("it goes on");
    }
    let nodes: Vec<_> = cluster.nodes().iter().map(|node| node.id.clone()).collect();
    let [last, first, second] = parts(seed, leads.load(Ordering::Relaxed)).map(|at| &nodes[at]);
    for node in [first, second] {
        assert!(cluster.power_loss(&mut sim, node, false));
        cluster.lose_coordinator(node);
    }
    for node in [first, second] {
        assert!(cluster.power_back(&mut sim, node));
        sim.partition(node.as_str(), last.as_str());
    }
    while stage.load(Ordering::Relaxed) < SERVED {
        sim.step().expect("it goes on");
    }
    for node in [first, second] {
        sim.repair(node.as_str(), last.as_str());
    }
    sim.run().expect("it ends");
    assert!(world.faults().marks().contains_key("coordinator.doubted"));
}

#[test]
fn a_coordinator_that_was_cut_off_takes_up_the_group_that_replaced_its_own() {
    let test = "a_coordinator_that_was_cut_off_takes_up_the_group_that_replaced_its_own";
    if let Some(seed) = child::seed() {
        return history(seed);
    }
    for seed in 1..=6 {
        let outcome = child::run(&format!("replaced::{test}"), seed).expect("it starts");
        assert!(outcome.status.success(), "{}", outcome.output);
    }
}
