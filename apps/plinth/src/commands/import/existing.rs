//! Keeps an import without `--overwrite` from replacing a value.
//!
//! A batch commits only if none of its keys exists, which takes one request in the usual case. If that check fails, the keys
//! are read. A key that has its record's value is left as it is, so an import can be repeated. Any other value stops the import,
//! and so does a TTL that only one of the two has.

use std::collections::BTreeMap;

use plinth_api::ErrorCode;
use plinth_api::gateway::{Checking, ReadResult, Reading, TransactionAnswer, TransactionRequest};
use plinth_dump::Record;
use plinth_types::Value;
use serde_json::json;

use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::output::FAILURE;
use crate::output::escapes::escape;

/// Returns the check that a record's key does not exist.
pub(super) fn absence(record: &Record) -> Checking {
    let key = record.key.clone();
    Checking { key, value: None, mod_version: None, op: None, absent: Some(true) }
}

/// Returns the first record of each key. Fails if a later one differs from it, as it would in a later batch.
pub(super) fn distinct(records: &[Record]) -> Result<Vec<&Record>, Refused> {
    let mut first = BTreeMap::new();
    for record in records {
        let earlier: &Record = first.entry(&record.key).or_insert(record);
        check_same(record, "an earlier record", &earlier.value, earlier.ttl.is_some())?;
    }
    Ok(first.into_values().collect())
}

/// Returns the records whose keys do not exist. Fails if a key differs from its record.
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
            Some(ReadResult::Key { value: Some(value), fields, .. }) => {
                check_same(record, "the cluster", value, fields.lease_hash.is_some())?;
            }
            _ => absent.push(*record),
        }
    }
    Ok(absent)
}

/// Fails unless the key that `holder` has can stand for the record: it has the same value, and expires if the record does.
fn check_same(record: &Record, holder: &str, value: &Value, expires: bool) -> Result<(), Refused> {
    let difference = match (*value == record.value, expires, record.ttl.is_some()) {
        (false, ..) => "another value",
        (true, true, false) => "a TTL",
        (true, false, true) => "no TTL",
        (true, ..) => return Ok(()),
    };

    let key = escape(record.key.as_bytes());
    let message = format!(
        "{holder} has {difference} for the key '{key}'; replace such keys with --overwrite, or import under another prefix \
         with --into"
    );
    Err(Refused::new(FAILURE, message))
}
