//! The coordinators elect a leader although theirs dies during the removal of a member.

use std::time::Duration;

use plinth_api::Nothing;
use plinth_api::coordinator::STATUS;
use plinth_api::members::{ORDER_MEMBER, OrderMember};
use plinth_runtime::Scope;
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::When;
use plinth_test_simulation::Shape;
use plinth_types::{NodeId, ServiceRef};

use crate::testbed::{PATIENCE, Testbed};

const ROUND_TRIP: Duration = Duration::from_millis(20);
const ORDER_LIMIT: Duration = Duration::from_secs(10);

fn coordinator(node: &NodeId) -> ServiceRef {
    format!("coordinator-1@{node}").parse().expect("a service")
}

fn four_coordinators() -> Testbed {
    let shape = Shape { nodes: 4, waiting: 1, ..Shape::default() };
    let mut testbed = Testbed::of_shape(1, ROUND_TRIP, &shape);
    let (service, (_, first)) =
        (coordinator(&testbed.nodes()[3]), testbed.cluster.coordinators().remove(0));
    let address = Some(format!("{}:4500", service.node));
    let order = OrderMember { service, address, dry_run: false };
    testbed.as_operator(async move |peers, _| {
        peers.call(&first, &ORDER_MEMBER, &order, None, PATIENCE).await.expect("added");
    });

    // The leadership may move to a better node.
    testbed.pass(Duration::from_secs(10));
    testbed
}

/// Orders a removal, and runs the simulation until the leader is about to append the entry for it.
fn begin_removal(testbed: &mut Testbed, removed: &NodeId) {
    let changes =
        |testbed: &Testbed| testbed.world.faults().marks().get("coordinator.members.vote").copied();
    let (before, deadline) = (changes(testbed), testbed.sim.elapsed() + ORDER_LIMIT);

    let order = OrderMember { service: coordinator(removed), address: None, dry_run: false };
    let (runtime, secrets) = (testbed.world.runtime("remover"), testbed.cluster.secrets().clone());
    let (_, first) = testbed.cluster.coordinators().remove(0);
    testbed.sim.client("remover", async move {
        let (scope, _guard) = Scope::new();
        let sender = Sender { service: "gateway-99@remover".parse().ok(), secrets };
        let peers = Peers::new(Transport::new(runtime, scope, &sender));
        // The leader dies before it responds.
        drop(peers.call(&first, &ORDER_MEMBER, &order, None, ORDER_LIMIT).await);
        Ok(())
    });

    while changes(testbed) == before {
        assert!(testbed.sim.elapsed() < deadline, "the removal does not begin");
        testbed.sim.step().expect("no host fails");
    }
}

/// Returns true if one of the remaining members leads, after the entry of a removal has reached only the removed one.
fn elects_after_interrupted_removal(control: Option<&str>) -> bool {
    let mut testbed = four_coordinators();
    if let Some(point) = control {
        testbed.world.faults().switch_on(point, When::Always);
    }
    let leader = testbed.leadership(&testbed.nodes()[0]).node;
    let mut kept = testbed.other_than(&leader);
    let removed = kept.remove(0);

    begin_removal(&mut testbed, &removed);
    for node in &kept {
        testbed.sim.partition(leader.as_str(), node.as_str());
    }
    testbed.pass(10 * ROUND_TRIP);
    assert!(testbed.cluster.power_loss(&mut testbed.sim, &leader, false));
    testbed.pass(Duration::from_secs(20));

    let mut remaining = testbed.cluster.coordinators();
    remaining.retain(|(service, _)| kept.contains(&service.node));
    testbed.as_operator(async move |peers, _| {
        let mut has_leader = false;
        for (_, target) in &remaining {
            let status = peers.call(target, &STATUS, &Nothing {}, None, PATIENCE).await;
            has_leader |= status.is_ok_and(|status| status.is_leader);
        }
        has_leader
    })
}

#[test]
fn leader_is_elected_if_only_the_removed_member_has_its_removal() {
    assert!(elects_after_interrupted_removal(None));
    assert!(!elects_after_interrupted_removal(Some("coordinator.leaving_voter_never_stands")));
}
