//! Bounds the pause in commits when one node fails, for each role of that node and each kind of fault.
//!
//! Every trial has a new cluster, and a writer that uses the gateway of a healthy node. Each bound has a control in which the
//! director lingers in every phase. Further controls withhold the nodes' faults from each new director.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use plinth_api::coordinator::{RECOVERIES, Recovery};
use plinth_api::director::LiveLayout;
use plinth_api::{Endpoint, Nothing};
use plinth_runtime::Scope;
use plinth_simulation::{DROP_LARGE, When};
use plinth_store::DiskDelays;
use plinth_test_simulation::{Fate, Shape, User};
use plinth_types::{Epoch, NodeId, ServiceKind};
use tokio::time::sleep;

use crate::testbed::Testbed;

const LAYOUT: Endpoint<Nothing, LiveLayout> = Endpoint::get("/v1/layout");
const FORGETS: &str = "coordinator.forgets_faults";
const KEEPS_TIMEOUTS: &str = "director.keeps_timeouts";
const LINGERS: &str = "director.lingers";
const NO_ECHOES: &str = "director.sends_no_echoes";

const NEAR: Duration = ms(2);
const FAR: Duration = ms(70);
/// The round trips of appointment, recovery and the client's retry, and those that an election adds. There is no target for
/// distant nodes: these are today's counts with a little room, and only guard against regressions.
const ROUND_TRIPS: u32 = 50;
const ELECTION_ROUND_TRIPS: u32 = 6;

/// The target for the pause after a node is killed.
const RECOVERY: Duration = ms(300);
/// What the target allows in addition, to notice a silent node.
const SILENCE: Duration = ms(500);
/// The longest time until the coordinators notice the loss of their leader.
const ELECTION: Duration = ms(600);
/// TCP stops sending after this time without an acknowledgement. Until then, a deaf node's heartbeats arrive.
const RETRANSMISSION: Duration = ms(200);
/// The default of `peer_timeout_ms`, and the director's question to the peer.
const PEER_TIMEOUT: Duration = ms(1_100);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The role of the node that fails.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    /// The coordinators' leader.
    Leader,
    /// The director, and below six nodes also the sequencer, the resolver and the commit proxy.
    Director,
    /// The commit proxy, in a cluster of six.
    Proxy,
    /// A log, and none of the above.
    Log,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Killed,
    /// The machine closes its connections and then falls silent, as a deleted container does.
    Vanishes,
    Frozen,
    /// The node sends, but receives nothing.
    Deaf,
    /// The node cannot reach the director's node. The director's node cannot reach the leader's.
    Cut,
    /// The node cannot reach that of a log, while the director reaches both.
    CutFromLog,
}

const SILENT: [Fault; 3] = [Fault::Frozen, Fault::Deaf, Fault::Cut];
const ALL: [Fault; 4] = [Fault::Killed, Fault::Frozen, Fault::Deaf, Fault::Cut];
const SMALL: [Role; 3] = [Role::Log, Role::Director, Role::Leader];
const PROXY_FAULTS: [Fault; 6] =
    [Fault::Killed, Fault::Vanishes, Fault::Frozen, Fault::Deaf, Fault::Cut, Fault::CutFromLog];

/// Returns the longest acceptable pause. The first two cases are the targets, and the others miss them.
fn bound(role: Role, fault: Fault, round_trip: Duration) -> Duration {
    let detection = match (role, fault) {
        (Role::Director | Role::Proxy | Role::Log, Fault::Killed) => Duration::ZERO,
        (Role::Director | Role::Proxy | Role::Log, Fault::Vanishes | Fault::Frozen)
        | (_, Fault::Cut) => SILENCE,

        // Every commit waits for the log on the leader's node, so that node's loss costs an election and then a recovery.
        (Role::Leader, Fault::Killed | Fault::Vanishes | Fault::Frozen) => ELECTION,
        // The heartbeats continue for a while, or for good.
        (_, Fault::Deaf) => SILENCE + RETRANSMISSION,
        (_, Fault::CutFromLog) => PEER_TIMEOUT,
    };
    let round_trips = ROUND_TRIPS + if role == Role::Leader { ELECTION_ROUND_TRIPS } else { 0 };
    detection + RECOVERY + round_trips * (round_trip - NEAR)
}

