//! The registry of nodes: two foremen that claim one name, and a registry that is still filling.

use std::time::Duration;

use plinth_api::common::INFO;
use plinth_api::coordinator::{DIRECT_REPORT_PATH, NODES, Nodes, PROCESSES, REPORT};
use plinth_api::foreman::{NodeOrders, NodeReport, Worker, WorkerState};
use plinth_api::{CallError, ErrorCode, Nothing, Target};
use plinth_service::Routes;
use plinth_system_config::FORMAT_LEVEL;
use plinth_types::{NodeId, Pid, ServiceKind, ServiceName, StoreId, Zone};
use tokio::time::Instant;

use crate::played::Played;
use crate::rollback::leader_and_follower;
use crate::scenarios::{ready_world, within_limit};
use crate::world::{CLUSTER, World, node, service, storage_store};

const LIMIT: Duration = Duration::from_secs(5);

async fn foreman(on: usize) -> Played {
    Played::start(service(ServiceKind::Foreman, on), CLUSTER, |_| Routes::new()).await
}

/// What it reports: that its node has this storage.
fn report(foreman: &Played, store: Option<StoreId>) -> NodeReport {
    let node: NodeId = foreman.service.node.clone();
    let storage = |store| Worker {
        name: ServiceName::new(ServiceKind::Storage, 1),
        state: WorkerState::Up,
        pid: None,
        store: Some(store),
        announced: false,
        exits: 0,
        last_exit: None,
        restarts: None,
        format_level: Some(FORMAT_LEVEL),
    };
    NodeReport {
        zone: Zone::of_node(&node),
        node,
        foreman: foreman.pid(),
        cluster: Some(CLUSTER),
        kinds: vec![],
        workers: store.map(storage).into_iter().collect(),
        settled: true,
        format_level: Some(FORMAT_LEVEL),
        requires_credentials: None,
        certificate: None,
        stopping: false,
        waits_to_stop: false,
        is_prepared: true,
        resources: None,
    }
}

async fn tell(world: &World, on: usize, report: &NodeReport) -> Result<NodeOrders, CallError> {
    let target = Target::address(world.address(on));
    world.client.context.peers().call(&target, &REPORT, report, None, LIMIT).await
}

/// Reports to one coordinator, which does not pass an accepted report on.
async fn tell_only(world: &World, on: usize, report: &NodeReport) -> Result<NodeOrders, CallError> {
    let (peers, target) = (world.client.context.peers(), Target::address(world.address(on)));
    peers.call_at(&target, &REPORT, DIRECT_REPORT_PATH, report, None, LIMIT).await
}

async fn storage() -> Played {
    Played::start(service(ServiceKind::Storage, 7), CLUSTER, |_| Routes::new()).await
}

/// Returns a report whose storage always has the same store, and is running as this process or still starting.
fn with_storage(foreman: &Played, storage: Option<&Played>) -> NodeReport {
    let mut report = report(foreman, Some(StoreId(0x77)));
    report.workers[0].pid = storage.map(Played::pid);
    report
}

