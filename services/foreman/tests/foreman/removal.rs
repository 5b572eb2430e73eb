//! Failure 29: a deposed director orders a durable worker's removal. The foreman removes a directory only
//! once it has itself read at the coordinators that no recorded layout names it.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::foreman::{PURGE, RETIRE, RetireWorker, WorkerState};
use plinth_api::{ErrorCode, Nothing};
use plinth_runtime::{Faults, Runtime};
use plinth_service::Manifest;
use plinth_store::Disk as _;
use plinth_system_config::{EpochStart, Recorded, TagOrigin};
use plinth_types::{Epoch, StoreId, Tag, Version};
use tokio::time::{sleep, timeout};

use crate::world::{LATEST, NAMED, World};

/// A foreman that obeys orders without checking them.
struct Believing;

impl Faults for Believing {
    fn fires(&self, point: &'static str) -> bool {
        point == "foreman.retire_unread"
    }
}

impl World {
    async fn retire(&self, name: &str, store: StoreId, epoch: Epoch) -> Result<Nothing, ErrorCode> {
        self.ask(RETIRE, &RetireWorker { name: name.parse().unwrap(), store, epoch }).await
    }

    async fn purge(&self) -> Result<(), ErrorCode> {
        self.ask(PURGE, &Nothing {}).await.map(drop)
    }

    fn record(&self, change: impl FnOnce(&mut Option<Recorded>)) {
        self.told.send_modify(|told| change(&mut told.recorded));
    }
}

#[tokio::test]
async fn a_directory_is_removed_only_when_the_coordinators_say_that_no_layout_names_it() {
    let world = World::start(Runtime::real(), true).await;
    let (name, other) = ("storage-2", StoreId(0x77));
    world.make(name, NAMED).await;
    // The layout names it, if only as a newcomer.
    assert_eq!(world.retire(name, NAMED, LATEST).await.unwrap_err(), ErrorCode::Forbidden);
    // The caller mistakes it for another directory.
    assert_eq!(world.retire(name, other, LATEST).await.unwrap_err(), ErrorCode::DuplicateName);
    // Nothing is recorded, which says nothing.
    let recorded = world.told.borrow().recorded.clone();
    world.told.send_modify(|told| told.recorded = None);
    assert_eq!(world.retire(name, NAMED, LATEST).await.unwrap_err(), ErrorCode::Forbidden);
    world.told.send_modify(|told| told.recorded = recorded);

    let name = "storage-3";
    world.make(name, other).await;
    for deposed in [Epoch(7), Epoch(9)] {
        let refused = world.retire(name, other, deposed).await.unwrap_err();
        assert_eq!(refused, ErrorCode::StaleEpoch);
    }
    assert!(world.left(name).await.1.contains(&name.to_owned()));
    world.retire(name, other, LATEST).await.unwrap();
    let (state, left) = world.left(name).await;
    assert_eq!(state, None);
    let aside = |entry: &String| {
        entry.starts_with("removed-") && entry.contains(&format!("{name}-{other}"))
    };
    assert!(left.iter().any(aside) && !left.contains(&name.to_owned()), "{left:?}");
    assert!(left.contains(&"storage-2".to_owned()), "{left:?}");
}

#[tokio::test]
async fn a_directory_stays_while_no_coordinator_answers() {
    let world = World::start(Runtime::real(), false).await;
    world.make("storage-2", StoreId(0x77)).await;
    let refused = world.retire("storage-2", StoreId(0x77), LATEST).await.unwrap_err();
    assert_eq!(refused, ErrorCode::NotReady);
    let (state, left) = world.left("storage-2").await;
    assert_eq!((state, left), (Some(WorkerState::Up), vec!["storage-2".to_owned()]));
}

/// The same with the fault that brings the failure back: the directory that the layout names is gone.
#[tokio::test]
async fn a_foreman_that_believes_a_deposed_director_loses_the_directory() {
    let world = World::start(Runtime::real().with_faults(Arc::new(Believing)), true).await;
    world.make("storage-2", NAMED).await;
    world.retire("storage-2", NAMED, Epoch(7)).await.unwrap();
    let (state, left) = world.left("storage-2").await;
    assert_eq!(state, None);
    assert!(!left.contains(&"storage-2".to_owned()), "{left:?}");
}

