//! Converts pages to and from the form of `/v1/pages`, which is all that release 0.2.0 and earlier ones know.
//!
//! From format level 9 on, such a page has each key's version beside its value. It has whole rows instead if some of them
//! have fields of level 13.

use plinth_api::storage::{KeyValue, Page};
use plinth_store::record::RecordError;
use plinth_store::{Rows, StoreError};
use plinth_types::{Key, KeyRow, Row, StoreId, Value, Version};

use super::{PageFault, PageHeader, StoredPage};
use crate::records::Position;
use crate::row;

impl StoredPage {
    /// Checks and converts the response to a request with or without versions.
    ///
    /// # Errors
    /// The page is damaged or malformed.
    pub fn from_json(page: Page, with_versions: bool) -> Result<StoredPage, PageFault> {
        if page.checksum != checksum(&page) {
            return Err(RecordError::Checksum.into());
        }
        let has_versions = with_versions && page.rows.is_none();
        if page.versions.as_ref().map(Vec::len) != has_versions.then_some(page.items.len()) {
            return Err(PageFault::Other("its versions do not match its keys"));
        }

        let Page { source, newcomer, tag, version, epoch, range, unchanged_since, .. } = page;
        let position = Position { epoch, version };
        let header =
            PageHeader { source, newcomer, tag, position, range, with_versions, unchanged_since };

        let mut versions = page.versions.into_iter().flatten();
        let items = page.items.into_iter().map(|KeyValue { key, value }| {
            let changed = versions.next().filter(|version| *version > Version::ZERO);
            KeyRow { key, row: Row::new(value, changed) }
        });
        let stored = |KeyRow { key, row }| {
            (key.0, if header.has_row_headers() { row::encode(&row) } else { row.value.0 })
        };
        let rows: Rows = items.chain(page.rows.into_iter().flatten()).map(stored).collect();
        StoredPage::new(header, rows)
    }

    /// Returns the response to a request that does or does not accept whole rows.
    ///
    /// # Errors
    /// A row is malformed.
    pub fn into_json(self, with_rows: bool) -> Result<Page, StoreError> {
        let mut rows = Vec::with_capacity(self.rows.len());
        for (key, stored) in self.rows {
            let row = match self.header.has_row_headers() {
                true => row::decode(stored)?,
                false => Row::new(Value(stored), None),
            };
            rows.push(KeyRow { key: Key(key), row });
        }

        let PageHeader { source, newcomer, tag, position, range, with_versions, unchanged_since } =
            self.header;
        let mut page = Page {
            source,
            newcomer,
            tag,
            version: position.version,
            epoch: position.epoch,
            range,
            items: Vec::new(),
            versions: None,
            rows: None,
            checksum: 0,
            unchanged_since,
        };
        if with_rows && !rows.iter().all(|it| it.row.has_default_fields()) {
            page.rows = Some(rows);
        } else {
            let versions = rows.iter().map(|it| it.row.changed.unwrap_or_default());
            page.versions = with_versions.then(|| versions.collect());
            let item = |KeyRow { key, row }| KeyValue { key, value: row.value };
            page.items = rows.into_iter().map(item).collect();
        }
        page.checksum = checksum(&page);
        Ok(page)
    }
}

/// The checksum that a page must bear.
#[must_use]
pub fn checksum(page: &Page) -> u32 {
    let Page { source, newcomer, tag, version, epoch, range, items, versions, rows, .. } = page;
    let mut sum = Checksum(0);
    let StoreId(source) = source;
    let StoreId(newcomer) = newcomer;
    sum.add(&source.to_be_bytes()).add(&newcomer.to_be_bytes()).add(&tag.0.to_be_bytes());
    sum.add(&version.0.to_be_bytes()).add(&epoch.0.to_be_bytes());
    sum.bytes(range.from.as_bytes());
    match &range.to {
        Some(to) => sum.add(&[1]).bytes(to.as_bytes()),
        None => sum.add(&[0]),
    };
    for KeyValue { key, value } in items {
        sum.bytes(key.as_bytes()).bytes(value.as_bytes());
    }
    for version in versions.iter().flatten() {
        sum.add(&version.0.to_be_bytes());
    }
    for KeyRow { key, row } in rows.iter().flatten() {
        sum.bytes(key.as_bytes()).bytes(&row::encode(row));
    }
    sum.0
}

/// CRC-32C over parts, each that has no length of its own with its length.
struct Checksum(u32);

impl Checksum {
    fn add(&mut self, bytes: &[u8]) -> &mut Self {
        self.0 = crc32c::crc32c_append(self.0, bytes);
        self
    }

    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.add(&(bytes.len() as u64).to_be_bytes()).add(bytes)
    }
}
