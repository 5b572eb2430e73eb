//! Large sorted batches, which become table files without passing through the write-ahead log.

use std::ops::Range;

use plinth_store::{Batch, Direction, Disk as _, Durability, Reader, Store, StoreError};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};

use crate::power::{image, restore};
use crate::{files, fresh, noise, open, put};

fn disk() -> RocksDisk {
    RocksDisk::new(RocksOptions {
        warm_table: Some("t"),
        write_buffer: 1 << 20,
        ..RocksOptions::default()
    })
}

/// Writes some keys, and returns true if they have bypassed the log.
async fn load(store: &dyn Store, numbers: Range<u64>, seed: u64) -> bool {
    let (mut batch, logged) = (Batch::new(), store.counters().log_bytes);
    for number in numbers {
        batch.put("t", number.to_be_bytes().to_vec(), noise(seed + number, 300));
    }
    store.write(batch, Durability::Synced).await.expect("the write succeeds");
    store.counters().log_bytes < logged + 100
}

fn check(reader: &dyn Reader, numbers: Range<u64>, seed: u64) {
    let rows = reader.scan("t", b"", Some(b"a"), Direction::Forward, usize::MAX);
    let values = rows.expect("it is readable").into_iter().map(|(_, value)| value);
    assert!(values.eq(numbers.map(|number| noise(seed + number, 300))));
}

#[tokio::test]
async fn an_ingested_batch_keeps_its_place_among_writes_and_updates_the_cache() {
    let (_, directory, _guard) = fresh();
    let store = open(&disk(), &directory).await;
    check(&*store, 0..0, 0);
    for seed in [1, 2] {
        assert!(load(&*store, 0..1_000, seed).await);
        check(store.cache(), 0..1_000, seed);
        check(&*store, 0..1_000, seed);
    }

    // The second batch overlaps the memtable, unless that was flushed meanwhile.
    assert!(!load(&*store, 0..10, 3).await);
    load(&*store, 0..1_000, 4).await;
    check(store.cache(), 0..1_000, 4);
    check(&*store, 0..1_000, 4);
}

#[tokio::test]
async fn ingested_rows_survive_repeated_power_cuts() {
    let (_, directory, _guard) = fresh();
    for round in 0..4 {
        let store = open(&disk(), &directory).await;
        check(&*store, 0..round * 1_000, round);
        let logged = store.scan("t", b"a", None, Direction::Forward, 9).expect("it is readable");
        assert_eq!(logged.len() as u64, round);

        put(&*store, &format!("round {round}"), "v").await;
        assert!(load(&*store, 0..(round + 1) * 1_000, round + 1).await);

        // The log ends with a torn record, and the file has kept its temporary name beside its final one.
        let mut state = image(&directory);
        drop(store);
        let log = state.iter_mut().rfind(|(name, _)| name.ends_with(".log"));
        log.expect("there is a log").1.extend([9, 9, 9, 9, 1, 0, 1, 9]);
        restore(&directory, &state);
        let file = files(&directory, ".sst").pop().expect("there is a table file");
        std::fs::hard_link(file, directory.join(".plinth-ingestion")).expect("the name is free");
    }
}

#[tokio::test]
async fn a_manifest_that_has_lost_an_ingestion_is_damaged() {
    let (_, directory, _guard) = fresh();
    let store = open(&disk(), &directory).await;
    let before = image(&directory);
    assert!(load(&*store, 0..1_000, 0).await);
    let mut state = image(&directory);
    drop(store);

    state.extend(before.into_iter().filter(|(name, _)| name.starts_with("MANIFEST")));
    restore(&directory, &state);
    assert!(matches!(disk().open(&directory, &["t"]).await, Err(StoreError::Corrupt { .. })));
}
