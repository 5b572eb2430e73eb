//! The options and results of reads.

use plinth_api::storage::{PastRow, PastRows};
use plinth_types::{KeyRange, KeyRow, Row, Version};

/// Whether what is read conflicts with concurrent writes to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// It does: the transaction is only committed if it would read the same then.
    #[default]
    Serializable,
    /// It does not. It is still of the transaction's one version.
    Snapshot,
}

/// How much of a range is read, and how.
#[derive(Clone, Copy, Debug)]
pub struct RangeOptions {
    /// At most so many keys; at least 1.
    pub limit: usize,
    /// About so many bytes of keys and values, but at least one key.
    pub limit_bytes: usize,
    /// From the end of the range.
    pub reverse: bool,
    /// Whether it conflicts.
    pub isolation: Isolation,
}

impl Default for RangeOptions {
    fn default() -> Self {
        RangeOptions {
            limit: usize::MAX,
            limit_bytes: usize::MAX,
            reverse: false,
            isolation: Isolation::Serializable,
        }
    }
}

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

impl From<RowPage> for PastRows {
    fn from(RowPage { rows, rest }: RowPage) -> PastRows {
        let row = |KeyRow { key, row }| PastRow { key, value: row.value, mod_version: row.changed };
        PastRows { rows: rows.into_iter().map(row).collect(), rest }
    }
}

/// A key's row at a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRead {
    /// The version that was read at.
    pub version: Version,
    /// The row, if the key exists.
    pub row: Option<Row>,
}
