//! Overload and faulty nodes: commits and reads stay available *while* the fault lasts, and status names its cause.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use plinth_api::Target;
use plinth_api::coordinator::NODES;
use plinth_api::director::{RateStatus, Status};
use plinth_api::foreman::{CREATE, CreateWorker};
use plinth_api::log::{PROBE, ProbeRequest};
use plinth_runtime::Scope;
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::{NO_OUTGOING, Options, Simulation, When, child};
use plinth_store::DiskDelays;
use plinth_test_simulation::{Cluster, Fate, Gateway, Shape, User, log_if_asked};
use plinth_types::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// A disk takes 10 kB a second, and a write of a user makes some 200 bytes.
const SLOW_FLUSH: &str = "storage.slow_flush";
/// A storage pulls 5 kB a second from the logs.
const SLOW_PULL: &str = "storage.slow_pull";

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Starts a cluster. Returns the addresses of its gateways too.
fn start(world: &Simulation) -> (turmoil::Sim<'static>, Cluster, Vec<String>) {
    log_if_asked();
    let mut sim = world.sim();
    let mut cluster = Cluster::new(world, &Shape::default()).expect("a cluster");
    cluster.power_on(&mut sim);
    let gateways = cluster.nodes().iter().map(|node| node.gateway()).collect();
    (sim, cluster, gateways)
}

fn world(seed: u64) -> Simulation {
    let latency = Duration::ZERO..=Duration::from_millis(2);
    Simulation::new(seed, Options { duration: seconds(400), latency, ..Options::default() })
}

/// Runs a history for each seed in a process of its own.
fn for_seeds(test: &str, seeds: std::ops::Range<u64>, history: impl Fn(u64)) {
    if let Some(seed) = child::seed() {
        return history(seed);
    }
    for seed in seeds {
        let outcome = child::run(&format!("backpressure::{test}"), seed).expect("it starts");
        assert!(outcome.status.success(), "seed {seed}: {}", outcome.output);
    }
}

async fn director(gateway: &Gateway) -> Status {
    let deadline = Instant::now() + seconds(10);
    loop {
        if let Some(status) = gateway.status().await.ok().and_then(|status| status.director) {
            return status;
        }
        assert!(Instant::now() < deadline, "status does not show the director");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn write(gateway: Gateway, committed: Arc<AtomicU64>, writer: usize) {
    for number in 0..u64::MAX {
        if let Fate::Committed(_) = gateway.put(&format!("{writer}/{number}"), vec![b'v'; 60]).await
        {
            committed.fetch_add(1, Ordering::Relaxed);
        }
        sleep(Duration::from_millis(40)).await;
    }
}

/// Returns the commits per second and the last rate status. Every read must be quick meanwhile.
async fn measure(gateway: &Gateway, committed: &AtomicU64, length: u64) -> (f64, RateStatus) {
    let (started, before) = (Instant::now(), committed.load(Ordering::Relaxed));
    while started.elapsed() < seconds(length) {
        sleep(Duration::from_millis(250)).await;
        timeout(seconds(1), gateway.get("0/0")).await.expect("a read is quick").expect("a value");
    }
    let rate =
        (committed.load(Ordering::Relaxed) - before) as f64 / started.elapsed().as_secs_f64();
    (rate, director(gateway).await.rate.expect("a rate"))
}

#[test]
fn slow_storages_slow_writers_down_and_readers_not_at_all() {
    let world = world(7);
    let (mut sim, _cluster, gateways) = start(&world);
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let user = User::new(world.runtime("user"), scope.clone());
        let gateway = user.gateway(&gateways[0]);
        gateway.ready(seconds(30)).await?;
        let committed = Arc::new(AtomicU64::new(0));
        for writer in 0..10 {
            let gateway = user.gateway(&gateways[writer % gateways.len()]);
            drop(scope.spawn("writer", write(gateway, Arc::clone(&committed), writer)));
        }
        let (free, rate) = measure(&gateway, &committed, 3).await;
        assert_eq!(rate.per_second, None, "{rate:?}");
        let epoch = director(&gateway).await.epoch;

        world.faults().switch_on_at("storage-1@node-2", SLOW_FLUSH, When::Always);
        let (one_slow, rate) = measure(&gateway, &committed, 6).await;
        assert!(
            one_slow > 0.8 * free && rate.per_second.is_none(),
            "{one_slow} of {free}: {rate:?}"
        );

        world.faults().switch_on_at("storage-1@node-3", SLOW_FLUSH, When::Always);
        measure(&gateway, &committed, 20).await;
        let (slowed, rate) = measure(&gateway, &committed, 10).await;
        assert!(slowed > 15.0 && slowed < 0.7 * free, "{slowed} of {free} per second: {rate:?}");
        let limit = rate.storages.iter().find(|it| Some(&it.service) == rate.limited_by.as_ref());
        let limit = limit.unwrap_or_else(|| panic!("status names no storage: {rate:?}"));
        assert!(limit.service.node.as_str() != "node-1" && limit.lag_ms < 6_000, "{rate:?}");
        let problems = gateway.status().await?.problems;
        assert!(problems.iter().any(|it| it.contains(limit.service.node.as_str())), "{problems:?}");

        for storage in ["storage-1@node-2", "storage-1@node-3"] {
            world.faults().switch_off_at(storage, SLOW_FLUSH);
        }
        measure(&gateway, &committed, 4).await;
        let (again, rate) = measure(&gateway, &committed, 3).await;
        assert!(again > 0.8 * free && rate.per_second.is_none(), "{again} of {free}: {rate:?}");
        let status = director(&gateway).await;
        assert_eq!(
            (status.epoch, status.copies),
            (epoch, vec![]),
            "no recovery and no replacement"
        );
        Ok(())
    });
    sim.run().expect("it ends");
}