/// A cluster with a writer, and the node that is to fail.
struct Trial {
    testbed: Testbed,
    victim: NodeId,
    /// The other end of a cut.
    peer: NodeId,
    /// A node with a log, which neither leads nor has the director.
    log_node: NodeId,
    /// The node whose gateway the writer uses.
    entry: NodeId,
    first_epoch: Epoch,
    /// The times of the writer's commits.
    commits: Rc<RefCell<Vec<Duration>>>,
}

impl Trial {
    fn start(nodes: u32, round_trip: Duration, role: Role, control: Option<&str>) -> Trial {
        let mut testbed = Testbed::of_shape(1, round_trip, &Shape { nodes, ..Shape::default() });
        let first = testbed.nodes().remove(0);
        let leader = testbed.leadership(&first).node;
        let live = testbed.as_user(&first, async |gateway| gateway.ask(&LAYOUT).await);
        let layout = live.expect("a layout").recorded.config.layout;

        let director = layout.director.node.clone();
        assert_ne!(director, leader);
        if nodes < 6 {
            let mut stateless = layout.services().filter(|(kind, _)| !kind.is_durable());
            assert!(stateless.all(|(_, service)| service.node == director), "{layout:?}");
        }

        let mut logs = layout.logs.iter().map(|log| log.service.node.clone());
        let log_node = logs.find(|node| *node != leader && *node != director).expect("a third");
        let victim = match role {
            Role::Leader => leader.clone(),
            Role::Director => director.clone(),
            Role::Proxy => layout.commit_proxies[0].node.clone(),
            Role::Log => log_node.clone(),
        };
        let peer = if victim == director { leader } else { director };
        let entry = testbed.other_than(&victim).into_iter().find(|node| *node != peer);
        let entry = entry.expect("a third node");

        if let Some(control) = control {
            testbed.world.faults().switch_on(control, When::Always);
        }
        let commits = start_writer(&mut testbed, &entry);
        testbed.pass(ms(500) + 10 * round_trip);
        assert!(!commits.borrow().is_empty(), "the writer has not started");
        Trial { testbed, victim, peer, log_node, entry, first_epoch: layout.epoch, commits }
    }

    /// Holds back all packets between the victim and the other nodes, or lets them pass again.
    fn set_frozen(&mut self, is_frozen: bool) {
        for other in self.testbed.other_than(&self.victim) {
            if is_frozen {
                self.testbed.sim.hold(self.victim.as_str(), other.as_str());
            } else {
                self.testbed.sim.release(self.victim.as_str(), other.as_str());
            }
        }
    }

    fn inject(&mut self, fault: Fault) {
        let (testbed, victim) = (&mut self.testbed, &self.victim);
        match fault {
            Fault::Killed => assert!(testbed.cluster.kill_node(&mut testbed.sim, victim)),
            Fault::Vanishes => assert!(testbed.cluster.power_loss(&mut testbed.sim, victim, false)),
            Fault::Frozen => self.set_frozen(true),
            Fault::Deaf => {
                for other in testbed.other_than(victim) {
                    testbed.sim.partition_oneway(other.as_str(), victim.as_str());
                }
                testbed.pass(RETRANSMISSION);
                self.set_frozen(true);
            }
            Fault::Cut => testbed.sim.hold(victim.as_str(), self.peer.as_str()),
            Fault::CutFromLog => testbed.sim.hold(victim.as_str(), self.log_node.as_str()),
        }
    }

