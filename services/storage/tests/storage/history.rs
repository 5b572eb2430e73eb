//! The history on disk: checks for the model in `model.rs`, and the service across a restart.

use plinth_api::ErrorCode;
use plinth_api::storage::{
    ASSIGN, CHANGES, ChangesRequest, PAST_READ, PastRead, PastRow, RangeRead,
};
use plinth_runtime::Runtime;
use plinth_storage::Refusal;
use plinth_storage::stream::Stream;
use plinth_store::Reader;
use plinth_types::{Epoch, Key, KeyRange, Mutation, Row, VERSIONS_SINCE, Version};

use crate::fixture::{Log, generation};
use crate::model::{Truth, check_pages, keys};
use crate::service::{Running, USER, assignment, new_disk, set, start};

/// Checks every read and feed that the archive accepts against the truth.
pub(crate) fn check(stream: &Stream, store: &dyn Reader, truth: &Truth) {
    let (floor, durable) = (stream.archive().floor(), stream.durable().version);
    for version in truth.data.keys().copied().filter(|version| *version <= durable) {
        for range in keys().map(|key| KeyRange::single(&key)).chain([KeyRange::user_keys()]) {
            let plan = match stream.archived_range(&range, version) {
                Err(Refusal::PastGone { .. }) if version < floor => continue,
                Err(Refusal::RangeGone(_)) => continue,
                plan => plan.unwrap(),
            };
            check_pages(truth.at(version), &range, |_, page| plan.range(store, page).unwrap());
        }
    }
    if floor <= durable {
        check_feed(stream, store, truth);
    }
}

/// Replaying the feed on the data at the floor must give the data at each version.
fn check_feed(stream: &Stream, store: &dyn Reader, truth: &Truth) {
    let (floor, durable) = (stream.archive().floor(), stream.durable().version);
    let users = |version| {
        let mut data = truth.at(version).clone();
        data.retain(|key, _| !key.is_system());
        data
    };
    let plan = stream.archived_changes(floor).unwrap();
    let feed = plan.changes(store, &[KeyRange::user_keys()], durable).unwrap();
    assert_eq!((feed.version, feed.more), (durable, false));
    let mut data = users(floor);
    for transaction in feed.changes.chunk_by(|a, b| a.version == b.version) {
        assert_eq!(data, users(transaction[0].version.minus(1)));
        for change in transaction.iter().cloned() {
            if change.previous.is_some() || (change.row.is_none() && !change.is_previous_lost) {
                assert_eq!(change.previous.as_ref(), data.get(&change.key));
            }
            match (change.row, change.to) {
                (Some(row), _) => {
                    assert!(row.count == 1 || change.previous.is_some() != change.is_previous_lost);
                    // The feed cannot tell that a row written below level 7 has no version.
                    let is_bare = truth.at(change.version.minus(1)).get(VERSIONS_SINCE).is_none()
                        && truth.log.iter().any(|it| {
                            it.prev < change.version
                                && change.version <= it.version
                                && !it.row_fields
                        });
                    data.insert(change.key, if is_bare { Row::new(row.value, None) } else { row });
                }
                (None, None) => drop(data.remove(&change.key)),
                (None, Some(to)) => data.retain(|key, _| *key < change.key || *key >= to),
            }
        }
    }
    assert_eq!(data, users(durable));
}

async fn list(
    storage: &Running,
    version: Version,
    reverse: bool,
) -> Result<Vec<PastRow>, ErrorCode> {
    let (mut rows, mut rest) = (Vec::new(), Some(KeyRange::user_keys()));
    while let Some(range) = rest {
        let read = RangeRead { range, limit: 1_000, reverse };
        let page = storage.ask(PAST_READ, &PastRead { epoch: Epoch(1), version, read }).await?;
        rows.extend(page.rows);
        rest = page.rest;
    }
    Ok(rows)
}

#[tokio::test]
async fn history_survives_a_power_cut_and_then_expires() {
    let (disk, first) = (new_disk(), generation(1, Version::ZERO));
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let name = |number: usize| Key::from(format!("key {number:03}").as_str());
    let old = log.push(USER, (0..500).flat_map(|number| set(name(number), "old")).collect());
    // A hot key has more index entries than one scan returns, and so have the deleted keys.
    let large = "x".repeat(9_000);
    for _ in 0..300 {
        log.push(USER, set(name(100), &large));
    }
    let last = log.push(USER, vec![Mutation::ClearRange(KeyRange::new(name(150), name(450)))]);
    log.commit();
    storage.status_when(|status| status.tags[1].durable == last).await;
    drop(storage);
    disk.power_loss(&*Runtime::real().random());
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();

    let row = |number| PastRow { key: name(number), value: "old".into(), mod_version: None };
    assert!(list(&storage, old, false).await.unwrap().into_iter().eq((0..500).map(row)));
    assert!(list(&storage, old, true).await.unwrap().into_iter().eq((0..500).rev().map(row)));
    assert_eq!(list(&storage, old.minus(1), false).await, Ok(vec![]));
    let ranges = vec![KeyRange::user_keys()];
    let mut feed =
        ChangesRequest { epoch: Epoch(1), ranges, after: old, read_version: last, wait_ms: 0 };
    let mut events = 0;
    while feed.after < last {
        let page = storage.ask(CHANGES, &feed).await.unwrap();
        (events, feed.after) = (events + page.changes.len(), page.version);
    }
    assert_eq!(events, 600);

    // Nothing is written any more, so a timer has to expire it.
    let mut short = assignment(first, &[&log]);
    short.history.ms = 1;
    storage.ask(ASSIGN, &short).await.unwrap();
    let expired =
        async { while list(&storage, old, false).await != Err(ErrorCode::TransactionTooOld) {} };
    tokio::time::timeout(crate::service::PATIENCE, expired).await.unwrap();
    feed.after = old;
    assert_eq!(storage.ask(CHANGES, &feed).await.unwrap_err(), ErrorCode::HistoryGone);
    assert_eq!(list(&storage, last, false).await.unwrap().len(), 200);
}

#[tokio::test]
async fn range_deletion_is_reported_in_key_order_wherever_the_keys_are() {
    let (disk, first) = (new_disk(), generation(1, Version::ZERO));
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let flushed = log.push(USER, [set("a", "1"), set("c", "1")].concat());
    log.commit();
    storage.status_when(|status| status.tags[1].durable == flushed).await;
    // After a restart these two keys are only on disk, and the next one is only in memory.
    drop(storage);
    disk.process_crash();
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let after = log.push(USER, set("b", "1"));
    let last = log.push(USER, vec![Mutation::ClearRange(KeyRange::user_keys())]);
    log.commit();
    storage.status_when(|status| status.tags[1].durable == last).await;

    let ranges = vec![KeyRange::user_keys()];
    let feed = ChangesRequest { epoch: Epoch(1), ranges, after, read_version: last, wait_ms: 0 };
    let page = storage.ask(CHANGES, &feed).await.unwrap();
    let keys: Vec<Key> = page.changes.into_iter().map(|change| change.key).collect();
    assert_eq!(keys, ["a", "b", "c"].map(Key::from));
}