/// Returns the commit rate beside one storage that applies slowly, as a share of the rate before.
fn rate_beside_a_slow_storage(control: Option<&'static str>) -> f64 {
    let world = world(7);
    let (mut sim, _cluster, gateways) = start(&world);
    if let Some(control) = control {
        world.faults().switch_on(control, When::Always);
    }
    let (share, result) = watch::channel(f64::NAN);
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let user = User::new(world.runtime("user"), scope.clone());
        let gateway = user.gateway(&gateways[0]);
        gateway.ready(seconds(30)).await?;
        let committed = Arc::new(AtomicU64::new(0));
        for writer in 0..10 {
            let gateway = user.gateway(&gateways[0]);
            drop(scope.spawn("writer", write(gateway, Arc::clone(&committed), writer)));
        }
        let (free, _) = measure(&gateway, &committed, 2).await;
        let epoch = director(&gateway).await.epoch;

        world.faults().switch_on_at("storage-1@node-2", SLOW_PULL, When::Always);
        measure(&gateway, &committed, 4).await;
        let (slowed, rate) = measure(&gateway, &committed, 4).await;
        share.send_replace(slowed / free);
        if control.is_some() {
            return Ok(());
        }
        let left_behind = rate.storages.iter().filter(|it| !it.heeded && it.lag_ms > 2_000);
        let left_behind: Vec<&str> = left_behind.map(|it| it.service.node.as_str()).collect();
        assert_eq!(left_behind, ["node-2"], "{rate:?}");

        // The logs have kept everything, so the storage catches up in place.
        world.faults().switch_off_at("storage-1@node-2", SLOW_PULL);
        let deadline = Instant::now() + seconds(20);
        loop {
            let (_, rate) = measure(&gateway, &committed, 1).await;
            if rate.storages.iter().filter(|it| it.heeded).count() == 3 {
                break;
            }
            assert!(Instant::now() < deadline, "the storage has not caught up: {rate:?}");
        }
        let status = director(&gateway).await;
        assert_eq!((status.epoch, status.copies), (epoch, vec![]));
        Ok(())
    });
    sim.run().expect("it ends");
    *result.borrow()
}

#[test]
fn one_slow_storage_does_not_slow_writers_down() {
    let share = rate_beside_a_slow_storage(None);
    assert!(share > 0.8, "{share}");
}

#[test]
fn control_waiting_for_the_slowest_storage_slows_writers_down() {
    let share = rate_beside_a_slow_storage(Some("director.waits_for_slowest_storage"));
    assert!(share < 0.6, "{share}");
}

/// A lasting fault of one node.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Each sync takes this many milliseconds.
    Disk(u64),
    /// Packets to the next node are lost.
    OneWay,
    /// Its log loses its data, and cannot connect to the others to copy it.
    NoOutgoing,
}

/// A node's log, and those that may replace it.
fn logs_of(node: &NodeId) -> impl Iterator<Item = String> {
    (1..10).map(move |number| format!("log-{number}@{node}"))
}

impl Fault {
    fn begin(
        self,
        world: &Simulation,
        sim: &turmoil::Sim<'_>,
        cluster: &Cluster,
        node: &NodeId,
        next: &NodeId,
    ) {
        match self {
            Fault::Disk(ms) => {
                let sync = Duration::from_millis(ms)..=Duration::from_millis(ms);
                cluster.set_disk(node, DiskDelays { sync, ..DiskDelays::default() }, false);
            }
            Fault::OneWay => sim.partition_oneway(node.as_str(), next.as_str()),
            Fault::NoOutgoing => {
                cluster.wipe_log(node).expect("a log");
                for log in logs_of(node) {
                    world.faults().switch_on_at(&log, NO_OUTGOING, When::Always);
                }
            }
        }
    }

    fn end(
        self,
        world: &Simulation,
        sim: &turmoil::Sim<'_>,
        cluster: &Cluster,
        node: &NodeId,
        next: &NodeId,
    ) {
        match self {
            Fault::Disk(_) => cluster.set_disk(node, DiskDelays::default(), false),
            Fault::OneWay => sim.repair_oneway(node.as_str(), next.as_str()),
            Fault::NoOutgoing => {
                logs_of(node).for_each(|log| world.faults().switch_off_at(&log, NO_OUTGOING));
            }
        }
    }
}

