//! If commits wait for a majority of the logs, clients do not notice one bad node, unless it has the director or a commit proxy.
//!
//! Every trial has a new cluster, with a writer and a reader at the gateway of a healthy node. A test prints an account of each
//! of its trials, and fails only after the last. The controls wait for all logs, or switch on a deliberate fault.

use std::time::Duration;

use plinth_api::coordinator::{NODES, Recovery};
use plinth_api::storage::{self, ReadRequest};
use plinth_api::{Nothing, Target, log};
use plinth_simulation::{NO_INCOMING, UNRESPONSIVE, When};
use plinth_store::DiskDelays;
use plinth_system_config::{Layout, Parameters};
use plinth_test_simulation::{Fate, Shape};
use plinth_types::{NodeId, Pid, ServiceKind, ServiceRef, Tag, Version};
use tokio::time::Instant;

use crate::testbed::{PATIENCE, Testbed};
use crate::trial::{
    Fault, NEAR, Request, Role, Successes, Trial, bound, ends_epoch, gaps, live_layout, ms,
    start_client,
};

/// How much longer than in the healthy cluster a request may take.
const UNNOTICED: Duration = ms(50);
/// How much longer it may take during a planned recovery that adds a log.
const PLANNED_PAUSE: Duration = ms(250);
/// Long enough for a silent log to be given up after 5 s, and replaced.
const TROUBLE_TIME: Duration = ms(8_000);
/// Long enough for a node to pass its probation of 2 s, and get a log again.
const RETURN_TIME: Duration = ms(5_000);

fn three_nodes() -> Shape {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    Shape { parameters, ..Shape::default() }
}

/// Six nodes with automatic sizes have four logs, two commit proxies and a config team of five.
fn six_nodes() -> Shape {
    let parameters = Parameters::of_new_cluster();
    Shape { nodes: 6, coordinators: 5, parameters, ..Shape::default() }
}

/// What is wrong with a node.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    /// Each sync takes 200 ms.
    SlowDisk,
    /// Each round trip to another node takes 140 ms.
    Distant,
    Starved,
    Outage(Fault),
}

const TROUBLES: [Trouble; 8] = [
    Trouble::SlowDisk,
    Trouble::Distant,
    Trouble::Starved,
    Trouble::Outage(Fault::Frozen),
    Trouble::Outage(Fault::Deaf),
    Trouble::Outage(Fault::Killed),
    Trouble::Outage(Fault::Vanishes),
    Trouble::Outage(Fault::Cut),
];

impl Trouble {
    fn begin(self, trial: &mut Trial) {
        match self {
            Trouble::SlowDisk => {
                let slow = DiskDelays { sync: ms(200)..=ms(200), ..DiskDelays::default() };
                trial.testbed.cluster.set_disk(&trial.victim, slow, false);
            }
            Trouble::Distant => set_round_trip(trial, ms(140)),
            Trouble::Starved => trial.testbed.starve(&trial.victim),
            Trouble::Outage(fault) => trial.inject(fault),
        }
    }

    /// Repairs the node. Returns false if the testbed cannot.
    fn end(self, trial: &mut Trial) -> bool {
        match self {
            Trouble::Starved | Trouble::Outage(Fault::Killed) => return false,
            Trouble::SlowDisk => {
                trial.testbed.cluster.set_disk(&trial.victim, DiskDelays::default(), false);
            }
            Trouble::Distant => set_round_trip(trial, NEAR),
            Trouble::Outage(Fault::Vanishes) => {
                assert!(trial.testbed.cluster.power_back(&mut trial.testbed.sim, &trial.victim));
            }
            Trouble::Outage(_) => trial.set_frozen(false),
        }
        true
    }
}

fn set_round_trip(trial: &Trial, round_trip: Duration) {
    for other in trial.testbed.other_than(&trial.victim) {
        trial.testbed.sim.set_link_latency(trial.victim.as_str(), other.as_str(), round_trip / 2);
    }
}

/// A trial with a reader, whose time is divided into periods.
struct TimedTrial {
    trial: Trial,
    /// The writer and the reader, each with its longest gap in the healthy cluster.
    clients: [(Successes, Duration); 2],
    period_start: Duration,
    /// The number of recoveries before this period.
    earlier_recoveries: usize,
}

/// What the clients have noticed in one period.
struct Period {
    /// The delays of more than [`UNNOTICED`], of commits and of reads.
    delays: [Vec<Duration>; 2],
    recoveries: Vec<Recovery>,
}

