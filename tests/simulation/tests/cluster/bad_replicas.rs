//! Reads and watches beside a replica that is unreachable, frozen or slow.
//!
//! The fault is on the link between the clients and their nearest storage. The cluster itself notices nothing, so no
//! recovery or new layout comes to their aid.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;
use std::time::Duration;

use futures::future::try_join_all;
use plinth_client::Database;
use plinth_runtime::Scope;
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::When;
use plinth_types::{Key, KeyRange, Mutation, NodeId, Value, Version};
use tokio::time::{Instant, sleep};

use crate::testbed::{PATIENCE, Testbed};

const SECOND: Duration = Duration::from_secs(1);
/// The round trip between any two hosts, except for the clients and their nearest storage.
const FAR: Duration = Duration::from_millis(20);
const NEAR: Duration = Duration::from_millis(2);
const SLOW: Duration = Duration::from_millis(600);
/// The number of readers, and of feeds. Without the replicas' health each begins at a random one, so it takes many to
/// be sure that some begin at the bad one.
const CLIENTS: usize = 12;
const HOST: &str = "clients";

/// The bounds on a read and on an event just after the fault, and on both once the clients have had time to notice.
const FIRST_READ: Duration = Duration::from_millis(100);
const FIRST_EVENT: Duration = Duration::from_millis(800);
const LATER_READ: Duration = Duration::from_millis(70);
const LATER_EVENT: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Unreachable,
    Frozen,
    Slow,
}

/// The latencies of the reads or events of one period.
#[derive(Debug)]
struct Latency {
    count: usize,
    median: Duration,
    longest: Duration,
}

impl Latency {
    fn take(samples: &RefCell<Vec<Duration>>) -> Latency {
        let mut samples = samples.take();
        samples.sort_unstable();
        let at = |index: usize| samples.get(index).copied().unwrap_or(Duration::MAX);
        let count = samples.len();
        Latency { count, median: at(count / 2), longest: at(count.saturating_sub(1)) }
    }
}

#[derive(Debug)]
struct Period {
    reads: Latency,
    events: Latency,
}

#[derive(Debug)]
struct Measurements {
    before: Period,
    onset: Period,
    during: Period,
    healing: Period,
    after: Period,
}

/// One writer of a key, and its readers and watchers. Each is a separate client, so that no watch profits from reads.
#[derive(Default)]
struct Load {
    /// The time at which each write was acknowledged.
    commits: RefCell<BTreeMap<Version, Instant>>,
    reads: RefCell<Vec<Duration>>,
    events: RefCell<Vec<Duration>>,
}

fn key() -> Key {
    Key::from("key")
}

impl Load {
    async fn run(&self, connect: impl Fn() -> Database) -> anyhow::Result<()> {
        let readers = try_join_all((0..CLIENTS).map(|_| self.read(connect())));
        let feeds = try_join_all((0..CLIENTS).map(|_| self.follow(connect())));
        futures::try_join!(self.write(connect()), self.watch(connect()), readers, feeds).map(drop)
    }

    async fn write(&self, database: Database) -> anyhow::Result<()> {
        for number in 0..u32::MAX {
            let set = Mutation::Set { key: key(), value: Value::from(number.to_string().as_str()) };
            let version = database.write(vec![set], PATIENCE).await?.version;
            self.commits.borrow_mut().insert(version, Instant::now());
            sleep(SECOND / 5).await;
        }
        Ok(())
    }

    /// Reads at the last commit's version, so that only the storages' time is measured.
    async fn read(&self, database: Database) -> anyhow::Result<()> {
        loop {
            sleep(FAR).await;
            let Some(version) = self.commits.borrow().keys().next_back().copied() else { continue };
            let began = Instant::now();
            database.rows_at(&[key()], version, u32::MAX, PATIENCE).await?;
            self.reads.borrow_mut().push(began.elapsed());
        }
    }

    async fn follow(&self, database: Database) -> anyhow::Result<()> {
        let ranges = [KeyRange::single(&key())];
        let mut position = database.read_version(PATIENCE).await?;
        loop {
            let response = database.prompt_row_changes(&ranges, position, SECOND, PATIENCE).await?;
            if !response.changes.is_empty() {
                self.record_event(position);
            }
            position = response.version;
        }
    }

    async fn watch(&self, database: Database) -> anyhow::Result<()> {
        let mut seen = database.get(&key(), PATIENCE).await?;
        loop {
            if let Some(next) = database.watch(&key(), &seen, PATIENCE).await? {
                self.record_event(seen.version);
                seen = next;
            }
        }
    }

    /// Records how long ago the first write after `position` was acknowledged. An event may even precede that.
    fn record_event(&self, position: Version) {
        let commits = self.commits.borrow();
        let first = commits.range((Excluded(position), Unbounded)).next();
        self.events.borrow_mut().push(first.map_or(Duration::ZERO, |(_, at)| at.elapsed()));
    }

