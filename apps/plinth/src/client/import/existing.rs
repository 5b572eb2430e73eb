//! Keeps an import without `--overwrite` from replacing a value.
//!
//! A batch commits only if none of its keys exists, which takes one request in the usual case. If that check fails, the keys
//! are read. A key that has its record's value is left as it is, so an import can be repeated. Any other value stops the import.

use std::collections::BTreeMap;

use plinth_api::ErrorCode;
use plinth_api::gateway::{Checking, ReadResult, Reading, TransactionAnswer, TransactionRequest};
use plinth_dump::Record;
use serde_json::json;

use crate::client::escapes::escape;
use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::output::FAILURE;

/// Returns the check that a record's key does not exist.
pub(super) fn absence(record: &Record) -> Checking {
    let key = record.key.clone();
    Checking { key, value: None, mod_version: None, op: None, absent: Some(true) }
}

/// Returns the first record of each key. Fails if a later one has another value, as it would in a later batch.
pub(super) fn distinct(records: &[Record]) -> Result<Vec<&Record>, Refused> {
    let mut first = BTreeMap::new();
    for record in records {
        if first.entry(&record.key).or_insert(record).value != record.value {
            return Err(conflict(record, "an earlier record"));
        }
    }
    Ok(first.into_values().collect())
}

/// Returns the records whose keys do not exist. Fails if a key has another value than its record.
pub(super) fn missing<'a>(
    records: &[&'a Record],
    pool: &GatewayPool<'_>,
) -> Result<Vec<&'a Record>, Refused> {
    let reads = records
        .iter()
        .map(|record| Reading { key: Some(record.key.clone()), ..Reading::default() });
    let body =
        json!(TransactionRequest { reads: reads.collect(), ..TransactionRequest::default() });
    let response: TransactionAnswer = match pool.send("/v1/transactions", &Sent::Query(&body)) {
        // The present values can be far larger than the records'.
        Err(error) if error.is(ErrorCode::LimitExceeded) && records.len() > 1 => {
            let (left, right) = records.split_at(records.len() / 2);
            return Ok([missing(left, pool)?, missing(right, pool)?].concat());
        }
        response => response?.read()?,
    };

    let mut absent = Vec::new();
    for (index, record) in records.iter().enumerate() {
        match response.reads.get(index) {
            Some(ReadResult::Key { value: Some(value), .. }) if *value == record.value => {}
            Some(ReadResult::Key { value: Some(_), .. }) => {
                return Err(conflict(record, "the cluster"));
            }
            _ => absent.push(*record),
        }
    }
    Ok(absent)
}

fn conflict(record: &Record, holder: &str) -> Refused {
    let key = escape(record.key.as_bytes());
    let message = format!(
        "{holder} has another value for the key '{key}'; replace such values with --overwrite, or import under another prefix \
         with --into"
    );
    Refused::new(FAILURE, message)
}
