//! Reads at a version that the client knows already never hide what another client has committed since.

use std::time::Duration;

use parking_lot::Mutex;
use plinth_client::{ClientError, FirstRead, Transaction};
use plinth_types::{Key, Mutation, Value};
use tokio::time::Instant;

use crate::transactions::remembering;
use crate::world::{WITHIN, World};

const KEY: Key = Key::from_static(b"key");

fn another_client_writes(world: &World, value: &str) {
    let set = Mutation::Set { key: KEY, value: value.into() };
    world.first.script(|script| script.memory.as_mut().unwrap().write(vec![set]));
}

#[tokio::test]
async fn a_read_at_the_expected_version_is_dropped_if_there_is_a_newer_one() {
    let world = remembering().await;
    for value in ["a", "b", "c"] {
        another_client_writes(&world, value);
        for _ in 0..4 {
            assert_eq!(world.database.get(&KEY, WITHIN).await.unwrap().value, Some(value.into()));
        }
    }
    let (reads, versions) =
        world.first.script(|script| (script.batches.len(), script.read_versions));
    assert_eq!(versions, 12, "every read asks for a version");
    assert_eq!(reads, 14, "the first read after each change is made twice");
}

/// Delays the response to `request` for more than a second, while another client writes.
async fn snapshot_read_after_a_late_response(request: impl AsyncFn(&World)) {
    let world = remembering().await;
    another_client_writes(&world, "old");
    // A blind write needs no read version after this, so each request is one call to the proxy.
    world.database.read_version(WITHIN).await.unwrap();
    world.first.script(|script| script.proxy_delay = Duration::from_millis(1_200));
    let calls = || world.first.script(|script| script.asked_for.len() + script.commits.len());
    let before = calls();
    let meanwhile = async {
        while calls() == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        another_client_writes(&world, "new");
    };
    tokio::join!(request(&world), meanwhile);
    world.first.script(|script| script.proxy_delay = Duration::ZERO);
    let read = world.database.get_snapshot(&KEY, WITHIN).await.unwrap();
    assert_eq!(read.value, Some("new".into()));
}

#[tokio::test]
async fn a_snapshot_read_does_not_use_a_read_version_that_arrived_late() {
    snapshot_read_after_a_late_response(async |world| {
        world.database.read_version(WITHIN).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_snapshot_read_does_not_use_a_commit_version_that_arrived_late() {
    snapshot_read_after_a_late_response(async |world| {
        world.database.write(vec![Mutation::Clear { key: "other".into() }], WITHIN).await.unwrap();
    })
    .await;
}

/// Runs a transaction whose first attempt reads an outdated value and then does `act`. Checks that it is run again.
async fn after_an_outdated_read(act: fn(&Transaction) -> Result<(), ClientError>) -> World {
    let (world, began) = (remembering().await, Instant::now());
    let (old, new) = (Some(Value::from("old")), Some(Value::from("new")));
    // On a busy machine the version may be too old to be used by the time the transaction begins.
    while began.elapsed() < WITHIN {
        another_client_writes(&world, "old");
        world.database.read_version(WITHIN).await.unwrap();
        another_client_writes(&world, "new");
        let seen = Mutex::new(Vec::new());
        let body = async |transaction: Transaction| {
            let value = transaction.get(&KEY).await?;
            seen.lock().push(value.clone());
            if value == old {
                act(&transaction)?;
            }
            Ok::<_, ClientError>(value)
        };
        assert_eq!(world.database.run_from(FirstRead::Cached, WITHIN, body).await.unwrap(), new);
        if seen.lock()[0] == old {
            return world;
        }
    }
    panic!("no attempt has read at a cached version");
}

#[tokio::test]
async fn an_attempt_at_a_cached_version_that_writes_nothing_is_run_again() {
    after_an_outdated_read(|_| Ok(())).await;
}

#[tokio::test]
async fn an_attempt_at_a_cached_version_that_fails_is_run_again() {
    after_an_outdated_read(|_| Err(ClientError::InvertedRange)).await;
}

#[tokio::test]
async fn the_attempt_after_a_lost_one_does_not_use_a_cached_version() {
    let world = after_an_outdated_read(|transaction| transaction.clear(&KEY)).await;
    assert!(world.database.begin_cached(WITHIN).is_none());
}

#[tokio::test]
async fn a_commit_at_a_cached_version_conflicts_and_counts_against_the_rate() {
    let world = after_an_outdated_read(|transaction| transaction.clear(&KEY)).await;
    assert!(world.first.script(|script| script.commits[0].begins));
}
