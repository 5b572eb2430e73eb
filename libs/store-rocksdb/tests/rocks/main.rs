//! The suite that every disk has to pass, on the real one, and what only a real one can show.

#![expect(clippy::expect_used, reason = "a failed expectation fails the test")]

mod blobs;
mod cache;
mod damage;
mod data_files;
mod flips;
mod full;
mod ingestion;
mod lookups;
mod power;
mod processes;
mod room;
mod version;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use plinth_store::{Batch, Disk, Durability, Store};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};
use tokio::time::{Instant, sleep};

fn fresh() -> (Arc<dyn Disk>, PathBuf, tempfile::TempDir) {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    // Without symbolic links, so that names in errors can be compared.
    let path = scratch.path().canonicalize().expect("it exists").join("disk");
    std::fs::create_dir(&path).expect("it is writable");
    // One of the conformance suite's two tables has the range cache.
    let options = RocksOptions { warm_table: Some("left"), ..RocksOptions::default() };
    (Arc::new(RocksDisk::new(options)), path, scratch)
}

mod conformance {
    plinth_store::conformance_tests!(super::fresh);
}

mod journal_conformance {
    use super::*;

    fn fresh() -> (Arc<dyn Disk>, PathBuf, tempfile::TempDir) {
        let (disk, path, scratch) = super::fresh();
        (Arc::new(plinth_store::conformance::Journals(disk)), path, scratch)
    }

    plinth_store::conformance_tests!(fresh);
}

async fn open(disk: &dyn Disk, directory: &Path) -> Arc<dyn Store> {
    disk.open(directory, &["t"]).await.expect("the store opens")
}

async fn put(store: &dyn Store, key: &str, value: impl Into<Vec<u8>>) {
    let mut batch = Batch::new();
    batch.put("t", key.to_owned(), value.into());
    store.write(batch, Durability::Synced).await.expect("the write succeeds");
}

/// Returns a value that cannot be compressed.
fn noise(mut seed: u64, size: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(size + 8);
    while bytes.len() < size {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        bytes.extend_from_slice(&seed.to_be_bytes());
    }
    Bytes::from(bytes).slice(..size)
}

async fn until(what: &str, is_reached: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !is_reached() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// The files of a directory that end so, oldest first.
fn files(directory: &Path, ending: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("it is readable");
    let paths = entries.map(|entry| entry.expect("it is readable").path());
    let mut found: Vec<PathBuf> =
        paths.filter(|path| path.to_string_lossy().ends_with(ending)).collect();
    found.sort();
    found
}