#[tokio::test]
async fn a_purge_succeeds_only_once_no_unused_directory_is_left() {
    let world = World::start(Runtime::real(), true).await;
    world.make("storage-2", NAMED).await;
    world.purge().await.unwrap();

    for (name, store) in [("storage-3", StoreId(0x77)), ("log-2", StoreId(0x78))] {
        world.make(name, store).await;
        let refusal = world.try_ask(PURGE, &Nothing {}).await.unwrap_err();
        assert!(refusal.may_pass() && refusal.to_string().contains(name), "{refusal}");
        assert_eq!(world.left(name).await.0, Some(WorkerState::Up));

        world.retire(name, store, LATEST).await.unwrap();
        assert_eq!(tokio::join!(world.purge(), world.purge()), (Ok(()), Ok(())));
        let entries = world.disk.list(&world.directory).unwrap();
        assert!(entries.iter().all(|entry| !entry.contains(name)), "{entries:?}");
    }
    assert_eq!(world.left("storage-2").await.1, ["storage-2"]);

    // The foreman cannot reach the directory of a worker that something else has started.
    world.announce("storage-4".parse().unwrap(), StoreId(0x79)).await;
    assert_eq!(world.purge().await, Err(ErrorCode::Forbidden));
}

#[tokio::test]
async fn a_purge_keeps_a_directory_that_may_be_a_last_resort() {
    let world = World::start(Runtime::real(), true).await;
    world.make("storage-3", StoreId(0x77)).await;
    world.retire("storage-3", StoreId(0x77), LATEST).await.unwrap();
    let healthy = world.told.borrow().recorded.clone().unwrap();

    let mut lacks_copy = healthy.clone();
    lacks_copy.config.layout.storage_teams[1].members.pop();
    let mut lost_commits = healthy.clone();
    lost_commits.config.versions.loss_floor = Some(Version(7));
    let mut new_era = healthy.clone();
    new_era.config.versions.epoch_start =
        Some(EpochStart { version: Version(7).next_era().plus(1), unix_ms: 0 });
    let mut abandoned = healthy.clone();
    abandoned.config.sharding.origins.push(TagOrigin {
        tag: Tag(1),
        parents: Vec::new(),
        epoch: Epoch(7),
        recovery_version: Version(7),
        first_version: Version(8),
    });

    for (state, code) in [
        (None, ErrorCode::NotReady),
        (Some(lacks_copy), ErrorCode::NotReady),
        (Some(lost_commits), ErrorCode::Forbidden),
        (Some(new_era), ErrorCode::Forbidden),
        (Some(abandoned), ErrorCode::Forbidden),
    ] {
        world.record(|recorded| *recorded = state);
        assert_eq!(world.purge().await, Err(code));
        assert_eq!(world.left("storage-3").await.1.len(), 1);
    }

    world.record(|recorded| *recorded = Some(healthy));
    world.purge().await.unwrap();
    assert!(world.left("storage-3").await.1.is_empty());
}

#[tokio::test]
async fn a_purge_deletes_a_damaged_directory_once_it_is_replaced() {
    let world = World::start(Runtime::real(), true).await;
    world.make("storage-2", NAMED).await;
    let damaged = format!("storage-2.damaged-{}", Runtime::real().unix_ms());
    let path = world.directory.join(&damaged);
    world.disk.rename(&world.directory.join("storage-2"), &path).unwrap();
    let store = Manifest::read(&world.disk, &path).unwrap().unwrap().store;
    let set_member = |store| {
        world.record(|recorded| {
            recorded.as_mut().unwrap().config.layout.storage_teams[1].members[0].store = store;
        });
    };

    set_member(store);
    assert_eq!(world.purge().await, Err(ErrorCode::NotReady));
    assert_eq!(world.left("storage-2").await.1, [damaged]);

    set_member(StoreId(0x2001));
    world.purge().await.unwrap();
    assert!(world.left("storage-2").await.1.is_empty());
}

#[tokio::test]
async fn a_deletion_that_a_crash_has_interrupted_is_finished() {
    let mut world = World::start(Runtime::real(), false).await;
    world.make("storage-2", NAMED).await;
    let rest = format!("removed-0-storage-1.damaged-{}/1.data", Runtime::real().unix_ms());
    world.restart(|disk, node| disk.write_file(&node.join(rest), b"secret").unwrap()).await;

    let deleted = async {
        while world.left("storage-2").await.1 != ["storage-2"] {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(20), deleted).await.unwrap();
}
