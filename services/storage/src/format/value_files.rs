//! *Value files*: all but small values are appended to the store's
//! [data files](plinth_store::data_files), and exist only there. Stubs and references hold their [`Place`].
//!
//! A record is the row in its [stored form](crate::format::row), followed by the CRC-32C of the key and the row. Nothing reads a file
//! in order, so it has no other structure, and the remains of a failed or torn write are ordinary garbage.
//!
//! All shards share the files. At most three take appends, and a restart begins new ones. The others are *sealed*: no stub
//! will be added that points into them. [`crate::tasks::reclaimer`] removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use bytes::{BufMut as _, Bytes};
use parking_lot::Mutex;
use plinth_store::data_files::{Extent, FILES};
use plinth_store::{Batch, Reader, StoreError};
use plinth_types::{Key, Row, Value, Version};

use crate::format::row::{self, PLACE_BYTES};

const CHECKSUM_BYTES: usize = 4;

/// The file and offset of a record. Files are numbered from 1. Places differ between replicas, and never leave the storage.
///
/// In a stub, the place stands in for the first bytes of the value, and the others count as omitted. [`Row::value_bytes`]
/// is therefore the value's length, and every format that holds stubs can hold places.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place(NonZeroU64);

impl Place {
    fn new(file: u32, offset: u32) -> Place {
        let Some(number) = NonZeroU64::new(u64::from(file) << 32 | u64::from(offset)) else {
            unreachable!("no file has the number 0")
        };
        Place(number)
    }

    /// Returns the place of a row's value, if the row is a stub that has one.
    #[must_use]
    pub fn of(row: &Row) -> Option<Place> {
        if !row.is_value_omitted() {
            return None;
        }
        let bytes = row.value.as_bytes().try_into().ok()?;
        NonZeroU64::new(u64::from_be_bytes(bytes)).map(Place)
    }

    /// Returns the file's number.
    #[must_use]
    pub fn file(self) -> u32 {
        (self.0.get() >> 32) as u32
    }

    fn offset(self) -> u32 {
        self.0.get() as u32
    }

    /// Returns the stub of a whole row whose record is here.
    pub(crate) fn stub(self, row: &Row) -> Row {
        let value = Value::from(&self.0.get().to_be_bytes()[..]);
        Row { value, omitted_bytes: (row.value_bytes() - PLACE_BYTES) as u32, ..*row }
    }

    /// Returns the extent of the record that a stub with this place stands for.
    pub(crate) fn extent(self, stub: &Row) -> Extent {
        let length = row::whole_bytes(stub) + CHECKSUM_BYTES;
        Extent { file: self.file(), offset: self.offset(), length: length as u32 }
    }

    /// Returns the stored form of the whole row that a stub stands for, or `None` if the file is gone.
    pub(crate) fn read(
        self,
        store: &dyn Reader,
        key: &[u8],
        stub: &Row,
    ) -> Result<Option<Bytes>, StoreError> {
        let record = store.get(FILES, &self.extent(stub).key())?;
        record.map(|record| self.verify(key, record)).transpose()
    }

    /// Adds the write that restores the record of a whole row at this place.
    pub(crate) fn rewrite(self, batch: &mut Batch, key: &[u8], row: &Row) {
        batch.append(self.file(), self.offset(), encode_record(key, row).into());
    }

    /// Checks the record that was read from this place, and returns the stored form of its row.
    pub(crate) fn verify(self, key: &[u8], mut record: Bytes) -> Result<Bytes, StoreError> {
        match record.split_last_chunk() {
            Some((whole, found)) if checksum(key, whole) == u32::from_be_bytes(*found) => {
                record.truncate(record.len() - CHECKSUM_BYTES);
                Ok(record)
            }
            _ => Err(StoreError::Corrupt {
                path: format!("value file {}", self.file()),
                detail: format!("the record at byte {} does not match its checksum", self.offset()),
            }),
        }
    }
}

/// A stub with its key.
#[derive(Clone, Debug)]
pub(crate) struct Reference {
    pub(crate) key: Key,
    pub(crate) stub: Row,
    /// A version at which the key had this row, if the stub is from the history.
    pub(crate) past_version: Option<Version>,
}

impl Reference {
    /// Returns true if a row is whole, and has the stub's version, fields and length.
    pub(crate) fn stands_for(&self, row: &Row) -> bool {
        let Some(place) = Place::of(&self.stub) else { return false };
        !row.is_value_omitted()
            && row.value_bytes() == self.stub.value_bytes()
            && place.stub(row) == self.stub
    }
}

/// Returns a row as other services may see it. A stub loses its place.
pub(crate) fn without_place(row: Row) -> Row {
    if Place::of(&row).is_none() {
        return row;
    }
    Row { value: Value::default(), omitted_bytes: row.value_bytes() as u32, ..row }
}

fn encode_record(key: &[u8], row: &Row) -> Vec<u8> {
    let mut record = row::encode_with_room(row, CHECKSUM_BYTES);
    record.put_u32(checksum(key, &record));
    record
}

fn checksum(key: &[u8], whole: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), whole)
}

/// Selects one of the three files that take appends. Values that have lived long are kept apart from new ones, most of which
/// are soon replaced, so that they are not moved again with each file of those.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Age {
    /// The value of a transaction.
    New,
    /// A value that is copied or moved.
    Old,
    /// A value that only a [remnant](crate::format::history::remnants) refers to.
    Remnant,
}