    /// Returns the gaps between commits, longest first. The last one lasts until now.
    fn pauses(&self) -> Vec<Duration> {
        let mut times = self.commits.borrow().clone();
        times.push(self.testbed.sim.elapsed());

        let gaps = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0]));
        let mut pauses: Vec<Duration> = gaps.collect();
        pauses.sort_unstable_by(|a, b| b.cmp(a));
        pauses
    }

    /// Returns the recoveries since the trial began, oldest first.
    fn recoveries(&mut self) -> Vec<Recovery> {
        self.testbed.leadership(&self.entry);
        let all = self.testbed.as_user(&self.entry, async |gateway| gateway.ask(&RECOVERIES).await);
        let all = all.expect("the recoveries").recoveries;
        all.into_iter().rev().filter(|recovery| recovery.epoch > self.first_epoch).collect()
    }

    /// Describes the longest pauses and every recovery.
    fn account(&mut self) -> String {
        let pauses = self.pauses();
        let mut text = format!("{}: pauses of {:?}\n", self.victim, &pauses[..pauses.len().min(4)]);
        for Recovery { epoch, director, cause, duration_ms, phases, .. } in self.recoveries() {
            let phases =
                phases.iter().map(|it| format!("{} {}", it.name, it.duration_ms.unwrap_or(0)));
            let phases = phases.collect::<Vec<_>>().join(", ");
            writeln!(text, "    epoch {epoch}, {director}, {duration_ms} ms ({phases}): {cause}")
                .expect("a string");
        }
        text
    }

    /// Returns the causes of the findings that say that commits avoid the victim.
    fn impairments(&mut self) -> Vec<String> {
        let status = self.testbed.as_user(&self.entry, async |gateway| gateway.status().await);
        let findings = status.expect("a status").findings.into_iter();
        let found =
            findings.filter(|it| it.kind == "node_impaired" && it.nodes.contains(&self.victim));
        found.map(|finding| finding.cause).collect()
    }
}

/// Writes values that need more than one packet, one after the other.
fn start_writer(testbed: &mut Testbed, node: &NodeId) -> Rc<RefCell<Vec<Duration>>> {
    let commits = Rc::new(RefCell::new(Vec::new()));
    let (runtime, times) = (testbed.world.runtime("writer"), Rc::clone(&commits));
    let address = testbed.cluster.node(node).expect("a node").gateway();

    testbed.sim.host("writer", move || {
        let (scope, guard) = Scope::new();
        let gateway = User::new(runtime.clone(), scope).gateway(&address);
        let times = Rc::clone(&times);
        async move {
            let _guard = guard;
            loop {
                if matches!(gateway.put("key", vec![b'v'; 2_000]).await, Fate::Committed(_)) {
                    times.borrow_mut().push(turmoil::sim_elapsed().expect("a host"));
                }
                sleep(ms(20)).await;
            }
        }
    });
    testbed.sim.set_link_latency("writer", node.as_str(), Duration::ZERO);
    commits
}

/// Runs a trial for each role and fault. Without a control, each pause must keep its bound; with one, each must exceed it.
fn check(
    nodes: u32,
    round_trip: Duration,
    roles: &[Role],
    faults: &[Fault],
    control: Option<&str>,
) {
    let (mut accounts, mut misses) = (String::new(), Vec::new());
    let mut bounds = BTreeSet::new();
    for &role in roles {
        for &fault in faults {
            let bound = bound(role, fault, round_trip);
            // This control delays every recovery alike, so one trial for each bound is enough.
            if !bounds.insert(bound) && control == Some(LINGERS) {
                continue;
            }

            let mut trial = Trial::start(nodes, round_trip, role, control);
            trial.inject(fault);
            trial.testbed.pass(bound + if control.is_some() { ms(200) } else { ms(1_500) });

            if (trial.pauses()[0] <= bound) != control.is_none() {
                misses.push((role, fault));
            }
            write!(accounts, "{role:?} {fault:?}, bound {bound:?}, {}", trial.account())
                .expect("a string");
        }
    }

    println!("{accounts}");
    assert!(misses.is_empty(), "{misses:?} with the control {control:?}:\n{accounts}");
}

