//! The queue of replaced values, which are deleted once no history refers to them.
//!
//! Each flush that replaces large values appends to its tag's queue, in the table `meta`. The queue is independent of the
//! history, so no value leaks if that is switched off, dropped or damaged.
//!
//! An entry names a value, or a range of keys whose rows the storage did not read. It applies only to values with an
//! earlier `Stamp` than its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Direction, Reader, ScanLimit, StoreError};
use plinth_types::{Key, KeyRange, Row, Tag, Version};
use serde::{Deserialize, Serialize};

use super::writer::{FORMAT, Stamp, ValueWriter};
use crate::tables::{self, META, VALUES};
use crate::{value_keys, versioned_key};

/// The prefix of the queues. The tag, the last version in the row, the flush's sequence and a number follow.
pub const PREFIX: &[u8] = b"replaced/";
/// The maximum number of entries in one row.
const ROW_ENTRIES: usize = 256;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Replaced {
    /// The key, the version under which its value is stored, and the value's length.
    Value(Key, Version, u64),
    /// The first key of a range, and its end.
    Range(Key, Key),
}

/// The values that one flush replaces.
#[derive(Default)]
pub(crate) struct Replacements(Vec<(Version, Replaced)>);

impl Replacements {
    /// Records that the transaction at `version` has replaced a row.
    pub(crate) fn add_row(&mut self, key: &Key, row: &Row, version: Version) {
        let stored = value_keys::version_of(key.as_bytes(), row);
        self.0.push((version, Replaced::Value(key.clone(), stored, row.value_bytes() as u64)));
    }

    /// Records that the transaction at `version` has replaced all rows of a range.
    pub(crate) fn add_range(&mut self, range: &KeyRange, version: Version) {
        self.0.push((version, Replaced::Range(range.from.clone(), tables::end_of(range))));
    }

    /// Adds the rows of the queue. Returns the version of the first one, if there is any.
    pub(crate) fn put(
        mut self,
        batch: &mut Batch,
        tag: Tag,
        writer: ValueWriter<'_>,
    ) -> Result<Option<Version>, RecordError> {
        self.0.sort_by_key(|(version, _)| *version);
        let mut first = None;
        for (entries, number) in self.0.chunks(ROW_ENTRIES).zip(0_u32..) {
            let last = entries[entries.len() - 1].0;
            let mut key = queue_from(tag, last);
            key.extend(writer.sequence.to_be_bytes().into_iter().chain(number.to_be_bytes()));
            batch.put(META, key, record::seal(FORMAT, &(writer.sequence, entries))?);
            first.get_or_insert(last);
        }
        Ok(first)
    }
}

fn queue_from(tag: Tag, version: Version) -> Vec<u8> {
    [PREFIX, &tag.0.to_be_bytes(), &version.0.to_be_bytes()].concat()
}

struct QueueRow {
    tag: Tag,
    version: Version,
    key: Bytes,
    record: Bytes,
}

/// Returns the first row of any queue from a key on.
fn first_row(store: &dyn Reader, from: &[u8]) -> Result<Option<QueueRow>, StoreError> {
    let end = tables::end_of(&KeyRange::of_prefix(&Key::from_static(PREFIX)));
    let row = store.scan(META, from, Some(end.as_bytes()), Direction::Forward, 1)?.pop();
    Ok(row.and_then(|(key, record)| {
        let (tag, rest) = key[PREFIX.len()..].split_first_chunk()?;
        let version = Version(u64::from_be_bytes(*rest.first_chunk()?));
        Some(QueueRow { tag: Tag(u32::from_be_bytes(*tag)), version, key, record })
    }))
}

/// Returns the version of the first row of each tag's queue.
///
/// # Errors
/// The disk fails.
pub fn queues(store: &dyn Reader) -> Result<BTreeMap<Tag, Version>, StoreError> {
    let (mut queues, mut from) = (BTreeMap::new(), PREFIX.to_vec());
    while let Some(QueueRow { tag, version, .. }) = first_row(store, &from)? {
        queues.insert(tag, version);
        from = queue_from(tag, Version(u64::MAX));
    }
    Ok(queues)
}

/// A part of a tag's queue that has been read. Pass it to `ValueStore::collect`.
#[derive(Debug, Default)]
pub struct Garbage {
    /// The key, version and length of each value to delete.
    pub(super) values: Vec<(Key, Version, u64)>,
    /// Removes the entries from the queue, and the values from before format level 17.
    pub(super) batch: Batch,
    pub(super) unversioned_bytes: u64,
    /// The version of the queue's first remaining row.
    pub next: Option<Version>,
    /// The number of stamps that may still be read.
    budget: usize,
}

