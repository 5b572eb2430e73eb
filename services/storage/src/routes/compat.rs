//! Serves the reads that return plain values instead of rows, as releases up to format level 12 send them. Needed
//! for as long as clusters below level 13, or clients of those releases, are supported.
//!
//! These clients read a key's version as the value of the pseudo-key `\xff/versions/of/KEY`, usually right after the key.

use plinth_api::ErrorCode;
use plinth_api::storage::{
    KeyValue, KeysAnswer, PastRead, PastRow, PastRows, RangeAnswer, RangeContent, RangeRowsRequest,
    ReadAnswer, ReadBatch, ReadBatchAnswer, ReadRequest,
};
use plinth_service::Failure;
use plinth_types::{Key, KeyRow, Row, Value, Version};

use super::rows;
use crate::command::Handle;
use crate::query::{Found, Query};
use crate::refusal::Refusal;

/// The most bytes of values in the response to a read of keys. A read of more is refused.
const VALUE_BYTES: usize = 32 << 20;

/// For each requested key, the index of its row and whether the version is wanted.
struct Columns(Vec<(usize, bool)>);

impl Columns {
    /// Replaces the pseudo-keys of a query by the keys that they name.
    fn extract(query: &mut Query) -> Columns {
        let (mut keys, mut columns) = (Vec::<Key>::new(), Vec::new());
        for key in query.keys.drain(..) {
            let owner = key.of_version_row();
            let (is_version, key) = (owner.is_some(), owner.unwrap_or(key));
            if keys.last() != Some(&key) {
                keys.push(key);
            }
            columns.push((keys.len() - 1, is_version));
        }
        (query.keys, query.key_bytes) = (keys, VALUE_BYTES);
        Columns(columns)
    }

    fn values(&self, rows: &[Option<Row>]) -> Result<Vec<Option<Value>>, Failure> {
        let value = |&(index, is_version): &(usize, bool)| {
            let row = rows.get(index).ok_or(Refusal::TooLarge(VALUE_BYTES))?.as_ref();
            Ok(row.and_then(|row| match is_version {
                true => row.changed.map(Version::to_value),
                false => Some(row.value.clone()),
            }))
        };
        self.0.iter().map(value).collect()
    }
}

pub(super) async fn read(handle: &Handle, request: ReadRequest) -> Result<ReadAnswer, Failure> {
    let ReadRequest { epoch, version, newest, keys, ranges } = request;
    let mut query = Query { newest, keys, ranges, ..Query::new(epoch, version) };
    let columns = Columns::extract(&mut query);
    let Found { version, rows, ranges, .. } = rows::read(handle, query).await?;
    let item = |KeyRow { key, row }| KeyValue { key, value: row.value };
    let ranges = ranges.into_iter().map(|part| RangeAnswer {
        items: part.rows.into_iter().map(item).collect(),
        more: part.rest.is_some(),
    });
    Ok(ReadAnswer { version, values: columns.values(&rows)?, ranges: ranges.collect() })
}

pub(super) async fn read_batch(
    handle: &Handle,
    batch: ReadBatch,
) -> Result<ReadBatchAnswer, Failure> {
    let (mut queries, mut asked) = (Vec::new(), Vec::new());
    for read in batch.reads {
        let base = Query::new(batch.epoch, read.version);
        let mut query = Query { newest: read.newest, keys: read.keys, is_patient: false, ..base };
        asked.push((read.version, Columns::extract(&mut query)));
        queries.push(query);
    }
    rows::check_batch(asked.iter().map(|(_, columns)| columns.0.len()).sum())?;
    let results = rows::read_each(handle, queries, VALUE_BYTES).await;
    let reads = results.iter().zip(asked).map(|(result, (version, columns))| {
        let values = match result {
            Some(Ok(found)) => columns.values(&found.rows).map(|values| (found.version, values)),
            Some(Err(Failure(problem))) => Err(Failure(problem.clone())),
            None => Err(Failure::new(ErrorCode::Overloaded, "the batch is full; retry alone")),
        };
        match values {
            Ok((version, values)) => KeysAnswer { version, values, problem: None },
            Err(Failure(it)) => KeysAnswer { version, values: Vec::new(), problem: Some(*it) },
        }
    });
    Ok(ReadBatchAnswer { reads: reads.collect() })
}

pub(super) async fn past_read(handle: &Handle, request: PastRead) -> Result<PastRows, Failure> {
    let PastRead { epoch, version, read } = request;
    let (content, limit_bytes) = (RangeContent::Rows { value_limit: u32::MAX }, 1 << 20);
    let request = RangeRowsRequest { epoch, version, read, limit_bytes, content, is_past: true };
    let part = rows::range_rows(handle, request).await?;
    let row = |KeyRow { key, row }| PastRow { key, value: row.value, mod_version: row.changed };
    Ok(PastRows { rows: part.rows.into_iter().map(row).collect(), rest: part.rest })
}
