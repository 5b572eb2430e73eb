//! A gateway keeps serving while its node cannot reach the director's or a commit proxy's, and both reach the other nodes.
//!
//! Every trial has a new cluster, with a writer and a reader at the gateway that is cut off. In the control, it uses no relays.

use std::fmt::Write as _;
use std::time::Duration;

use plinth_simulation::When;
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use plinth_types::{Epoch, NodeId, ServiceKind, ServiceRef};

use crate::testbed::Testbed;
use crate::trial::{NEAR, Request, Successes, ends_epoch, gaps, live_layout, ms, start_client};

const NO_RELAYS: &str = "client.uses_no_relays";

/// The target for the pause of the gateway's clients.
const PAUSE: Duration = ms(3_000);
/// Long enough for a silent log to be given up, and for two attempts to return to the direct route.
const CUT_TIME: Duration = ms(11_000);

/// What happens to the packets between the gateway's node and the other one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cut {
    /// None arrives, in either direction.
    Silent,
    /// Likewise, but new connections are refused.
    Refusing,
    /// Those from the gateway's node are lost.
    Outgoing,
    /// Those to the gateway's node are lost.
    Incoming,
}

const CUTS: [Cut; 4] = [Cut::Silent, Cut::Refusing, Cut::Outgoing, Cut::Incoming];

/// The two ends of a cut: the gateway's node, and the other one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ends {
    FollowerAndDirector,
    LeaderAndDirector,
    /// The gateway loses no route to a role until a recovery moves one.
    DirectorAndFollower,
    /// In a cluster of six, where the commit proxy does not run beside the director.
    FollowerAndProxy,
}

struct CutTrial {
    testbed: Testbed,
    /// The node whose gateway the clients use.
    entry: NodeId,
    other: NodeId,
    clients: [Successes; 2],
    /// The start of the period that is judged next, and the epoch at that time.
    since: (Duration, Epoch),
}

impl CutTrial {
    fn start(ends: Ends, control: Option<&str>) -> CutTrial {
        let nodes = if ends == Ends::FollowerAndProxy { 6 } else { 3 };
        let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
        let mut testbed =
            Testbed::of_shape(1, NEAR, &Shape { nodes, parameters, ..Shape::default() });
        if let Some(control) = control {
            testbed.world.faults().switch_on(control, When::Always);
        }

        let first = testbed.nodes().remove(0);
        let leader = testbed.leadership(&first).node;
        let layout = live_layout(&mut testbed, &first).recorded.config.layout;
        let director = layout.director.node.clone();
        let mut followers = testbed.other_than(&leader).into_iter();
        let follower = followers.find(|node| !ends_epoch(&layout, node)).expect("a follower");
        let (entry, other) = match ends {
            Ends::FollowerAndDirector => (follower, director),
            Ends::LeaderAndDirector => (leader, director),
            Ends::DirectorAndFollower => (director, follower),
            Ends::FollowerAndProxy => (follower, layout.commit_proxies[0].node.clone()),
        };

        let clients = [Request::Write, Request::Read]
            .map(|request| start_client(&mut testbed, &entry, request));
        testbed.pass(ms(500));
        let since = (testbed.sim.elapsed(), layout.epoch);
        CutTrial { testbed, entry, other, clients, since }
    }

    fn cut(&mut self, cut: Cut) {
        let (entry, other) = (self.entry.as_str(), self.other.as_str());
        match cut {
            Cut::Silent => self.testbed.sim.hold(entry, other),
            Cut::Refusing => self.testbed.sim.partition(entry, other),
            Cut::Outgoing => self.testbed.sim.partition_oneway(entry, other),
            Cut::Incoming => self.testbed.sim.partition_oneway(other, entry),
        }
    }

    /// Lets time pass, and returns the longest gap of any client since the last call.
    fn pause_within(&mut self, time: Duration) -> Duration {
        self.testbed.pass(time);
        let now = self.testbed.sim.elapsed();
        let since = std::mem::replace(&mut self.since.0, now);
        self.clients.iter().map(|client| gaps(client, since, now)[0]).max().expect("a client")
    }

    /// Returns the number of epochs that have begun since the last call. The gateway must report a ready cluster.
    fn recoveries(&mut self) -> u64 {
        let epoch = self.testbed.leadership(&self.entry).epoch;
        epoch.0 - std::mem::replace(&mut self.since.1, epoch).0
    }
}

/// Runs a trial for each cut, and fails after the last if any has missed a bound.
fn check(ends: Ends, cuts: &[Cut]) {
    let (mut accounts, mut misses) = (String::new(), Vec::new());
    for &cut in cuts {
        let mut trial = CutTrial::start(ends, None);
        trial.cut(cut);

        // The cut may cost one recovery, which moves a log or the director.
        let first = (trial.pause_within(CUT_TIME), trial.recoveries());
        let later = (trial.pause_within(CUT_TIME), trial.recoveries());
        if first.0 > PAUSE || first.1 > 1 || later.0 > ms(200) || later.1 > 0 {
            misses.push(cut);
        }
        writeln!(accounts, "{ends:?} {cut:?}: pause and recoveries {first:?}, then {later:?}")
            .expect("a string");
    }

    println!("{accounts}");
    assert!(misses.is_empty(), "{misses:?}:\n{accounts}");
}

#[test]
fn gateway_that_cannot_reach_the_director_serves_again() {
    check(Ends::FollowerAndDirector, &CUTS);
}

#[test]
fn gateway_beside_the_leader_that_cannot_reach_the_director_serves_again() {
    check(Ends::LeaderAndDirector, &CUTS);
}

#[test]
fn gateway_that_cannot_reach_the_proxy_serves_again() {
    check(Ends::FollowerAndProxy, &[Cut::Silent, Cut::Incoming]);
}

