//! A page of a copy, with its rows in the form in which both storages keep them.

use bytes::Bytes;
use plinth_store::Rows;
use plinth_store::record::{self, RecordError};
use plinth_types::{Key, KeyRange, StoreId, Tag, Value, Version};
use serde::{Deserialize, Serialize};

use crate::format::records::Position;
use crate::format::row;
use crate::format::tables::{self, USER};

const FORMAT: u8 = 1;

type BorrowedRows<'a> = Vec<(&'a [u8], &'a [u8])>;

/// Why a page is not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageFault {
    /// Its bytes are not those that were sent, or have an unknown format.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// It is not what was asked for.
    #[error("it is not the page that was asked for: {0}")]
    Other(&'static str),
}

/// Describes a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageHeader {
    /// The member's directory.
    pub source: StoreId,
    /// The directory that asked.
    pub newcomer: StoreId,
    /// The tag.
    pub tag: Tag,
    /// The version that the page is as of.
    pub position: Position,
    /// The page has every key of this range.
    pub range: KeyRange,
    /// Always true. Release 0.5.0 sends this field, and refuses a page in which it is false.
    pub with_versions: bool,
    /// No key of the tag has changed between this version and the page's. Only the last page has it.
    pub unchanged_since: Option<Version>,
}

impl PageHeader {
    /// Returns true if the page's values are [rows with a header](crate::format::row), and false if they are bare.
    fn has_row_headers(&self) -> bool {
        tables::table(self.tag) == USER
    }

    /// Returns the page with these rows as one record with a checksum.
    pub(crate) fn pack(&self, rows: Rows) -> Result<Bytes, RecordError> {
        let rows: Vec<_> = rows.into_iter().map(|(key, row)| (Key(key), Value(row))).collect();
        record::seal(FORMAT, &(self, rows))
    }
}

/// A page whose rows have been checked. That takes time for each row, and so is not done by the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredPage {
    /// Its description.
    pub header: PageHeader,
    pub(super) rows: Rows,
    /// The bytes of keys and values, without the rows' headers.
    pub(crate) bytes: usize,
}

impl StoredPage {
    /// Checks the rows of a page.
    ///
    /// # Errors
    /// A key is out of order or out of range, or a row is malformed.
    pub fn new(header: PageHeader, rows: Rows) -> Result<StoredPage, PageFault> {
        if !header.with_versions {
            return Err(PageFault::Other("its rows have another format"));
        }
        let mut ends = rows.first().into_iter().chain(rows.last());
        if !rows.is_sorted_by(|a, b| a.0 < b.0) || !ends.all(|(key, _)| header.range.contains(key))
        {
            return Err(PageFault::Other("its keys are not those of its range in their order"));
        }

        let mut bytes = 0;
        for (key, stored) in &rows {
            let value_bytes = match header.has_row_headers().then(|| row::decode(stored.clone())) {
                None => stored.len(),
                Some(Ok(row)) if !row.is_value_omitted() => row.value.0.len(),
                Some(_) => return Err(PageFault::Other("a row is malformed")),
            };
            bytes += key.len() + value_bytes;
        }
        Ok(StoredPage { header, rows, bytes })
    }

    /// Parses a packed page. The rows share its buffer.
    ///
    /// # Errors
    /// The page is damaged, or [`StoredPage::new`] refuses it.
    pub fn unpack(packed: &Bytes) -> Result<StoredPage, PageFault> {
        let (found, body) = record::body(packed)?;
        if found != FORMAT {
            return Err(RecordError::Format { found, known: FORMAT }.into());
        }
        let (header, rows): (PageHeader, BorrowedRows<'_>) =
            postcard::from_bytes(body).map_err(|error| RecordError::Body(format!("{error:?}")))?;

        let share = |(key, row)| (packed.slice_ref(key), packed.slice_ref(row));
        StoredPage::new(header, rows.into_iter().map(share).collect())
    }
}