/// The foreman that has a node's name, as every coordinator tells.
async fn holder(world: &World, node: &NodeId) -> Pid {
    let nodes: Nodes = world.ask(1, &NODES, &Nothing {}).await.unwrap();
    nodes.nodes.into_iter().find(|report| report.node == *node).unwrap().foreman
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_release_does_not_read_the_level_is_not_listed() {
    within_limit(async {
        let (world, _director, _told, recorded) = ready_world().await;
        let returned = foreman(7).await;
        let mut old = report(&returned, None);
        old.format_level = Some(recorded.config.format_level - 1);

        let (leader, _) = crate::rollback::leader_and_follower(&world).await;
        let refused = tell(&world, leader, &old).await.unwrap_err();
        assert!(refused.to_string().contains("run a newer release"), "{refused}");
        let nodes: Nodes = world.ask(leader, &NODES, &Nothing {}).await.unwrap();
        assert!(nodes.nodes.iter().all(|report| report.node != node(7)));

        tell(&world, leader, &report(&returned, None)).await.unwrap();
        assert_eq!(holder(&world, &node(7)).await, returned.pid());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_foreman_has_a_nodes_name_only_once_the_first_has_ended() {
    within_limit(async {
        let (world, _director, _told, _) = ready_world().await;
        let (first, second) = (foreman(7).await, foreman(7).await);
        for on in 1..=3 {
            tell(&world, on, &report(&first, None)).await.unwrap();
        }
        for on in 1..=3 {
            let refused = tell(&world, on, &report(&second, None)).await.unwrap_err();
            assert_eq!(refused.code(), Some(ErrorCode::DuplicateName), "{refused}");
            assert!(refused.to_string().contains("the name node-7 is taken"), "{refused}");
        }
        assert_eq!(holder(&world, &node(7)).await, first.pid());
        first.kill().await;
        for on in 1..=3 {
            tell(&world, on, &report(&second, None)).await.unwrap();
        }
        assert_eq!(holder(&world, &node(7)).await, second.pid());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_workers_of_a_dead_foreman_keep_the_name_from_a_copy_of_their_directory() {
    within_limit(async {
        let (world, _director, _told, _) = ready_world().await;
        let tell_all = async |report: NodeReport| {
            for on in 1..=3 {
                tell_only(&world, on, &report).await.unwrap();
            }
        };
        let (original, orphan) = (foreman(7).await, storage().await);
        tell_all(with_storage(&original, Some(&orphan))).await;
        original.kill().await;

        // Until its storage is up, the copy looks like a foreman that has restarted.
        let (copy, copied) = (foreman(7).await, storage().await);
        tell_all(with_storage(&copy, None)).await;
        for on in [1, 2, 3, 1] {
            let refused = tell(&world, on, &with_storage(&copy, Some(&copied))).await.unwrap_err();
            assert_eq!(refused.code(), Some(ErrorCode::DuplicateName), "{refused}");
            assert!(refused.to_string().contains("its storage-1 is running"), "{refused}");
        }

        // The original's next foreman takes the orphan over, although the copy has yet to exit.
        let successor = foreman(7).await;
        tell_all(with_storage(&successor, Some(&orphan))).await;

        // Once all of the original has ended, the copy cannot be told from a node that has moved.
        successor.kill().await;
        orphan.kill().await;
        tell_all(with_storage(&copy, Some(&copied))).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_has_missed_a_move_does_not_refuse_the_moved_node() {
    within_limit(async {
        let (world, _director, _told, _) = ready_world().await;
        let (leader, follower) = leader_and_follower(&world).await;

        // A partition has left the follower with the old machine, where a storage still runs.
        let (old, left_behind) = (foreman(7).await, storage().await);
        tell_only(&world, follower, &with_storage(&old, Some(&left_behind))).await.unwrap();
        old.kill().await;

        let (moved, in_use) = (foreman(7).await, storage().await);
        for on in [leader, follower] {
            tell_only(&world, on, &with_storage(&moved, Some(&in_use))).await.unwrap();
        }
        assert_eq!(holder(&world, &node(7)).await, moved.pid());
    })
    .await;
}

/// As where all coordinators were just started, and the second one is heard first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_whose_directories_the_layout_names_has_the_name() {
    within_limit(async {
        let (world, _director, _told, _) = ready_world().await;
        // The nodes of the world report all the while, without a storage.
        let rightful = foreman(2).await;
        let own = report(&rightful, Some(storage_store(2)));
        for on in 1..=3 {
            tell(&world, on, &own).await.unwrap();
        }
        let stranger = foreman(2).await;
        let other = report(&stranger, Some(StoreId(0x99)));
        for on in 1..=3 {
            let refused = tell(&world, on, &other).await.unwrap_err();
            assert_eq!(refused.code(), Some(ErrorCode::DuplicateName), "{refused}");
            tell(&world, on, &own).await.unwrap();
        }
        assert_eq!(holder(&world, &node(2)).await, rightful.pid());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_has_just_started_waits_for_reports_before_it_lists_processes() {
    within_limit(async {
        let world = World::start_silent().await;
        let foreman = foreman(2).await;
        // Without the wait, the response would be an empty list, long before this report.
        let late_report = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            tell(&world, 1, &report(&foreman, None)).await.unwrap();
        };
        world.ask(1, &INFO, &Nothing {}).await.unwrap();
        let list = async {
            let asked = Instant::now();
            (world.ask(1, &PROCESSES, &Nothing {}).await.unwrap().processes, asked.elapsed())
        };
        let ((rows, waited), ()) = tokio::join!(list, late_report);
        // On a busy machine, the report can miss the whole round.
        let has_node = rows.iter().any(|row| row.node == node(2));
        assert!(has_node || waited >= Duration::from_millis(600), "{rows:?} after {waited:?}");
    })
    .await;
}