/// Writes and reads for a while, each within 100 ms.
async fn expect_normal_latency(gateway: &Gateway, length: u64) {
    let (end, limit) = (Instant::now() + seconds(length), Duration::from_millis(100));
    while Instant::now() < end {
        let fate = timeout(limit, gateway.put("key", "value")).await;
        assert!(
            matches!(fate, Ok(Fate::Committed(_))),
            "{fate:?} with {:?} left",
            end - Instant::now()
        );
        timeout(5 * limit, gateway.get("key")).await.expect("a read is quick").expect("a value");
        sleep(2 * limit).await;
    }
}

/// Gives a node with a slow disk a second idle log, which keeps reporting a slow sync as its last.
async fn add_slow_log(gateway: &Gateway, peers: &Peers, node: &str) -> turmoil::Result {
    let reports = gateway.ask(&NODES).await?.nodes;
    let report = reports.iter().find(|it| it.node.as_str() == node).ok_or("no report")?;
    let (foreman, epoch) = (Target::from(&report.foreman), director(gateway).await.epoch);
    let create = CreateWorker { name: "log-9".parse()?, epoch, wait_ms: 1_000 };
    let probe = ProbeRequest { peers: Vec::new(), padding: String::new() };

    for _ in 0..30 {
        if let Ok(worker) = peers.call(&foreman, &CREATE, &create, Some(epoch), seconds(10)).await
            && let Some(log) = worker.pid.as_ref().map(Target::from)
            && peers.call(&log, &PROBE, &probe, Some(epoch), seconds(10)).await.is_ok()
        {
            return Ok(());
        }
        sleep(seconds(1)).await;
    }
    Err("the second log has not started".into())
}

/// The seed chooses the node, so that the coordinators' leader and the director have their turn.
fn survive(seed: u64, fault: Fault) {
    let world = world(seed);
    let (mut sim, cluster, gateways) = start(&world);
    let [node, next, third] =
        [0, 1, 2].map(|step| usize::try_from((seed + step) % 3).expect("small"));
    let (node, next) = (cluster.nodes()[node].id.clone(), cluster.nodes()[next].id.clone());
    let (faulty, is_faulty) = watch::channel(false);
    let (runtime, name) = (world.runtime("user"), node.to_string());
    let secrets = cluster.secrets().clone();
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let sender = Sender { service: Some("director-9@user".parse()?), secrets };
        let peers = Peers::new(Transport::new(runtime.clone(), scope.clone(), &sender));
        let gateway = User::new(runtime, scope).gateway(&gateways[third]);
        gateway.ready(seconds(30)).await?;
        // A cluster that has just started waits longer for its logs.
        sleep(seconds(5)).await;
        // These commits are still in the logs when the fault begins, so a new log has something to copy.
        for _ in 0..10 {
            gateway.put("key", "value").await;
        }
        faulty.send_replace(true);
        let settled = Instant::now() + seconds(9);
        while Instant::now() < settled {
            let _ = tokio::time::timeout_at(settled, gateway.put("key", "value")).await;
            sleep(Duration::from_millis(100)).await;
        }
        expect_normal_latency(&gateway, 15).await;
        if !matches!(fault, Fault::OneWay) {
            let degraded = director(&gateway).await.degraded;
            assert!(
                degraded.iter().any(|it| it.contains(&format!("avoid {name}"))),
                "{degraded:?}"
            );
        }
        if matches!(fault, Fault::Disk(1_500)) {
            add_slow_log(&gateway, &peers, &name).await?;
        }

        faulty.send_replace(false);
        let deadline = Instant::now() + seconds(90);
        sleep(seconds(3)).await;
        loop {
            let degraded = director(&gateway).await.degraded;
            if degraded.is_empty() {
                return Ok(());
            }
            assert!(Instant::now() < deadline, "the node is not used again: {degraded:?}");
            sleep(seconds(1)).await;
        }
    });
    let mut was_faulty = false;
    while !sim.step().expect("it goes on") {
        match (std::mem::replace(&mut was_faulty, *is_faulty.borrow()), was_faulty) {
            (false, true) => fault.begin(&world, &sim, &cluster, &node, &next),
            (true, false) => fault.end(&world, &sim, &cluster, &node, &next),
            _ => {}
        }
    }
}

#[test]
fn commits_avoid_a_slow_disk() {
    for_seeds("commits_avoid_a_slow_disk", 0..6, |seed| {
        survive(seed, Fault::Disk(if seed < 3 { 1_500 } else { 400 }));
    });
}

#[test]
fn commits_avoid_a_stalled_disk() {
    for_seeds("commits_avoid_a_stalled_disk", 0..3, |seed| survive(seed, Fault::Disk(30_000)));
}

#[test]
fn commits_avoid_a_one_way_link() {
    for_seeds("commits_avoid_a_one_way_link", 0..3, |seed| survive(seed, Fault::OneWay));
}

#[test]
fn commits_avoid_a_log_that_cannot_connect() {
    for_seeds("commits_avoid_a_log_that_cannot_connect", 0..3, |seed| {
        survive(seed, Fault::NoOutgoing)
    });
}