impl Garbage {
    /// Reads about `limit` values of a tag's queue, from its rows with the versions `from` to `through`. Blocks.
    ///
    /// # Errors
    /// The disk fails.
    pub fn read(
        store: &dyn Reader,
        tag: Tag,
        (from, through): (Version, Version),
        limit: usize,
    ) -> Result<Garbage, StoreError> {
        let mut garbage = Garbage { budget: limit, ..Garbage::default() };
        let mut from = queue_from(tag, from);
        while garbage.next.is_none()
            && let Some(row) = first_row(store, &from)?.filter(|row| row.tag == tag)
        {
            if row.version > through || garbage.budget == 0 || !garbage.add_row(store, &row)? {
                garbage.next = Some(row.version);
            }
            from = [&row.key[..], &[0]].concat();
        }
        Ok(garbage)
    }

    /// Adds the entries of a row. Returns false if some remain in it.
    fn add_row(&mut self, store: &dyn Reader, row: &QueueRow) -> Result<bool, StoreError> {
        let (sequence, entries): (u64, Vec<(Version, Replaced)>) = record::open(FORMAT, &row.record)
            .unwrap_or_else(|error| {
                tracing::error!(tag = %row.tag, %error, "a list of replaced values is damaged; they keep their space");
                (0, Vec::new())
            });

        let mut remaining = Vec::new();
        for (version, replaced) in entries {
            let stamp = Stamp { sequence, version };
            let rest = match replaced {
                _ if self.budget == 0 => Some(replaced),
                Replaced::Value(key, stored, bytes) => {
                    self.add_value(store, (key, stored, bytes), stamp).map(|()| None)?
                }
                Replaced::Range(from, to) => self.add_range(store, from, to, stamp)?,
            };
            remaining.extend(rest.map(|rest| (version, rest)));
        }

        if remaining.is_empty() {
            self.batch.delete(META, row.key.clone());
        } else {
            let record = record::seal(FORMAT, &(sequence, &remaining)).map_err(tables::unsealed)?;
            self.batch.put(META, row.key.clone(), record);
        }
        Ok(remaining.is_empty())
    }

    fn add_value(
        &mut self,
        store: &dyn Reader,
        (key, version, bytes): (Key, Version, u64),
        replaced: Stamp,
    ) -> Result<(), StoreError> {
        self.budget -= 1;
        let stamp = store.get(VALUES, &value_keys::stamp(key.as_bytes(), version))?;
        if stamp.is_some_and(|stamp| bytes_if_older(&stamp, replaced).is_some()) {
            self.values.push((key, version, bytes));
        } else {
            // No value is written in the old place any more, so one that is there is the replaced one or older.
            self.batch.delete(VALUES, value_keys::unversioned(key.as_bytes()));
            self.unversioned_bytes += bytes;
        }
        Ok(())
    }

    /// Adds the first values of a range, and returns the remainder.
    fn add_range(
        &mut self,
        store: &dyn Reader,
        from: Key,
        to: Key,
        replaced: Stamp,
    ) -> Result<Option<Replaced>, StoreError> {
        let [start, end] = [&from, &to].map(|it| value_keys::stamp(it.as_bytes(), Version::ZERO));
        let mut rest = Some(KeyRange::new(Key(start), Key(end.clone())));
        self.budget -= 1;

        while let Some(range) = rest {
            let limit = ScanLimit { rows: tables::SCAN, bytes: usize::MAX };
            let stamps = store.scan_part(
                VALUES,
                range.from.as_bytes(),
                Some(&end),
                Direction::Forward,
                limit,
            )?;
            rest = tables::split(&range, &stamps, Direction::Forward).1;
            for (name, stamp) in stamps.rows {
                let name = versioned_key::decode(&name[value_keys::STAMPS.len()..]);
                let Some((key, version)) = name else { continue };
                // The remainder must be a range of keys, so the versions of the first key are never divided.
                if self.budget == 0 && key > from {
                    self.delete_unversioned(&from, &key);
                    return Ok(Some(Replaced::Range(key, to)));
                }
                self.budget = self.budget.saturating_sub(1);
                let bytes = bytes_if_older(&stamp, replaced);
                self.values.extend(bytes.map(|bytes| (key, version, bytes)));
            }
        }
        self.delete_unversioned(&from, &to);
        Ok(None)
    }

    fn delete_unversioned(&mut self, from: &Key, to: &Key) {
        let [start, end] = [from, to].map(|it| value_keys::unversioned(it.as_bytes()));
        // The engine slows down with each deleted range in its memory.
        if *to == from.successor() {
            self.batch.delete(VALUES, start);
        } else {
            self.batch.delete_range(VALUES, start, end);
        }
    }
}

/// Returns the length of a value if it was written before `replaced`. A value with a damaged stamp is kept.
fn bytes_if_older(stamp: &[u8], replaced: Stamp) -> Option<u64> {
    let (written, bytes): (Stamp, u64) = record::open(FORMAT, stamp).ok()?;
    (written < replaced).then_some(bytes)
}
