//! An epoch ends while a member of the config team is being replaced, and another member is lost.

use plinth_api::Target;
use plinth_api::director::STATUS;
use plinth_types::{ServiceRef, StoreId};

use crate::world::{Neighbours, service};
use crate::{Director, LIMIT, one_epoch};

const LEAVER: &str = "storage-1@node-3";
const LOST: &str = "storage-1@node-2";

/// The next configuration has another member in the place of the third one, and is not ready yet.
async fn replaced() -> Neighbours {
    let neighbours = one_epoch().await;
    let newcomer = service("storage-2@node-3");
    neighbours.start(newcomer.clone()).await;
    let mut world = neighbours.world();
    let store = world.store(&newcomer);
    let recorded = world.recorded.as_mut().unwrap();
    recorded.config.config_version = recorded.config.config_version.next();
    recorded.config.parameters.system_transaction_timeout_ms = 2_000;
    for team in &mut recorded.config.layout.storage_teams {
        let leaver = team.members.iter_mut().find(|member| member.service == service(LEAVER));
        let member = leaver.unwrap();
        (member.store, member.service) = (store, newcomer.clone());
    }
    drop(world);
    neighbours
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storage_that_left_stands_in_for_a_lost_member_of_the_last_ready_team() {
    let neighbours = replaced().await;
    neighbours.kill(&service(LOST));
    let director = Director::appointed(&neighbours, &[]).await;
    let live = director.until_ready().await;
    let members = live.recorded.config.layout.config_team().iter();
    let members: Vec<ServiceRef> = members.map(|member| member.service.clone()).collect();
    assert!(!members.contains(&service(LEAVER)), "{members:?}");
    // It keeps the configuration, and holds nothing.
    assert!(neighbours.count(&format!("{LEAVER} PUT /v1/system_config")) > 0);
    assert_eq!(neighbours.count(&format!("{LEAVER} PUT /v1/assignment")), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_it_the_recovery_waits_and_names_the_missing_storage() {
    let neighbours = replaced().await;
    neighbours.kill(&service(LOST));
    neighbours.kill(&service(LEAVER));
    let director = Director::appointed(&neighbours, &[]).await;
    let target = Target::from(director.context.pid());
    let expected = format!("waiting for {LOST}, {LEAVER}");
    let waiting = async {
        loop {
            let peers = &director.peers;
            let status = peers.call(&target, &STATUS, &plinth_api::Nothing {}, None, LIMIT).await;
            // Earlier phases may have waited a moment for something else.
            if status.unwrap().stalled.is_some_and(|reason| reason.contains(&expected)) {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LIMIT, waiting).await.expect(&expected);
    neighbours.start(service(LEAVER)).await;
    director.until_ready().await;
}

/// Its foreman still takes it for the one that has left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_directory_under_its_name_confirms_nothing() {
    let neighbours = replaced().await;
    neighbours.kill(&service(LOST));
    neighbours.world().found.insert(service(LEAVER), StoreId(0x77));
    let director = Director::appointed(&neighbours, &[]).await;
    let exit = director.exit().await;
    let expected = "no majority of the last ready epoch's config team confirms";
    assert!(exit.reason.contains(expected), "{}", exit.reason);
    assert!(exit.reason.contains("it has another directory"), "{}", exit.reason);
}
