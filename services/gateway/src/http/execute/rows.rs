//! Reads the rows of a transaction within the response budget, and turns them into the API's responses.

use plinth_api::ErrorCode;
use plinth_api::gateway::{Item, KeyAnswer, KeyFields, ListedKey, WatchedChange};
use plinth_api::leases::LeaseId;
use plinth_api::storage::{READ_BATCH_KEYS, RowChange};
use plinth_client::{
    ClientError, Database, Isolation, RangeOptions, RangeResult, RowOptions, RowPage, RowRead,
    Transaction,
};
use plinth_service::Failure;
use plinth_system_config::Feature;
use plinth_types::{Key, KeyRange, KeyRow, Row};

use crate::core::lease_ids::lease_hash;
use crate::core::memory::{Reservation, UNCOUNTED_BYTES};
use crate::errors::BodyError;
use crate::http::request::READ_BYTES;

/// Turns rows into responses. Take it before the read, so that it shows no field that the read could not return.
#[derive(Clone, Copy, Debug)]
pub(super) struct Presenter {
    /// Without this feature the fields of rows have their defaults, which would be wrong for most keys.
    has_fields: bool,
}

impl Presenter {
    pub(super) fn of(database: &Database) -> Presenter {
        Presenter { has_fields: database.supports(Feature::RowFields) }
    }

    /// Reads a range in a transaction. Below format level 13 its headers would cost a second read and not be shown.
    pub(super) async fn read_range(
        self,
        transaction: &Transaction,
        range: &KeyRange,
        options: RowOptions,
    ) -> Result<RowPage, ClientError> {
        let RowOptions { limit, limit_bytes, reverse, isolation, value_limit } = options;
        if self.has_fields || value_limit < u32::MAX {
            return transaction.get_row_range(range, options).await;
        }
        let options = RangeOptions { limit, limit_bytes, reverse, isolation };
        let RangeResult { items, more } = transaction.get_range(range, options).await?;
        let rest = items.last().filter(|_| more).and_then(|last| range.after(&last.key, reverse));
        let rows =
            items.into_iter().map(|it| KeyRow { key: it.key, row: Row::new(it.value, None) });
        Ok(RowPage { rows: rows.collect(), rest })
    }

    pub(super) fn fields(self, row: &Row) -> KeyFields {
        // A row without a version is a system key's, the reading transaction's own, or older than format level 7.
        if !self.has_fields || row.changed.is_none() {
            let lease = row.lease.filter(|_| self.has_fields);
            return KeyFields { lease_hash: lease.map(hash_text), ..KeyFields::default() };
        }
        KeyFields {
            mod_version: row.changed,
            create_version: row.created,
            change_count: Some(row.count),
            lease_hash: row.lease.map(hash_text),
        }
    }

    /// Returns the value that was read, or `key_not_found`.
    pub(super) fn answer(self, key: Key, read: RowRead) -> Result<KeyAnswer, Failure> {
        let RowRead { version, row } = read;
        let Some(row) = row else {
            let failure = Failure::new(ErrorCode::KeyNotFound, format!("there is no key {key}"));
            return Err(failure.with("version", version));
        };
        let fields = KeyFields { mod_version: row.changed, ..self.fields(&row) };
        Ok(KeyAnswer { key, value: row.value, version, fields })
    }

    pub(super) fn item(self, KeyRow { key, row }: KeyRow) -> Item {
        debug_assert!(!row.is_value_omitted(), "the value of {key} was not read");
        Item { key, fields: self.fields(&row), value: row.value }
    }

    pub(super) fn listed_key(self, KeyRow { key, row }: KeyRow) -> ListedKey {
        ListedKey { key, value_bytes: row.value_bytes() as u64, fields: self.fields(&row) }
    }

    pub(super) fn change(self, change: RowChange) -> WatchedChange {
        let RowChange { version, key, row, previous, to, .. } = change;
        let fields = row.as_ref().map(|row| self.fields(row)).unwrap_or_default();
        let (value, previous) = (row.map(|row| row.value), previous.map(|row| row.value));
        WatchedChange { version, key, value, previous, to, fields }
    }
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
    transaction: &Transaction,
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
    fn fields_that_the_cluster_does_not_keep_are_absent() {
        let row = Row::new("v".into(), Some(Version(7)));
        let read = RowRead { version: Version(9), row: Some(row.clone()) };
        let old = Presenter { has_fields: false };
        assert_eq!(old.fields(&row), KeyFields::default());
        let expected = KeyFields { mod_version: Some(Version(7)), ..KeyFields::default() };
        assert_eq!(old.answer("k".into(), read).unwrap().fields, expected);
        assert_eq!(Presenter { has_fields: true }.fields(&row).change_count, Some(1));
    }
}