impl TimedTrial {
    fn start(shape: &Shape, role: Role) -> TimedTrial {
        let mut trial = Trial::of_shape(shape, NEAR, role, None);
        let reads = start_client(&mut trial.testbed, &trial.entry, Request::Read);
        trial.testbed.pass(ms(500));

        let now = trial.testbed.sim.elapsed();
        let clients = [Successes::clone(&trial.commits), reads].map(|successes| {
            let healthy = gaps(&successes, Duration::ZERO, now)[0];
            assert!(healthy < ms(100), "a healthy cluster has a gap of {healthy:?}");
            (successes, healthy)
        });
        TimedTrial { trial, clients, period_start: now, earlier_recoveries: 0 }
    }

    /// Lets time pass, and then ends the period.
    fn observe(&mut self, time: Duration) -> Period {
        self.trial.testbed.pass(time);

        // This waits for a ready epoch, so a recovery and its pause fall into the same period.
        let all = self.trial.recoveries().into_iter();
        let recoveries: Vec<Recovery> = all.skip(self.earlier_recoveries).collect();
        self.earlier_recoveries += recoveries.len();

        let now = self.trial.testbed.sim.elapsed();
        let since = std::mem::replace(&mut self.period_start, now);
        let delays = self.clients.each_ref().map(|(successes, healthy)| {
            let all = gaps(successes, since, now).into_iter();
            all.map(|gap| gap.saturating_sub(*healthy)).filter(|it| *it > UNNOTICED).collect()
        });
        Period { delays, recoveries }
    }
}

impl Period {
    /// Returns true if only planned recoveries that add a log have delayed anything, and if there were few enough of them.
    fn is_acceptable(&self, max_recoveries: usize) -> bool {
        let count = self.recoveries.len();
        let is_explained = |delays: &Vec<Duration>| {
            delays.len() <= count && delays.iter().all(|delay| *delay <= PLANNED_PAUSE)
        };
        count <= max_recoveries
            && self.recoveries.iter().all(|recovery| recovery.cause.contains("stands by"))
            && self.delays.iter().all(is_explained)
    }

    fn describe(&self) -> String {
        let [commits, reads] = self.delays.each_ref().map(|delays| {
            format!("{} times, at worst {:?}", delays.len(), &delays[..delays.len().min(3)])
        });
        format!("{} recoveries; commits late {commits}; reads late {reads}", self.recoveries.len())
    }
}

/// Runs a trial for each trouble of the node with this role. Neither the trouble nor its end may be noticed, except for the
/// pause that brings in a log.
fn assert_unnoticed(shape: &Shape, role: Role, troubles: &[Trouble]) {
    let mut misses = Vec::new();
    for &trouble in troubles {
        let mut timed = TimedTrial::start(shape, role);
        trouble.begin(&mut timed.trial);

        // Only a larger cluster has a node for a replacement.
        let during = timed.observe(TROUBLE_TIME);
        println!("{role:?} {trouble:?}: {}", during.describe());
        if !during.is_acceptable(usize::from(shape.nodes > 3)) {
            misses.push(format!("{trouble:?}"));
        }

        if trouble.end(&mut timed.trial) {
            let after = timed.observe(RETURN_TIME);
            println!("  after its end: {}", after.describe());
            if !after.is_acceptable(1) {
                misses.push(format!("the end of {trouble:?}"));
            }
        }
        println!("  {}", timed.trial.account());
    }
    assert!(misses.is_empty(), "clients have noticed {misses:?}");
}

#[test]
fn a_bad_follower_goes_unnoticed_on_three_nodes() {
    assert_unnoticed(&three_nodes(), Role::Log, &TROUBLES);
}

#[test]
fn a_bad_leader_goes_unnoticed_on_three_nodes() {
    // A leader that is cut off from the director alone must take the director for dead. That is a fault of the director's node.
    let troubles =
        Vec::from_iter(TROUBLES.into_iter().filter(|it| *it != Trouble::Outage(Fault::Cut)));
    assert_unnoticed(&three_nodes(), Role::Leader, &troubles);
}

#[test]
fn a_bad_node_with_a_log_goes_unnoticed_on_six_nodes() {
    assert_unnoticed(&six_nodes(), Role::Log, &TROUBLES);
}

#[test]
fn a_lost_leader_goes_unnoticed_on_six_nodes() {
    // The second commit proxy may be on the leader's node, whose loss would then end the epoch.
    let mut shape = six_nodes();
    shape.parameters.automatic_commit_proxies = 0;

    let troubles = [Fault::Killed, Fault::Frozen].map(Trouble::Outage);
    assert_unnoticed(&shape, Role::Leader, &troubles);
}

