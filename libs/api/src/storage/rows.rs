//! Reads and the change feed in terms of whole rows, with responses that are bounded by bytes.

use plinth_types::{Epoch, Key, KeyRange, KeyRow, Row, Version};
use serde::{Deserialize, Serialize};

use super::{ChangesAnswer, ChangesRequest, KeyChange, RangeRead};
use crate::{Endpoint, Problem};

/// The bytes of keys and values after which a storage adds no further row to a response.
pub const ROW_RESPONSE_BYTES: usize = 4 << 20;

/// Reads keys for several readers, each at its own version. At most 256 keys in all.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyRowsRequest {
    /// The readers' epoch.
    pub epoch: Epoch,
    /// One read for each reader.
    pub reads: Vec<KeyRowsRead>,
    /// Waits about a second for a version that has not arrived. Otherwise the wait is short, so that one reader does
    /// not delay the others.
    #[serde(default)]
    pub is_patient: bool,
}

/// Keys to read at one version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyRowsRead {
    /// The version to read at.
    pub version: Version,
    /// Reads at the newest version that the storage knows to be committed, if that is later.
    #[serde(default)]
    pub newest: bool,
    /// The keys to read.
    pub keys: Vec<Key>,
    /// Values of more bytes than this are left out.
    pub value_limit: u32,
}

/// The result of one read of keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyRows {
    /// The read version.
    pub version: Version,
    /// The rows of the first keys; null for a key that does not exist. The list is cut short, possibly to nothing, once
    /// the response has 4 MiB. At least one read of a response has a row or a problem.
    pub rows: Vec<Option<Row>>,
    /// The reason why the read failed.
    #[serde(default, with = "crate::error::anywhere")]
    #[schema(value_type = Option<Problem>)]
    pub problem: Option<Problem>,
}

/// The results of several reads of keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyRowsAnswer {
    /// One item per read, in the requested order.
    pub reads: Vec<KeyRows>,
}

/// What a read of a range returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RangeContent {
    /// Return the rows.
    Rows {
        /// Values of more bytes than this are left out.
        value_limit: u32,
    },
    /// Only the number of rows. The limits of the request do not apply.
    Count,
}

/// Reads or counts the rows of a range at a version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RangeRowsRequest {
    /// The reader's epoch.
    pub epoch: Epoch,
    /// The version to read at.
    pub version: Version,
    /// The keys, all within one shard.
    pub read: RangeRead,
    /// The response ends with the row at which its keys and values reach this size, or 4 MiB.
    pub limit_bytes: u32,
    /// Whether to return the rows or their number.
    pub content: RangeContent,
    /// Reads users' keys from the history, so the version may be older than the window.
    #[serde(default)]
    pub is_past: bool,
}

/// The first part of a range, or the last part if it is read in reverse.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RangeRows {
    /// The rows, in the requested order. Empty if only a count was requested.
    pub rows: Vec<KeyRow>,
    /// The number of rows in the part.
    pub count: u64,
    /// The remainder of the range. The work of one request is bounded, so keys may remain although `rows` is short or
    /// empty.
    pub rest: Option<KeyRange>,
}

/// A committed change of a row, or the removal of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RowChange {
    /// The transaction's version.
    pub version: Version,
    /// The key, or the first key of a removed range.
    pub key: Key,
    /// The new row; null for a removal.
    pub row: Option<Row>,
    /// The replaced row; null if the key did not exist, or if `is_previous_lost`.
    pub previous: Option<Row>,
    /// True if the storage has not kept the replaced row, or cannot tell whether there was one.
    pub is_previous_lost: bool,
    /// The first key after a removed range.
    pub to: Option<Key>,
}

/// Consecutive changes of some ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RowChanges {
    /// The changes, in commit order. Those of one version are never divided between responses.
    pub changes: Vec<RowChange>,
    /// The version up to which `changes` is complete.
    pub version: Version,
    /// True if further changes did not fit.
    pub more: bool,
}

impl RowChange {
    /// Returns the bytes of its keys and values.
    #[must_use]
    pub fn size(&self) -> usize {
        let values = self.row.iter().chain(&self.previous).map(|row| row.value.0.len());
        self.key.0.len() + self.to.as_ref().map_or(0, |to| to.0.len()) + values.sum::<usize>()
    }
}

impl RowChanges {
    /// Combines the changes of disjoint keys after the same version. The result ends where the shorter one does.
    #[must_use]
    pub fn merge(mut self, mut other: RowChanges) -> RowChanges {
        self.changes.append(&mut other.changes);
        // The sort is stable, so the changes of each key stay in order.
        self.changes.sort_by_key(|change| change.version);
        self.more |= other.more;
        self.end_at(other.version);
        self
    }

    /// Ends the response after the version at which its keys and values reach `bytes`.
    pub fn limit(&mut self, mut bytes: usize) {
        let last = self.changes.iter().find(|change| {
            bytes = bytes.saturating_sub(change.size());
            bytes == 0
        });
        if let Some(version) = last.map(|change| change.version) {
            self.end_at(version);
        }
    }

    /// Ends the response at a version, unless it ends earlier.
    pub fn end_at(&mut self, version: Version) {
        self.version = self.version.min(version);
        let kept = self.changes.partition_point(|change| change.version <= self.version);
        self.more |= kept < self.changes.len();
        self.changes.truncate(kept);
    }
}

impl From<RowChange> for KeyChange {
    fn from(RowChange { version, key, row, previous, to, .. }: RowChange) -> KeyChange {
        let (value, previous) = (row.map(|row| row.value), previous.map(|row| row.value));
        KeyChange { version, key, value, previous, to }
    }
}

/// The rows get default fields, and the replaced row has no version.
impl From<KeyChange> for RowChange {
    fn from(KeyChange { version, key, value, previous, to }: KeyChange) -> RowChange {
        let changed = (!key.is_system()).then_some(version);
        let row = value.map(|value| Row::new(value, changed));
        let previous = previous.map(|value| Row::new(value, None));
        RowChange { version, key, row, previous, is_previous_lost: false, to }
    }
}

impl From<RowChanges> for ChangesAnswer {
    fn from(RowChanges { changes, version, more }: RowChanges) -> ChangesAnswer {
        ChangesAnswer { changes: changes.into_iter().map(KeyChange::from).collect(), version, more }
    }
}

/// `POST /v1/key_rows`.
pub const READ_KEY_ROWS: Endpoint<KeyRowsRequest, KeyRowsAnswer> =
    Endpoint::linked_post("/v1/key_rows");
/// `POST /v1/range_rows`.
pub const READ_RANGE_ROWS: Endpoint<RangeRowsRequest, RangeRows> =
    Endpoint::linked_post("/v1/range_rows");
/// `POST /v1/row_changes`.
pub const ROW_CHANGES: Endpoint<ChangesRequest, RowChanges> =
    Endpoint::linked_post("/v1/row_changes");
/// `POST /v1/applied_changes`: the path at which gateways of release 0.5.0 ask for [`ROW_CHANGES`] during an upgrade. Never call
/// it: a storage of that release responds with changes that may not be committed.
pub const APPLIED_CHANGES: Endpoint<ChangesRequest, RowChanges> =
    Endpoint::post("/v1/applied_changes");