#[test]
fn pauses_are_short_on_three_nodes() {
    check(3, NEAR, &SMALL, &ALL, None);
    check(3, NEAR, &SMALL, &[Fault::Vanishes], None);
}

#[test]
fn pauses_are_short_on_six_nodes_if_one_with_a_log_fails() {
    check(6, NEAR, &SMALL, &ALL, None);
}

#[test]
fn pauses_are_short_on_six_nodes_if_that_of_the_proxy_fails() {
    check(6, NEAR, &[Role::Proxy], &PROXY_FAULTS, None);
}

#[test]
fn pauses_are_short_with_70_ms_between_nodes() {
    check(3, FAR, &SMALL, &ALL, None);
}

#[test]
fn recoveries_that_forget_faults_wait_for_the_silent_node() {
    check(3, NEAR, &[Role::Log], &SILENT, Some(FORGETS));
    check(3, NEAR, &[Role::Director, Role::Leader], &[Fault::Frozen], Some(FORGETS));
    check(6, NEAR, &[Role::Director], &[Fault::Frozen], Some(FORGETS));
}

#[test]
fn slow_recoveries_exceed_the_bounds_on_three_nodes() {
    check(3, NEAR, &SMALL, &ALL, Some(LINGERS));
}

#[test]
fn slow_recoveries_exceed_the_bounds_on_six_nodes() {
    check(6, NEAR, &[Role::Leader], &[Fault::Killed], Some(LINGERS));
    check(6, NEAR, &[Role::Proxy], &PROXY_FAULTS, Some(LINGERS));
}

#[test]
fn slow_recoveries_exceed_the_bounds_with_70_ms_between_nodes() {
    check(3, FAR, &SMALL, &ALL, Some(LINGERS));
}

/// Lets a node fail for a second or two in every nine, for more than a minute.
fn flap(role: Role, fault: Fault, control: Option<&str>) -> Trial {
    let mut trial = Trial::start(3, NEAR, role, control);
    for _ in 0..8 {
        trial.inject(fault);
        if fault == Fault::Vanishes {
            trial.testbed.pass(ms(1_000));
            assert!(trial.testbed.cluster.power_back(&mut trial.testbed.sim, &trial.victim));
            trial.testbed.pass(ms(8_000));
        } else {
            trial.testbed.pass(ms(2_000));
            trial.set_frozen(false);
            trial.testbed.pass(ms(7_000));
        }
    }
    trial
}

fn flapping_node_stays_out(role: Role, fault: Fault) {
    let mut trial = flap(role, fault, None);
    let (account, recoveries) = (trial.account(), trial.recoveries().len());
    assert!(recoveries <= 3, "{account}");

    // A node that has been readmitted and has failed again is reported.
    let impairments = trial.impairments();
    let is_reported = impairments.iter().any(|it| it.contains("2 times in a row"));
    assert!(recoveries < 3 || is_reported, "{impairments:?}\n{account}");
}

#[test]
fn node_that_keeps_dying_causes_at_most_three_recoveries() {
    flapping_node_stays_out(Role::Log, Fault::Vanishes);
}

#[test]
fn directors_node_that_keeps_dying_causes_at_most_three_recoveries() {
    flapping_node_stays_out(Role::Director, Fault::Vanishes);
}

#[test]
fn leaders_node_that_keeps_freezing_causes_at_most_three_recoveries() {
    flapping_node_stays_out(Role::Leader, Fault::Frozen);
}

#[test]
fn cluster_that_forgets_faults_keeps_using_a_flapping_node() {
    let mut trial = flap(Role::Log, Fault::Vanishes, Some(FORGETS));
    assert!(trial.recoveries().len() > 3, "{}", trial.account());
}

/// Lets every process of a node drop large packets for 12 s, which is time enough for a wrong readmission.
fn drop_large_packets(nodes: u32, role: Role, control: Option<&str>) -> Trial {
    let mut trial = Trial::start(nodes, NEAR, role, control);
    for kind in ServiceKind::ALL {
        for number in 1..10 {
            let service = format!("{kind}-{number}@{}", trial.victim);
            trial.testbed.world.faults().switch_on_at(&service, DROP_LARGE, When::Always);
        }
    }
    trial.testbed.pass(ms(12_000));
    trial
}

