//! Checks, reads and mutations on a transaction.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Action, DeletePreview, FailedCheck, Operand, ReadResult};
use plinth_api::leases::{KeyLease, LeaseId};
use plinth_data::errors::BodyError;
use plinth_data::memory::Reservation;
use plinth_data::timeline::note_contention;
use plinth_data::transaction::Transaction;
use plinth_data::{ClientError, Isolation, RowOptions, RowRead};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Mutation, Row, VALUE_LIMIT, Value};

use super::pages::{self, Content};
use super::rows::{self, check_read_size, read_many};
use crate::request::{ANSWER_BYTES, Expected, ReadSpec, max_range_bytes};

/// Ranges of one transaction that are read concurrently.
const CONCURRENT: usize = 16;

/// Fails if an atomic operation among the actions would not take effect. Call it before [`change`], so that the error names
/// the mutation and an interactive transaction stays open.
pub(super) async fn check_effects(
    transaction: &Transaction<'_>,
    actions: &[Action],
) -> Result<(), BodyError> {
    let effect = |action: &Action| match action.clone() {
        Action::Set(key, value)
        | Action::SetLeased(key, value, _)
        | Action::StampedValue(key, value, _) => Mutation::Set { key, value },
        Action::Clear(key) => Mutation::Clear { key },
        Action::ClearRange(range) => Mutation::ClearRange(range),
        Action::Atomic(key, op, operand) => Mutation::Atomic { key, op, operand },
        // No other action can name the new key, so an empty range keeps its place in the list.
        Action::StampedKey(key, ..) | Action::StampedTextKey(key, ..) => {
            Mutation::ClearRange(KeyRange::new(key.clone(), key))
        }
    };
    transaction.check_effects(&Vec::from_iter(actions.iter().map(effect))).await
}

/// Buffers mutations in the transaction. `new_lease` supplies the id for each key written with a TTL, and `kept` has the
/// leases that keys keep. Returns the granted leases, in order.
pub(super) fn change(
    transaction: &Transaction<'_>,
    actions: &[Action],
    kept: &BTreeMap<Key, LeaseId>,
    new_lease: impl Fn() -> LeaseId,
) -> Result<Vec<LeaseId>, ClientError> {
    let mut granted = Vec::new();
    let apply = |action: &Action| match action {
        Action::Set(key, value) => transaction.set(key, value),
        Action::SetLeased(key, value, KeyLease::Kept) => match kept.get(key) {
            Some(lease) => transaction.set_with_lease(key, value, *lease),
            None => transaction.set(key, value),
        },
        Action::SetLeased(key, value, KeyLease::Granted(lease)) => {
            transaction.set_with_lease(key, value, *lease)
        }
        Action::SetLeased(key, value, KeyLease::New { id, ttl }) => {
            let id = id.unwrap_or_else(&new_lease);
            transaction.grant_lease(id, *ttl)?;
            granted.push(id);
            transaction.set_with_lease(key, value, id)
        }
        Action::Clear(key) => transaction.clear(key),
        Action::ClearRange(range) => transaction.clear_range(range),
        Action::Atomic(key, op, operand) => transaction.atomic(key, *op, operand),
        Action::StampedKey(key, offset, value) => {
            transaction.set_versionstamped_key(key, *offset, value)
        }
        Action::StampedTextKey(key, offset, value) => {
            transaction.set_versionstamped_text_key(key, *offset, value)
        }
        Action::StampedValue(key, value, offset) => {
            transaction.set_versionstamped_value(key, value, *offset)
        }
    };
    actions.iter().try_for_each(apply)?;
    Ok(granted)
}

/// Performs reads concurrently and returns their results in the requested order. Afterwards `reservation` covers the
/// results.
pub(super) async fn read(
    transaction: &Transaction<'_>,
    wanted: &[ReadSpec],
    reservation: &mut Reservation,
) -> Result<Vec<ReadResult>, BodyError> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let range_bytes = max_range_bytes(wanted);
    reservation.grow_to(range_bytes).await?;
    // The concurrent reads must not request a version each.
    transaction.read_version().await?;
    let keys: Vec<Key> = wanted.iter().filter_map(ReadSpec::key).cloned().collect();
    let ranges = wanted.iter().filter(|wanted| wanted.key().is_none()).cloned();
    let share = ANSWER_BYTES / wanted.len();
    let ranges = stream::iter(ranges.collect::<Vec<_>>())
        .map(|wanted| read_range(transaction.clone(), wanted, share))
        .buffered(CONCURRENT)
        .try_fold((Vec::new(), 0), async |(mut results, mut bytes), result| {
            bytes += result.as_ref().map_or(0, ReadResult::size);
            check_read_size(bytes)?;
            results.push(result);
            Ok((results, bytes))
        });
    let rows = read_many(transaction, &keys, |_, _| true, (reservation, range_bytes));
    let (rows, ranges) = tokio::join!(rows, ranges);
    let (mut rows, mut ranges) = (rows?.into_iter(), ranges?.0.into_iter().flatten());
    let in_order = wanted.iter().filter_map(|wanted| {
        let Some(key) = wanted.key() else { return ranges.next() };
        let row = rows.next()?;
        let fields = row.as_ref().map(rows::fields).unwrap_or_default();
        Some(ReadResult::Key { key: key.clone(), value: row.map(|row| row.value), fields })
    });
    Ok(in_order.collect())
}

