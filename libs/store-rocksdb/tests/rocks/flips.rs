//! Damage to any file of a store is either reported as such or harmless.

use std::path::Path;

use plinth_store::{Batch, Direction, Disk, Durability, Rows, Store, StoreError};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};

use crate::power::{Image, image, restore};
use crate::{files, fresh, noise, put, until};

fn disk() -> RocksDisk {
    RocksDisk::new(RocksOptions { blob_table: Some("t"), ..RocksOptions::default() })
}

fn key(number: u64) -> String {
    format!("key/{number:02}")
}

/// Reads every row by a scan and, since only lookups use the filters, by its key.
fn read(store: &dyn Store) -> Result<Rows, StoreError> {
    let mut rows = store.scan("t", b"", None, Direction::Forward, usize::MAX)?;
    for key in (0..40).map(key) {
        rows.extend(store.get("t", key.as_bytes())?.map(|value| (key.into(), value)));
    }
    Ok(rows)
}

/// Returns the files and rows of a killed store, with table files, a deleted range, blob files and a write-ahead log.
async fn sample(directory: &Path) -> (Image, Rows) {
    let mut sample = None;
    for round in 0..3 {
        let (store, mut batch) = (disk().open(directory, &["t"]).await, Batch::new());
        let store = store.expect("the store opens");
        for number in round * 10..round * 10 + 10 {
            batch.put("t", key(number), noise(number, if number % 10 == 0 { 1_100 } else { 8 }));
        }
        batch.delete_range("t", key(round + 1), key(round + 2));
        store.write(batch, Durability::Synced).await.expect("the write succeeds");

        // RocksDB deletes the previous manifest in the background. Damage to that one would be harmless.
        let is_manifest = |name: &&String| name.starts_with("MANIFEST");
        until("one manifest", || image(directory).keys().filter(is_manifest).count() == 1).await;
        sample = Some((image(directory), read(&*store).expect("it is readable")));
    }
    sample.expect("there was a round")
}

/// Opens a damaged image. Returns true if the damage is reported.
async fn is_reported(directory: &Path, damaged: &Image, rows: &Rows, case: &str) -> bool {
    restore(directory, damaged);
    match disk().open(directory, &["t"]).await.and_then(|store| read(&*store)) {
        Ok(found) => assert!(found == *rows, "{case}: the rows differ"),
        Err(StoreError::Corrupt { .. }) => return true,
        Err(error) => panic!("{case}: {error:?}"),
    }
    false
}

/// Flips bits in the newest file whose name contains `kind`. `FLIPS` sets their number, up to all of them.
async fn flip(kind: &str) -> usize {
    let (_, directory, _guard) = fresh();
    let (whole, rows) = sample(&directory).await;
    let is_of_rows = |bytes: &[u8]| kind != ".sst" || bytes.windows(4).any(|it| it == b"key/");
    let file = whole.iter().rfind(|(name, bytes)| name.contains(kind) && is_of_rows(bytes));
    let (name, bytes) = file.expect("the file exists");

    let count = std::env::var("FLIPS").ok().and_then(|it| it.parse().ok()).unwrap_or(24);
    let (bits, mut reported) = (bytes.len() * 8, 0);
    // A table file's footer is small, and every read depends on it.
    let footer = if kind == ".sst" { 53 * 8 } else { 0 };
    let spread = |from: usize| (from..bits).step_by(((bits - from) / count) | 1);
    for bit in spread(0).chain(spread(bits - footer)) {
        let mut damaged = whole.clone();
        damaged.get_mut(name).expect("it is there")[bit / 8] ^= 1 << (bit % 8);
        let case = format!("bit {} of byte {} of {name}", bit % 8, bit / 8);
        reported += usize::from(is_reported(&directory, &damaged, &rows, &case).await);
    }
    reported
}

#[tokio::test]
async fn in_a_table_file() {
    assert!(flip(".sst").await > 0);
}

#[tokio::test]
async fn in_a_blob_file() {
    assert!(flip(".blob").await > 0);
}

#[tokio::test]
async fn in_the_write_ahead_log() {
    assert!(flip(".log").await > 0);
}

#[tokio::test]
async fn in_the_manifest_and_its_name() {
    assert!(flip("MANIFEST").await > 0 && flip("CURRENT").await > 0);
}

#[tokio::test]
async fn in_files_that_are_not_needed() {
    assert_eq!(flip("OPTIONS").await + flip("IDENTITY").await, 0);
}

#[tokio::test]
async fn a_missing_or_truncated_file_is_reported() {
    let (_, directory, _guard) = fresh();
    let (whole, rows) = sample(&directory).await;
    let kinds = [".sst", ".blob", ".log", "CURRENT", "MANIFEST"];
    for (name, bytes) in whole.iter().filter(|(name, _)| kinds.iter().any(|it| name.contains(it))) {
        for length in [None, Some(0), Some(bytes.len() / 2)] {
            let mut damaged = whole.clone();
            damaged.remove(name);
            damaged.extend(length.map(|length| (name.clone(), bytes[..length].to_vec())));
            let case = format!("{name} with length {length:?}");
            // An older write-ahead log has no rows that are still needed.
            let is_reported = is_reported(&directory, &damaged, &rows, &case).await;
            assert!(is_reported || name.ends_with(".log"), "{case}");
        }
    }
}

/// A power cut can shorten only the records after the last flush. Without that flush, rows would be missing although a
/// later write is there.
#[tokio::test]
async fn a_manifest_that_has_lost_a_flush_is_reported() {
    let (_, directory, _guard) = fresh();
    let eager = RocksDisk::new(RocksOptions { speed_up: 20, ..RocksOptions::default() });
    let store = eager.open(&directory, &["t"]).await.expect("the store opens");
    let opened = image(&directory);
    let name = String::from_utf8_lossy(opened["CURRENT"].trim_ascii_end()).into_owned();
    let before = opened[&name].len();

    // The compactor flushes a quiet store, after which RocksDB deletes the write-ahead log.
    let first_log = files(&directory, ".log").remove(0);
    put(&*store, &key(0), "flushed").await;
    until("the flush", || !first_log.exists()).await;
    put(&*store, "last", "small").await;
    let (whole, rows) = (image(&directory), read(&*store).expect("it is readable"));
    drop(store);

    let (mut reported, length) = (0, whole[&name].len());
    for length in (before..length).step_by((length - before) / 24 + 1) {
        let mut damaged = whole.clone();
        damaged.get_mut(&name).expect("it is there").truncate(length);
        reported += usize::from(is_reported(&directory, &damaged, &rows, "a short manifest").await);
    }
    assert!(reported > 0);
}