#[test]
fn a_slow_disk_on_the_directors_node_goes_unnoticed() {
    for shape in [three_nodes(), six_nodes()] {
        assert_unnoticed(&shape, Role::Director, &[Trouble::SlowDisk]);
    }
}

#[test]
fn a_bad_follower_is_noticed_if_commits_wait_for_all_logs() {
    let mut misses = Vec::new();
    for trouble in [Trouble::SlowDisk, Trouble::Distant, Trouble::Outage(Fault::Frozen)] {
        let mut timed = TimedTrial::start(&Shape::default(), Role::Log);
        trouble.begin(&mut timed.trial);

        let during = timed.observe(ms(1_500));
        println!("{trouble:?}: {}", during.describe());
        if during.delays[0].is_empty() {
            misses.push(trouble);
        }
    }
    assert!(misses.is_empty(), "no commit was late with {misses:?}");
}

#[test]
fn losing_the_directors_node_pauses_no_longer_than_with_all_logs() {
    let small = [Fault::Killed, Fault::Frozen, Fault::Deaf, Fault::Cut];
    let large = [Fault::Killed, Fault::Frozen];

    let mut misses = Vec::new();
    for (shape, faults) in [(three_nodes(), &small[..]), (six_nodes(), &large[..])] {
        for &fault in faults {
            let bound = bound(Role::Director, fault, NEAR);
            let mut trial = Trial::of_shape(&shape, NEAR, Role::Director, None);
            trial.inject(fault);
            trial.testbed.pass(bound + ms(1_000));

            if trial.pauses()[0] > bound {
                misses.push((shape.nodes, fault));
            }
            println!("{} nodes, {fault:?}, bound {bound:?}, {}", shape.nodes, trial.account());
        }
    }
    assert!(misses.is_empty(), "{misses:?}");
}

#[test]
fn a_log_whose_foreman_is_silent_keeps_commits_on_two_nodes() {
    for shape in [three_nodes(), Shape::default()] {
        let mut trial = Trial::of_shape(&shape, NEAR, Role::Director, None);
        let (silent, healthy) = (trial.entry.clone(), trial.peer.clone());

        let faults = trial.testbed.world.faults();
        let foreman = format!("foreman-1@{silent}");
        faults.switch_on_at(&foreman, "foreman.stops_reporting", When::Always);
        let deadline = trial.testbed.sim.elapsed() + PATIENCE;
        loop {
            let nodes = trial.testbed.as_user(&healthy, async |gateway| gateway.ask(&NODES).await);
            if nodes.expect("the nodes' reports").nodes.iter().all(|it| it.node != silent) {
                break;
            }
            assert!(trial.testbed.sim.elapsed() < deadline, "the report does not expire");
            trial.testbed.pass(ms(500));
        }

        trial.inject(Fault::Killed);
        trial.testbed.time_to_commit(&healthy);
        trial.testbed.leadership(&healthy);

        let layout = live_layout(&mut trial.testbed, &healthy).recorded.config.layout;
        assert!(!layout.majority, "{layout:?}");
        for team in &layout.storage_teams {
            for node in [&silent, &healthy] {
                assert!(layout.logs_of(team.tag).any(|it| it.service.node == *node), "{layout:?}");
            }
        }
    }
}

/// Writes a value through a node's gateway, and returns the commit's version.
fn put(testbed: &mut Testbed, through: &NodeId, key: &'static str, bytes: usize) -> Version {
    let fate = testbed.as_user(through, async move |it| it.put(key, vec![b'v'; bytes]).await);
    let Fate::Committed(version) = fate else { panic!("the put of {key} has failed: {fate:?}") };
    version
}

