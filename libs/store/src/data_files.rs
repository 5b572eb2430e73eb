//! *Data files*: numbered append-only files beside a store's tables, for bytes that should be written only once.
//!
//! They appear as the table [`FILES`], so that a batch can change rows and files together, and every reader of tables can
//! read them. Journals have none.
//!
//! | operation | guarantee |
//! |---|---|
//! | [`Batch::append`] | The bytes and the file's name are durable before any row of the batch is written. |
//! | [`Batch::remove_file`] | The file is removed only once the batch and all earlier ones are durable. A batch with nothing else needs no free space. The file may be back after a power cut. |
//! | a lookup of an [`Extent::key`] | Returns the bytes of one append, or `None` if the file does not exist. |
//!
//! A write that fails or is interrupted may leave any part of its appends, also as zeros, but no row that refers to them.
//! The store does not verify the bytes of a file, so the caller must add checksums.

use bytes::Bytes;

use crate::{Batch, Change, Table};

/// The table that stands for the data files. It need not be declared, and cannot be scanned.
pub const FILES: Table = "data files";

/// The bytes of one append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The file's number.
    pub file: u32,
    /// The position of the first byte.
    pub offset: u32,
    /// The number of bytes.
    pub length: u32,
}

impl Extent {
    /// Returns the key of the bytes in [`FILES`].
    #[must_use]
    pub fn key(self) -> Bytes {
        let numbers = [self.file, self.offset, self.length].map(u32::to_be_bytes);
        Bytes::copy_from_slice(numbers.as_flattened())
    }

    /// Parses a key of [`FILES`].
    #[must_use]
    pub fn from_key(key: &[u8]) -> Option<Extent> {
        let (&[file, offset, length], []) = key.as_chunks::<4>() else { return None };
        let [file, offset, length] = [file, offset, length].map(u32::from_be_bytes);
        Some(Extent { file, offset, length })
    }

    /// Returns the position after the last byte.
    #[must_use]
    pub fn end(self) -> u64 {
        u64::from(self.offset) + u64::from(self.length)
    }
}

/// A change of a data file.
#[derive(Clone, Copy, Debug)]
pub enum FileChange<'a> {
    /// Writes bytes, and creates the file if necessary.
    Append(Extent, &'a Bytes),
    /// Removes the file with this number, if it exists.
    Remove(u32),
}

impl FileChange<'_> {
    /// Returns `None` for a change of an ordinary table.
    #[must_use]
    pub fn of(change: &Change) -> Option<FileChange<'_>> {
        match change {
            Change::Put(FILES, key, bytes) => {
                Some(FileChange::Append(Extent::from_key(key)?, bytes))
            }
            Change::DeleteRange(FILES, from, _) => {
                Some(FileChange::Remove(Extent::from_key(from)?.file))
            }
            _ => None,
        }
    }
}

impl Batch {
    /// Adds the write of less than 4 GiB to a data file. The offset must lie after every earlier append to that file,
    /// including those that have failed. To repair damage, an append may also be repeated with the same offset and bytes.
    pub fn append(&mut self, file: u32, offset: u32, bytes: Bytes) -> &mut Self {
        let extent = Extent { file, offset, length: bytes.len() as u32 };
        self.put(FILES, extent.key(), bytes)
    }

    /// Adds the removal of a data file.
    pub fn remove_file(&mut self, file: u32) -> &mut Self {
        let [from, to] = [0, u32::MAX].map(|bound| Extent { file, offset: bound, length: bound });
        self.delete_range(FILES, from.key(), to.key())
    }
}