#[test]
fn gateway_without_relays_stays_unavailable() {
    for ends in [Ends::FollowerAndDirector, Ends::FollowerAndProxy] {
        let mut trial = CutTrial::start(ends, Some(NO_RELAYS));
        trial.cut(Cut::Silent);
        let pause = trial.pause_within(CUT_TIME);
        assert!(pause > PAUSE, "{ends:?}: {pause:?}");
    }
}

#[test]
fn gateways_at_both_ends_of_a_cut_serve_after_later_recoveries() {
    for ends in [Ends::FollowerAndDirector, Ends::DirectorAndFollower] {
        let mut trial = CutTrial::start(ends, None);
        trial.cut(Cut::Silent);
        trial.pause_within(CUT_TIME);
        trial.recoveries();

        for _ in 0..3 {
            let layout = live_layout(&mut trial.testbed, &trial.entry).recorded.config.layout;
            assert!(trial.testbed.cluster.kill(&layout.commit_proxies[0]));

            let (pause, recoveries) = (trial.pause_within(CUT_TIME), trial.recoveries());
            let account = format!("{ends:?}, after {}: {pause:?}, {recoveries}", layout.director);
            println!("{account}");
            assert!(pause <= PAUSE && recoveries <= 2, "{account}");
        }
    }
}

#[test]
fn gateway_that_restarts_during_a_cut_finds_the_director() {
    let mut trial = CutTrial::start(Ends::FollowerAndDirector, None);
    trial.cut(Cut::Silent);
    trial.pause_within(CUT_TIME);

    let gateway = format!("gateway-1@{}", trial.entry).parse().expect("a service");
    assert!(trial.testbed.cluster.kill(&gateway));
    let pause = trial.pause_within(CUT_TIME);
    assert!(pause <= PAUSE, "{pause:?}");
}

#[test]
fn gateway_leaves_its_relay_once_the_cut_is_repaired() {
    let mut trial = CutTrial::start(Ends::FollowerAndDirector, None);
    trial.cut(Cut::Silent);
    trial.pause_within(ms(3_000));
    trial.testbed.sim.release(trial.entry.as_str(), trial.other.as_str());
    let pause = trial.pause_within(CUT_TIME);
    assert!(pause <= ms(300), "{pause:?}");

    // Only the third node can have been the relay. Its loss would stop calls that still went through it.
    let mut others = trial.testbed.other_than(&trial.entry).into_iter();
    let relay = others.find(|node| *node != trial.other).expect("a third node");
    trial.testbed.sim.hold(trial.entry.as_str(), relay.as_str());
    let pause = trial.pause_within(ms(3_000));
    assert!(pause <= ms(300), "{pause:?}");
}

/// Returns true if a storage joins the epoch after its restart, although its node and the director's cannot reach each other.
fn cut_off_storage_joins(control: Option<&str>) -> bool {
    let mut trial = CutTrial::start(Ends::DirectorAndFollower, control);
    trial.cut(Cut::Silent);
    trial.pause_within(CUT_TIME);

    let storage: ServiceRef = format!("storage-1@{}", trial.other).parse().expect("a service");
    let joined_process = |trial: &mut CutTrial| {
        let live = live_layout(&mut trial.testbed, &trial.entry);
        assert_eq!(live.recorded.config.layout.director.node, trial.entry);
        live.directory.into_iter().find(|placed| placed.service == storage).map(|placed| placed.pid)
    };
    let before = joined_process(&mut trial);
    assert!(trial.testbed.cluster.kill(&storage));
    trial.pause_within(ms(5_000));

    let after = joined_process(&mut trial);
    after.is_some() && after != before
}

#[test]
fn storage_that_the_director_cannot_call_joins_through_a_relay() {
    assert!(cut_off_storage_joins(None));
    assert!(!cut_off_storage_joins(Some("director.uses_no_relays")));
}

/// Returns the director's complaints after it has lost the route to a storage's node, which has no role that ends the epoch.
fn complaints_about_a_cut_off_storage(control: Option<&str>) -> Vec<String> {
    // The config team puts a storage on more nodes than have a log.
    let parameters = Parameters { majority_commit: 1, config_team: 5, ..Parameters::default() };
    let mut testbed =
        Testbed::of_shape(1, NEAR, &Shape { nodes: 6, parameters, ..Shape::default() });
    if let Some(control) = control {
        testbed.world.faults().switch_on(control, When::Always);
    }

    let first = testbed.nodes().remove(0);
    let leader = testbed.leadership(&first).node;
    let layout = live_layout(&mut testbed, &first).recorded.config.layout;
    let has_only_a_storage = |node: &NodeId| {
        let mut kinds = layout.services().filter(|(_, service)| service.node == *node).peekable();
        kinds.peek().is_some() && kinds.all(|(kind, _)| kind == ServiceKind::Storage)
    };
    let mut others = testbed.other_than(&leader).into_iter();
    let other = others.find(has_only_a_storage).expect("a node with only a storage");

    let entry = layout.director.node.clone();
    start_client(&mut testbed, &entry, Request::Write);
    testbed.sim.hold(entry.as_str(), other.as_str());
    testbed.pass(CUT_TIME);

    assert_eq!(testbed.leadership(&entry).epoch, layout.epoch);
    let status = testbed.as_user(&entry, async |gateway| gateway.status().await);
    status.expect("a status").director.expect("the director's status").degraded
}

#[test]
fn director_keeps_a_route_to_a_storage_that_has_joined() {
    assert_eq!(complaints_about_a_cut_off_storage(None), [""; 0]);
    assert_ne!(complaints_about_a_cut_off_storage(Some("director.uses_no_relays")), [""; 0]);
}
