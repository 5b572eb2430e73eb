//! What was synced is told from what never was.
//!
//! RocksDB drops the end of its write-ahead log where that is not whole. After a power cut that is right
//! for what was not synced, and damage where it was. So synced writes are numbered. The number is written
//! with each, in a table of this crate's own; and once the sync has returned, into a small file beside
//! RocksDB's. That file has no sync of its own: whatever it says was true when it was written. A store
//! whose newest number is below the file's has lost something.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use plinth_store::StoreError;
use rocksdb::{DB, DEFAULT_COLUMN_FAMILY_NAME, WriteBatch};

use crate::engine::classify;
use crate::files;

/// Hidden from those who list the directory, as a lock is.
const FILE: &str = ".plinth-synced";
const ROW: &[u8] = b"synced";
/// The number and its CRC-32C. It never grows, so that no full disk hinders it.
const SIZE: usize = 12;

/// Numbers a store's synced writes.
pub(crate) struct Mark {
    file: File,
    /// The newest number that was given.
    number: AtomicU64,
}

impl Mark {
    /// Takes up the numbers of a store. Answers what is lost, in words, where something is.
    ///
    /// # Errors
    /// The file or the store can't be read.
    pub(crate) fn open(directory: &Path, db: &DB) -> Result<(Mark, Option<String>), StoreError> {
        let path = directory.join(FILE);
        let file = File::options().read(true).write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(|error| files::failed(&path, &error))?;
        let mut bytes = [0; SIZE];
        // What is not there or not whole says nothing.
        let read = file.read_exact_at(&mut bytes, 0).is_ok();
        let synced = if read { decode(bytes) } else { None }.unwrap_or(0);
        let row = db.get(ROW).map_err(|error| classify(&directory.display().to_string(), error))?;
        let row = row.and_then(|row| <[u8; 8]>::try_from(row).ok());
        let found = row.map_or(0, u64::from_be_bytes);
        let lost = (found < synced)
            .then(|| format!("write {synced} was synced, and the newest that is there is {found}"));
        Ok((Mark { file, number: AtomicU64::new(found.max(synced)) }, lost))
    }

    /// Gives the next write its number.
    pub(crate) fn next(&self) -> u64 {
        self.number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Puts its number into a write that is to be synced.
    pub(crate) fn put(&self, db: &DB, number: u64, batch: &mut WriteBatch) {
        if let Some(family) = db.cf_handle(DEFAULT_COLUMN_FAMILY_NAME) {
            batch.put_cf(family, ROW, number.to_be_bytes());
        }
    }

    /// The write of this number is synced, and so is each before it.
    pub(crate) fn synced(&self, number: u64) {
        // Without room for it, what it said before stays, and is still true.
        let _ = self.file.write_all_at(&encode(number), 0);
    }
}

fn encode(number: u64) -> [u8; SIZE] {
    let mut bytes = [0; SIZE];
    let (head, tail) = bytes.split_at_mut(8);
    head.copy_from_slice(&number.to_be_bytes());
    tail.copy_from_slice(&crc32c::crc32c(head).to_be_bytes());
    bytes
}

fn decode(bytes: [u8; SIZE]) -> Option<u64> {
    let number = u64::from_be_bytes(*bytes.first_chunk()?);
    (encode(number) == bytes).then_some(number)
}
