//! A cluster with a steady writer, in which one node fails. The tests of pauses and of the majority commit share it.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use plinth_api::coordinator::{RECOVERIES, Recovery};
use plinth_api::director::LiveLayout;
use plinth_api::{Endpoint, Nothing};
use plinth_runtime::Scope;
use plinth_simulation::When;
use plinth_system_config::Layout;
use plinth_test_simulation::{Fate, Shape, User};
use plinth_types::{Epoch, NodeId, ServiceRef};
use tokio::time::sleep;

use crate::testbed::Testbed;

const LAYOUT: Endpoint<Nothing, LiveLayout> = Endpoint::get("/v1/layout");

pub(crate) const NEAR: Duration = ms(2);
/// The round trips of appointment, recovery and the client's retry, and those that an election adds. There is no target for
/// distant nodes: these are today's counts with a little room, and only guard against regressions.
const ROUND_TRIPS: u32 = 50;
const ELECTION_ROUND_TRIPS: u32 = 6;

/// The target for the pause after a node is killed.
pub(crate) const RECOVERY: Duration = ms(300);
/// What the target allows in addition, to notice a silent node.
const SILENCE: Duration = ms(500);
/// The longest time until the coordinators notice the loss of their leader.
const ELECTION: Duration = ms(600);
/// TCP stops sending after this time without an acknowledgement. Until then, a deaf node's heartbeats arrive.
const RETRANSMISSION: Duration = ms(200);
/// The default of `peer_timeout_ms`, and the director's question to the peer.
const PEER_TIMEOUT: Duration = ms(1_100);