fn large_packets_pause_commits_once(nodes: u32, role: Role) {
    let mut trial = drop_large_packets(nodes, role, None);
    let (pauses, account) = (trial.pauses(), trial.account());
    println!("{account}");
    assert!(pauses[0] <= ms(1_500) && pauses[1] <= RECOVERY, "{account}");
    assert_eq!(trial.recoveries().len(), 1, "{account}");
    let impairments = trial.impairments();
    assert!(impairments.iter().any(|it| it.contains("only to small requests")), "{impairments:?}");

    // After the repair, the node is readmitted, and gets its log back if it had one.
    trial.testbed.world.faults().switch_off(DROP_LARGE);
    let recoveries = if role == Role::Proxy { 1 } else { 2 };
    let deadline = trial.testbed.sim.elapsed() + ms(30_000);
    while trial.recoveries().len() < recoveries || !trial.impairments().is_empty() {
        assert!(trial.testbed.sim.elapsed() < deadline, "{}", trial.account());
        trial.testbed.pass(ms(1_000));
    }
}

#[test]
fn followers_node_that_drops_large_packets_pauses_commits_once() {
    large_packets_pause_commits_once(3, Role::Log);
}

#[test]
fn leaders_node_that_drops_large_packets_pauses_commits_once() {
    large_packets_pause_commits_once(3, Role::Leader);
}

#[test]
fn directors_node_that_drops_large_packets_pauses_commits_once() {
    large_packets_pause_commits_once(3, Role::Director);
}

#[test]
fn proxys_node_that_drops_large_packets_pauses_commits_once() {
    large_packets_pause_commits_once(6, Role::Proxy);
}

#[test]
fn large_packets_stop_commits_without_the_faults_or_the_echoes() {
    for (nodes, role, control) in [
        (3, Role::Log, FORGETS),
        (3, Role::Leader, FORGETS),
        (3, Role::Director, NO_ECHOES),
        (6, Role::Proxy, NO_ECHOES),
    ] {
        let pause = drop_large_packets(nodes, role, Some(control)).pauses()[0];
        assert!(pause > ms(1_500), "{role:?}: {pause:?}");
    }
}

/// The target for the only pause that a starved node causes.
const STARVED_PAUSE: Duration = ms(1_500);

/// Starves a node for 12 s, which is time enough for a wrong readmission. A simulated node's heartbeats share its queue, so
/// it is noticed by its silence. A real one may be noticed only when a commit times out.
fn starve(role: Role, control: Option<&str>) -> Trial {
    let mut trial = Trial::start(3, NEAR, role, control);
    trial.testbed.starve(&trial.victim);
    trial.testbed.pass(ms(12_000));
    trial
}

#[test]
fn starved_node_pauses_commits_once() {
    let (mut accounts, mut misses) = (String::new(), Vec::new());
    for role in SMALL {
        let mut trial = starve(role, None);
        let pauses = trial.pauses();
        if pauses[0] > STARVED_PAUSE || pauses[1] > RECOVERY || trial.recoveries().len() != 1 {
            misses.push(role);
        }
        write!(accounts, "{role:?}, {}", trial.account()).expect("a string");
    }

    println!("{accounts}");
    assert!(misses.is_empty(), "{misses:?}:\n{accounts}");
}

#[test]
fn slow_recovery_exceeds_the_bound_for_a_starved_node() {
    let pause = starve(Role::Log, Some(LINGERS)).pauses()[0];
    assert!(pause > STARVED_PAUSE, "{pause:?}");
}

