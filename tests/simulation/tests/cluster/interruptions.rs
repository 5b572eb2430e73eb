//! A machine that falls silent during a recovery is noticed long before the time limit of the phase.

use std::time::Duration;

use plinth_api::Nothing;
use plinth_api::coordinator::{STATUS, Status};
use plinth_simulation::{NO_INCOMING, UNRESPONSIVE, When};
use plinth_system_config::{Parameters, RecoveryPhase};
use plinth_test_simulation::Shape;
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use tokio::time::{Instant, sleep};

use crate::testbed::{PATIENCE, Testbed};

const ROUND_TRIP: Duration = Duration::from_millis(2);
/// Makes the director pause before each phase, so that a test can act just before it.
const LINGERS: &str = "director.lingers";
/// The shortest time limit of a call in the phases that these tests interrupt.
const CALL_LIMIT: Duration = Duration::from_secs(5);

fn find_service(testbed: &Testbed, kind: ServiceKind, node: &NodeId) -> ServiceRef {
    let services = testbed.cluster.node(node).expect("a node").services();
    services.into_iter().find(|service| service.kind() == kind).expect("a service")
}

fn kill_director(testbed: &Testbed, node: &NodeId) {
    assert!(testbed.cluster.kill(&find_service(testbed, ServiceKind::Director, node)));
}

/// Polls the coordinator of a node until its status is `wanted`.
fn await_status(
    testbed: &mut Testbed,
    node: &NodeId,
    wanted: impl Fn(&Status) -> bool + 'static,
) -> Status {
    let mut coordinators = testbed.cluster.coordinators().into_iter();
    let (_, target) = coordinators.find(|(it, _)| it.node == *node).expect("a coordinator");
    testbed.as_operator(async move |client, _| {
        let began = Instant::now();
        loop {
            match client.call(&target, &STATUS, &Nothing {}, None, PATIENCE).await {
                Ok(status) if wanted(&status) => return status,
                other => assert!(began.elapsed() < PATIENCE, "{other:?}"),
            }
            sleep(Duration::from_millis(10)).await;
        }
    })
}

/// Kills the director, and runs the recovery until `phase` is about to begin. Returns the nodes of the coordinators'
/// leader and of the new director, which differ.
fn recover_until(testbed: &mut Testbed, phase: RecoveryPhase) -> (NodeId, NodeId) {
    let leader = testbed.leadership(&testbed.nodes()[0]).node;
    let director_node = |status: Status| status.director.expect("a director").service.node;
    let active = director_node(await_status(testbed, &leader, |status| status.ready));

    testbed.world.faults().switch_on(LINGERS, When::Always);
    kill_director(testbed, &active);

    let status = await_status(testbed, &leader, move |status| status.phase == phase.as_str());
    testbed.world.faults().switch_off(LINGERS);
    let director = director_node(status);
    assert_ne!(director, leader);
    (leader, director)
}

/// Cuts the power of a node with a log just before `phase`. Returns the testbed and a surviving node.
fn lose_recruit(phase: RecoveryPhase, is_leader: bool) -> (Testbed, NodeId) {
    let mut testbed = Testbed::start(1, ROUND_TRIP);
    let (leader, director) = recover_until(&mut testbed, phase);
    let mut others = testbed.other_than(&director).into_iter();
    let victim = others.find(|node| (*node == leader) == is_leader).expect("three nodes");
    assert!(testbed.cluster.power_loss(&mut testbed.sim, &victim, true));
    (testbed, director)
}

#[test]
fn recovery_is_abandoned_if_a_recruit_falls_silent() {
    use RecoveryPhase::{RecordingLayout, Replaying, StartingTransactionSystem};
    for phase in [Replaying, StartingTransactionSystem, RecordingLayout] {
        for is_leader in [false, true] {
            let (mut testbed, survivor) = lose_recruit(phase, is_leader);
            let pause = testbed.time_to_commit(&survivor);
            println!("{phase}, the leader's node: {is_leader}: commits wait {pause:?}");
            assert!(pause < CALL_LIMIT, "{phase}, the leader's node: {is_leader}: {pause:?}");
        }
    }
}

/// Freezes a log just before `replaying`, and returns the director's node.
fn freeze_log(testbed: &mut Testbed) -> NodeId {
    let (leader, director) = recover_until(testbed, RecoveryPhase::Replaying);
    let log = find_service(testbed, ServiceKind::Log, &leader);
    testbed.world.faults().switch_on_at(&log.to_string(), UNRESPONSIVE, When::Always);
    director
}

