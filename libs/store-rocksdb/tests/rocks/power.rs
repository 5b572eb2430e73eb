//! What a power cut leaves: each page that was written since the last sync is new, old or zero, and the
//! file is as long as before, as now, or ends somewhere between. Every such state opens by itself, with all that
//! was synced.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use plinth_store::{Batch, Direction, Disk, Durability, Store, StoreError};
use plinth_store_rocksdb::{RocksDisk, RocksOptions};

use crate::{files, fresh};

const PAGE: usize = 4096;
const TABLES: &[&str] = &["meta", "user"];
/// States that are tried of each cut.
const STATES: u64 = 25;

/// The files of a store by name, without those that RocksDB only writes for people.
pub(crate) type Image = BTreeMap<String, Vec<u8>>;

/// As they are at one moment: RocksDB may be writing out memory meanwhile.
pub(crate) fn image(directory: &Path) -> Image {
    let mut before = None;
    loop {
        let now = read_all(directory);
        if now.is_some() && now == before {
            return now.unwrap_or_default();
        }
        before = now;
    }
}

/// None where a file goes meanwhile.
fn read_all(directory: &Path) -> Option<Image> {
    let mut image = Image::new();
    for path in files(directory, "") {
        let name = path.file_name()?.to_string_lossy().into_owned();
        // What lies in a directory of its own is written anew at each opening.
        if !name.starts_with("LOG") && !path.is_dir() {
            image.insert(name, fs::read(path).ok()?);
        }
    }
    Some(image)
}

pub(crate) fn restore(directory: &Path, image: &Image) {
    fs::remove_dir_all(directory).expect("it is removable");
    fs::create_dir(directory).expect("it is writable");
    for (name, bytes) in image {
        fs::write(directory.join(name), bytes).expect("it is writable");
    }
}

/// Numbers without a pattern, the same in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).expect("it is small") % limit
    }
}

/// A file of which `old` was synced, and `new` was being written.
fn torn(old: &[u8], new: &[u8], random: &mut Random) -> Vec<u8> {
    let shared = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    let length = match random.below(3) {
        0 => new.len(),
        1 => old.len(),
        _ => old.len() + random.below(new.len().saturating_sub(old.len()) + 1),
    };
    let mut file = vec![0; length.max(old.len())];
    let all_there = random.below(4);
    for (number, page) in file.chunks_mut(PAGE).enumerate() {
        let from = number * PAGE;
        let take = |source: &[u8], page: &mut [u8]| {
            let source = source.get(from..).unwrap_or_default();
            let length = source.len().min(page.len());
            page[..length].copy_from_slice(&source[..length]);
        };
        // Where nothing was written, there is nothing to lose.
        let is_old = from + PAGE <= shared;
        if is_old || (all_there > 0 && random.below(3) > 0) {
            take(new, page);
        } else {
            take(old, page);
        }
    }
    file
}

/// A state that a disk may be in while `new` was being written after `old` was synced. A file that was
/// not there is there or not.
fn cut(old: &Image, new: &Image, random: &mut Random) -> Image {
    let mut cut = old.clone();
    for (name, new) in new {
        let old = old.get(name);
        if name.ends_with(".log") || name.starts_with("MANIFEST") {
            if old.is_some() || random.below(2) == 0 {
                cut.insert(name.clone(), torn(old.map_or(&[], Vec::as_slice), new, random));
            }
        } else if name.ends_with(".sst") {
            // It was synced before the manifest speaks of it.
            cut.insert(name.clone(), new.clone());
        }
    }
    cut
}

async fn write(store: &dyn Store, number: u32, size: usize) {
    let mut batch = Batch::new();
    batch.put("user", format!("{number:06}"), vec![0x5a; size]);
    batch.put("meta", "position", number.to_be_bytes().to_vec());
    store.write(batch, Durability::Synced).await.expect("the write succeeds");
}

/// The position, and that the rows are as it says, without a gap and in all tables alike.
fn position(store: &dyn Store) -> u32 {
    let position = store.get("meta", b"position").expect("it is readable");
    let position = position
        .map_or(0, |bytes: Bytes| u32::from_be_bytes(bytes[..].try_into().expect("four bytes")));
    let rows =
        store.scan("user", b"", None, Direction::Forward, usize::MAX).expect("it is readable");
    let keys: Vec<_> = rows.iter().map(|(key, _)| key.clone()).collect();
    let expected: Vec<_> =
        (1..=position).map(|number| Bytes::from(format!("{number:06}"))).collect();
    assert_eq!(keys, expected);
    position
}