pub(crate) const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The role of the node that fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Role {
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
pub(crate) enum Fault {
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

/// Returns the longest acceptable pause if commits depend on the failed node. The first two cases are the targets, and the others miss them.
pub(crate) fn bound(role: Role, fault: Fault, round_trip: Duration) -> Duration {
    let detection = match (role, fault) {
        (Role::Director | Role::Proxy | Role::Log, Fault::Killed) => Duration::ZERO,
        (Role::Director | Role::Proxy | Role::Log, Fault::Vanishes | Fault::Frozen)
        | (_, Fault::Cut) => SILENCE,

        // If every commit waits for the log on the leader's node, that node's loss costs an election and then a recovery.
        (Role::Leader, Fault::Killed | Fault::Vanishes | Fault::Frozen) => ELECTION,
        // The heartbeats continue for a while, or for good.
        (_, Fault::Deaf) => SILENCE + RETRANSMISSION,
        (_, Fault::CutFromLog) => PEER_TIMEOUT,
    };
    let round_trips = ROUND_TRIPS + if role == Role::Leader { ELECTION_ROUND_TRIPS } else { 0 };
    detection + RECOVERY + round_trips * (round_trip - NEAR)
}

/// The times at which a client's requests have succeeded.
pub(crate) type Successes = Rc<RefCell<Vec<Duration>>>;

/// A cluster with a writer, and the node that is to fail.
pub(crate) struct Trial {
    pub(crate) testbed: Testbed,
    pub(crate) victim: NodeId,
    /// The other end of a cut.
    pub(crate) peer: NodeId,
    /// A node with a log, which neither leads nor has a service that lives for one epoch.
    log_node: NodeId,
    /// The node whose gateway the writer uses.
    pub(crate) entry: NodeId,
    first_epoch: Epoch,
    pub(crate) commits: Successes,
}

impl Trial {
    /// Starts a cluster whose commits wait for all logs.
    pub(crate) fn start(
        nodes: u32,
        round_trip: Duration,
        role: Role,
        control: Option<&str>,
    ) -> Trial {
        Trial::of_shape(&Shape { nodes, ..Shape::default() }, round_trip, role, control)
    }

    pub(crate) fn of_shape(
        shape: &Shape,
        round_trip: Duration,
        role: Role,
        control: Option<&str>,
    ) -> Trial {
        let mut testbed = Testbed::of_shape(1, round_trip, shape);
        let first = testbed.nodes().remove(0);
        let leader = testbed.leadership(&first).node;
        let layout = live_layout(&mut testbed, &first).recorded.config.layout;
        assert_eq!(layout.majority, shape.parameters.majority_commit != 0, "{layout:?}");

        let director = layout.director.node.clone();
        assert_ne!(director, leader);
        if shape.nodes < 6 {
            let mut stateless = layout.services().filter(|(kind, _)| !kind.is_durable());
            assert!(stateless.all(|(_, service)| service.node == director), "{layout:?}");
        }

        let mut logs = layout.logs.iter().map(|log| log.service.node.clone());
        let log_node =
            logs.find(|node| *node != leader && !ends_epoch(&layout, node)).expect("a third");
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
        let commits = start_client(&mut testbed, &entry, Request::Write);
        testbed.pass(ms(500) + 10 * round_trip);
        assert!(!commits.borrow().is_empty(), "the writer has not started");
        Trial { testbed, victim, peer, log_node, entry, first_epoch: layout.epoch, commits }
    }

    /// Holds back all packets between the victim and the other nodes, or lets them pass again.
    pub(crate) fn set_frozen(&mut self, is_frozen: bool) {
        for other in self.testbed.other_than(&self.victim) {
            if is_frozen {
                self.testbed.sim.hold(self.victim.as_str(), other.as_str());
            } else {
                self.testbed.sim.release(self.victim.as_str(), other.as_str());
            }
        }
    }

    pub(crate) fn inject(&mut self, fault: Fault) {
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
    pub(crate) fn pauses(&self) -> Vec<Duration> {
        gaps(&self.commits, Duration::ZERO, self.testbed.sim.elapsed())
    }

    /// Returns the recoveries since the trial began, oldest first.
    pub(crate) fn recoveries(&mut self) -> Vec<Recovery> {
        let ask = |trial: &mut Trial| {
            trial.testbed.as_user(&trial.entry, async |gateway| gateway.ask(&RECOVERIES).await)
        };
        let term = self.testbed.leadership(&self.entry).term;
        let mut all = ask(self);

        // A leader beside the director hands over once a node is readmitted. Nobody leads meanwhile.
        if all.is_err() && self.testbed.leadership(&self.entry).term > term {
            all = ask(self);
        }

        let all = all.expect("the recoveries").recoveries;
        all.into_iter().rev().filter(|recovery| recovery.epoch > self.first_epoch).collect()
    }

    /// Describes the longest pauses and every recovery.
    pub(crate) fn account(&mut self) -> String {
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
    pub(crate) fn impairments(&mut self) -> Vec<String> {
        let status = self.testbed.as_user(&self.entry, async |gateway| gateway.status().await);
        let findings = status.expect("a status").findings.into_iter();
        let found =
            findings.filter(|it| it.kind == "node_impaired" && it.nodes.contains(&self.victim));
        found.map(|finding| finding.cause).collect()
    }
}

/// Returns true if a node has a service that lives for one epoch, and whose loss therefore ends it.
pub(crate) fn ends_epoch(layout: &Layout<ServiceRef>, node: &NodeId) -> bool {
    layout.services().any(|(kind, service)| !kind.is_durable() && service.node == *node)
}

pub(crate) fn live_layout(testbed: &mut Testbed, through: &NodeId) -> LiveLayout {
    testbed.as_user(through, async |gateway| gateway.ask(&LAYOUT).await).expect("a layout")
}

/// The request that a client repeats.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Request {
    /// A put whose value needs more than one packet.
    Write,
    /// A strict read of the same key.
    Read,
}

/// Starts a client of a node's gateway, which pauses for 20 ms after each request.
pub(crate) fn start_client(testbed: &mut Testbed, node: &NodeId, request: Request) -> Successes {
    let host = if request == Request::Write { "writer" } else { "reader" };
    let successes = Successes::default();
    let (runtime, times) = (testbed.world.runtime(host), Rc::clone(&successes));
    let address = testbed.cluster.node(node).expect("a node").gateway();

    testbed.sim.host(host, move || {
        let (scope, guard) = Scope::new();
        let gateway = User::new(runtime.clone(), scope).gateway(&address);
        let times = Rc::clone(&times);
        async move {
            let _guard = guard;
            loop {
                let has_succeeded = match request {
                    Request::Write => {
                        matches!(gateway.put("key", vec![b'v'; 2_000]).await, Fate::Committed(_))
                    }
                    Request::Read => gateway.get("key").await.is_ok(),
                };
                if has_succeeded {
                    times.borrow_mut().push(turmoil::sim_elapsed().expect("a host"));
                }
                sleep(ms(20)).await;
            }
        }
    });
    testbed.sim.set_link_latency(host, node.as_str(), Duration::ZERO);
    successes
}

/// Returns the gaps between a client's successes that end after `since`, longest first. The last one lasts until `now`.
pub(crate) fn gaps(successes: &Successes, since: Duration, now: Duration) -> Vec<Duration> {
    let mut times = successes.borrow().clone();
    times.push(now);

    let pairs = times.windows(2).filter(|pair| pair[1] > since);
    let mut gaps: Vec<Duration> = pairs.map(|pair| pair[1].saturating_sub(pair[0])).collect();
    gaps.sort_unstable_by(|a, b| b.cmp(a));
    gaps
}