/// The simulation refuses new connections to a lost machine at once. A frozen process accepts them, so only its silence
/// gives it away.
#[test]
fn recovery_is_abandoned_if_a_log_freezes() {
    let mut testbed = Testbed::start(1, ROUND_TRIP);
    let director = freeze_log(&mut testbed);

    let pause = testbed.time_to_commit(&director);
    println!("commits wait {pause:?}");
    assert!(pause < CALL_LIMIT, "{pause:?}");
    assert!(testbed.world.faults().marks().contains_key("director.lost_recruit"));
}

/// A firewall that loses its state leaves a connection hanging. The log's heartbeats use a new one, so it seems healthy.
#[test]
fn recovery_replaces_a_hanging_connection_to_a_log() {
    let mut testbed = Testbed::start(1, ROUND_TRIP);
    let (leader, director) = recover_until(&mut testbed, RecoveryPhase::Replaying);
    let log = find_service(&testbed, ServiceKind::Log, &leader);

    // This outlasts the director's lingering, and ends before it begins to watch its recruits.
    testbed.world.faults().switch_on_at(&log.to_string(), NO_INCOMING, When::Always);
    testbed.pass(Duration::from_millis(400));
    testbed.world.faults().switch_off(NO_INCOMING);

    let pause = testbed.time_to_commit(&director);
    assert!(pause < CALL_LIMIT, "{pause:?}");
    let marks = testbed.world.faults().marks();
    assert!(marks.contains_key("director.repeats_assignment"), "{marks:?}");
    assert!(!marks.contains_key("director.lost_recruit"), "{marks:?}");
}

#[test]
fn recovery_that_does_not_watch_its_recruits_stalls() {
    let mut testbed = Testbed::start(1, ROUND_TRIP);
    testbed.world.faults().switch_on("director.waits_for_silent_recruits", When::Always);
    let survivor = freeze_log(&mut testbed);

    testbed.pass(Duration::from_secs(30));
    let pause = testbed.time_to_commit(&survivor);
    println!("commits wait for 30 s and {pause:?}");
    assert!(pause > CALL_LIMIT, "{pause:?}");
}

/// Slow phases start the watches, which use up the pooled connections. A simulated connection needs no TLS handshake, so
/// these round trips make a new one as slow as shorter ones do in a real cluster.
#[test]
fn monitoring_has_time_for_new_connections() {
    // In a smaller cluster, the stateless services run beside the director.
    let shape = Shape { nodes: 6, ..Shape::default() };
    let mut testbed = Testbed::of_shape(1, Duration::from_millis(280), &shape);
    let leader = testbed.leadership(&testbed.nodes()[0]).node;
    for node in testbed.nodes() {
        kill_director(&testbed, &node);
    }
    testbed.pass(Duration::from_secs(15));

    let status = testbed.as_user(&leader, async |gateway| gateway.ready(PATIENCE).await);
    let phases = status.expect("a ready cluster").director.expect("the director's status").phases;

    let monitoring = phases.iter().find(|it| it.name == RecoveryPhase::Monitoring.as_str());
    let took_ms = monitoring.and_then(|it| it.duration_ms).expect("a finished phase");
    assert!(took_ms > Parameters::default().failure_timeout_ms, "no new connection: {phases:?}");
}

/// Returns the pause after a leader whose node has no component falls silent just before the layout is recorded.
fn pause_after_silent_leader(control: Option<&str>) -> Duration {
    let parameters = Parameters { replication: 1, logs: 1, ..Parameters::default() };
    let mut testbed = Testbed::of_shape(1, ROUND_TRIP, &Shape { parameters, ..Shape::default() });
    if let Some(control) = control {
        testbed.world.faults().switch_on(control, When::Always);
    }

    // The only log is on the first node, which does not lead.
    let (leader, director) = recover_until(&mut testbed, RecoveryPhase::RecordingLayout);
    assert_ne!(leader, testbed.nodes()[0]);
    assert!(testbed.cluster.power_loss(&mut testbed.sim, &leader, true));
    testbed.time_to_commit(&director)
}

#[test]
fn layout_is_recorded_at_the_successor_of_a_silent_leader() {
    let pause = pause_after_silent_leader(None);
    let unhedged = pause_after_silent_leader(Some("director.never_hedges_writes"));
    println!("commits wait {pause:?}, and {unhedged:?} without hedging");

    // A follower waits this long for the leader that it forwards a request to.
    let forward_limit = Duration::from_millis(2_500);
    assert!(pause < forward_limit, "{pause:?}");
    assert!(unhedged > forward_limit, "{unhedged:?}");
}
