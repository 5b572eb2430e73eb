//! The scrub finds damage outside the rows, and none in a healthy store.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use plinth_api::ErrorCode;
use plinth_api::check::{SCRUB, ScrubRequest};
use plinth_api::storage::{ASSIGN, Assignment, HistoryLimits, READ};
use plinth_runtime::Runtime;
use plinth_storage::Limits;
use plinth_storage::format::history::archive::Retention;
use plinth_storage::format::large_values::ValueStore;
use plinth_storage::format::records;
use plinth_storage::format::tables::{META, TABLES, VALUES};
use plinth_storage::format::value_files::FileLimits;
use plinth_storage::format::value_keys::VERSIONED;
use plinth_storage::shard::stream::Stream;
use plinth_storage::shard::window::RowBudget;
use plinth_store::data_files::FILES;
use plinth_store::{Batch, Direction, Disk as _, Durability, SimulatedDisk, Store as _, Table};
use plinth_types::{Epoch, Mutation, Version};

use crate::fixture::{Log, generation};
use crate::model::move_into_table;
use crate::service::{Running, USER, assignment, new_disk, read, set, start_assigned, start_with};

const STORE: &str = "/data/storage-1/store";
const LONG: HistoryLimits = HistoryLimits { ms: 300_000, bytes: 1 << 30 };

/// Makes each step end after one chunk or value.
fn limits() -> Limits {
    Limits { scrub_bytes: 1, value_file_bytes: 10_000, ..Limits::default() }
}

async fn commit(log: &Log, storage: &Running, mutations: Vec<Mutation>) -> Version {
    let version = log.push(USER, mutations);
    log.commit();
    storage.status_when(|status| status.tags[1].durable == version).await;
    version
}

/// Overwrites a large value, and creates or deletes enough small ones for several chunks.
fn transaction(number: u8) -> Vec<Mutation> {
    let small = (0..20).map(|it| vec![b's', it].into()).map(|key| match number % 2 {
        0 => Mutation::Set { key, value: vec![number; 1_000].into() },
        _ => Mutation::Clear { key },
    });
    small
        .chain([Mutation::Set { key: "large".into(), value: vec![number; 5_000].into() }])
        .collect()
}

async fn start(history: HistoryLimits) -> (SimulatedDisk, Log, Assignment, Running) {
    let (disk, first) = (new_disk(), generation(1, Version::ZERO));
    let log = Log::start("log-1@node-1", first).await;
    log.held.send_modify(|held| held.row_fields = true);
    let assigned = Assignment { history, ..assignment(first, &[&log]) };
    let storage = start_assigned(&disk, limits(), &assigned).await;
    commit(&log, &storage, set("a", "the first change of the history")).await;
    (disk, log, assigned, storage)
}

/// Runs a whole pass, and returns the number of its steps.
async fn scrub(storage: &Running, pass: u64) -> Result<usize, ErrorCode> {
    let store = storage.status_when(|_| true).await.store;
    let request = ScrubRequest { epoch: Epoch(1), store, pass: Some(pass) };
    let mut steps = 1;
    while !storage.ask(SCRUB, &request).await?.is_done {
        steps += 1;
    }
    Ok(steps)
}

#[derive(Clone, Copy, Debug)]
enum Harm {
    Delete,
    Garble,
    FailReads,
}

/// Applies three transactions to a stopped storage. Their small values stay in the chunks, and the
/// large ones that they replace are in the table of values.
async fn store_old_history(disk: &SimulatedDisk, log: &Log, assigned: &Assignment) {
    let inline_bytes = 2 << 10;
    let index_interval = limits().index_interval;
    let rows = disk.open(Path::new(STORE), &TABLES).await.unwrap();
    let file_limits = FileLimits { value_bytes: inline_bytes, ..limits().file_limits() };
    let store = ValueStore::open(rows, file_limits).unwrap();
    let mut found = records::read(&store).unwrap();
    let archive = found.archives.remove(&USER).unwrap();
    let mut stream = Stream::restore(USER, found.tags[&USER]).with_archive(archive);
    let ranges = assigned.tags[1].ranges.clone();
    stream.assign(assigned.generation, ranges, assigned.window_versions, false).unwrap();

    let retention = Retention { index_interval, ..Retention::new(LONG, Runtime::real().unix_ms()) };
    for number in 0..3 {
        move_into_table(&store, inline_bytes).await;
        let version = log.push(USER, transaction(number));
        let entry = log.held.borrow().entries.last().unwrap().clone();
        log.commit();

        let mut budget = RowBudget::of(usize::MAX);
        stream.apply(&entry, &stream.unapplied(&entry), &store, &mut budget).unwrap();
        stream.advance(version, version, 0);
        let flush = stream.flush(usize::MAX, store.writer(), &retention).unwrap();
        store.write(flush.unwrap().batch, Durability::Synced).await.unwrap();
        stream.flushed(0);
    }
}

