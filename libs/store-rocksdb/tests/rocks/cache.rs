//! The range cache in front of a real store.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use plinth_store::{
    Batch, Direction, Disk as _, Durability, Reader, Rows, ScanLimit, Store, StoreError,
};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};

use super::{files, fresh, noise, open};

const KEYS: u64 = 2_000;

fn key(number: u64) -> String {
    format!("key/{number:06}")
}

fn disk(cache: usize) -> RocksDisk {
    RocksDisk::new(RocksOptions { cache, warm_table: Some("t"), ..RocksOptions::default() })
}

/// Writes a round's number to every key of `t`, and to one key of other tables. The values vary in length, so pages split and merge.
async fn write_round(store: &dyn Store, round: u64, tables: &[&'static str]) {
    let mut batch = Batch::new();
    if round % 5 == 4 {
        batch.delete_range("t", key(100), key(1_500));
    }
    let value = Bytes::from(format!("{round:0width$}", width = 10 + round as usize % 3 * 100));
    let others = tables.iter().map(|table| (*table, 0));
    for (table, number) in (0..KEYS).map(|number| ("t", number)).chain(others) {
        batch.put(table, key(number), value.clone());
    }
    store.write(batch, Durability::Buffered).await.expect("the write succeeds");
}

fn round(value: &[u8]) -> u64 {
    String::from_utf8_lossy(value).parse().expect("a number")
}

fn scan(reader: &dyn Reader) -> Result<Rows, StoreError> {
    reader.scan("t", b"", None, Direction::Forward, usize::MAX)
}

/// Reads until the last round is written, and checks that no read is older than an earlier one or sees half a batch.
fn read_rounds(store: &dyn Store, completed: &AtomicU64, last: u64) {
    let mut newest = 0;
    for step in 0.. {
        newest = completed.load(Ordering::SeqCst).max(newest);
        let first = step * 37 % (KEYS - 200);
        let part = |reader: &dyn Reader| {
            reader.scan("t", key(first).as_bytes(), None, Direction::Forward, 200)
        };
        let get =
            |table, number| store.get(table, key(number).as_bytes()).expect("the read succeeds");
        let seen = match step % 3 {
            0 => round(&get("other", 0).expect("the key exists")),
            1 => round(&get("t", first).expect("the key exists")),
            _ => {
                let rows = part(store.cache()).or_else(|_| part(store)).expect("the scan succeeds");
                assert!(rows.len() == 200 && rows.iter().all(|(_, value)| *value == rows[0].1));
                assert_eq!(rows[199].0, key(first + 199));
                round(&rows[0].1)
            }
        };
        assert!(seen >= newest, "round {seen} was read after round {newest}");
        newest = seen;
        if newest == last {
            return;
        }
    }
}

#[tokio::test]
async fn readers_see_whole_batches_in_order_while_pages_change() {
    const ROUNDS: u64 = 20;
    // The table fits into the first cache, but not into the second.
    for cache in [8 << 20, 200 << 10] {
        let (_, path, _scratch) = fresh();
        let disk = disk(cache);
        let store = disk.open(&path, &["t", "other"]).await.expect("it opens");
        write_round(&*store, 0, &["other"]).await;
        scan(&*store).expect("the scan succeeds");
        let completed = Arc::new(AtomicU64::new(0));
        let readers = [(); 2].map(|()| {
            let (store, completed) = (Arc::clone(&store), Arc::clone(&completed));
            std::thread::spawn(move || read_rounds(&*store, &completed, ROUNDS))
        });
        for round in 1..=ROUNDS {
            write_round(&*store, round, &["other"]).await;
            completed.store(round, Ordering::SeqCst);
        }
        readers.into_iter().for_each(|reader| reader.join().expect("the reads were right"));
    }
}

#[tokio::test]
async fn a_bulk_scan_fills_no_cache() {
    let (_, path, _scratch) = fresh();
    let (warm_table, blob_table) = (Some("t"), Some("other"));
    // The table is too large to be read when the store opens.
    let options = RocksOptions { cache: 1 << 20, warm_table, blob_table, ..Default::default() };
    let (disk, tables) = (RocksDisk::new(options), ["t", "other"]);
    let mut batch = Batch::new();
    for number in 0..KEYS {
        batch.put("t", key(number), noise(number, 600));
    }
    batch.put("other", key(0), noise(0, 2_000)).put("other", key(1), "small");
    let store = disk.open(&path, &tables).await.expect("it opens");
    store.write(batch, Durability::Synced).await.expect("the write succeeds");
    drop(store);

    let store = disk.open(&path, &tables).await.expect("it opens");
    // This caches the block with the large value's reference.
    store.get("other", key(1).as_bytes()).expect("the read succeeds");
    for table in tables {
        for (limit, is_cached) in
            [(ScanLimit::BULK, false), (ScanLimit { rows: 1, bytes: 1 }, true)]
        {
            store.scan_part(table, b"", None, Direction::Forward, limit).expect("it succeeds");
            assert_eq!(store.cache().get(table, key(0).as_bytes()).is_ok(), is_cached, "{table}");
        }
    }
}

#[tokio::test]
async fn a_reopened_store_warms_its_cache_which_hides_no_damage_from_a_scan_of_the_disk() {
    let (_, path, _scratch) = fresh();
    write_round(&*open(&disk(8 << 20), &path).await, 0, &[]).await;

    let store = open(&disk(8 << 20), &path).await;
    let warm = async {
        while scan(store.cache()) == Err(StoreError::NotCached) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), warm).await.expect("a warm cache");
    for table in files(&path, ".sst") {
        let mut bytes = fs::read(&table).expect("it is readable");
        bytes[100] ^= 1;
        fs::write(&table, &bytes).expect("it is writable");
    }
    assert_eq!(scan(store.cache()).map(|rows| rows.len() as u64), Ok(KEYS));
    assert_eq!(store.cache().get("t", b"key/absent"), Ok(None));
    assert!(matches!(scan(&*store), Err(StoreError::Corrupt { .. })));
}
