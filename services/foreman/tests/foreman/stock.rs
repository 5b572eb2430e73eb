//! What a foreman finds when it starts, where a directory has gone since the one before it.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::foreman::{CREATE, CreateWorker, HEALTH, HealthQuery, WorkerState};
use plinth_runtime::{DiskSpace, DiskSpaces, Runtime};
use plinth_store::Disk as _;
use plinth_types::StoreId;
use tokio::time::{sleep, timeout};

use crate::world::{LATEST, World};

const STORE: StoreId = StoreId(0x77);

impl World {
    async fn is_healthy(&self) -> bool {
        self.ask(HEALTH, &HealthQuery::default()).await.unwrap().healthy
    }
}

#[tokio::test]
async fn a_storage_whose_directory_was_moved_away_starts_anew() {
    let mut world = World::start(Runtime::real(), true).await;
    world.make("storage-1", STORE).await;
    world
        .restart(|disk, directory| {
            disk.rename(&directory.join("storage-1"), &directory.join("damaged")).unwrap();
        })
        .await;
    assert_eq!(world.left("storage-1").await.0, Some(WorkerState::Starting));
    // Others hear of the old one until the new one has said who it is: it may have had a configuration.
    assert!(!world.is_healthy().await);
    world.make("storage-1", StoreId(0x78)).await;
    assert!(world.is_healthy().await);
}

/// The foreman was killed when it had set the directory aside, and before it had written so down.
#[tokio::test]
async fn a_storage_that_was_being_removed_is_forgotten() {
    let mut world = World::start(Runtime::real(), true).await;
    world.make("storage-1", STORE).await;
    world.make("storage-2", StoreId(0x78)).await;
    world
        .restart(|disk, directory| {
            let aside = format!("removed-1700000000000-storage-1-{STORE}");
            disk.rename(&directory.join("storage-1"), &directory.join(aside)).unwrap();
        })
        .await;
    assert_eq!(world.left("storage-1").await.0, None);
    world.make("storage-2", StoreId(0x78)).await;
    assert!(world.is_healthy().await);
}

/// Its directory is elsewhere: two of its name would run.
#[tokio::test]
async fn a_storage_that_something_else_starts_is_waited_for() {
    let mut world = World::start(Runtime::real(), true).await;
    world.announce("storage-1".parse().unwrap(), STORE).await;
    world.restart(|_, _| {}).await;
    assert_eq!(world.left("storage-1").await.0, Some(WorkerState::Down));
    assert!(!world.is_healthy().await);
    world.announce("storage-1".parse().unwrap(), STORE).await;
    assert!(world.is_healthy().await);
}

/// Its next life would not know what it has just started, and start it once more.
#[tokio::test]
async fn a_full_disk_does_not_end_a_foreman_that_starts_workers() {
    let mut world = World::start(Runtime::real(), true).await;
    world.make("storage-1", STORE).await;
    world.disk.set_full(true);
    let name = "resolver-1".parse().unwrap();
    world.ask(CREATE, &CreateWorker { name, epoch: LATEST, wait_ms: 0 }).await.unwrap();
    assert_eq!(world.left("resolver-1").await.0, Some(WorkerState::Starting));
    assert_eq!(world.left("resolver-1").await.0, Some(WorkerState::Starting), "it is still there");
    let name = "log-1".parse().unwrap();
    let refused = world.ask(CREATE, &CreateWorker { name, epoch: LATEST, wait_ms: 0 }).await;
    assert_eq!(refused, Err(ErrorCode::DiskFull), "it could not make its store");
    // The same where the disk was full before it began.
    world.restart(|_, _| {}).await;
    assert_eq!(world.left("storage-1").await.0, Some(WorkerState::Starting));
    assert_eq!(world.left("storage-1").await.0, Some(WorkerState::Starting), "it is still there");
}

/// A disk with this many MiB free.
struct Free(u64);

impl DiskSpaces for Free {
    fn of(&self, _: &std::path::Path) -> Option<DiskSpace> {
        Some(DiskSpace { free: self.0 << 20, total: 1 << 30 })
    }
}

#[tokio::test]
async fn a_third_log_does_not_take_the_last_space_of_a_disk() {
    for (free, expected) in [(63, Some(ErrorCode::DiskFull)), (64, None)] {
        let runtime = Runtime::real().with_disks(std::sync::Arc::new(Free(free)));
        let world = World::start(runtime, true).await;
        world.make("log-1", STORE).await;
        world.make("log-2", StoreId(0x78)).await;
        let request = CreateWorker { name: "log-3".parse().unwrap(), epoch: LATEST, wait_ms: 0 };
        assert_eq!(world.ask(CREATE, &request).await.err(), expected, "{free} MiB");
    }
}

/// The next foreman would look for coordinators that are gone.
#[tokio::test]
async fn coordinators_that_there_was_no_room_to_note_are_noted_later() {
    let world = World::start(Runtime::real(), true).await;
    world.make("storage-1", STORE).await;
    world.disk.set_full(true);
    world.name_coordinators();
    let file = world.directory.join("coordinators.json");
    // It reports twice a second, and is told each time.
    sleep(Duration::from_millis(1_500)).await;
    assert_eq!(world.disk.read_file(&file).unwrap(), None);
    world.disk.set_full(false);
    let noted = async {
        while world.disk.read_file(&file).unwrap().is_none() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(20), noted).await.unwrap();
}