/// Harms one of the rows with a prefix, and expects the next pass to find that.
async fn expect_damage(table: Table, prefix: &[u8], position: usize, harm: Harm) {
    let (disk, log, assigned, storage) = start(LONG).await;
    drop(storage);
    disk.process_crash();
    store_old_history(&disk, &log, &assigned).await;

    let storage = start_assigned(&disk, limits(), &assigned).await;
    assert!(scrub(&storage, 1).await.unwrap() > 10);
    drop(storage);
    disk.process_crash();

    let store = disk.open(Path::new(STORE), &TABLES).await.unwrap();
    let rows = store.scan(table, prefix, None, Direction::Forward, position + 1).unwrap();
    let (key, mut batch) = (rows[position].0.clone(), Batch::new());
    assert!(key.starts_with(prefix), "{key:?}");
    match harm {
        Harm::Delete => _ = batch.delete(table, key),
        Harm::Garble => _ = batch.put(table, key, Bytes::from_static(b"not a record")),
        Harm::FailReads => assert!(disk.corrupt_row(Path::new(STORE), table, &key)),
    }
    store.write(batch, Durability::Synced).await.unwrap();
    drop(store);

    let storage = start_with(&disk, limits()).await;
    storage.ask(ASSIGN, &assigned).await.unwrap();
    for _ in 0..2 {
        assert_eq!(scrub(&storage, 2).await, Err(ErrorCode::Damaged), "{harm:?} at {position}");
    }
}

#[tokio::test]
async fn a_missing_or_damaged_chunk_is_found() {
    tokio::join!(
        expect_damage(META, b"history/", 0, Harm::Delete),
        expect_damage(META, b"history/", 2, Harm::Delete),
        expect_damage(META, b"history/", 3, Harm::Garble),
        expect_damage(META, b"history/", 3, Harm::FailReads),
    );
}

#[tokio::test]
async fn an_index_entry_without_its_chunk_is_found() {
    // The segment has ten chunks, and the garbled entry is a well-formed name.
    expect_damage(META, b"history/", 15, Harm::Garble).await;
}

#[tokio::test]
async fn a_missing_or_damaged_value_that_only_the_history_refers_to_is_found() {
    tokio::join!(
        expect_damage(VALUES, VERSIONED, 0, Harm::Delete),
        expect_damage(VALUES, VERSIONED, 1, Harm::FailReads),
    );
}

#[tokio::test]
async fn a_missing_file_that_only_the_history_refers_to_is_found_and_harms_no_row() {
    let (disk, log, assigned, storage) = start(LONG).await;
    for number in 0..3 {
        commit(&log, &storage, transaction(number)).await;
    }
    scrub(&storage, 1).await.unwrap();
    drop(storage);
    disk.process_crash();

    let mut batch = Batch::new();
    batch.remove_file(1);
    let store = disk.open(Path::new(STORE), &TABLES).await.unwrap();
    store.write(batch, Durability::Synced).await.unwrap();
    drop(store);

    let storage = start_with(&disk, limits()).await;
    storage.ask(ASSIGN, &assigned).await.unwrap();
    assert_eq!(scrub(&storage, 2).await, Err(ErrorCode::Damaged));
    let version = commit(&log, &storage, set("b", "1")).await;
    let response = storage.ask(READ, &read(1, version, &["large"])).await.unwrap();
    assert_eq!(response.values, [Some(vec![2; 5_000].into())]);
}

#[tokio::test]
async fn a_missing_or_short_file_with_a_current_value_is_reported_without_a_pass() {
    let expect_report = async |is_missing: bool| {
        let (disk, log, assigned, storage) = start(LONG).await;
        for key in ["b", "c", "d"] {
            commit(&log, &storage, set(key, &"v".repeat(6_000))).await;
        }
        drop(storage);
        disk.process_crash();

        let store = disk.open(Path::new(STORE), &TABLES).await.unwrap();
        let mut batch = Batch::new();
        if is_missing {
            batch.remove_file(1);
        } else {
            let records = store.scan(FILES, b"", None, Direction::Forward, 2).unwrap();
            batch.delete(FILES, records[1].0.clone());
        }
        store.write(batch, Durability::Synced).await.unwrap();
        drop(store);

        let storage = start_with(&disk, limits()).await;
        storage.ask(ASSIGN, &assigned).await.unwrap();
        let store = storage.status_when(|_| true).await.store;
        let request = ScrubRequest { epoch: Epoch(1), store, pass: None };
        let reported = async {
            while storage.ask(SCRUB, &request).await != Err(ErrorCode::Damaged) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), reported).await.unwrap();
    };
    tokio::join!(expect_report(true), expect_report(false));
}

#[tokio::test]
async fn history_that_expires_during_a_pass_is_no_damage() {
    let (_disk, log, _, storage) = start(HistoryLimits { ms: 300_000, bytes: 60_000 }).await;
    let writes = async {
        let first = commit(&log, &storage, transaction(0)).await;
        for number in 1..12 {
            commit(&log, &storage, transaction(number)).await;
        }
        storage.status_when(|status| status.tags[1].history > first).await;
    };
    let passes = async {
        for pass in 1..u64::MAX {
            scrub(&storage, pass).await.unwrap();
        }
    };
    tokio::select! {
        () = writes => {}
        () = passes => {}
    }
}
