//! Whole rows through the service: headers when memory is short or a row is damaged, counts, and large values.

use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use plinth_api::ErrorCode;
use plinth_api::check::{SCRUB, ScrubRequest};
use plinth_api::storage::{
    ASSIGN, ChangesRequest, KeyRowsRead, KeyRowsRequest, READ_KEY_ROWS, READ_RANGE_ROWS,
    ROW_CHANGES, RangeContent, RangeRead, RangeRowsRequest,
};
use plinth_runtime::{Faults, Runtime};
use plinth_storage::Limits;
use plinth_storage::format::records;
use plinth_store::SimulatedDisk;
use plinth_system_config::keys;
use plinth_types::{
    AtomicOp, Epoch, Key, KeyRange, LARGE_VALUE_LIMIT, LeaseId, Mutation, Row, Tag, Value, Version,
};

use crate::fixture::{Log, generation};
use crate::service::{Running, USER, assignment, for_large_entries, new_disk, set, start_in};

/// Makes every read wait for the disk.
struct NoCache;

impl Faults for NoCache {
    fn fires(&self, point: &'static str) -> bool {
        point == "storage.cache_miss"
    }
}

/// Stores mutations, and restarts the storage so that the rows are only on disk.
async fn stored(
    mutations: Vec<Mutation>,
    limits: Limits,
) -> (SimulatedDisk, Log, Running, Version) {
    let limits = for_large_entries(limits);
    let (disk, first) = (new_disk(), generation(1, Version::ZERO));
    let log = Log::start("log-1@node-1", first).await;
    log.held.send_modify(|held| held.row_fields = true);
    let start = async || {
        let runtime = Runtime::real().with_faults(Arc::new(NoCache));
        let storage = start_in(runtime, "storage-1@node-1", &disk, limits).await;
        storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
        storage
    };
    let storage = start().await;
    let mut version = Version::ZERO;
    // The faked log returns all new entries at once, and a response has a limit.
    for part in mutations.chunks(8) {
        version = commit(&log, &storage, part.to_vec()).await;
    }
    drop(storage);
    disk.process_crash();
    let storage = start().await;
    (disk, log, storage, version)
}

/// Returns limits that leave every value in its row, as stores of the levels below 14 have them.
fn inline() -> Limits {
    Limits { filed_bytes: usize::MAX, ..Limits::default() }
}

async fn commit(log: &Log, storage: &Running, mutations: Vec<Mutation>) -> Version {
    let version = log.push(USER, mutations);
    log.commit();
    storage.status_when(|status| status.tags[1].durable == version).await;
    version
}

fn keys_at(version: Version, reads: impl Iterator<Item = Vec<Key>>) -> KeyRowsRequest {
    let read = |keys| KeyRowsRead { version, newest: false, keys, value_limit: u32::MAX };
    KeyRowsRequest { epoch: Epoch(1), reads: reads.map(read).collect(), is_patient: true }
}

async fn row(storage: &Running, key: Key, version: Version) -> Row {
    let answer = storage.ask(READ_KEY_ROWS, &keys_at(version, [vec![key]].into_iter())).await;
    let read = answer.unwrap().reads.remove(0);
    assert_eq!(read.problem, None);
    read.rows[0].clone().unwrap()
}

fn name(number: u8) -> Key {
    Key::from(vec![b'k', number])
}

fn large(count: u8) -> Vec<Mutation> {
    let value = Value::from(vec![7; LARGE_VALUE_LIMIT]);
    (0..count).map(|number| Mutation::Set { key: name(number), value: value.clone() }).collect()
}

/// Returns the number of rows, and of requests.
async fn count(
    storage: &Running,
    version: Version,
    content: RangeContent,
    is_past: bool,
) -> (u64, usize) {
    let (mut rest, mut rows, mut requests) = (Some(KeyRange::user_keys()), 0, 0);
    while let Some(range) = rest {
        let read = RangeRead { range, limit: 1_000, reverse: false };
        let request = RangeRowsRequest {
            epoch: Epoch(1),
            version,
            read,
            limit_bytes: u32::MAX,
            content,
            is_past,
        };
        let part = storage.ask(READ_RANGE_ROWS, &request).await.unwrap();
        (rest, rows, requests) = (part.rest, rows + part.count, requests + 1);
    }
    (rows, requests)
}

