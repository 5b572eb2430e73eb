//! The watch of one key in terms of rows. A long value travels in neither direction.

use plinth_types::{Epoch, Key, Row, Version};
use serde::{Deserialize, Serialize};

use crate::Endpoint;

/// Waits until a key differs from the row that the caller has seen.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RowWatchRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The watched key.
    pub key: Key,
    /// The row that the caller has seen; null if the key did not exist. Its value is compared, or its version if the
    /// value is left out.
    pub seen: Option<Row>,
    /// The version at which the caller saw the key. Earlier states are not compared.
    pub from: Version,
    /// How long to wait, in milliseconds. At most 30,000.
    pub wait_ms: u64,
    /// A value of more bytes than this is left out of the response.
    pub value_limit: u32,
}

/// The result of a watch of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RowWatchAnswer {
    /// True if a committed state of the key differs.
    pub changed: bool,
    /// The new row; null if the key does not exist, or has not changed.
    pub row: Option<Row>,
    /// The version that was compared.
    pub version: Version,
}

impl RowWatchRequest {
    /// Returns the response if the key has `row` at `version`. Its value may be omitted only if it is longer than the one seen.
    #[must_use]
    pub fn answer(&self, row: Option<Row>, version: Version) -> RowWatchAnswer {
        let changed = match (&self.seen, &row) {
            (Some(seen), Some(row)) if seen.is_value_omitted() => seen.changed != row.changed,
            (Some(seen), Some(row)) => row.is_value_omitted() || seen.value != row.value,
            (seen, row) => seen.is_some() != row.is_some(),
        };
        let row = row.filter(|_| changed).map(|row| row.limited(self.value_limit));
        RowWatchAnswer { changed, row, version }
    }
}

/// `POST /v1/row_watches`.
pub const WATCH_ROW: Endpoint<RowWatchRequest, RowWatchAnswer> = Endpoint::post("/v1/row_watches");