/// Loses two of six nodes with their disks, just after a commit that one surviving log lacks. Returns true if the cluster keeps
/// that commit and accepts new ones.
fn survives_loss(first: usize, second: usize) -> bool {
    let mut testbed = Testbed::of_shape(1, NEAR, &six_nodes());
    let mut others = testbed.nodes();
    let lost = [others.remove(second), others.remove(first)];
    let entry = others.remove(0);

    let layout = live_layout(&mut testbed, &entry).recorded.config.layout;
    assert!(layout.majority && layout.logs.iter().all(|log| !log.tags.is_empty()), "{layout:?}");
    let logs = layout.logs.iter().map(|log| &log.service);
    let surviving: Vec<&ServiceRef> = logs.filter(|log| !lost.contains(&log.node)).collect();

    testbed.world.faults().switch_on_at(&surviving[0].to_string(), NO_INCOMING, When::Always);
    put(&mut testbed, &entry, "last", 1);
    for node in &lost {
        testbed.cluster.lose(&mut testbed.sim, node);
    }
    testbed.world.faults().switch_off(NO_INCOMING);

    let began = testbed.sim.elapsed();
    let has_survived = testbed.as_user(&entry, async |gateway| {
        let deadline = Instant::now() + ms(15_000);
        while Instant::now() < deadline {
            if let Fate::Committed(_) = gateway.put("next", "v").await
                && let Ok((_, value)) = gateway.get("last").await
            {
                return value.is_some();
            }
            tokio::time::sleep(ms(50)).await;
        }
        false
    });

    let (logs, took) = (surviving.len(), testbed.sim.elapsed() - began);
    let ends = lost.iter().any(|node| ends_epoch(&layout, node));
    println!("{lost:?}: {logs} logs left, epoch ends: {ends}, survived: {has_survived}, {took:?}");
    has_survived
}

#[test]
fn any_two_of_six_nodes_can_be_lost() {
    let pairs = (0..6).flat_map(|first| (first + 1..6).map(move |second| (first, second)));
    let misses: Vec<(usize, usize)> =
        pairs.filter(|(first, second)| !survives_loss(*first, *second)).collect();
    assert!(misses.is_empty(), "the nodes at these positions cannot be lost: {misses:?}");
}

/// Returns the service of this kind that the current epoch has on a node.
fn find_service(trial: &mut Trial, kind: ServiceKind, node: &NodeId) -> (ServiceRef, Pid) {
    let directory = live_layout(&mut trial.testbed, &trial.entry).directory;
    let mut found = directory.into_iter().filter(|it| it.service.kind() == kind);
    let placed = found.find(|it| it.service.node == *node).expect("a running service");
    (placed.service, placed.pid)
}

/// Writes `count` values of this size, one after the other.
fn write_bulk(trial: &mut Trial, count: u32, bytes: usize) {
    trial.testbed.as_user(&trial.entry, async move |gateway| {
        for number in 0..count {
            let fate = gateway.put(&format!("bulk/{number}"), vec![b'v'; bytes]).await;
            assert!(matches!(fate, Fate::Committed(_)), "{fate:?}");
        }
    });
}

/// Returns how long a storage takes to serve a new commit while the log beside it gets no request. Returns `None` if it fails.
///
/// This asks the storage itself, because a gateway would hide the delay by asking another replica.
fn time_to_read_beside_silent_log(control: Option<&str>) -> Option<Duration> {
    let mut trial = Trial::of_shape(&three_nodes(), NEAR, Role::Log, control);
    let victim = trial.victim.clone();
    let (log, _) = find_service(&mut trial, ServiceKind::Log, &victim);
    let (_, pid) = find_service(&mut trial, ServiceKind::Storage, &victim);
    let epoch = trial.testbed.leadership(&trial.entry).epoch;

    // The next commits end the pull that the log has already received.
    trial.testbed.world.faults().switch_on_at(&log.to_string(), NO_INCOMING, When::Always);
    trial.testbed.pass(ms(100));
    let version = put(&mut trial.testbed, &trial.entry, "fresh", 1);

    let keys = vec!["fresh".into()];
    let request = ReadRequest { epoch, version, newest: false, keys, ranges: Vec::new() };
    let took = trial.testbed.as_operator(async move |peers, _| {
        let (target, began) = (Target::from(&pid), Instant::now());
        let response = peers.call(&target, &storage::READ, &request, Some(epoch), PATIENCE).await;
        response.is_ok().then(|| began.elapsed())
    });
    println!("with the control {control:?}, the read took {took:?}");
    took
}

#[test]
fn a_storage_leaves_a_log_that_is_silently_behind() {
    let [usual, control] = [None, Some("storage.never_switches_logs")]
        .map(|control| time_to_read_beside_silent_log(control).is_some_and(|it| it <= UNNOTICED));
    assert!(usual && !control, "fast as usual: {usual}; fast with the control: {control}");
}

