//! The cost of lookups in a store that is much larger than its cache.

use plinth_store::{Batch, Direction, Durability, StoreError};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};

use super::{files, fresh, open};

const KEYS: u64 = 600_000;

fn key(number: u64) -> String {
    format!("key/{number:010}")
}

/// Bytes that this thread has read from files, whether or not the page cache had them.
fn bytes_read() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").expect("Linux counts them");
    let count = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    count.and_then(|count| count.parse().ok()).expect("a number")
}

#[tokio::test]
async fn a_lookup_reads_a_few_blocks_and_the_cache_reads_none() {
    let (_, path, _scratch) = fresh();
    let disk = RocksDisk::new(RocksOptions {
        cache: 320 << 10,
        warm_table: Some("t"),
        write_buffer: 8 << 20,
        ..RocksOptions::default()
    });
    let store = open(&disk, &path).await;
    for first in (0..KEYS).step_by(10_000) {
        let mut batch = Batch::new();
        for number in first..first + 10_000 {
            batch.put("t", key(number), number.to_string());
        }
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
    }
    let sample = || (0..500).map(|step| step * 7_919 % (KEYS / 2));

    let before = bytes_read();
    let is_miss = |number: &u64| {
        store.cache().get("t", key(*number).as_bytes()) == Err(StoreError::NotCached)
    };
    assert!(sample().filter(is_miss).count() > 400);
    let scanned = store.cache().scan("t", b"key/", None, Direction::Forward, 100_000);
    assert_eq!(scanned, Err(StoreError::NotCached));
    assert!(bytes_read() - before < 1_000, "only the counters themselves were read");

    let before = bytes_read();
    for number in sample() {
        let value = Ok(Some(number.to_string().into()));
        // The second read admits the row to the range cache.
        for _ in 0..2 {
            assert_eq!(store.get("t", key(number).as_bytes()), value);
        }
        assert_eq!(store.cache().get("t", key(number).as_bytes()), value);
    }
    let per_lookup = (bytes_read() - before) / 500;
    assert!(per_lookup < 32 << 10, "a lookup read {per_lookup} bytes");
}

#[tokio::test]
async fn a_scan_of_the_cache_skips_no_table_file() {
    const ROWS: u64 = 4_000;
    let (_, path, _scratch) = fresh();
    // Ascending keys and a small write buffer make a level of many files that do not overlap.
    let disk = RocksDisk::new(RocksOptions { write_buffer: 1 << 20, ..RocksOptions::default() });
    let store = open(&disk, &path).await;
    for first in (0..ROWS).step_by(20) {
        let mut batch = Batch::new();
        for number in first..first + 20 {
            batch.put("t", key(number), vec![7; 4_096]);
        }
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
    }
    // Each round caches one more row, so at the end of each file the next one is not cached yet.
    for number in 0..ROWS - 1 {
        let from = key(number);
        store.scan("t", from.as_bytes(), None, Direction::Forward, 1).expect("the scan succeeds");
        match store.cache().scan("t", from.as_bytes(), None, Direction::Forward, 2) {
            Ok(rows) => {
                let keys: Vec<_> = rows.into_iter().map(|(key, _)| key).collect();
                assert_eq!(keys, [from, key(number + 1)]);
            }
            Err(error) => assert_eq!(error, StoreError::NotCached),
        }
    }
}

#[tokio::test]
async fn a_lookup_in_the_cache_misses_if_its_table_file_is_not_open() {
    const ROWS: u64 = 4_000;
    let (_, path, _scratch) = fresh();
    let options =
        RocksOptions { write_buffer: 256 << 10, open_files: 20, ..RocksOptions::default() };
    let store = open(&RocksDisk::new(options.clone()), &path).await;
    for first in (0..ROWS).step_by(20) {
        let mut batch = Batch::new();
        for number in first..first + 20 {
            batch.put("t", key(number), vec![7; 4_096]);
        }
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
    }
    drop(store);
    assert!(files(&path, ".sst").len() > 20);
    let store = open(&RocksDisk::new(options), &path).await;
    for number in 0..ROWS {
        let length = store.cache().get("t", key(number).as_bytes()).map(|it| it.map(|it| it.len()));
        assert!(matches!(length, Ok(Some(4_096)) | Err(StoreError::NotCached)), "{length:?}");
    }
}