    fn observe(&self, testbed: &mut Testbed, time: Duration) -> Period {
        testbed.pass(time);
        Period { reads: Latency::take(&self.reads), events: Latency::take(&self.events) }
    }
}

/// Starts the load next to a node that has a storage but no commit proxy, and returns that node.
fn start_load(testbed: &mut Testbed, load: Rc<Load>) -> NodeId {
    let coordinators = Vec::from_iter(testbed.cluster.coordinators().into_iter().map(|it| it.1));
    let (runtime, known) = (testbed.world.runtime("operator"), coordinators.clone());
    let proxy = testbed.as_operator(async move |peers, _| {
        let (scope, _guard) = Scope::new();
        let database = Database::new(&runtime, &scope, peers, known);
        database.read_version(PATIENCE).await.expect("a read version");
        let topology = database.topology().expect("a layout");
        topology.commit_proxy(0).expect("a commit proxy").node.clone()
    });
    let nearest = testbed.other_than(&proxy).pop().expect("three nodes");

    let (runtime, secrets) = (testbed.world.runtime(HOST), testbed.cluster.secrets().clone());
    testbed.sim.client(HOST, async move {
        let (scope, _guard) = Scope::new();
        let sender = Sender { service: "gateway-99@clients".parse().ok(), secrets };
        let peers = Peers::new(Transport::new(runtime.clone(), scope.clone(), &sender));
        let connect = || Database::new(&runtime, &scope, peers.clone(), coordinators.clone());
        Ok(load.run(connect).await?)
    });
    testbed.sim.set_link_latency(HOST, nearest.as_str(), NEAR / 2);
    nearest
}

fn measure(fault: Fault, control: Option<&str>) -> Measurements {
    let (mut testbed, load) = (Testbed::start(1, FAR), Rc::new(Load::default()));
    if let Some(control) = control {
        testbed.world.faults().switch_on(control, When::Always);
    }
    let nearest = start_load(&mut testbed, Rc::clone(&load));
    let nearest = nearest.as_str();
    load.observe(&mut testbed, 2 * SECOND);
    let before = load.observe(&mut testbed, SECOND);

    match fault {
        Fault::Unreachable => testbed.sim.partition(HOST, nearest),
        Fault::Frozen => testbed.sim.hold(HOST, nearest),
        Fault::Slow => testbed.sim.set_link_latency(HOST, nearest, SLOW / 2),
    }
    let onset = load.observe(&mut testbed, SECOND);
    let during = load.observe(&mut testbed, 3 * SECOND);

    match fault {
        Fault::Unreachable => testbed.sim.repair(HOST, nearest),
        Fault::Frozen => testbed.sim.release(HOST, nearest),
        Fault::Slow => testbed.sim.set_link_latency(HOST, nearest, NEAR / 2),
    }
    let healing = load.observe(&mut testbed, 4 * SECOND);
    let after = load.observe(&mut testbed, SECOND);

    let measurements = Measurements { before, onset, during, healing, after };
    println!("{fault:?}, with the control {control:?}: {measurements:#?}");
    measurements
}

impl Measurements {
    fn are_reads_prompt(&self) -> bool {
        self.onset.reads.longest < FIRST_READ
            && [&self.during, &self.healing].iter().all(|it| it.reads.longest < LATER_READ)
    }

    fn are_events_prompt(&self) -> bool {
        // A watcher that gets nothing has no latency, so the events are counted as well.
        let is_prompt = |period: &Period, seconds: usize| {
            period.events.longest < LATER_EVENT
                && period.events.count >= self.before.events.count * seconds * 2 / 3
        };
        self.onset.events.longest < FIRST_EVENT
            && is_prompt(&self.during, 3)
            && is_prompt(&self.healing, 4)
    }
}

fn check(fault: Fault) {
    let it = measure(fault, None);
    assert!(it.before.reads.median < FAR / 2, "the nearest replica is not preferred: {it:#?}");
    assert!(it.are_reads_prompt(), "reads wait for the bad replica: {it:#?}");
    assert!(it.are_events_prompt(), "events wait for the bad replica: {it:#?}");
    assert!(it.after.reads.median < FAR / 2, "the healed replica is not used again: {it:#?}");
}

fn check_control(fault: Fault) {
    let it = measure(fault, Some("client.ignores_replica_health"));
    assert!(!it.are_reads_prompt() && !it.are_events_prompt(), "the fault does no harm: {it:#?}");
}

#[test]
fn reads_and_watches_avoid_an_unreachable_replica() {
    check(Fault::Unreachable);
    check_control(Fault::Unreachable);
}

#[test]
fn reads_and_watches_avoid_a_frozen_replica() {
    check(Fault::Frozen);
    check_control(Fault::Frozen);
}

#[test]
fn reads_and_watches_avoid_a_slow_replica() {
    check(Fault::Slow);
    check_control(Fault::Slow);
}