/// Lets the disk of one node after another take longer than `peer_timeout_ms` for one sync. Returns the number of recoveries.
fn stall_disks(control: Option<&str>) -> (usize, String) {
    let mut trial = Trial::start(3, NEAR, Role::Log, control);
    let nodes = trial.testbed.nodes();
    for node in nodes.iter().cycle().take(12) {
        let slow = DiskDelays { sync: ms(1_300)..=ms(1_300), ..DiskDelays::default() };
        trial.testbed.cluster.set_disk(node, slow, false);
        trial.testbed.pass(ms(200));
        trial.testbed.cluster.set_disk(node, DiskDelays::default(), false);
        trial.testbed.pass(ms(6_800));
    }
    (trial.recoveries().len(), trial.account())
}

/// Two false alarms, the return of each node's log, and one to spare.
const RECOVERIES_WITH_SLOW_LOGS: usize = 5;

#[test]
fn recoveries_cease_if_all_logs_are_slow_at_times() {
    let (recoveries, account) = stall_disks(None);
    assert!(recoveries <= RECOVERIES_WITH_SLOW_LOGS, "{account}");
}

/// Longer than `failure_timeout_ms`, and shorter than twice that, whenever the last heartbeat was sent.
const HICCUP: Duration = ms(550);

/// Holds back all packets among the nodes other than the victim, `rounds` times. If the victim leads the coordinators, only
/// the director's timeout can expire, and not the leader's.
fn stall_others(trial: &mut Trial, stall: Duration, rounds: u32) {
    let nodes = trial.testbed.other_than(&trial.victim);
    let pairs = nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other)));
    let links: Vec<_> = pairs.filter(|(one, other)| one < other).collect();

    for _ in 0..rounds {
        for (one, other) in &links {
            trial.testbed.sim.hold(one.as_str(), other.as_str());
        }
        trial.testbed.pass(stall);
        for (one, other) in &links {
            trial.testbed.sim.release(one.as_str(), other.as_str());
        }
        trial.testbed.pass(ms(3_500));
    }
}

#[test]
fn recoveries_cease_if_heartbeats_are_late_at_times_but_a_long_silence_is_noticed() {
    let mut trial = Trial::start(5, NEAR, Role::Leader, None);
    stall_others(&mut trial, HICCUP, 5);
    let early = trial.recoveries().len();
    assert!((1..=3).contains(&early), "{}", trial.account());

    // This outlasts the memory of the false alarms, unless late heartbeats renew it.
    stall_others(&mut trial, HICCUP, 20);
    assert_eq!(trial.recoveries().len(), early, "{}", trial.account());

    stall_others(&mut trial, ms(3_500), 1);
    assert!(trial.recoveries().len() > early, "{}", trial.account());
}

#[test]
fn recoveries_continue_if_timeouts_do_not_grow() {
    let (recoveries, account) = stall_disks(Some(KEEPS_TIMEOUTS));
    assert!(recoveries > RECOVERIES_WITH_SLOW_LOGS, "{account}");

    let mut trial = Trial::start(5, NEAR, Role::Leader, Some(KEEPS_TIMEOUTS));
    stall_others(&mut trial, HICCUP, 15);
    assert!(trial.recoveries().len() > 3, "{}", trial.account());
}

#[test]
fn leadership_leaves_the_node_of_the_commit_path() {
    let mut trial = Trial::start(3, NEAR, Role::Log, None);
    let first = trial.testbed.leadership(&trial.entry);

    // The next director is appointed on the leader's node, as happens when no other standby is running.
    trial.testbed.world.faults().switch_on("coordinator.appoints_locally", When::Always);
    let director = format!("director-1@{}", trial.peer).parse().expect("a service");
    assert!(trial.testbed.cluster.kill(&director));

    let deadline = trial.testbed.sim.elapsed() + ms(15_000);
    while trial.testbed.leadership(&trial.entry).node == first.node {
        assert!(trial.testbed.sim.elapsed() < deadline, "{}", trial.account());
        trial.testbed.pass(ms(1_000));
    }
    let directors: Vec<NodeId> =
        trial.recoveries().into_iter().map(|it| it.director.node).collect();
    assert_eq!(directors, [first.node], "only the leadership has moved");
}
