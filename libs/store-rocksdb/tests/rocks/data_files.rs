//! Data files on a real file system.

use std::fs::{self, File};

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
