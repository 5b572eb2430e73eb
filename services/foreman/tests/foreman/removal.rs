//! Failure 29: a deposed director orders a durable worker's removal. The foreman removes a directory only
//! once it has itself read at the coordinators that no recorded layout names it.

use std::sync::Arc;

use plinth_api::foreman::{RETIRE, RetireWorker, WorkerState};
use plinth_api::{ErrorCode, Nothing};
use plinth_runtime::{Faults, Runtime};
use plinth_types::{Epoch, StoreId};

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
