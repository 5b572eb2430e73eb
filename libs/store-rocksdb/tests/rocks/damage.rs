//! Damage is reported. What a power cut leaves is none: see `power`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use plinth_store::{Batch, Direction, Disk, Durability, Store, StoreError};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};
use tokio::time::{Instant, sleep};

use crate::power::{image, restore};
use crate::{files, fresh, open};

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
