//! Reads the rows of a transaction within the response budget, and turns them into the API's responses.

use plinth_api::ErrorCode;
use plinth_api::gateway::{Item, KeyAnswer, KeyFields, ListedKey, WatchedChange};
use plinth_api::leases::LeaseId;
use plinth_api::storage::{READ_BATCH_KEYS, RowChange};
use plinth_data::errors::BodyError;
use plinth_data::lease_ids::lease_hash;
use plinth_data::memory::{Reservation, UNCOUNTED_BYTES};
use plinth_data::transaction::Transaction;
use plinth_data::{Isolation, RowRead};
use plinth_service::Failure;
use plinth_types::{Key, KeyRow, Row};

use crate::request::READ_BYTES;

pub(super) fn fields(row: &Row) -> KeyFields {
    // A row without a version is a system key's, the reading transaction's own, or older than format level 7.
    if row.changed.is_none() {
        return KeyFields { lease_hash: row.lease.map(hash_text), ..KeyFields::default() };
    }
    KeyFields {
        mod_version: row.changed,
        create_version: row.created,
        change_count: Some(row.count),
        lease_hash: row.lease.map(hash_text),
    }
}

/// Returns the value that was read, or `key_not_found`.
pub(super) fn answer(key: Key, read: RowRead) -> Result<KeyAnswer, Failure> {
    let RowRead { version, row } = read;
    let Some(row) = row else {
        let failure = Failure::new(ErrorCode::KeyNotFound, format!("there is no key {key}"));
        return Err(failure.with("version", version));
    };
    Ok(KeyAnswer { key, version, fields: fields(&row), value: row.value })
}

pub(super) fn item(KeyRow { key, row }: KeyRow) -> Item {
    debug_assert!(!row.is_value_omitted(), "the value of {key} was not read");
    Item { key, fields: fields(&row), value: row.value }
}

pub(super) fn listed_key(KeyRow { key, row }: KeyRow) -> ListedKey {
    ListedKey { key, value_bytes: row.value_bytes() as u64, fields: fields(&row) }
}

pub(super) fn change(change: RowChange) -> WatchedChange {
    let RowChange { version, key, row, previous, to, .. } = change;
    let fields = row.as_ref().map(fields).unwrap_or_default();
    let (value, previous) = (row.map(|row| row.value), previous.map(|row| row.value));
    WatchedChange { version, key, value, previous, to, fields }
}

fn hash_text(id: LeaseId) -> String {
    format!("{:016x}", lease_hash(id))
}

/// Reads keys in a transaction. A long value is left out unless `needs_value` is true of its index and header.
/// `reservation` grows to cover the values, beyond the `other_bytes` that the response needs besides.
///
/// # Errors
/// `limit_exceeded` if the values have more than [`READ_BYTES`].
pub(super) async fn read_many(
    transaction: &Transaction<'_>,
    keys: &[Key],
    needs_value: impl Fn(usize, &Row) -> bool,
    (reservation, other_bytes): (&mut Reservation, usize),
) -> Result<Vec<Option<Row>>, BodyError> {
    let (mut rows, mut bytes) = (Vec::<Option<Row>>::with_capacity(keys.len()), 0);
    for batch in keys.chunks(READ_BATCH_KEYS) {
        reservation.grow_to(other_bytes + bytes + batch.len() * UNCOUNTED_BYTES).await?;
        let first = rows.len();
        let limit = UNCOUNTED_BYTES as u32;
        rows.extend(transaction.get_rows(batch, Isolation::Serializable, limit).await?);

        let mut long = Vec::new();
        for (index, row) in rows.iter().enumerate().skip(first) {
            let Some(row) = row else { continue };
            if !row.is_value_omitted() || needs_value(index, row) {
                bytes += row.value_bytes();
                long.extend(row.is_value_omitted().then_some(index));
            }
        }
        check_read_size(bytes)?;
        reservation.grow_to(other_bytes + bytes).await?;
        if !long.is_empty() {
            let long_keys: Vec<Key> = long.iter().map(|index| keys[*index].clone()).collect();
            let whole = transaction.get_rows(&long_keys, Isolation::Serializable, u32::MAX).await?;
            long.into_iter().zip(whole).for_each(|(index, row)| rows[index] = row);
        }
    }
    Ok(rows)
}

pub(super) fn check_read_size(bytes: usize) -> Result<(), Failure> {
    if bytes <= READ_BYTES {
        return Ok(());
    }
    let detail = format!(
        "the request reads at least {bytes} bytes, but the limit is {READ_BYTES}; read less at a time"
    );
    let failure = Failure::new(ErrorCode::LimitExceeded, detail);
    let failure = failure.with("field", "reads").with("actual_bytes", bytes);
    Err(failure.with("limit_bytes", READ_BYTES))
}

#[cfg(test)]
mod tests {

    use plinth_types::Version;

    use super::*;

    #[test]
    fn a_row_without_a_version_shows_only_its_lease() {
        let row = Row { lease: Some(LeaseId(7)), ..Row::new("v".into(), None) };
        let lease_hash = Some(hash_text(LeaseId(7)));
        assert_eq!(fields(&row), KeyFields { lease_hash, ..KeyFields::default() });
        assert_eq!(fields(&Row::new("v".into(), Some(Version(7)))).change_count, Some(1));
    }
}