/// Returns the MiB that the proxy holds for a frozen log, after 15 MiB have been written.
fn mib_in_flight_to_frozen_log(control: Option<&str>) -> f64 {
    // No push may time out, or that would bound the memory too.
    let mut shape = three_nodes();
    shape.parameters.peer_timeout_ms = 10_000;
    let mut trial = Trial::of_shape(&shape, NEAR, Role::Log, control);

    let node = trial.peer.clone();
    let (_, proxy) = find_service(&mut trial, ServiceKind::CommitProxy, &node);
    let port = proxy.address.rsplit(':').next().and_then(|it| it.parse().ok()).expect("a port");

    trial.inject(Fault::Frozen);
    write_bulk(&mut trial, 160, 96 << 10);
    let bytes = trial.testbed.as_user(&node, async move |gateway| {
        gateway.at_port(port).metric("plinth_commit_log_bytes_in_flight").await
    });

    let mib = bytes.expect("the proxy's metric") / f64::from(1_u32 << 20);
    println!("with the control {control:?}, {mib:.1} MiB are in flight; {}", trial.account());
    mib
}

#[test]
fn a_frozen_log_costs_the_proxy_bounded_memory() {
    // The limit is 8 MiB and one batch.
    let [usual, control] =
        [None, Some("commit_proxy.unbounded_pushes")].map(mib_in_flight_to_frozen_log);
    assert!((1.0..9.0).contains(&usual) && control > 9.0, "{usual} and {control} MiB");
}

/// Wipes a log while the others hold a backlog that takes about a second to copy. Returns the longest pause until a new log has
/// all of it.
fn pause_to_replace_log(majority_commit: u32) -> Duration {
    const COUNT: u32 = 300;
    const BYTES: usize = 10_000;

    // Copying takes no time in the simulation, so each page has only one batch.
    let mut shape = three_nodes();
    shape.parameters.majority_commit = majority_commit;
    shape.tuning.log.pull_bytes = 1;
    let mut trial = Trial::of_shape(&shape, NEAR, Role::Log, None);

    let victim = trial.victim.clone();
    let (storage, _) = find_service(&mut trial, ServiceKind::Storage, &victim);
    let faults = trial.testbed.world.faults();
    faults.switch_on_at(&storage.to_string(), "storage.stands_still", When::Always);
    write_bulk(&mut trial, COUNT, BYTES);
    assert!(trial.testbed.cluster.wipe_log(&victim).is_some());

    let deadline = trial.testbed.sim.elapsed() + ms(20_000);
    while trial.recoveries().is_empty()
        || smallest_backlog(&mut trial) < u64::from(COUNT) * BYTES as u64
    {
        assert!(trial.testbed.sim.elapsed() < deadline, "no log caught up: {}", trial.account());
        trial.testbed.pass(ms(500));
    }
    println!("with majority_commit {majority_commit}, {}", trial.account());
    trial.pauses()[0]
}

/// Returns the bytes in the emptiest log of the layout. A log that does not respond counts as empty.
fn smallest_backlog(trial: &mut Trial) -> u64 {
    let logs = live_layout(&mut trial.testbed, &trial.entry).config.layout.logs;
    trial.testbed.as_operator(async move |peers, _| {
        let mut smallest = u64::MAX;
        for entry in logs {
            let Some(target) = entry.service.pid().map(Target::from) else { return 0 };
            let status = peers.call(&target, &log::STATUS, &Nothing {}, None, ms(500)).await;
            smallest = smallest.min(status.map_or(0, |status| log::bytes_of(&status.tags)));
        }
        smallest
    })
}

#[test]
fn a_new_log_copies_its_backlog_outside_the_pause() {
    let [majority, all_logs] = [1, 0].map(pause_to_replace_log);
    assert!(majority <= PLANNED_PAUSE && all_logs > PLANNED_PAUSE, "{majority:?}, {all_logs:?}");
}

/// The size of values with which 300 batches are more than a kept log may merge.
const BACKLOG_VALUE: usize = 60_000;

/// Starts six nodes with a log each. A storage stands still, so that the logs keep 300 values of this size for it.
fn six_logs_with_backlog(bytes: usize) -> (Trial, ServiceRef) {
    let mut shape = six_nodes();
    (shape.parameters.logs, shape.parameters.automatic_logs) = (6, 0);
    shape.tuning.log.pull_bytes = 1;
    let mut trial = Trial::of_shape(&shape, NEAR, Role::Log, None);

    let layout = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout;
    let storage = layout.team(Tag(1))[0].service.clone();
    let faults = trial.testbed.world.faults();
    faults.switch_on_at(&storage.to_string(), "storage.stands_still", When::Always);
    write_bulk(&mut trial, 300, bytes);
    (trial, storage)
}

