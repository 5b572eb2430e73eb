//! The logs from which a storage takes entries, if some may be behind.

use plinth_api::log::PullAnswer;
use plinth_api::storage::{ASSIGN, Assignment, READ, Status};
use plinth_storage::Limits;
use plinth_storage::format::records::Position;
use plinth_storage::shard::stream::{Stream, Unusable};
use plinth_types::{Epoch, KeyRange, Version};

use crate::fixture::{Log, generation};
use crate::service::{PATIENCE, USER, assignment, new_disk, read, set, start_with, values};

/// Such a log may have missed an epoch, and hold void batches below the recovery version.
#[test]
fn a_log_of_an_earlier_generation_is_refused() {
    let mut stream = Stream::restore(USER, Position { epoch: Epoch(1), version: Version(70) });
    let current = generation(3, Version(90));
    stream.assign(current, vec![KeyRange::all()], 40, false).unwrap();
    let from = |generation| {
        let (end, known_committed) = (Version(80), Version(70));
        stream.accept(PullAnswer { entries: vec![], end, known_committed, generation })
    };

    for earlier in [None, Some(generation(1, Version::ZERO)), Some(generation(2, Version(70)))] {
        assert!(matches!(from(earlier), Err(Unusable::Misfit { .. })), "{earlier:?}");
    }
    assert_eq!(from(Some(current)).unwrap().end, Version(80));
}

#[tokio::test]
async fn a_read_makes_a_storage_leave_its_own_log_if_that_is_behind() {
    let first = generation(1, Version::ZERO);
    let other = Log::start("log-1@node-2", first).await;
    let own = Log::start("log-1@node-1", first).await;
    let mut assigned = Assignment { majority: true, ..assignment(first, &[&other, &own]) };
    assigned.logs[0].peer.service = "log-1@node-2".parse().unwrap();

    // No pull times out, so nothing else can make the storage switch.
    let limits = Limits { pull_wait: PATIENCE, read_wait: PATIENCE, ..Limits::default() };
    let storage = start_with(&new_disk(), limits).await;
    storage.ask(ASSIGN, &assigned).await.unwrap();
    let has = |version: Version| {
        move |status: &Status| status.tags.iter().any(|it| it.tag == USER && it.version >= version)
    };

    for log in [&own, &other] {
        log.push(USER, set("a", "on both"));
        log.commit();
    }
    storage.status_when(has(first.first_version)).await;
    assert_eq!(other.held.borrow().pulls, 0, "the storage prefers its own node's log");

    let missed = other.push(USER, set("a", "missed"));
    other.commit();
    assert_eq!(values(&storage.ask(READ, &read(1, missed, &["a"])).await.unwrap()), ["missed"]);

    // The storage stays with the other log, although no read waits now.
    let next = other.push(USER, set("a", "next"));
    other.commit();
    storage.status_when(has(next)).await;
}

/// Writers wait for this storage's team, and its other members may be pulling from the same log.
#[tokio::test]
async fn a_storage_leaves_a_remote_log_that_stops_although_nobody_reads() {
    // A storage's random id decides which log it prefers, so about half of these begin with the one that stops.
    for _ in 0..10 {
        let first = generation(1, Version::ZERO);
        let logs =
            [Log::start("log-1@node-2", first).await, Log::start("log-1@node-3", first).await];
        let mut assigned =
            Assignment { majority: true, ..assignment(first, &[&logs[0], &logs[1]]) };
        assigned.logs[0].peer.service = "log-1@node-2".parse().unwrap();
        assigned.logs[1].peer.service = "log-1@node-3".parse().unwrap();

        for log in &logs {
            log.push(USER, set("a", "on both"));
            log.commit();
        }
        let missed = logs[0].push(USER, set("a", "missed"));
        logs[0].commit();

        // No pull times out, so nothing else can make the storage switch.
        let limits = Limits { pull_wait: 2 * PATIENCE, ..Limits::default() };
        let storage = start_with(&new_disk(), limits).await;
        storage.ask(ASSIGN, &assigned).await.unwrap();
        storage
            .status_when(|it| it.tags.iter().any(|it| it.tag == USER && it.version >= missed))
            .await;
    }
}
