//! Serves `/v1/reads`, which returns plain values instead of rows.

use plinth_api::storage::{KeyValue, RangeAnswer, ReadAnswer, ReadRequest};
use plinth_service::Failure;
use plinth_types::KeyRow;

use super::rows;
use crate::refusal::Refusal;
use crate::shard::query::{Found, Query};
use crate::support::command::Handle;

/// The most bytes of values in the response to a read of keys. A read of more is refused.
const VALUE_BYTES: usize = 32 << 20;

pub(super) async fn read(handle: &Handle, request: ReadRequest) -> Result<ReadAnswer, Failure> {
    let ReadRequest { epoch, version, newest, keys, ranges } = request;
    let key_count = keys.len();
    let query =
        Query { newest, keys, ranges, key_bytes: VALUE_BYTES, ..Query::new(epoch, version) };
    let Found { version, rows, ranges, .. } = rows::read(handle, query).await?;
    if rows.len() < key_count {
        return Err(Refusal::TooLarge(VALUE_BYTES).into());
    }

    let values = rows.into_iter().map(|row| row.map(|row| row.value)).collect();
    let item = |KeyRow { key, row }| KeyValue { key, value: row.value };
    let ranges = ranges.into_iter().map(|part| RangeAnswer {
        items: part.rows.into_iter().map(item).collect(),
        more: part.rest.is_some(),
    });
    Ok(ReadAnswer { version, values, ranges: ranges.collect() })
}