/// Waits until a later epoch than the first has a layout that `is_reached` accepts.
fn await_layout(trial: &mut Trial, is_reached: impl Fn(&Layout<ServiceRef>) -> bool) {
    let deadline = trial.testbed.sim.elapsed() + ms(30_000);
    loop {
        trial.testbed.pass(ms(500));
        let has_recovered = !trial.recoveries().is_empty();
        let layout = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout;
        if has_recovered && is_reached(&layout) {
            return;
        }
        assert!(trial.testbed.sim.elapsed() < deadline, "{layout:?}: {}", trial.account());
    }
}

#[test]
fn surplus_logs_stay_until_their_backlog_is_gone() {
    let (mut trial, storage) = six_logs_with_backlog(BACKLOG_VALUE);
    trial.testbed.set_parameters(&["logs"], 4);
    await_layout(&mut trial, |layout| layout.logs.len() == 6);

    trial.testbed.world.faults().switch_off_at(&storage.to_string(), "storage.stands_still");
    await_layout(&mut trial, |layout| layout.logs.len() == 4);
    assert!(trial.pauses()[0] <= PLANNED_PAUSE, "{}", trial.account());

    // The control: as many small batches are merged at once. That shows here, because each takes a round trip.
    let (mut trial, _) = six_logs_with_backlog(100);
    trial.testbed.set_parameters(&["logs"], 4);
    await_layout(&mut trial, |layout| layout.logs.len() == 4);
    assert!(trial.pauses()[0] > PLANNED_PAUSE, "{}", trial.account());
}

#[test]
fn a_lost_log_is_replaced_outside_the_pause_although_every_node_has_one() {
    let (mut trial, _) = six_logs_with_backlog(BACKLOG_VALUE);
    trial.inject(Fault::Killed);

    let victim = trial.victim.clone();
    await_layout(&mut trial, |layout| {
        let has_copies = |tag| layout.logs_of(tag).count() == 4;
        layout.logs.iter().all(|log| log.service.node != victim)
            && layout.storage_teams.iter().all(|team| has_copies(team.tag))
    });
    assert!(!trial.testbed.world.faults().marks().contains_key("log.merged_page"));

    // The second longest gap is that of the healthy cluster.
    let pauses = trial.pauses();
    assert!(pauses[0] <= pauses[1] + PLANNED_PAUSE, "{}", trial.account());
}

/// Returns the number of logs that the foremen report, whether or not they run.
fn count_logs(testbed: &mut Testbed, through: &NodeId) -> usize {
    let nodes = testbed.as_user(through, async |gateway| gateway.ask(&NODES).await);
    let reports = nodes.expect("the nodes' reports").nodes;
    let workers = reports.iter().flat_map(|report| &report.workers);
    workers.filter(|worker| worker.name.kind == ServiceKind::Log).count()
}

#[test]
fn a_log_that_no_epoch_needs_is_removed() {
    let mut testbed = Testbed::of_shape(1, NEAR, &three_nodes());
    let node = testbed.nodes().remove(0);

    // The foreman restarts the wiped log, and the director starts a replacement beside it. The recovery takes only one.
    assert!(testbed.cluster.wipe_log(&node).is_some());
    testbed.pass(TROUBLE_TIME);
    assert!(count_logs(&mut testbed, &node) > 3);
    let epoch = testbed.leadership(&node).epoch;

    let deadline = testbed.sim.elapsed() + ms(90_000);
    while count_logs(&mut testbed, &node) > 3 {
        assert!(testbed.sim.elapsed() < deadline, "the spare log remains");
        testbed.pass(ms(2_000));
    }
    testbed.time_to_commit(&node);
    assert_eq!(testbed.leadership(&node).epoch, epoch);
}

/// Its node is readmitted meanwhile, and must not count as failing again.
#[test]
fn a_hung_log_is_replaced_soon_after_it_is_given_up() {
    let mut trial = Trial::of_shape(&three_nodes(), NEAR, Role::Log, None);
    let victim = trial.victim.clone();
    let (log, _) = find_service(&mut trial, ServiceKind::Log, &victim);

    trial.testbed.world.faults().switch_on_at(&log.to_string(), UNRESPONSIVE, When::Always);
    trial.testbed.pass(TROUBLE_TIME + RETURN_TIME);

    let logs = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout.logs;
    let on_victim = logs.iter().filter(|it| it.service.node == victim && it.service != log);
    assert_eq!(on_victim.count(), 1, "{logs:?}\n{}", trial.account());
}
