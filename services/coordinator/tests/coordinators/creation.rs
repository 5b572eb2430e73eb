//! Foundings whose end not everybody hears of: the test proposes, and goes no further.

use std::collections::BTreeMap;

use plinth_api::coordinator::{
    ACCEPT, AcceptRequest, CHOSEN, Founding, FoundingMember, PROMISE, PromiseRequest, Status,
};
use plinth_types::{Epoch, GroupId, ServiceKind, Version};

use crate::played::storage;
use crate::scenarios::{is_appointed, make_ready, ready_world, with_director, within_limit};
use crate::world::{CLUSTER, World, service, storage_store};

const FOUNDED: GroupId = GroupId(0xf0);
const BALLOT: u64 = 1 << 32;

/// Has these coordinators accept the founding, whose members are all three; its own are filled in.
async fn accepted(
    world: &World,
    by: &[usize],
    renounce: Vec<GroupId>,
    founding: Founding,
) -> AcceptRequest {
    let mut identities = BTreeMap::new();
    let request = PromiseRequest { ballot: BALLOT, renounce };
    for on in by {
        // A connection to the one that was killed may only now be found to be gone.
        world.until(*on, "there", |_| true).await;
        let promise = world.ask(*on, &PROMISE, &request).await.unwrap();
        assert!(promise.granted);
        identities.insert(*on, promise.raft_id);
    }
    let member = |on: usize| FoundingMember {
        service: service(ServiceKind::Coordinator, on),
        raft_id: identities.get(&on).copied().unwrap_or(on as u64),
        address: world.address(on).to_owned(),
    };
    let founding = Founding { members: (1..=3).map(member).collect(), ..founding };
    let request = AcceptRequest { ballot: BALLOT, founding, traceparent: None };
    for on in by {
        assert!(world.ask(*on, &ACCEPT, &request).await.unwrap().accepted);
    }
    request
}

fn founding() -> Founding {
    Founding {
        group: FOUNDED,
        members: vec![],
        recorded: None,
        epoch_floor: Epoch::ZERO,
        version_floor: Version::ZERO,
        loss_floor: None,
        source: "default".to_owned(),
        storage: None,
        events: Vec::new(),
    }
}

/// The proposer died after the first had heard that the founding was chosen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founding_that_only_one_has_heard_of_is_taken_up_by_all() {
    within_limit(async {
        let mut world = World::start_silent().await;
        let chosen = accepted(&world, &[1, 2, 3], vec![], founding()).await;
        assert!(world.ask(1, &CHOSEN, &chosen).await.unwrap().accepted);
        for on in 1..=3 {
            world.kill(on).await;
        }
        for on in 1..=3 {
            world.restart(on).await;
        }
        world.have_nodes_report();
        let (director, _told) = with_director(&world, 1).await;
        for on in 1..=3 {
            let status = world.until(on, "led", |status| is_appointed(status, &director)).await;
            assert_eq!((status.group, status.members.len()), (Some(FOUNDED), 3));
        }
        make_ready(&world, 2, Epoch(1), director.pid().incarnation).await;
        world.until(3, "ready", |status| status.ready).await;
    })
    .await;
}

/// Two of three have lost their disks and have founded the group again, without the third. It comes back
/// before the new group has entered anything, and could found another one from what the storages keep.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_that_comes_back_during_a_founding_does_not_undo_it() {
    within_limit(async {
        let (mut world, _first, _told, recorded) = ready_world().await;
        let before = world.holding(3).await.group;
        for on in 1..=3 {
            world.kill(on).await;
        }
        for on in 1..=2 {
            world.wipe(on);
            world.restart(on).await;
        }
        let founding = Founding {
            recorded: Some(recorded.clone()),
            epoch_floor: Epoch(2 << 20),
            source: "storage".to_owned(),
            ..founding()
        };
        let chosen = accepted(&world, &[1, 2], vec![before], founding).await;
        world.kill(2).await;
        assert!(world.ask(1, &CHOSEN, &chosen).await.unwrap().accepted);
        let mut storages = Vec::new();
        for on in 1..=3 {
            let name = service(ServiceKind::Storage, on);
            let played = storage(name, CLUSTER, storage_store(on), recorded.clone()).await;
            world.add(&played, Some(storage_store(on)));
            storages.push(played);
        }
        world.restart(3).await;
        world.until(3, "back", |_| true).await;
        world.restart(2).await;
        for on in 1..=3 {
            let is_led = |status: &Status| status.leader.is_some() && status.members.len() == 3;
            let status = world.until(on, "led", is_led).await;
            assert_eq!(status.group, Some(FOUNDED), "{on}");
        }
        assert_eq!(world.holding(1).await.recorded, Some(recorded));
    })
    .await;
}