async fn open(directory: &Path) -> Result<std::sync::Arc<dyn Store>, StoreError> {
    RocksDisk::default().open(directory, TABLES).await
}

#[tokio::test]
async fn every_state_that_a_power_cut_leaves_opens_with_all_that_was_synced() {
    let (disk, directory, _guard) = fresh();
    let mut random = Random(1);
    let mut written = 0;
    // Small records, records of several blocks, and such as begin where a page does.
    for (round, size) in [10, 3_900, 40_000, 150_000, 32_000].into_iter().enumerate() {
        let store = disk.open(&directory, TABLES).await.expect("the store opens");
        for _ in 0..=round {
            written += 1;
            write(&*store, written, 1_000).await;
        }
        let old = image(&directory);
        write(&*store, written + 1, size).await;
        let new = image(&directory);
        drop(store);
        for state in 0..STATES {
            restore(&directory, &cut(&old, &new, &mut random));
            let store = open(&directory).await;
            let store = store.unwrap_or_else(|error| panic!("state {state} of {size}: {error}"));
            let found = position(&*store);
            assert!(found == written || found == written + 1, "{found} of {written}: {state}");
            // What comes after it is as good as ever, also when the power goes again.
            write(&*store, found + 1, 100).await;
            let next = image(&directory);
            drop(store);
            restore(&directory, &next);
            let store = open(&directory).await.expect("the store opens again");
            assert_eq!(position(&*store), found + 1);
        }
        restore(&directory, &new);
        written += 1;
    }
}

/// While tables are written out: the manifest, the next log and the tables themselves.
#[tokio::test]
async fn a_power_cut_while_memory_is_written_out_leaves_a_store_that_opens() {
    let (_, directory, _guard) = fresh();
    let disk = RocksDisk::new(RocksOptions { write_buffer: 256 << 10, ..RocksOptions::default() });
    let mut random = Random(2);
    let store = disk.open(&directory, TABLES).await.expect("the store opens");
    let mut written = 0;
    let mut old = image(&directory);
    let mut cuts = 0;
    while cuts < 4 {
        assert!(written < 10_000, "nothing is ever written out");
        written += 1;
        write(&*store, written, 30_000).await;
        let new = image(&directory);
        let manifest = |image: &Image| {
            image
                .iter()
                .find(|(name, _)| name.starts_with("MANIFEST"))
                .map(|(_, bytes)| bytes.len())
        };
        if manifest(&old) == manifest(&new) {
            old = new;
            continue;
        }
        cuts += 1;
        let copy = directory.with_extension("copy");
        fs::create_dir_all(&copy).expect("it is writable");
        for state in 0..15 {
            restore(&copy, &cut(&old, &new, &mut random));
            let store = open(&copy).await;
            let store =
                store.unwrap_or_else(|error| panic!("state {state} of cut {cuts}: {error}"));
            let found = position(&*store);
            assert!(found + 1 == written || found == written, "{found} of {written}");
        }
        old = image(&directory);
    }
}

/// Whichever page is lost of what was synced: it is said, and what is left is all of one moment.
#[tokio::test]
async fn a_page_that_was_synced_and_is_lost_is_reported() {
    let (disk, directory, _guard) = fresh();
    let store = disk.open(&directory, TABLES).await.expect("the store opens");
    let mut written = 0;
    for size in [100, 5_000, 40_000, 4_000, 100, 33_000, 100] {
        written += 1;
        write(&*store, written, size).await;
    }
    // As a killed process leaves it: one that is closed has nothing in its log.
    let whole = image(&directory);
    drop(store);
    let mut logs = whole.keys().filter(|name| name.ends_with(".log"));
    let name = logs.next_back().expect("there is a log").clone();
    for page in 0..whole[&name].len().div_ceil(PAGE) {
        for lost in [0, 0x11] {
            let mut damaged = whole.clone();
            let bytes = damaged.get_mut(&name).expect("it is there");
            bytes.chunks_mut(PAGE).nth(page).expect("it is there").fill(lost);
            restore(&directory, &damaged);
            let disk = RocksDisk::default();
            let refusal = disk.open(&directory, TABLES).await.err();
            assert!(
                matches!(refusal, Some(StoreError::Corrupt { .. })),
                "page {page}: {refusal:?}"
            );
            // Once the loss is reported, the next open gets what is left.
            let store = disk.open(&directory, TABLES).await.expect("the rest opens");
            let found = position(&*store);
            assert!(found < written, "page {page}: {found}");
            for number in found + 1..=written + 3 {
                write(&*store, number, 10).await;
            }
            drop(store);
            assert_eq!(position(&*open(&directory).await.expect("it is whole")), written + 3);
        }
    }
}
