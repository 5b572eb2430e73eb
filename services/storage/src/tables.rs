//! The tables of a storage's store, and typed reads of the keys in them.

use plinth_store::{Batch, Direction, Reader, StoreError, Table};
use plinth_types::{KEY_LIMIT, Key, KeyRange, Tag, Value};

use crate::row::Row;

/// Keys of the system shard, with bare values.
pub const SYSTEM: Table = "system";
/// Every other key, as a [`Row`].
pub const USER: Table = "user";
/// Each tag's position and history, and the kept configuration.
pub const META: Table = "meta";
/// Every table.
pub const TABLES: [Table; 3] = [SYSTEM, USER, META];

/// Rows that one scan of the disk asks for. Few, since each may be as large as a value.
pub(crate) const SCAN: usize = 64;

/// Returns the table that holds a tag's keys.
#[must_use]
pub fn table(tag: Tag) -> Table {
    if tag == Tag::SYSTEM { SYSTEM } else { USER }
}

/// Returns the end of a range, or a key above every possible key.
pub(crate) fn end_of(range: &KeyRange) -> Key {
    range.to.clone().unwrap_or_else(|| Key::from(vec![0xff; KEY_LIMIT + 1]))
}

/// Adds the removal of a range of a tag's keys.
pub(crate) fn delete_keys(batch: &mut Batch, tag: Tag, range: &KeyRange) {
    batch.delete_range(table(tag), range.from.0.clone(), end_of(range).0);
}

/// Adds the write of one of a tag's keys.
pub(crate) fn put_row(batch: &mut Batch, tag: Tag, key: Key, row: Row) {
    let table = table(tag);
    batch.put(table, key.0, if table == USER { row.encode() } else { row.value.0 });
}

/// The keys on disk.
pub trait Base {
    /// Returns a key's row.
    ///
    /// # Errors
    /// The disk fails.
    fn get(&self, key: &[u8]) -> Result<Option<Row>, StoreError>;

    /// Returns up to `limit` rows of a range.
    ///
    /// # Errors
    /// The disk fails.
    fn scan(
        &self,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Key, Row)>, StoreError>;
}

/// A table's rows. The store must present [`USER`] in the current format, as a `RowStore` does.
#[derive(Clone, Copy)]
pub struct OnDisk<'a> {
    /// The store.
    pub store: &'a dyn Reader,
    /// The table in it.
    pub table: Table,
}

impl OnDisk<'_> {
    fn row(&self, bytes: bytes::Bytes) -> Result<Row, StoreError> {
        match self.table {
            USER => Row::decode(&bytes),
            _ => Ok(Row { value: Value(bytes), changed: None }),
        }
    }
}

impl Base for OnDisk<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        self.store.get(self.table, key)?.map(|bytes| self.row(bytes)).transpose()
    }

    fn scan(
        &self,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Key, Row)>, StoreError> {
        let rows = scan(self.store, self.table, range, direction, limit)?;
        rows.into_iter().map(|(key, bytes)| Ok((Key(key), self.row(bytes)?))).collect()
    }
}

/// Returns up to `limit` undecoded rows of a range.
pub(crate) fn scan(
    store: &dyn Reader,
    table: Table,
    range: &KeyRange,
    direction: Direction,
    limit: usize,
) -> Result<plinth_store::Rows, StoreError> {
    store.scan(table, range.from.as_bytes(), range.to.as_ref().map(Key::as_bytes), direction, limit)
}

/// Splits a range into the part that a scan for `asked` rows has covered, and the remainder.
pub(crate) fn split<K: Clone + Into<Key>, V>(
    range: &KeyRange,
    rows: &[(K, V)],
    direction: Direction,
    asked: usize,
) -> (KeyRange, Option<KeyRange>) {
    match rows.last().filter(|_| rows.len() >= asked) {
        None => (range.clone(), None),
        Some((last, _)) => {
            let (part, rest) = split_after(range, &last.clone().into(), direction);
            (part, Some(rest))
        }
    }
}

/// Splits a range into the part up to and including `last` in the direction of a scan, and the remainder.
pub(crate) fn split_after(
    range: &KeyRange,
    last: &Key,
    direction: Direction,
) -> (KeyRange, KeyRange) {
    let middle = if direction == Direction::Forward { last.successor() } else { last.clone() };
    let low = KeyRange::new(range.from.clone(), middle.clone());
    let high = KeyRange { from: middle, to: range.to.clone() };
    if direction == Direction::Forward { (low, high) } else { (high, low) }
}
