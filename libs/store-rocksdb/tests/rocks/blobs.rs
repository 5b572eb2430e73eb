//! Large values are written once, and their space returns. Sizes are a sixteenth of the shipped ones.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use plinth_store::{Batch, Direction, Disk, Durability, Store, StoreError};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};

use crate::{files, fresh, noise, until};

/// As in a storage, the values share their table with the engine's own rows.
const VALUES: &str = "default";
const MIB: u64 = 1 << 20;

fn options(speed_up: u32) -> RocksOptions {
    let blob_table = Some(VALUES);
    RocksOptions { write_buffer: 1 << 20, blob_table, speed_up, ..RocksOptions::default() }
}

async fn open(options: RocksOptions, directory: &Path) -> Arc<dyn Store> {
    RocksDisk::new(options).open(directory, &[VALUES, "t"]).await.expect("the store opens")
}

/// Keys are in a different order than their numbers, so every blob file spans the whole table.
fn key(number: u64) -> String {
    format!("value/{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

async fn write(store: &dyn Store, batch: Batch) {
    store.write(batch, Durability::Buffered).await.expect("the write succeeds");
}

async fn fill(store: &dyn Store, numbers: Range<u64>, size: impl Fn(u64) -> usize) {
    for number in numbers {
        let mut batch = Batch::new();
        batch.put(VALUES, key(number), noise(number, size(number)));
        write(store, batch).await;
    }
}

async fn delete(store: &dyn Store, numbers: impl Iterator<Item = u64>) {
    let mut batch = Batch::new();
    numbers.for_each(|number| _ = batch.delete(VALUES, key(number)));
    write(store, batch).await;
}

fn size(directory: &Path) -> u64 {
    let files = [".blob", ".sst"].into_iter().flat_map(|ending| files(directory, ending));
    files.filter_map(|path| Some(path.metadata().ok()?.len())).sum()
}

/// Every blob file gets large values, which have even numbers, and small ones.
fn mixed(number: u64) -> usize {
    if number.is_multiple_of(2) { 200_000 } else { 3_000 }
}

/// Returns a store with mixed values, all in files.
async fn mixed_store(options: RocksOptions, directory: &Path) -> Arc<dyn Store> {
    fill(&*open(options.clone(), directory).await, 0..100, mixed).await;
    assert!(size(directory) > 9 * MIB);
    open(options, directory).await
}

async fn assert_only_small_values_remain(store: &dyn Store, directory: &Path) {
    until("the space to return", || size(directory) < MIB / 2).await;
    for number in (1..100).step_by(2) {
        assert_eq!(store.get(VALUES, key(number).as_bytes()), Ok(Some(noise(number, 3_000))));
    }
}

#[tokio::test]
async fn few_deleted_values_among_live_ones_free_their_space_in_a_busy_store() {
    let (_, directory, _guard) = fresh();
    let store = mixed_store(options(100), &directory).await;
    delete(&*store, (0..100).step_by(2)).await;
    store.report_garbage(50 * 200_000);
    assert!(store.counters().garbage_bytes >= 50 * 200_000);

    let traffic = async {
        loop {
            let mut batch = Batch::new();
            batch.put("t", "tick", "tock");
            write(&*store, batch).await;
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    };
    tokio::select! {
        () = assert_only_small_values_remain(&*store, &directory) => {}
        () = traffic => {}
    }
    until("the counter to fall", || store.counters().garbage_bytes < MIB / 4).await;
}

/// Among so many small values, the deletions look like little garbage. Only the report, or a restart, can tell.
#[tokio::test]
async fn the_space_of_a_few_huge_values_returns_after_a_report_or_a_restart() {
    for restarts in [false, true] {
        let (_, directory, _guard) = fresh();
        let mut store = open(options(100), &directory).await;
        fill(&*store, 0..1_000, |number| if number < 3 { 2 << 20 } else { 1_100 }).await;
        until("a round", || store.counters().compaction_bytes > 0).await;
        delete(&*store, 0..3).await;
        store.report_garbage(6 * MIB);
        if restarts {
            drop(store);
            assert!(size(&directory) > 6 * MIB);
            store = open(options(100), &directory).await;
        }
        until("the space to return", || size(&directory) < 2 * MIB).await;
        assert_eq!(store.get(VALUES, key(3).as_bytes()), Ok(Some(noise(3, 1_100))));
    }
}

#[tokio::test]
async fn values_that_are_overwritten_in_place_free_their_space() {
    let (_, directory, _guard) = fresh();
    let store = mixed_store(options(100), &directory).await;
    fill(&*store, 0..100, |_| 3_000).await;
    assert_only_small_values_remain(&*store, &directory).await;
}

#[tokio::test]
async fn values_in_the_table_files_of_an_earlier_release_free_their_space() {
    let (_, directory, _guard) = fresh();
    drop(mixed_store(RocksOptions { blob_table: None, ..options(1) }, &directory).await);
    assert!(files(&directory, ".blob").is_empty());
    let store = open(options(100), &directory).await;
    delete(&*store, (0..100).step_by(2)).await;
    assert_only_small_values_remain(&*store, &directory).await;
}

#[tokio::test]
async fn a_deleted_range_frees_its_part_of_every_blob_file() {
    let (_, directory, _guard) = fresh();
    let store = open(options(100), &directory).await;
    fill(&*store, 0..200, |_| 50_000).await;
    let mut batch = Batch::new();
    batch.delete_range(VALUES, "value/1", "value0");
    write(&*store, batch).await;
    until("the space to return", || (1..MIB).contains(&size(&directory))).await;
    assert_eq!(store.get(VALUES, key(0).as_bytes()), Ok(Some(noise(0, 50_000))));
}

#[tokio::test]
async fn the_cache_has_the_values_that_were_read_and_no_others() {
    let (_, directory, _guard) = fresh();
    let roomy = RocksOptions { write_buffer: 8 << 20, ..options(1) };
    fill(&*open(roomy, &directory).await, 0..2, |_| 1 << 20).await;
    let store = open(options(1), &directory).await;
    let scan = |number| {
        let rows = store.cache().scan(VALUES, key(number).as_bytes(), None, Direction::Forward, 1);
        rows.map(|rows| Some(rows[0].1.clone()))
    };

    // Both references are in the block that this read caches.
    let value = Ok(Some(noise(0, 1 << 20)));
    assert!(store.get(VALUES, key(0).as_bytes()) == value);
    assert!(store.cache().get(VALUES, key(0).as_bytes()) == value && scan(0) == value);
    for cold in [store.cache().get(VALUES, key(1).as_bytes()), scan(1)] {
        assert_eq!(cold.map(|value| value.map(|it| it.len())), Err(StoreError::NotCached));
    }
}

/// Returns the bytes that the engine has written for each of `user_bytes`.
fn amplification(store: &dyn Store, user_bytes: u64) -> f64 {
    let counters = store.counters();
    println!("{counters:?} for {user_bytes} bytes");
    assert!(counters.log_bytes > user_bytes && counters.flush_bytes > user_bytes / 2);
    (counters.log_bytes + counters.flush_bytes + counters.compaction_bytes) as f64
        / user_bytes as f64
}

#[tokio::test]
async fn inserted_values_are_written_twice() {
    let (_, directory, _guard) = fresh();
    let store = open(options(100), &directory).await;
    fill(&*store, 0..300, |_| 100_000).await;
    until("a compaction", || store.counters().compaction_bytes > 0).await;
    assert!(amplification(&*store, 30_000_000) < 2.05);
}

#[tokio::test]
async fn replaced_values_are_written_a_few_times_and_their_garbage_is_bounded() {
    const KEYS: u64 = 3_000;
    const WRITES: u64 = 4 * KEYS;
    let (_, directory, _guard) = fresh();
    let store = open(options(1_000), &directory).await;
    let row =
        |prefix, index: usize, version| format!("{prefix}/{}/{version:08}", key(index as u64));
    let mut versions = vec![None; KEYS as usize];
    for first in (0..WRITES).step_by(50) {
        let (mut batch, mut garbage) = (Batch::new(), 0);
        for version in first..first + 50 {
            let value = noise(version, 4_000);
            let random = u64::from(u16::from_be_bytes([value[8], value[9]]));
            let index = (if version < KEYS { version } else { random % KEYS }) as usize;
            batch.put(VALUES, row("value", index, version), value);
            batch.put(VALUES, row("written", index, version), "a few bytes");
            if let Some(old) = versions[index].replace(version) {
                batch.delete(VALUES, row("value", index, old));
                batch.delete(VALUES, row("written", index, old));
                garbage += 4_000;
            }
        }
        write(&*store, batch).await;
        store.report_garbage(garbage);
    }
    until("the garbage to be bounded", || size(&directory) < KEYS * 4_000 * 17 / 10).await;
    assert!(amplification(&*store, WRITES * 4_000) < 5.0);
}

#[tokio::test]
async fn files_are_handed_to_the_disk_while_they_are_written() {
    let (_, directory, _guard) = fresh();
    drop(open(options(1), &directory).await);
    let mut files = files(&directory, "");
    files.retain(|file| file.to_string_lossy().contains("/OPTIONS-"));
    let options = std::fs::read_to_string(&files[0]).expect("it is readable");
    for option in [" bytes_per_sync=1048576", "wal_bytes_per_sync=1048576", "_per_sync=true"] {
        assert!(options.contains(option), "{option}");
    }
}
