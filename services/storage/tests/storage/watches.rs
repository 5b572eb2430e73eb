//! Watches of single keys.

use plinth_api::ErrorCode;
use plinth_api::storage::{ASSIGN, READ, ReadRequest, RowWatchRequest, TagStatus, WATCH_ROW};
use plinth_system_config::keys;
use plinth_types::{Epoch, Row, Tag, Version};

use crate::fixture::{Log, generation};
use crate::service::{USER, assignment, new_disk, read, set, start, values};

/// Returns a row without a version, as the faked log's entries write it.
fn row(value: &str) -> Row {
    Row::new(value.into(), None)
}

#[tokio::test]
async fn a_watch_fires_for_another_value_once_that_is_committed() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let one = log.push(USER, set("a", "1"));
    log.commit();
    let watch = |seen: Option<&str>, from: Version, wait_ms: u64| RowWatchRequest {
        epoch: Epoch(1),
        key: "a".into(),
        seen: seen.map(row),
        from,
        wait_ms,
        value_limit: 9,
    };
    let at_once = storage.ask(WATCH_ROW, &watch(None, one, 20_000)).await.unwrap();
    assert_eq!((at_once.changed, at_once.row), (true, Some(row("1"))));
    let nothing = storage.ask(WATCH_ROW, &watch(Some("1"), one, 1)).await.unwrap();
    assert_eq!((nothing.changed, nothing.row), (false, None));

    // The same value again, and another key, are no change; what is not committed is none yet.
    let two = one.plus(20);
    let (waiting, early) = (watch(Some("1"), one, 20_000), watch(Some("1"), two, 20_000));
    let (waiting, early, ()) =
        tokio::join!(storage.ask(WATCH_ROW, &waiting), storage.ask(WATCH_ROW, &early), async {
            log.push(USER, set("a", "1"));
            log.push(USER, set("b", "1"));
            let version = log.push(USER, set("a", "2"));
            storage.ask(READ, &read(1, version, &["a"])).await.unwrap();
            let newest = ReadRequest { newest: true, ..read(1, Version::ZERO, &["a"]) };
            let answer = storage.ask(READ, &newest).await.unwrap();
            assert_eq!((values(&answer), answer.version), (vec!["1".to_owned()], one));
            log.commit();
        });
    for answer in [waiting.unwrap(), early.unwrap()] {
        assert_eq!((answer.changed, answer.row), (true, Some(row("2"))));
    }

    // A new epoch ends a watch: the watcher begins again.
    let version = log.held.borrow().end;
    let waiting = watch(Some("2"), version, 20_000);
    let second = generation(2, version);
    let (ended, ()) = tokio::join!(storage.ask(WATCH_ROW, &waiting), async {
        log.begin(second);
        storage.ask(ASSIGN, &assignment(second, &[&log])).await.unwrap();
    });
    assert_eq!(ended.unwrap_err(), ErrorCode::StaleEpoch);
}

/// It knows that a change is committed before the change comes.
#[tokio::test]
async fn a_watch_fires_at_once_while_the_storage_catches_up() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let one = log.push(USER, set("a", "1"));
    log.held.send_modify(|held| held.page_end = one);
    let two = log.push(USER, set("a", "2"));
    log.commit();
    let is_behind = |tag: &TagStatus| tag.version == one && tag.known_committed == two;
    storage.status_when(|status| is_behind(&status.tags[1])).await;

    let (epoch, key, seen) = (Epoch(1), "a".into(), Some(row("1")));
    let watch = RowWatchRequest { epoch, key, seen, from: one, wait_ms: 20_000, value_limit: 9 };
    let (answer, ()) = tokio::join!(storage.ask(WATCH_ROW, &watch), async {
        storage.ask(READ, &read(1, one, &["a"])).await.unwrap();
        log.held.send_modify(|held| held.page_end = two);
    });
    assert_eq!(answer.unwrap().row, Some(row("2")));
}

#[tokio::test]
async fn a_watch_fires_for_a_system_key_that_the_feed_omits() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&new_disk()).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let from = log.push(Tag::SYSTEM, set(keys::CONFIG, "1"));
    log.commit();
    storage.shard_config(from).await;

    let (epoch, key, seen) = (Epoch(1), keys::CONFIG.into(), Some(row("1")));
    let watch = RowWatchRequest { epoch, key, seen, from, wait_ms: 20_000, value_limit: 9 };
    let (answer, ()) = tokio::join!(storage.ask(WATCH_ROW, &watch), async {
        // A watch that times out shows that the other one has had time to begin waiting.
        let short = RowWatchRequest { wait_ms: 100, ..watch.clone() };
        assert!(!storage.ask(WATCH_ROW, &short).await.unwrap().changed);
        log.push(Tag::SYSTEM, set(keys::CONFIG, "2"));
        log.commit();
    });
    assert_eq!(answer.unwrap().row, Some(row("2")));
}
