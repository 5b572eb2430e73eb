//! The options and results of reads of whole rows.

use plinth_types::{KeyRange, KeyRow, Row, Version};

use crate::transaction::Isolation;
use crate::transaction::range_progress::RangeOptions;

/// How much of a range's rows is read, and how.
#[derive(Clone, Copy, Debug)]
pub struct RowOptions {
    /// The most rows; at least 1.
    pub limit: usize,
    /// The read ends with the row at which keys and returned values reach this many bytes.
    pub limit_bytes: usize,
    /// Reads from the end of the range.
    pub reverse: bool,
    /// Whether the read conflicts. Only transactions use it.
    pub isolation: Isolation,
    /// Longer values are left out, and [`Row::omitted_bytes`] has their length. 0 reads only keys and headers.
    pub value_limit: u32,
}

impl Default for RowOptions {
    fn default() -> RowOptions {
        RangeOptions::default().into()
    }
}

impl From<RangeOptions> for RowOptions {
    fn from(RangeOptions { limit, limit_bytes, reverse, isolation }: RangeOptions) -> RowOptions {
        RowOptions { limit, limit_bytes, reverse, isolation, value_limit: u32::MAX }
    }
}

/// The first rows of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowPage {
    /// The rows, in the requested order.
    pub rows: Vec<KeyRow>,
    /// The part of the range that was not read. It may turn out to have no keys.
    pub rest: Option<KeyRange>,
}

/// A key's row at a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRead {
    /// The version that was read at.
    pub version: Version,
    /// The row, if the key exists.
    pub row: Option<Row>,
}

/// The parts of a row that a reader needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Projection {
    pub(crate) value_limit: u32,
    /// If false, the header may be missing. That saves work below format level 13.
    pub(crate) with_header: bool,
}

impl Projection {
    pub(crate) const VALUE: Projection = Projection { value_limit: u32::MAX, with_header: false };

    pub(crate) const fn row(value_limit: u32) -> Projection {
        Projection { value_limit, with_header: true }
    }
}
