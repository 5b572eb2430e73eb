//! Data files on a real file system.

use std::fs::{self, File};

use bytes::Bytes;
use plinth_store::data_files::{Extent, FILES};
use plinth_store::{Batch, Durability, StoreError};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};

use crate::{fresh, open};

#[tokio::test]
async fn they_conform() {
    let (disk, directory, _guard) = fresh();
    plinth_store::conformance::data_files_are_appended_read_and_removed(&*disk, &directory).await;
}

#[tokio::test]
async fn few_stay_open_and_a_short_one_is_damage() {
    let (_, directory, _guard) = fresh();
    let disk = RocksDisk::new(RocksOptions { open_files: 32, ..RocksOptions::default() });
    let store = open(&disk, &directory).await;
    let key = |file| Extent { file, offset: 0, length: 5 }.key();
    let mut batch = Batch::new();
    for file in 1..=50 {
        batch.append(file, 0, "value".into());
    }
    store.write(batch, Durability::Synced).await.expect("the write succeeds");
    assert_eq!(store.counters().appended_bytes, 250);

    // Opening a file may wait for the disk.
    for file in 1..=50 {
        assert_eq!(store.cache().get(FILES, &key(file)), Err(StoreError::NotCached));
        assert_eq!(store.get(FILES, &key(file)), Ok(Some("value".into())));
    }
    assert_eq!(store.cache().get(FILES, &key(42)), Err(StoreError::NotCached));

    let file = File::options().write(true).open(directory.join("000050.data"));
    file.and_then(|file| file.set_len(4)).expect("the file exists");
    assert_eq!(store.cache().get(FILES, &key(50)), Err(StoreError::NotCached));
    assert!(matches!(store.get(FILES, &key(50)), Err(StoreError::Corrupt { .. })));

    fs::remove_file(directory.join("000001.data")).expect("the file exists");
    assert_eq!(store.get(FILES, &key(1)), Ok(None));
}

/// Returns the number of this thread's system calls that have read something.
fn read_calls() -> usize {
    let counters = fs::read_to_string("/proc/thread-self/io").expect("the kernel counts them");
    let count = counters.lines().find_map(|line| line.strip_prefix("syscr: "));
    count.and_then(|count| count.parse().ok()).expect("a number")
}

#[tokio::test]
async fn neighbours_are_read_together_in_any_order_and_from_the_disk() {
    let (disk, directory, _guard) = fresh();
    let store = open(&*disk, &directory).await;
    let mut batch = Batch::new();
    let mut records: Vec<(Extent, Option<Bytes>)> = Vec::new();
    for number in 0..4_000_u32 {
        let extent = Extent { file: 1 + number % 2, offset: number / 2 * 100, length: 100 };
        let bytes = Bytes::from(number.to_be_bytes().repeat(25));
        batch.append(extent.file, extent.offset, bytes.clone());
        records.push((extent, Some(bytes)));
    }
    store.write(batch, Durability::Synced).await.expect("the write succeeds");

    // Records with small gaps, more neighbours than one call takes, a large gap, and a repetition.
    let numbers = (0..3_000).rev().filter(|number| number % 3 > 0).chain([3_900, 7, 3_999]);
    let (extents, expected): (Vec<_>, Vec<_>) =
        numbers.map(|number| records[number].clone()).unzip();
    assert_eq!(store.cache().read_extents(&extents), Err(StoreError::NotCached));
    assert_eq!(store.read_extents(&extents), Ok(expected.clone()));

    // Some file systems have no reads that refuse to wait.
    if store.cache().get(FILES, &extents[0].key()).is_ok() {
        let before = read_calls();
        assert_eq!(store.cache().read_extents(&extents), Ok(expected.clone()));
        assert!(read_calls() - before < 30);
    }

    let file = File::options().write(true).open(directory.join("000002.data")).expect("it exists");
    plinth_os::drop_cached_pages(&file).expect("the file is synced");
    assert_eq!(store.read_extents(&extents), Ok(expected));

    // The file now ends within a run.
    file.set_len(50_050).expect("the file is writable");
    assert_eq!(store.cache().read_extents(&extents), Err(StoreError::NotCached));
    assert!(matches!(store.read_extents(&extents), Err(StoreError::Corrupt { .. })));
}

#[tokio::test]
async fn a_file_that_cannot_be_removed_stays_listed_and_fails_no_write() {
    let (disk, directory, _guard) = fresh();
    let store = open(&*disk, &directory).await;
    let mut batch = Batch::new();
    batch.append(1, 0, "value".into()).append(2, 0, "value".into());
    store.write(batch, Durability::Synced).await.expect("the write succeeds");

    // Not even root can unlink a directory.
    let path = directory.join("000001.data");
    fs::remove_file(&path).and_then(|()| fs::create_dir(&path)).expect("the file is replaced");
    let mut batch = Batch::new();
    batch.remove_file(1).remove_file(2);
    assert_eq!(store.write(batch.clone(), Durability::Synced).await, Ok(()));
    assert!(store.data_files().into_keys().eq([1]));

    fs::remove_dir(&path).expect("the directory exists");
    assert_eq!(store.write(batch, Durability::Synced).await, Ok(()));
    assert!(store.data_files().is_empty());
}