/// The sizes that decide what goes into which file.
#[derive(Clone, Copy, Debug)]
pub struct FileLimits {
    /// Longer values go into files, if they also exceed [`PLACE_BYTES`].
    pub value_bytes: usize,
    /// A file is sealed once it has this size.
    pub file_bytes: u32,
}

/// Gives out places, and knows which files may still gain references.
#[derive(Debug)]
pub struct ValueFiles {
    limits: FileLimits,
    allocation: Mutex<Allocation>,
}

#[derive(Debug)]
struct Allocation {
    next_file: u32,
    /// The number and length of the file that takes the appends of each [`Age`].
    unsealed: [Option<(u32, u32)>; 3],
    /// The files with appends for remnants that may not have been handed to the store yet. A census
    /// does not count them as sealed, since it would miss their references.
    awaited: BTreeSet<u32>,
    /// The files that this process has written, until a census finds no stub that points into them.
    referable: BTreeSet<u32>,
    /// The bytes appended since the last census began, or `None` if no row has been written since.
    written_bytes: Option<u64>,
}

impl ValueFiles {
    /// Continues after the files that the store has.
    pub(crate) fn new(existing: &BTreeMap<u32, u64>, limits: FileLimits) -> ValueFiles {
        let last = existing.keys().next_back().copied();
        let allocation = Mutex::new(Allocation {
            next_file: last.unwrap_or(0) + 1,
            unsealed: [None; 3],
            awaited: BTreeSet::new(),
            referable: BTreeSet::new(),
            // The garbage of the previous process is unknown.
            written_bytes: last.map(|_| 0),
        });
        let value_bytes = limits.value_bytes.max(PLACE_BYTES);
        ValueFiles { limits: FileLimits { value_bytes, ..limits }, allocation }
    }

    pub(crate) fn limits(&self) -> FileLimits {
        self.limits
    }

    /// Adds the record of a whole row to a batch. The batch must be handed to the store before a
    /// census can begin, or for [`Age::Remnant`] before [`ValueFiles::end_remnant_appends`].
    pub(crate) fn append(&self, batch: &mut Batch, age: Age, key: &[u8], row: &Row) -> Place {
        let record = encode_record(key, row);

        let allocation = &mut *self.allocation.lock();
        let unsealed = &mut allocation.unsealed[age as usize];
        let (file, offset) = unsealed.unwrap_or((allocation.next_file, 0));
        let length = offset + record.len() as u32;
        *unsealed = (length < self.limits.file_bytes).then_some((file, length));
        if file == allocation.next_file {
            allocation.next_file += 1;
            allocation.referable.insert(file);
        }
        if matches!(age, Age::Remnant) {
            allocation.awaited.insert(file);
        }
        *allocation.written_bytes.get_or_insert(0) += record.len() as u64;

        batch.append(file, offset, record.into());
        Place::new(file, offset)
    }

    /// Notes that every batch with values of remnants has been handed to the store, or dropped.
    pub(crate) fn end_remnant_appends(&self) {
        let mut allocation = self.allocation.lock();
        if !allocation.awaited.is_empty() {
            allocation.awaited.clear();
            allocation.written_bytes.get_or_insert(0);
        }
    }

    /// Notes a write of rows, which may have replaced values.
    pub(crate) fn note_write(&self) {
        let mut allocation = self.allocation.lock();
        if allocation.next_file > 1 {
            allocation.written_bytes.get_or_insert(0);
        }
    }

    /// Returns the bytes appended since the last census began, or `None` if no row has been written since.
    pub(crate) fn written_bytes(&self) -> Option<u64> {
        self.allocation.lock().written_bytes
    }

    /// Begins a census. Returns the test for the files that are sealed now.
    pub(crate) fn begin_census(&self) -> impl Fn(u32) -> bool + use<> {
        let mut allocation = self.allocation.lock();
        allocation.written_bytes = None;
        let Allocation { next_file, unsealed, .. } = *allocation;
        let mut open = allocation.awaited.clone();
        open.extend(unsealed.iter().flatten().map(|(file, _)| *file));
        move |file| file < next_file && !open.contains(&file)
    }

    /// Seals a file before it is full. Only the next census can find it empty.
    pub(crate) fn seal(&self, file: u32) {
        let mut allocation = self.allocation.lock();
        for unsealed in &mut allocation.unsealed {
            unsealed.take_if(|(open, _)| *open == file);
        }
        allocation.written_bytes.get_or_insert(0);
    }

    /// Records that no stub points into some sealed files.
    pub(crate) fn set_emptied(&self, files: &BTreeSet<u32>) {
        self.allocation.lock().referable.retain(|file| !files.contains(file));
    }

    /// Returns false if a file must gain no new reference. The window can remember a place long after its value was moved.
    pub(crate) fn accepts_references(&self, file: u32) -> bool {
        self.allocation.lock().referable.contains(&file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_of_remnants_is_sealed_only_once_its_batch_is_handed_over() {
        let limits = FileLimits { value_bytes: 8, file_bytes: 10 };
        let files = ValueFiles::new(&BTreeMap::new(), limits);
        let row = Row::new("a value that fills its file".into(), Some(Version(1)));
        let file = files.append(&mut Batch::new(), Age::Remnant, b"key", &row).file();
        assert!(!files.begin_census()(file));

        files.end_remnant_appends();
        assert!(files.written_bytes().is_some(), "no census would follow");
        assert!(files.begin_census()(file));
    }
}