async fn read_range(
    transaction: Transaction<'_>,
    wanted: ReadSpec,
    limit_bytes: usize,
) -> Result<Option<ReadResult>, BodyError> {
    let ReadSpec::Range { range, limit, reverse } = wanted else { return Ok(None) };
    // One row more than requested shows whether there are more.
    let rows = usize::try_from(limit).unwrap_or(usize::MAX);
    let options = RowOptions { limit: rows + 1, limit_bytes, reverse, ..RowOptions::default() };
    let page = transaction.get_row_range(&range, options).await?;
    let more = page.rows.len() > rows || page.rest.is_some();
    let items = page.rows.into_iter().take(rows).map(rows::item).collect();
    let KeyRange { from, to } = range;
    Ok(Some(ReadResult::Range { from, to, items, more }))
}

/// Fails with `check_failed` at the first check that does not hold. `reservation` grows to cover the keys' values.
pub(super) async fn check(
    transaction: &Transaction<'_>,
    checks: &[(Key, Expected)],
    reservation: &mut Reservation,
) -> Result<(), BodyError> {
    let keys: Vec<Key> = checks.iter().map(|(key, _)| key.clone()).collect();
    // An error shows a value of moderate size, and the entity tag of a row without a version is a hash of its value.
    let needs_value = |index: usize, row: &Row| {
        checks[index].1.compares_bytes()
            || row.value_bytes() <= VALUE_LIMIT
            || row.changed.is_none()
    };

    // A deletion checks only that its key exists, and must work although the value is damaged.
    let rows = if checks.iter().all(|(_, expected)| *expected == Expected::Present) {
        transaction.get_rows(&keys, Isolation::Serializable, 0).await?
    } else {
        read_many(transaction, &keys, needs_value, (reservation, 0)).await?
    };
    for (index, ((key, expected), row)) in checks.iter().zip(&rows).enumerate() {
        let row = row.as_ref();
        if !expected.holds(row.map(|row| &row.value), row.and_then(|row| row.changed)) {
            note_contention(key);
            let mut failure = check_failed(index, key, expected, row);
            let shown = row.filter(|row| row.value_bytes() <= VALUE_LIMIT);
            failure.0.check = Some(Box::new(FailedCheck {
                index,
                key: key.clone(),
                exists: row.is_some(),
                value: shown.map(|row| row.value.clone()),
                mod_version: row.and_then(|row| row.changed),
            }));
            return Err(failure.into());
        }
    }
    Ok(())
}

/// The error contains the key's value, or only its length if it is large: errors are outside the response budget.
fn check_failed(index: usize, key: &Key, expected: &Expected, row: Option<&Row>) -> Failure {
    let failure = |shown: &str| {
        let state = if row.is_some() || matches!(expected, Expected::Changed(..)) {
            format!("has {shown}")
        } else {
            "does not exist".to_owned()
        };
        Failure::new(ErrorCode::CheckFailed, format!("checks[{index}]: key {key} {state}"))
            .with("check", index)
            .with("key", serde_json::to_string(key).unwrap_or_default())
    };
    if let Expected::Changed(..) = expected {
        let version = row.and_then(|row| row.changed).unwrap_or_default();
        return failure(&format!("mod_version {version}")).with("actual", version);
    }
    if let Some(bytes) = row.map(Row::value_bytes).filter(|bytes| *bytes > VALUE_LIMIT) {
        return failure(&format!("a value of {bytes} bytes")).with("actual_bytes", bytes);
    }
    let value = row.map(|row| &row.value);
    let actual = serde_json::to_string(&value).unwrap_or_default();
    match (expected, value.map(Value::to_counter)) {
        (Expected::Compared(_, Operand::Number(_)), Some(Ok(number))) => {
            failure(&number.to_string())
        }
        (Expected::Compared(_, Operand::Number(_)), Some(Err(_))) => {
            failure(&format!("{actual}, which is not a counter"))
        }
        (Expected::Compared(_, Operand::Text(_)), Some(Ok(number))) => {
            failure(&format!("the counter {number}: compare it with a number without quotes"))
        }
        _ => failure(&actual),
    }
    .with("actual", actual)
}

/// Reads a key as the transaction sees it.
pub(super) async fn get(
    transaction: &Transaction<'_>,
    key: &Key,
    reservation: &mut Reservation,
) -> Result<RowRead, BodyError> {
    let version = transaction.read_version().await?;
    let rows = read_many(transaction, std::slice::from_ref(key), |_, _| true, (reservation, 0));
    Ok(RowRead { version, row: rows.await?.pop().flatten() })
}

/// Counts the keys that deleting a range would remove, without adding a read conflict.
pub(super) async fn preview(
    transaction: &Transaction<'_>,
    range: &KeyRange,
    reservation: &mut Reservation,
) -> Result<DeletePreview, Failure> {
    let listing = pages::preview_listing(range)?;
    let (content, isolation) = (Content::KeysOnly, Isolation::Snapshot);
    let page =
        pages::in_transaction(transaction, &listing, content, isolation, reservation).await?;
    Ok(page.preview())
}
