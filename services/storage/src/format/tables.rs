//! The tables of a storage's store, and typed reads of the keys in them.

use bytes::Bytes;
use plinth_store::record::RecordError;
use plinth_store::{Batch, Direction, Reader, Rows, ScanLimit, Scanned, StoreError, Table};
use plinth_types::{KEY_LIMIT, Key, KeyRange, Row, Tag, Value, Version};

use crate::format::row;
use crate::format::value_files::Place;
use crate::format::value_keys;

/// Keys of the system shard, with bare values.
pub const SYSTEM: Table = "system";
/// Every other key, as a [`Row`].
pub const USER: Table = "user";
/// Each tag's position and history, and the kept configuration.
pub const META: Table = "meta";
/// The large values of [earlier releases](crate::format::old_data). This is the table that RocksDB always creates, and the engine
/// keeps a few rows of its own there.
pub const VALUES: Table = "default";
/// Every table.
pub const TABLES: [Table; 4] = [SYSTEM, USER, META, VALUES];
/// A read-only view of [`USER`] whose rows may lack their values. Only a `ValueStore` has it.
pub const HEADERS: Table = "user headers";

/// The `path` of an error about users' rows that the disk has read without complaint.
pub(crate) const DAMAGED_ROWS: &str = "table user";
/// The `path` of an error about history that the disk has read without complaint.
pub(crate) const DAMAGED_HISTORY: &str = "the history";

/// Rows that one scan of the disk asks for.
pub(crate) const SCAN: usize = 128;
/// A scan of the disk stops after the row with which it reaches this size.
pub(crate) const SCAN_BYTES: usize = 256 << 10;

/// Returns the table that holds a tag's keys.
#[must_use]
pub fn table(tag: Tag) -> Table {
    if tag == Tag::SYSTEM { SYSTEM } else { USER }
}

/// Returns the table from which to read rows whose values are not needed.
pub(crate) fn headers_of(table: Table) -> Table {
    if table == USER { HEADERS } else { table }
}

/// Returns the end of a range, or a key above every possible key.
pub(crate) fn end_of(range: &KeyRange) -> Key {
    range.to.clone().unwrap_or_else(|| Key::from(vec![0xff; KEY_LIMIT + 1]))
}

/// Adds the removal of a range of a tag's keys, with all their large values. No history may refer to those any more.
pub(crate) fn delete_keys(batch: &mut Batch, tag: Tag, range: &KeyRange) {
    batch.delete_range(table(tag), range.from.0.clone(), end_of(range).0);
    if table(tag) == USER {
        delete_values(batch, range);
    }
}

/// Adds the removal of the large values of a range of keys, current and replaced.
pub(crate) fn delete_values(batch: &mut Batch, range: &KeyRange) {
    let end = end_of(range);
    let bounds = [range.from.as_bytes(), end.as_bytes()];
    for [from, to] in [
        bounds.map(value_keys::unversioned),
        bounds.map(|key| value_keys::versioned(key, Version::ZERO)),
        bounds.map(|key| value_keys::stamp(key, Version::ZERO)),
    ] {
        batch.delete_range(VALUES, from, to);
    }
}

/// Returns the stored form of the whole row that a stub stands for, or `None` if its value is gone.
pub(crate) fn stored_value(
    store: &dyn Reader,
    key: &[u8],
    stub: &Row,
) -> Result<Option<Bytes>, StoreError> {
    let whole = match Place::of(stub) {
        Some(place) => place.read(store, key, stub)?,
        None => value_in_table(store, key, stub)?,
    };
    if_same_row(whole, stub)
}

/// Returns what [`stored_value`] returns for each key and stub. The values in files are read together.
pub(crate) fn stored_values(
    store: &dyn Reader,
    stubs: &[(&[u8], &Row)],
) -> Result<Vec<Option<Bytes>>, StoreError> {
    let mut extents = Vec::with_capacity(stubs.len());
    extents.extend(stubs.iter().filter_map(|(_, stub)| Some(Place::of(stub)?.extent(stub))));
    let mut records = store.read_extents(&extents)?.into_iter();

    let mut values = Vec::with_capacity(stubs.len());
    for &(key, stub) in stubs {
        let whole = match Place::of(stub) {
            Some(place) => {
                records.next().flatten().map(|record| place.verify(key, record)).transpose()?
            }
            None => value_in_table(store, key, stub)?,
        };
        values.push(if_same_row(whole, stub)?);
    }
    Ok(values)
}

/// Returns the row of [`VALUES`] for a stub. It may be that of another value of the key.
pub(crate) fn value_in_table(
    store: &dyn Reader,
    key: &[u8],
    stub: &Row,
) -> Result<Option<Bytes>, StoreError> {
    let [versioned, unversioned] = value_keys::names(key, stub);
    match store.get(VALUES, &versioned)? {
        None => store.get(VALUES, &unversioned),
        found => Ok(found),
    }
}

/// Returns a stored row only if it is the one that a stub stands for.
fn if_same_row(whole: Option<Bytes>, stub: &Row) -> Result<Option<Bytes>, StoreError> {
    let Some(whole) = whole else { return Ok(None) };
    let Row { value, changed, created, count, lease, omitted_bytes } = row::decode(whole.clone())?;
    let is_same = (changed, created, count, lease)
        == (stub.changed, stub.created, stub.count, stub.lease)
        && (value.0.len(), omitted_bytes) == (stub.value_bytes(), 0);
    Ok(is_same.then_some(whole))
}

/// Returns the whole row that a stub stands for, or `None` if its value is gone.
pub(crate) fn whole_row(
    store: &dyn Reader,
    key: &Key,
    stub: &Row,
) -> Result<Option<Row>, StoreError> {
    stored_value(store, key.as_bytes(), stub)?.map(row::decode).transpose()
}

