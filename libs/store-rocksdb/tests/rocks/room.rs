//! What is deleted gives its room back, without anything else being written.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use plinth_store::{Batch, Durability, Store, Table};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};
use tokio::time::{Instant, sleep};

use crate::{files, fresh, noise, open};

const ROWS: u32 = 3_000;
const VALUE: usize = 10_000;

/// Bytes of a store's files.
fn size(directory: &Path) -> u64 {
    let files = files(directory, "").into_iter();
    // Old ones are removed meanwhile.
    files.filter_map(|path| Some(path.metadata().ok()?.len())).sum()
}

async fn fill(store: &dyn Store) {
    for number in 0..ROWS {
        let mut batch = Batch::new();
        batch.put("t", number.to_be_bytes().to_vec(), noise(number.into(), VALUE));
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
    }
}

async fn shrinks(directory: &Path, full: u64) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while size(directory) > full / 10 {
        assert!(Instant::now() < deadline, "it has {} of {full} bytes", size(directory));
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn a_range_that_is_deleted_gives_its_room_back() {
    let (_, directory, _guard) = fresh();
    let disk = RocksDisk::new(RocksOptions { write_buffer: 1 << 20, ..RocksOptions::default() });
    let store = open(&disk, &directory).await;
    fill(&*store).await;
    let full = size(&directory);
    assert!(full > u64::from(ROWS) * VALUE as u64);
    let mut batch = Batch::new();
    batch.delete_range("t", 1_u32.to_be_bytes().to_vec(), ROWS.to_be_bytes().to_vec());
    store.write(batch, Durability::Synced).await.expect("the write succeeds");
    // Also where the process ends before it is done.
    drop(store);
    let store = open(&disk, &directory).await;
    shrinks(&directory, full).await;
    assert!(store.get("t", &0_u32.to_be_bytes()).expect("it is readable").is_some());
}

#[tokio::test]
async fn rows_that_are_deleted_one_by_one_give_their_room_back() {
    let (_, directory, _guard) = fresh();
    let disk = RocksDisk::new(RocksOptions { write_buffer: 1 << 20, ..RocksOptions::default() });
    let store = open(&disk, &directory).await;
    fill(&*store).await;
    let full = size(&directory);
    for number in 1..ROWS {
        let mut batch = Batch::new();
        batch.delete("t", number.to_be_bytes().to_vec());
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
    }
    shrinks(&directory, full).await;
    assert!(store.get("t", &0_u32.to_be_bytes()).expect("it is readable").is_some());
}

/// Ranges that stay in memory make each further one cost more, so they must not wait for a quiet moment.
#[tokio::test]
async fn a_busy_store_writes_out_many_small_deleted_ranges() {
    let (disk, directory, _guard) = fresh();
    let store = open(&*disk, &directory).await;
    for number in 0_u32.. {
        assert!(number < 3_000, "the ranges are still in memory");
        let mut batch = Batch::new();
        batch.put("t", (number + 1).to_be_bytes().to_vec(), "item");
        batch.delete_range("t", Vec::new(), number.to_be_bytes().to_vec());
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
        if !files(&directory, ".sst").is_empty() {
            break;
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Writes three table files with many puts and a run of 1,500 deletions each. Returns true if all three then remain.
async fn keeps_files_with_deletions(warm_table: Option<Table>, patience: Duration) -> bool {
    let (_, directory, _guard) = fresh();
    let disk = RocksDisk::new(RocksOptions { warm_table, ..RocksOptions::default() });
    let mut written = BTreeSet::new();
    for round in 0_u32..3 {
        let (store, mut batch) = (open(&disk, &directory).await, Batch::new());
        for number in 0..5_000 {
            batch.put("t", format!("key/{number:04}"), "value");
            if number < 1_500 {
                batch.delete("t", format!("queue/{round}/{number:04}"));
            }
        }
        store.write(batch, Durability::Synced).await.expect("the write succeeds");
        // Closing writes the table out.
        drop(store);
        written.extend(files(&directory, ".sst"));
    }
    let (_store, deadline) = (open(&disk, &directory).await, Instant::now() + patience);
    while Instant::now() < deadline && written.iter().all(|file| file.exists()) {
        sleep(Duration::from_millis(20)).await;
    }
    assert!(written.len() >= 3, "{written:?}");
    written.iter().all(|file| file.exists())
}

/// Every busy cluster deletes such runs of expired records. To compact each file for them would rewrite a whole level.
#[tokio::test]
async fn short_runs_of_deletions_do_not_compact_the_cached_table() {
    assert!(keeps_files_with_deletions(Some("t"), Duration::from_secs(1)).await);
    assert!(!keeps_files_with_deletions(None, Duration::from_secs(60)).await);
}

/// A cluster writes a marker for each deletion that is sent alone, so less than half of the new file is deletions.
#[tokio::test]
async fn a_run_of_deletions_among_more_puts_is_reclaimed_in_the_cached_table() {
    let (_, directory, _guard) = fresh();
    let options =
        RocksOptions { write_buffer: 4 << 20, warm_table: Some("t"), ..RocksOptions::default() };
    let disk = RocksDisk::new(options);
    let store = open(&disk, &directory).await;
    fill(&*store).await;
    let full = size(&directory);
    for number in 1..ROWS {
        let mut batch = Batch::new();
        batch.delete("t", number.to_be_bytes().to_vec());
        batch.put("t", format!("marker/{number}"), "m").put("t", format!("other/{number}"), "o");
        store.write(batch, Durability::Buffered).await.expect("the write succeeds");
    }
    shrinks(&directory, full).await;
}