#[tokio::test]
async fn a_restored_header_is_continued_although_the_old_value_is_not_kept() {
    let (changed, created, lease) = (Some(Version(5)), Some(Version(2)), Some(LeaseId(9)));
    let restored = Row { created, count: 4, lease, ..Row::new(vec![0; 5_000].into(), changed) };
    let limits = Limits { replaced_bytes: 1_000, ..inline() };
    let (_, log, storage, after) =
        stored(vec![Mutation::restore("a".into(), restored.clone())], limits).await;
    assert_eq!(row(&storage, "a".into(), after).await, restored);

    let version = commit(&log, &storage, set("a", "new")).await;
    let expected = Row { created, count: 5, ..Row::new("new".into(), Some(version)) };
    assert_eq!(row(&storage, "a".into(), version).await, expected);
    let ranges = vec![KeyRange::user_keys()];
    let feed = ChangesRequest {
        epoch: Epoch(1),
        ranges,
        after,
        read_version: version,
        wait_ms: 0,
        is_prompt: false,
    };
    let change = storage.ask(ROW_CHANGES, &feed).await.unwrap().changes.remove(0);
    assert_eq!(
        (change.row, change.previous, change.is_previous_lost),
        (Some(expected), None, true)
    );
}

#[tokio::test]
async fn clearing_an_absent_key_is_no_change_although_the_budget_is_spent() {
    let limits = Limits { replaced_bytes: 1_000, ..inline() };
    let large = Mutation::Set { key: "a".into(), value: vec![0; 5_000].into() };
    let (_, log, storage, after) = stored([vec![large], set("c", "1")].concat(), limits).await;
    // The old value of the first key spends the budget.
    let clears = ["a", "b", "c"].map(|key| Mutation::Clear { key: key.into() });
    let version = commit(&log, &storage, clears.to_vec()).await;
    let ranges = vec![KeyRange::user_keys()];
    let feed = ChangesRequest {
        epoch: Epoch(1),
        ranges,
        after,
        read_version: version,
        wait_ms: 0,
        is_prompt: false,
    };
    let changes = storage.ask(ROW_CHANGES, &feed).await.unwrap().changes;
    let removed: Vec<_> = changes.into_iter().map(|it| (it.key, it.is_previous_lost)).collect();
    assert_eq!(removed, [("a".into(), true), ("c".into(), true)]);
}

#[tokio::test]
async fn a_damaged_row_can_be_cleared_but_setting_it_stops_its_tag() {
    let (disk, log, storage, _) =
        stored([set("a", "1"), set("b", "1")].concat(), Limits::default()).await;
    for key in [b"a", b"b"] {
        assert!(disk.corrupt_row(Path::new("/data/storage-1/store"), records::USER, key));
    }
    let version =
        commit(&log, &storage, [vec![Mutation::Clear { key: "a".into() }], set("a", "2")].concat())
            .await;
    assert_eq!(row(&storage, "a".into(), version).await, Row::new("2".into(), Some(version)));

    // The director rebuilds a member that lacks a tag, and reports the damage if it cannot.
    log.push(USER, set("b", "2"));
    let status = storage.status_when(|status| status.lacks.contains(&USER)).await;
    assert_eq!((status.lacks.len(), status.tags[1].version), (1, version));
    let poll = ScrubRequest { epoch: Epoch(1), store: status.store, pass: None };
    assert_eq!(storage.ask(SCRUB, &poll).await, Err(ErrorCode::Damaged));

    let later = log.push(Tag::SYSTEM, set(keys::CONFIG, "config 2"));
    log.commit();
    assert_eq!(storage.shard_config(later).await.config, Some("config 2".into()));
    assert!(!storage.exit.is_finished());
}

/// Stores the keys `a` to `c`, and damages the row of `b`.
async fn damaged() -> (SimulatedDisk, Log, Running, Version) {
    let mutations = [set("a", "1"), set("b", "1"), set("c", "1")].concat();
    let (disk, log, storage, version) = stored(mutations, Limits::default()).await;
    assert!(disk.corrupt_row(Path::new("/data/storage-1/store"), records::USER, b"b"));
    (disk, log, storage, version)
}

#[tokio::test]
async fn damage_that_a_read_meets_is_reported_until_a_pass_has_verified_the_rows() {
    let (_disk, _log, storage, version) = damaged().await;
    let store = storage.status_when(|_| true).await.store;
    let poll = ScrubRequest { epoch: Epoch(1), store, pass: None };
    row(&storage, "a".into(), version).await;
    assert!(storage.ask(SCRUB, &poll).await.is_ok());

    let read = keys_at(version, [vec!["b".into()]].into_iter());
    assert!(storage.ask(READ_KEY_ROWS, &read).await.unwrap().reads[0].problem.is_some());
    for _ in 0..2 {
        assert_eq!(storage.ask(SCRUB, &poll).await, Err(ErrorCode::Damaged));
    }

    // The director asks for a scrub only after the comparisons have found nothing.
    assert!(storage.ask(SCRUB, &ScrubRequest { pass: Some(1), ..poll }).await.is_ok());
    assert!(storage.ask(SCRUB, &poll).await.is_ok());
}

#[tokio::test]
async fn a_read_that_meets_damage_names_the_key() {
    let (_disk, _log, storage, version) = damaged().await;

    let read = keys_at(version, [vec!["a".into(), "b".into(), "c".into()]].into_iter());
    let problem = storage.ask(READ_KEY_ROWS, &read).await.unwrap().reads.remove(0).problem.unwrap();
    assert_eq!(problem.code, ErrorCode::Damaged);
    assert!(problem.detail.contains("the key \"b\""), "{problem}");
}

