//! The history on disk: checks for the model in `model.rs`, and the service across a restart.

use std::cell::Cell;

use bytes::Bytes;
use plinth_api::ErrorCode;
use plinth_api::storage::{
    ASSIGN, ChangesRequest, HistoryLimits, READ_RANGE_ROWS, ROW_CHANGES, RangeContent, RangeRead,
};
use plinth_runtime::Runtime;
use plinth_storage::Refusal;
use plinth_storage::format::history::archive::Retention;
use plinth_storage::format::page::RangePage;
use plinth_storage::format::tables::META;
use plinth_storage::shard::stream::Stream;
use plinth_storage::shard::window::RowBudget;
use plinth_store::{Direction, Durability, Reader, ScanLimit, Scanned, StoreError, Table};
use plinth_types::{Epoch, Key, KeyRange, KeyRow, Mutation, Row, VERSIONS_SINCE, Version};

use crate::fixture::{Log, generation};
use crate::model::{Replica, check_pages, rows};
use crate::service::{Running, USER, assignment, new_disk, past_read, set, start};
use crate::truth::{Truth, keys};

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
) -> Result<Vec<KeyRow>, ErrorCode> {
    let (mut rows, mut rest) = (Vec::new(), Some(KeyRange::user_keys()));
    while let Some(range) = rest {
        let read = RangeRead { range, limit: 1_000, reverse };
        let page = storage.ask(READ_RANGE_ROWS, &past_read(Epoch(1), version, read)).await?;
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

    let row = |number| KeyRow { key: name(number), row: Row::new("old".into(), None) };
    assert!(list(&storage, old, false).await.unwrap().into_iter().eq((0..500).map(row)));
    assert!(list(&storage, old, true).await.unwrap().into_iter().eq((0..500).rev().map(row)));
    assert_eq!(list(&storage, old.minus(1), false).await, Ok(vec![]));
    let ranges = vec![KeyRange::user_keys()];
    let mut feed = ChangesRequest {
        epoch: Epoch(1),
        ranges,
        after: old,
        read_version: last,
        wait_ms: 0,
        is_prompt: false,
    };
    let mut events = 0;
    while feed.after < last {
        let page = storage.ask(ROW_CHANGES, &feed).await.unwrap();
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
    assert_eq!(storage.ask(ROW_CHANGES, &feed).await.unwrap_err(), ErrorCode::HistoryGone);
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
    let feed = ChangesRequest {
        epoch: Epoch(1),
        ranges,
        after,
        read_version: last,
        wait_ms: 0,
        is_prompt: false,
    };
    let page = storage.ask(ROW_CHANGES, &feed).await.unwrap();
    let keys: Vec<Key> = page.changes.into_iter().map(|change| change.key).collect();
    assert_eq!(keys, ["a", "b", "c"].map(Key::from));
}

#[tokio::test]
async fn an_imported_row_is_absent_before_its_import() {
    let (disk, first) = (new_disk(), generation(1, Version::ZERO));
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let before = log.push(USER, set("own", "1"));
    // Its header claims that it existed at that version, and names a change that this cluster never had.
    let row = Row::new("2".into(), Some(before.plus(1_000_000)));
    let row = Row { created: Some(Version(1)), count: 2, ..row };
    let last = log.push(USER, vec![Mutation::restore("imported".into(), row)]);
    log.commit();
    storage.status_when(|status| status.tags[1].durable == last).await;
    let own = KeyRow { key: "own".into(), row: Row::new("1".into(), None) };
    assert_eq!(list(&storage, before, false).await, Ok(vec![own]));
}

/// Returns the index entries of 100 keys that are overwritten 40 times together, and the reads of the disk that listing
/// them at their first version takes.
async fn index_entries_and_reads(index_interval: u64) -> (usize, usize) {
    let mut truth = Truth { row_fields_from: 0, ..Truth::new() };
    let mut replica = Replica::open(new_disk()).await;
    replica.assign(truth.generation);
    let limits = HistoryLimits { ms: 1_000, bytes: 1 << 30 };
    let retention = Retention { index_interval, ..Retention::new(limits, 0) };
    let mut first = None;
    for round in 0..=40 {
        for number in 0..100 {
            truth.append(set(format!("key {number:02}").as_str(), &format!("{round:050}")));
        }
        truth.known_committed = truth.end;
        first.get_or_insert(truth.end);
        let mut budget = RowBudget::of(usize::MAX);
        for entry in std::mem::take(&mut truth.log) {
            replica
                .stream
                .apply(&entry, &replica.stream.unapplied(&entry), &*replica.store, &mut budget)
                .unwrap();
        }
        replica.stream.advance(truth.end, truth.end, usize::MAX);
        let flush =
            replica.stream.flush(usize::MAX, replica.store.writer(), &retention).unwrap().unwrap();
        // The values stay in their rows.
        replica.store.rows().write(flush.batch, Durability::Synced).await.unwrap();
        replica.stream.flushed(usize::MAX);
    }
    let (first, range) = (first.unwrap(), KeyRange::user_keys());
    let (plan, store) = (replica.stream.archived_range(&range, first).unwrap(), &*replica.store);
    let counted = CountedReads(store, Cell::new(0));
    let (mut found, mut rest) = (Vec::new(), Some(range));
    while let Some(range) = rest {
        let request = RangeRead { range, limit: 100, reverse: false };
        let page = RangePage::new(&request, RangeContent::Rows { value_limit: 50 }, usize::MAX);
        let part = plan.range(&counted, page).unwrap();
        found.extend(part.rows);
        rest = part.rest;
    }
    assert_eq!(found, rows(truth.at(first), &KeyRange::user_keys()));
    let history = store.scan(META, b"history/", Some(b"history0"), Direction::Forward, usize::MAX);
    // An entry's value is the name of a chunk.
    (history.unwrap().iter().filter(|(_, value)| value.len() == 12).count(), counted.1.get())
}

struct CountedReads<'a>(&'a dyn Reader, Cell<usize>);

impl Reader for CountedReads<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.1.update(|reads| reads + 1);
        self.0.get(table, key)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        self.1.update(|reads| reads + 1);
        self.0.scan_part(table, from, to, direction, limit)
    }
}

#[tokio::test]
async fn a_sparse_index_is_small_and_a_listing_of_hot_keys_shares_its_chunks() {
    let (dense, sparse) = (index_entries_and_reads(1).await, index_entries_and_reads(8).await);
    assert_eq!((dense.0, sparse.0), (4_000, 500));
    assert!(sparse.1 <= 2 * dense.1 && sparse.1 < 100, "{sparse:?}, and {dense:?} if dense");
}
