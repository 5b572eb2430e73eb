//! A store whose table `user` always appears in the current [row format](crate::row), however it is stored.
//!
//! Up to format level 8 a row held the bare value, and a key's version was in a separate *version row* below
//! `\xff/versions/of/`. A value carries no mark of its format, so the table is converted in key order behind a durable
//! cursor:
//!
//! | keys | format |
//! |---|---|
//! | below the cursor | current |
//! | in the page being converted | either, until its write completes; they are read from memory meanwhile |
//! | above | old |
//!
//! A page and the new cursor are written atomically, so a power cut leaves no row in doubt. Version rows below the
//! cursor are ignored, and the last page deletes them all. Below level 9 the cursor stays at the start, and the store
//! remains readable by earlier releases. Replicas convert independently, because a row means the same in both formats.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use futures::future::BoxFuture;
use plinth_store::data_files::Extent;
use plinth_store::{
    Batch, Direction, Durability, Reader, Rows, ScanLimit, Scanned, Store, StoreError, Table,
    record,
};
use plinth_types::{Key, KeyRange};

use super::version_rows;
use crate::tables::{self, META, SCAN, USER};

/// The row of the cursor. Earlier releases refuse a store with this row under `tag/`, instead of misreading its values.
pub(crate) const CURSOR: &[u8] = b"tag/row-format";
const FORMAT: u8 = 1;

/// Converted rows that are not yet known to be on disk.
#[derive(Debug)]
pub struct ConvertedPage {
    range: KeyRange,
    rows: Rows,
}

/// How far the conversion is.
#[derive(Clone, Debug, Default)]
struct Progress {
    /// The first key in the old format; `None` once all are converted.
    cursor: Option<Key>,
    /// The page that begins at the cursor, while it is written.
    page: Option<Arc<ConvertedPage>>,
}

impl Progress {
    /// Returns the first key that is read from the disk in the old format.
    fn old_from(&self) -> Option<&Key> {
        self.page.as_ref().map_or(self.cursor.as_ref(), |page| page.range.to.as_ref())
    }
}

struct Shared {
    stored: Arc<dyn Store>,
    progress: Mutex<Progress>,
    /// Set once the cursor is `None`. Spares reads the lock.
    converted: OnceLock<()>,
}

impl Shared {
    fn progress(&self) -> Progress {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_progress(&self, progress: Progress) {
        let is_converted = progress.cursor.is_none();
        *self.progress.lock().unwrap_or_else(PoisonError::into_inner) = progress;
        if is_converted {
            let _ = self.converted.set(());
        }
    }

    fn is_plain(&self, table: Table) -> bool {
        table != USER || self.converted.get().is_some()
    }
}

/// Translates the reads of either the disk or the cache.
struct Translator {
    shared: Arc<Shared>,
    is_cache: bool,
}

impl Translator {
    fn stored(&self) -> &dyn Reader {
        if self.is_cache { self.shared.stored.cache() } else { &*self.shared.stored }
    }

    /// Repeats a read if some of its keys were converted while it ran, since it may have taken new rows for old ones.
    fn stable<T>(&self, range: &KeyRange, read: impl Fn(&Progress) -> T) -> T {
        let mut before = self.shared.progress();
        loop {
            let result = read(&before);
            let after = self.shared.progress();
            let converted = before
                .old_from()
                .map(|from| KeyRange { from: from.clone(), to: after.old_from().cloned() });
            if converted.and_then(|converted| converted.intersection(range)).is_none() {
                return result;
            }
            before = after;
        }
    }

    fn scan_at(
        &self,
        progress: &Progress,
        range: &KeyRange,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        enum Source<'a> {
            Current,
            Page(&'a ConvertedPage),
            Old,
        }
        let mut parts =
            vec![(KeyRange { from: Key::default(), to: progress.cursor.clone() }, Source::Current)];
        parts.extend(progress.page.iter().map(|page| (page.range.clone(), Source::Page(page))));
        parts.extend(
            progress
                .old_from()
                .map(|from| (KeyRange { from: from.clone(), to: None }, Source::Old)),
        );
        let versions = KeyRange::version_rows();
        let visible = [
            KeyRange::new(Key::default(), versions.from.clone()),
            KeyRange { from: tables::end_of(&versions), to: None },
        ];
        let parts = parts.iter().flat_map(|(part, source)| {
            visible
                .iter()
                .filter_map(move |it| Some((it.intersection(part)?.intersection(range)?, source)))
        });
        let mut parts: Vec<_> = parts.collect();
        if direction == Direction::Reverse {
            parts.reverse();
        }
        let (mut rows, mut bytes) = (Rows::new(), 0);
        for (part, source) in parts {
            let rest = ScanLimit { rows: limit.rows - rows.len(), bytes: limit.bytes - bytes };
            let (from, to) = (part.from.as_bytes(), part.to.as_ref().map(Key::as_bytes));
            let scanned = match source {
                Source::Current => self.stored().scan_part(USER, from, to, direction, rest)?,
                Source::Page(page) => tables::scan_sorted(&page.rows, &part, direction, rest),
                Source::Old => version_rows::scan(self.stored(), &part, direction, rest)?,
            };
            bytes += tables::stored_bytes(&scanned.rows);
            rows.extend(scanned.rows);
            if scanned.is_cut {
                return Ok(Scanned { rows, is_cut: true });
            }
        }
        Ok(Scanned { rows, is_cut: false })
    }
}

impl Reader for Translator {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if self.shared.is_plain(table) {
            return self.stored().get(table, key);
        }
        let key = Key::from(key);
        let range = KeyRange::single(&key);
        self.stable(&range, |progress| match &progress.page {
            _ if progress.old_from().is_some_and(|from| *from <= key) => {
                version_rows::get(self.stored(), &key)
            }
            Some(page) if page.range.contains(key.as_bytes()) => {
                let found = page.rows.binary_search_by(|(row, _)| row.cmp(&key.0));
                Ok(found.ok().map(|index| page.rows[index].1.clone()))
            }
            _ => self.stored().get(USER, key.as_bytes()),
        })
    }

