//! Converts the rows that format levels 1 to 8 have stored, before the storage serves anything.
//!
//! Such a row holds the bare value, and its key's version is in a separate *version row*: `a` is
//! `1`, and `\xff/versions/of/a` is 70. Both become one [`row`]. Releases up to 0.5.0
//! began every store in the old format and converted it in the background, so their stores can
//! have such rows at any level.
//!
//! A value carries no mark of its format. The table is therefore converted in key order, behind a
//! durable cursor:
//!
//! | the cursor | rows in the old format |
//! |---|---|
//! | is absent | all, of which a new store has none |
//! | names a key | those from that key on |
//! | names no key | none |
//!
//! A page and its cursor are written atomically, so a kill leaves no row in doubt. The last page
//! deletes all version rows. A row means the same in both formats, so replicas may convert at
//! different versions.
//!
//! The other old forms are only read: see `value_table`, the chunks of
//! [`crate::format::history`], and the copies in [`crate::format::records`].

pub(crate) mod value_table;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use plinth_runtime::Runtime;
use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Direction, Durability, Reader, Rows, ScanLimit, Store, StoreError};
use plinth_types::{Key, KeyRange, Row, Value, Version};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::format::row;
use crate::format::tables::{self, META, USER};

/// The first format level whose rows have headers.
const ROW_HEADERS_LEVEL: u32 = 9;

/// The row of the cursor. Releases below level 9 refuse a store with this row under `tag/`, instead
/// of misreading its values.
pub const CURSOR: &[u8] = b"tag/row-format";
const CURSOR_FORMAT: u8 = 1;

/// A page with the fault `storage.small_pages`, so that a simulation's little data makes many.
const SMALL_PAGE: ScanLimit = ScanLimit { rows: 16, ..ScanLimit::BULK };
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the key from which on rows have the old format, or `None` if none has.
///
/// # Errors
/// The cursor cannot be read, so the format of the rows is unknown.
pub fn first_old_key(store: &dyn Reader) -> Result<Option<Key>, StoreError> {
    let damaged = |error: RecordError| StoreError::Corrupt {
        path: "the cursor of the row format".to_owned(),
        detail: error.to_string(),
    };
    match store.get(META, CURSOR)? {
        None => Ok(Some(Key::default())),
        Some(bytes) => record::open(CURSOR_FORMAT, &bytes).map_err(damaged),
    }
}

/// Converts all old rows, and marks the store as converted. Nothing else may use it meanwhile.
///
/// # Errors
/// The disk fails or is full. The next call continues after the last page that was written.
pub async fn convert_rows(runtime: &Runtime, store: &Arc<dyn Store>) -> Result<(), StoreError> {
    let mut cursor = first_old_key(&**store)?;
    let mut converted = 0;
    let mut logged = Instant::now();

    while let Some(from) = cursor {
        let limit = if runtime.fault("storage.small_pages") { SMALL_PAGE } else { ScanLimit::BULK };
        let reader = Arc::clone(store);
        let page = runtime.unblock(move || Page::read(&*reader, &from, limit)).await?;
        if converted == 0 && !page.rows.is_empty() {
            tracing::info!(
                "converts the rows to format level {ROW_HEADERS_LEVEL}, and serves nothing meanwhile"
            );
        }

        converted += page.rows.len();
        cursor = page.next.clone();
        store.write(page.into_batch()?, Durability::Synced).await?;

        if logged.elapsed() >= PROGRESS_INTERVAL {
            tracing::info!(rows = converted, "still converts rows");
            logged = Instant::now();
        }
        // In a simulation, neither the read nor the write need have let another task run.
        yield_now().await;
    }

    if converted > 0 {
        tracing::info!(rows = converted, "all rows have the format of level {ROW_HEADERS_LEVEL}");
    }
    Ok(())
}

/// Consecutive rows, in the current format.
struct Page {
    rows: Rows,
    /// The cursor once they are written.
    next: Option<Key>,
}

impl Page {
    /// Reads the first old rows from a key on. Blocks.
    fn read(store: &dyn Reader, from: &Key, limit: ScanLimit) -> Result<Page, StoreError> {
        // The version rows lie among the system's keys, and are no keys themselves.
        let versions = KeyRange::version_rows();
        let around = [
            KeyRange::new(Key::default(), versions.from.clone()),
            KeyRange { from: tables::end_of(&versions), to: None },
        ];
        let remaining = KeyRange { from: from.clone(), to: None };

        let mut rows = Rows::new();
        for range in around.iter().filter_map(|part| part.intersection(&remaining)) {
            let to = range.to.as_ref().map(Key::as_bytes);
            let old =
                store.scan_part(USER, range.from.as_bytes(), to, Direction::Forward, limit)?;
            let (covered, rest) = tables::split(&range, &old, Direction::Forward);

            let version_rows = read_version_rows(store, &covered, &old.rows)?;
            for ((key, value), version_row) in old.rows.into_iter().zip(version_rows) {
                rows.push((key, with_header(value, version_row)?));
            }
            if let Some(rest) = rest {
                return Ok(Page { rows, next: Some(rest.from) });
            }
        }
        Ok(Page { rows, next: None })
    }

    fn into_batch(self) -> Result<Batch, StoreError> {
        let mut batch = Batch::new();
        for (key, row) in self.rows {
            batch.put(USER, key, row);
        }
        if self.next.is_none() {
            let versions = KeyRange::version_rows();
            batch.delete_range(USER, versions.from.0.clone(), tables::end_of(&versions).0);
        }

        let cursor = record::seal(CURSOR_FORMAT, &self.next).map_err(tables::unsealed)?;
        batch.put(META, CURSOR, cursor);
        Ok(batch)
    }
}

/// Returns the version row of each of `rows`, which are all rows of `range`.
fn read_version_rows(
    store: &dyn Reader,
    range: &KeyRange,
    rows: &Rows,
) -> Result<Vec<Option<Bytes>>, StoreError> {
    let mut found = vec![None; rows.len()];
    let mut rest = range.rows(Key::version_row);
    while let Some(part) = rest {
        let scanned = tables::scan(store, USER, &part, Direction::Forward, ScanLimit::BULK.rows)?;
        rest = tables::split(&part, &scanned, Direction::Forward).1;

        for (name, version_row) in scanned.rows {
            if let Some(owner) = Key(name).of_version_row()
                && let Ok(index) = rows.binary_search_by(|(key, _)| key.cmp(&owner.0))
            {
                found[index] = Some(version_row);
            }
        }
    }
    Ok(found)
}

/// Returns the stored form of a row.
///
/// If the level was raised to 13 before the conversion had ended, a version row can hold the whole
/// header, as a row without a value. That is always longer than the eight bytes of a bare version.
fn with_header(value: Bytes, version_row: Option<Bytes>) -> Result<Bytes, StoreError> {
    let header = match version_row.map(Value) {
        Some(header) if header.0.len() > 8 => row::decode(header.0)?,
        version => Row::new(Value::default(), version.as_ref().and_then(Version::from_value)),
    };
    Ok(row::encode(&Row { value: Value(value), ..header }))
}
