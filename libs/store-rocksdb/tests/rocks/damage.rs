//! Damage is reported. What a power cut leaves is none: see `power`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use plinth_store::{Batch, Direction, Disk, Durability, Store, StoreError};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};
use tokio::time::{Instant, sleep};

use crate::power::{image, restore};
use crate::{files, fresh, noise, open, put, until};

#[tokio::test]
async fn a_lost_log_file_is_reported() {
    let (_, directory, _guard) = fresh();
    let disk = RocksDisk::new(RocksOptions { write_buffer: 1 << 20, ..RocksOptions::default() });
    let store = disk.open(&directory, &["t", "other"]).await.expect("the store opens");
    // The first log is closed when the one table is written out, and kept for this row of the other.
    let mut batch = Batch::new();
    batch.put("other", "k", "v");
    store.write(batch, Durability::Synced).await.expect("the write succeeds");
    fill_until_a_table_file_is_in_use(&*store, &directory).await;
    let killed = image(&directory);
    drop(store);
    restore(&directory, &killed);
    let logs = files(&directory, ".log");
    assert!(logs.len() > 1, "{logs:?}");
    fs::remove_file(&logs[0]).expect("it is removable");
    for _ in 0..3 {
        // What is left is not a consistent snapshot, so every open is refused.
        let refusal = disk.open(&directory, &["t", "other"]).await.err();
        assert!(matches!(refusal, Some(StoreError::Corrupt { .. })), "{refusal:?}");
    }
}

#[tokio::test]
async fn a_lost_manifest_is_reported() {
    let (disk, directory, _guard) = fresh();
    drop(open(&*disk, &directory).await);
    fs::write(directory.join("CURRENT"), "MANIFEST-999999\n").expect("it is writable");
    let refusal = disk.open(&directory, &["t"]).await.err();
    assert!(matches!(refusal, Some(StoreError::Corrupt { .. })), "{refusal:?}");
}

#[tokio::test]
async fn a_damaged_block_of_a_table_is_reported() {
    let (_, directory, _guard) = fresh();
    let disk = RocksDisk::new(RocksOptions { write_buffer: 1 << 20, ..RocksOptions::default() });
    let store = open(&disk, &directory).await;
    fill_until_a_table_file_is_in_use(&*store, &directory).await;
    drop(store);
    for table in files(&directory, ".sst") {
        let mut bytes = fs::read(&table).expect("it is readable");
        bytes[100] ^= 1;
        fs::write(&table, &bytes).expect("it is writable");
    }
    let store = open(&disk, &directory).await;
    let scan = store.scan("t", b"", None, Direction::Forward, usize::MAX);
    assert!(matches!(scan, Err(StoreError::Corrupt { .. })), "{:?}", scan.map(|rows| rows.len()));
    let get = store.get("t", b"000000");
    assert!(matches!(get, Err(StoreError::Corrupt { .. })), "{get:?}");
}

fn flip_a_bit(file: &Path) {
    let mut bytes = fs::read(file).expect("it is readable");
    bytes[100] ^= 1;
    fs::write(file, &bytes).expect("it is writable");
}

/// Writes enough files to stop all writes if level 0 were waiting for a compaction.
async fn write_many_files(store: &dyn Store) {
    for number in 0..100 {
        let mut batch = Batch::new();
        batch.put("t", "a", noise(number, 70_000)).put("t", "z", "last");
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
    }
}

#[tokio::test]
async fn a_store_outlives_damage_that_a_compaction_meets_and_forgets_it_once_it_is_gone() {
    let (_, directory, _guard) = fresh();
    let options = RocksOptions { write_buffer: 64 << 10, speed_up: 1_000, ..Default::default() };
    let disk = RocksDisk::new(options);
    put(&*open(&disk, &directory).await, "m", noise(0, 1_000)).await;
    let mut tables = files(&directory, ".sst");
    tables.sort_by_key(|file| file.metadata().expect("it exists").len());
    let table = tables.pop().expect("the row has a file");
    flip_a_bit(&table);

    for is_reopened in [false, true] {
        let store = open(&disk, &directory).await;
        assert_eq!(store.damage().is_some(), is_reopened);
        write_many_files(&*store).await;
        until("the damage", || matches!(store.damage(), Some(StoreError::Corrupt { .. }))).await;
        assert!(store.counters().stalled > Duration::ZERO);
        assert_eq!(store.get("t", b"z"), Ok(Some("last".into())));
        assert!(matches!(store.get("t", b"m"), Err(StoreError::Corrupt { .. })));
    }

    let store = open(&disk, &directory).await;
    flip_a_bit(&table);
    until("compactions to resume", || store.damage().is_none() && !table.exists()).await;
    assert_eq!(store.get("t", b"m"), Ok(Some(noise(0, 1_000))));
    drop(store);
    assert_eq!(open(&disk, &directory).await.damage(), None);
}

#[tokio::test]
async fn a_store_outlives_a_damaged_or_missing_blob_file_until_its_values_are_deleted() {
    let remove = |file: &Path| fs::remove_file(file).expect("it is removable");
    for spoil in [flip_a_bit, remove] {
        let (_, directory, _guard) = fresh();
        let (blob_table, write_buffer) = (Some("t"), 1 << 20);
        let options = RocksOptions { blob_table, write_buffer, ..Default::default() };
        let (store, mut batch) =
            (open(&RocksDisk::new(options.clone()), &directory).await, Batch::new());
        batch.put("t", "kept", noise(0, 2_000)).put("t", "replaced", noise(1, 800_000));
        store.write(batch, Durability::Synced).await.expect("the write succeeds");
        drop(store);

        // Only the first round after a start looks for this little garbage, so it must exist before that start.
        let store = open(&RocksDisk::new(options.clone()), &directory).await;
        put(&*store, "replaced", "small").await;
        drop(store);
        spoil(&files(&directory, ".blob")[0]);

        let store =
            open(&RocksDisk::new(RocksOptions { speed_up: 1_000, ..options }), &directory).await;
        until("the damage", || store.damage().is_some()).await;
        assert!(matches!(store.get("t", b"kept"), Err(StoreError::Corrupt { .. })));

        let mut batch = Batch::new();
        batch.delete_range("t", "k", "l");
        store.write(batch, Durability::Synced).await.expect("the write succeeds");
        let is_clean = || store.damage().is_none() && files(&directory, ".blob").is_empty();
        until("the file to go", is_clean).await;
    }
}

/// One after the other is written: when the second appears, the first is complete and in use.
async fn fill_until_a_table_file_is_in_use(store: &dyn Store, directory: &Path) {
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut number = 0;
    while files(directory, ".sst").len() < 2 {
        assert!(Instant::now() < deadline, "no table file in use after {number} writes");
        let mut batch = Batch::new();
        batch.put("t", format!("{number:06}"), vec![0x33; 4096]);
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
        number += 1;
        sleep(Duration::from_millis(1)).await;
    }
}