    fn read_extents(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.stored().read_extents(extents)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        if self.shared.is_plain(table) {
            return self.stored().scan_part(table, from, to, direction, limit);
        }
        let range = KeyRange { from: Key::from(from), to: to.map(Key::from) };
        self.stable(&range, |progress| self.scan_at(progress, &range, direction, limit))
    }
}

/// The translating store.
pub struct RowStore {
    disk: Translator,
    cache: Translator,
}

impl RowStore {
    /// Reads the conversion's cursor.
    ///
    /// # Errors
    /// The cursor cannot be read, so the format of the rows is unknown.
    pub fn open(stored: Arc<dyn Store>) -> Result<RowStore, StoreError> {
        let cursor = match stored.get(META, CURSOR)? {
            None => Some(Key::default()),
            Some(bytes) => record::open(FORMAT, &bytes).map_err(cursor_error)?,
        };
        let shared =
            Arc::new(Shared { stored, progress: Mutex::default(), converted: OnceLock::new() });
        shared.set_progress(Progress { cursor, page: None });
        let cache = Translator { shared: Arc::clone(&shared), is_cache: true };
        Ok(RowStore { disk: Translator { shared, is_cache: false }, cache })
    }

    /// Returns the store without translation.
    #[must_use]
    pub fn stored(&self) -> &dyn Store {
        &*self.disk.shared.stored
    }

    /// Returns true if every row has the current format.
    #[must_use]
    pub fn is_converted(&self) -> bool {
        self.disk.shared.is_plain(USER)
    }

    /// Returns true if every row still has the old format.
    #[must_use]
    pub fn is_unconverted(&self) -> bool {
        self.disk.shared.progress().old_from().is_some_and(|from| from.0.is_empty())
    }

    /// Reads and converts about `bytes` of rows from the cursor on. Blocks. Nothing else may write the table from this
    /// call until [`RowStore::write_page`] has completed.
    ///
    /// # Errors
    /// The disk fails.
    pub fn read_page(&self, bytes: usize) -> Result<ConvertedPage, StoreError> {
        let from = self.disk.shared.progress().cursor.unwrap_or_default();
        let (mut rows, mut size) = (Rows::new(), 0);
        let mut rest = Some(KeyRange { from: from.clone(), to: None });
        while let Some(range) = rest.take_if(|_| size <= bytes) {
            let limit = SCAN.min(bytes.max(1));
            let chunk = tables::scan(self, USER, &range, Direction::Forward, limit)?;
            rest = tables::split(&range, &chunk, Direction::Forward).1;
            size += tables::stored_bytes(&chunk.rows);
            rows.extend(chunk.rows);
        }
        Ok(ConvertedPage { range: KeyRange { from, to: rest.map(|rest| rest.from) }, rows })
    }

    /// Writes a converted page and advances the cursor.
    ///
    /// # Errors
    /// The disk fails or is full; the cursor has not moved.
    pub async fn write_page(&self, page: ConvertedPage) -> Result<(), StoreError> {
        let KeyRange { from, to } = page.range.clone();
        let mut batch = Batch::new();
        for (key, row) in &page.rows {
            batch.put(USER, key.clone(), row.clone());
        }
        if to.is_none() {
            let versions = KeyRange::version_rows();
            batch.delete_range(USER, versions.from.0.clone(), tables::end_of(&versions).0);
        }
        batch.put(META, CURSOR, record::seal(FORMAT, &to).map_err(cursor_error)?);
        let shared = &self.disk.shared;
        shared.set_progress(Progress { cursor: Some(from.clone()), page: Some(Arc::new(page)) });
        let result = shared.stored.write(batch, Durability::Synced).await;
        shared.set_progress(Progress {
            cursor: if result.is_ok() { to } else { Some(from) },
            page: None,
        });
        result
    }
}

fn cursor_error(error: record::RecordError) -> StoreError {
    StoreError::Corrupt {
        path: "the cursor of the row format".to_owned(),
        detail: error.to_string(),
    }
}

impl Reader for RowStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.disk.get(table, key)
    }

    fn read_extents(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.disk.read_extents(extents)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        self.disk.scan_part(table, from, to, direction, limit)
    }
}

impl Store for RowStore {
    fn cache(&self) -> &dyn Reader {
        &self.cache
    }

    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let batch = match self.disk.shared.progress().cursor {
            None => Ok(batch),
            Some(cursor) => version_rows::translate(batch, &cursor),
        };
        match batch {
            Ok(batch) => self.stored().write(batch, durability),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }
}