#[tokio::test]
async fn counts_and_key_listings_skip_the_values_that_are_stored_separately() {
    for (limits, expected) in [(inline(), 8..=9), (Limits::default(), 1..=1)] {
        let (disk, log, storage, _) = stored(set("a", "small"), limits).await;
        let assigned = assignment(generation(1, Version::ZERO), &[&log]);
        let version = commit(&log, &storage, large(8)).await;
        drop(storage);
        disk.process_crash();

        let storage = start_in(Runtime::real(), "storage-1@node-1", &disk, Limits::default()).await;
        storage.ask(ASSIGN, &assigned).await.unwrap();
        assert_eq!(row(&storage, name(7), version).await.value.0.len(), LARGE_VALUE_LIMIT);
        for is_past in [false, true] {
            for content in [RangeContent::Count, RangeContent::Rows { value_limit: 0 }] {
                let (rows, requests) = count(&storage, version, content, is_past).await;
                // The second count knows the result of the first.
                let is_repeated = is_past && content == RangeContent::Count;
                assert!(
                    rows == 9
                        && if is_repeated { requests == 1 } else { expected.contains(&requests) },
                    "{rows} rows, {requests} requests"
                );
            }
        }
    }
}

#[tokio::test]
async fn large_values_are_read_counted_and_replaced_in_bounded_parts() {
    let limits = Limits { response_bytes: 4 << 20, ..inline() };
    let (_, log, storage, old) = stored(large(40), limits).await;
    // The memory holds two responses, so these reads wait for each other.
    for row in join_all((0..12).map(|number| row(&storage, name(number), old))).await {
        assert_eq!(row.value.0.len(), LARGE_VALUE_LIMIT);
    }
    let one_read = keys_at(old, [(0..40).map(name).collect()].into_iter());
    assert_eq!(storage.ask(READ_KEY_ROWS, &one_read).await.unwrap().reads[0].rows.len(), 3);
    let batch =
        KeyRowsRequest { is_patient: false, ..keys_at(old, (0..40).map(|it| vec![name(it)])) };
    let reads = storage.ask(READ_KEY_ROWS, &batch).await.unwrap().reads;
    assert!((1..=3).contains(&reads.iter().map(|read| read.rows.len()).sum::<usize>()));
    assert!(reads.iter().flat_map(|read| &read.problem).all(|it| it.code == ErrorCode::Overloaded));
    for is_past in [false, true] {
        for content in [RangeContent::Count, RangeContent::Rows { value_limit: 0 }] {
            let (rows, requests) = count(&storage, old, content, is_past).await;
            // The second count knows the result of the first.
            let is_repeated = is_past && content == RangeContent::Count;
            assert!(
                rows == 40 && (requests >= 40) != is_repeated,
                "{rows} rows in {requests} requests"
            );
        }
    }

    // One small transaction replaces 60 MiB. Only the first bytes of the last rows are kept.
    let atomic = |number, op, bytes| Mutation::Atomic {
        key: name(number),
        op,
        operand: vec![7; bytes].into(),
    };
    let atomics = [
        atomic(37, AtomicOp::AppendIfFits, 1),
        atomic(38, AtomicOp::CompareAndClear, 300),
        atomic(39, AtomicOp::Add, 400),
    ];
    let sets = (0..37).flat_map(|it| set(name(it), "small"));
    let new = commit(&log, &storage, sets.chain(atomics).collect()).await;
    for (number, byte, length, count) in
        [(37, 7, LARGE_VALUE_LIMIT, 1), (38, 7, LARGE_VALUE_LIMIT, 1), (39, 14, 400, 2)]
    {
        let row = row(&storage, name(number), new).await;
        assert!(row.value == vec![byte; length].into() && row.count == count, "key {number}");
    }
    // The keys were created by five batches, ten versions apart.
    for (number, created) in [(0, old.minus(40)), (36, old)] {
        let expected =
            Row { created: Some(created), count: 2, ..Row::new("small".into(), Some(new)) };
        assert_eq!(row(&storage, name(number), new).await, expected);
    }
    let (epoch, ranges) = (Epoch(1), vec![KeyRange::user_keys()]);
    let feed = ChangesRequest {
        epoch,
        ranges,
        after: old,
        read_version: new,
        wait_ms: 0,
        is_prompt: false,
    };
    let changes = storage.ask(ROW_CHANGES, &feed).await.unwrap().changes;
    let lost = changes.iter().filter(|change| change.is_previous_lost).count();
    assert_eq!((changes.len(), lost), (38, 28), "a response holds 16 MiB of replaced values");
    assert_eq!(count(&storage, new, RangeContent::Count, false).await.0, 40);
}