/// Returns the error for a stub whose value must exist, and does not.
pub(crate) fn missing_value(key: &[u8]) -> StoreError {
    let detail = format!("the value of {} is missing or does not match", Key::from(key));
    StoreError::Corrupt { path: DAMAGED_ROWS.to_owned(), detail }
}

/// Turns the failure of a read into damage. Background work can then tell it from a failed write, which stops the storage.
pub(crate) fn unreadable(error: StoreError) -> StoreError {
    match error {
        StoreError::Io { path, detail } => StoreError::Corrupt { path, detail },
        error => error,
    }
}

/// Returns the error for a record that cannot be encoded, which is a bug.
#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
pub(crate) fn unsealed(error: RecordError) -> StoreError {
    StoreError::Io { path: "a new record".to_owned(), detail: error.to_string() }
}

/// Adds the write of one of a tag's keys.
pub(crate) fn put_row(batch: &mut Batch, tag: Tag, key: Key, row: Row) {
    assert!(!row.is_value_omitted(), "a row would be stored without its value");
    let table = table(tag);
    batch.put(table, key.0, if table == USER { row::encode(&row) } else { row.value.0 });
}

/// The keys on disk.
pub trait Base {
    /// Returns a key's row.
    ///
    /// # Errors
    /// The disk fails.
    fn get(&self, key: &[u8]) -> Result<Option<Row>, StoreError>;

    /// Returns a key's row, or its stub if the value is large.
    ///
    /// # Errors
    /// The disk fails.
    fn get_header(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        self.get(key)
    }

    /// Returns the whole row that a stub stands for.
    ///
    /// # Errors
    /// The disk fails, or does not have the value.
    fn resolve(&self, key: &Key, _stub: &Row) -> Result<Row, StoreError> {
        Err(missing_value(key.as_bytes()))
    }

    /// Returns the first rows of a range: up to `limit`, and fewer if they are large.
    ///
    /// # Errors
    /// The disk fails.
    fn scan(
        &self,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Scanned<(Key, Row)>, StoreError>;

    /// Returns the first rows of a range in ascending order. It may omit values, and does not read large ones.
    ///
    /// # Errors
    /// The disk fails.
    fn scan_headers(&self, range: &KeyRange) -> Result<Scanned<(Key, Row)>, StoreError> {
        self.scan(range, Direction::Forward, SCAN)
    }
}

/// A table's rows. The store must present [`USER`] in the current format, as a `ValueStore` does.
#[derive(Clone, Copy)]
pub struct OnDisk<'a> {
    /// The store.
    pub store: &'a dyn Reader,
    /// The table in it.
    pub table: Table,
}

impl OnDisk<'_> {
    fn row(&self, bytes: Bytes) -> Result<Row, StoreError> {
        match self.table {
            USER | HEADERS => row::decode(bytes),
            _ => Ok(Row::new(Value(bytes), None)),
        }
    }
}

impl Base for OnDisk<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        self.store.get(self.table, key)?.map(|bytes| self.row(bytes)).transpose()
    }

    fn get_header(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        OnDisk { table: headers_of(self.table), ..*self }.get(key)
    }

    fn resolve(&self, key: &Key, stub: &Row) -> Result<Row, StoreError> {
        whole_row(self.store, key, stub)?.ok_or_else(|| missing_value(key.as_bytes()))
    }

    fn scan(
        &self,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Scanned<(Key, Row)>, StoreError> {
        let Scanned { rows, is_cut } = scan(self.store, self.table, range, direction, limit)?;
        // Collecting into a `Result` would lose the length, and grow the vector step by step.
        let mut decoded = Vec::with_capacity(rows.len());
        for (key, bytes) in rows {
            decoded.push((Key(key), self.row(bytes)?));
        }
        Ok(Scanned { rows: decoded, is_cut })
    }

    fn scan_headers(&self, range: &KeyRange) -> Result<Scanned<(Key, Row)>, StoreError> {
        OnDisk { table: headers_of(self.table), ..*self }.scan(range, Direction::Forward, SCAN)
    }
}

/// Returns the first undecoded rows of a range: up to `limit`, and about [`SCAN_BYTES`].
pub(crate) fn scan(
    store: &dyn Reader,
    table: Table,
    range: &KeyRange,
    direction: Direction,
    limit: usize,
) -> Result<Scanned, StoreError> {
    let (from, to) = (range.from.as_bytes(), range.to.as_ref().map(Key::as_bytes));
    store.scan_part(table, from, to, direction, ScanLimit { rows: limit, bytes: SCAN_BYTES })
}

/// Returns the bytes of keys and values.
pub(crate) fn stored_bytes(rows: &Rows) -> usize {
    rows.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// Scans the part of some ascending rows that lies in a range.
pub(crate) fn scan_sorted(
    rows: &Rows,
    range: &KeyRange,
    direction: Direction,
    limit: ScanLimit,
) -> Scanned {
    let position = |key: &Key| rows.partition_point(|(row, _)| *row < key.0);
    let rows = rows[position(&range.from)..range.to.as_ref().map_or(rows.len(), position)].iter();
    match direction {
        Direction::Forward => limit.take(rows.cloned()),
        Direction::Reverse => limit.take(rows.rev().cloned()),
    }
}

/// Splits a range into the part that a scan has covered, and the remainder.
pub(crate) fn split<K: Clone + Into<Key>, V>(
    range: &KeyRange,
    scanned: &Scanned<(K, V)>,
    direction: Direction,
) -> (KeyRange, Option<KeyRange>) {
    match scanned.rows.last().filter(|_| scanned.is_cut) {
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
