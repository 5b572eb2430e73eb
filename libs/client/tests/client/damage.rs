//! Reads and watches on two replicas that have damage.

use std::time::Duration;

use plinth_api::storage::RowChange;
use plinth_api::{ErrorCode, Problem};
use plinth_client::{ClientError, RowOptions, RowRead};
use plinth_types::{Epoch, Key, KeyRange, Version};

use crate::world::{WITHIN, World};

/// The read version of the played epoch.
const LATEST: Version = Version(500);

fn keys(letters: &str) -> Vec<Key> {
    letters.bytes().map(|letter| Key::from(vec![letter])).collect()
}

/// Creates two replicas of the keys `a` to `f`, each of which cannot read some of them.
async fn damaged(first: &str, second: &str) -> World {
    let world = World::new().await;
    for (played, letters) in [(&world.first, first), (&world.second, second)] {
        played.script(|script| {
            script.listed = keys("abcdef");
            script.damaged = keys(letters);
        });
    }
    world.appoint(Epoch(5), 0);
    world
}

fn damage_of(error: ClientError) -> Problem {
    let problem = Problem::from(error);
    assert_eq!(problem.code, ErrorCode::Damaged, "{problem}");
    problem
}

#[tokio::test]
async fn a_range_is_read_if_each_key_has_a_good_copy() {
    let range = KeyRange::new("a".into(), "z".into());
    for (first, second) in [("b", "d"), ("ace", "bdf"), ("abcde", "f")] {
        let world = damaged(first, second).await;
        for (reverse, expected) in [(false, "abcdef"), (true, "fedcba")] {
            let options = RowOptions { reverse, ..RowOptions::default() };
            let page = world.database.range_rows_at(&range, LATEST, options, WITHIN).await.unwrap();
            let found: Vec<Key> = page.rows.into_iter().map(|row| row.key).collect();
            assert_eq!((found, page.rest), (keys(expected), None), "{first} and {second}");
        }

        // A backup reads the history, one response at a time.
        let (mut found, mut rest) = (Vec::new(), Some(range.clone()));
        while let Some(range) = rest {
            let page = world.database.scan_rows(&range, LATEST, 100, WITHIN).await.unwrap();
            found.extend(page.rows.into_iter().map(|row| row.key));
            rest = page.rest;
        }
        assert_eq!(found, keys("abcdef"));
    }
}

#[tokio::test]
async fn a_lost_key_fails_only_the_pages_that_reach_it() {
    let world = damaged("be", "ce").await;
    let range = KeyRange::new("a".into(), "z".into());
    let read = |limit| {
        let options = RowOptions { limit, ..RowOptions::default() };
        world.database.range_rows_at(&range, LATEST, options, WITHIN)
    };

    assert_eq!(read(4).await.unwrap().rows.len(), 4);
    assert_eq!(damage_of(read(5).await.unwrap_err()).damaged_key(), Some(Key::from("e")));
}

#[tokio::test]
async fn a_watch_fails_only_if_every_replica_has_damage() {
    let ranges = [KeyRange::user_keys()];
    let key = Key::from("a");
    let seen = RowRead { version: Version(400), row: None };
    for (first, second) in [("a", ""), ("", "a"), ("a", "a")] {
        let world = damaged(first, second).await;
        let changes =
            world.database.row_changes(&ranges, seen.version, Duration::ZERO, WITHIN).await;
        let row = world.database.watch_row(&key, &seen, u32::MAX, WITHIN).await;

        if first == second {
            assert!(damage_of(changes.unwrap_err()).detail.contains("history"));
            assert_eq!(damage_of(row.unwrap_err()).facts["key"], "a");
        } else {
            assert_eq!(changes.unwrap().version, LATEST);
            assert!(row.unwrap().unwrap().row.is_some());
        }
    }
}

#[tokio::test]
async fn previous_values_are_read_around_a_lost_key() {
    let world = damaged("b", "b").await;
    let removal = |key| RowChange {
        version: LATEST,
        key,
        row: None,
        previous: None,
        is_previous_lost: true,
        to: None,
    };

    let mut changes: Vec<RowChange> = keys("ac").into_iter().map(removal).collect();
    world.database.read_previous(&mut changes, u32::MAX, WITHIN).await.unwrap();
    assert!(changes.iter().all(|change| change.previous.is_some()));

    let mut changes: Vec<RowChange> = keys("abc").into_iter().map(removal).collect();
    let error = world.database.read_previous(&mut changes, u32::MAX, WITHIN).await.unwrap_err();
    assert!(damage_of(error).detail.contains("\"b\" before version"));
}
