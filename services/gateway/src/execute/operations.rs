//! Checks, reads and mutations on a transaction. Callers must have authorized them.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_api::gateway::{Action, DeletePreview, Item, KeyAnswer, Operand, Page, ReadResult};
use plinth_api::leases::{KeyLease, LeaseId};
use plinth_api::storage::READ_BATCH_KEYS;
use plinth_api::{ErrorCode, Retry};
use plinth_client::{
    ClientError, Isolation, RangeOptions, Read, Transaction, TransactionError, VersionedRead,
};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Value};

use crate::request::{
    ANSWER_BYTES, Cursor, Expected, Listing, MAX_ROWS, READ_BYTES, ReadSpec, failed,
};

/// Ranges of one transaction that are read concurrently.
const CONCURRENT: usize = 16;

/// The error of a transaction's body. Client errors are kept apart because some of them cause a retry.
pub(super) enum BodyError {
    Client(ClientError),
    Failure(Failure),
}

impl From<ClientError> for BodyError {
    fn from(error: ClientError) -> BodyError {
        BodyError::Client(error)
    }
}

impl From<Failure> for BodyError {
    fn from(failure: Failure) -> BodyError {
        BodyError::Failure(failure)
    }
}

impl From<BodyError> for Failure {
    fn from(stop: BodyError) -> Failure {
        match stop {
            BodyError::Client(error) => failed(error),
            BodyError::Failure(failure) => failure,
        }
    }
}

impl TransactionError for BodyError {
    fn client_error(&self) -> Option<&ClientError> {
        match self {
            BodyError::Client(error) => Some(error),
            BodyError::Failure(_) => None,
        }
    }
}

/// Buffers mutations in the transaction. `new_lease` supplies the id for each key written with a TTL.
pub(super) fn change(
    transaction: &Transaction,
    actions: &[Action],
    new_lease: impl Fn() -> LeaseId,
) -> Result<(), ClientError> {
    actions.iter().try_for_each(|action| match action {
        Action::Set(key, value) => transaction.set(key, value),
        Action::SetLeased(key, value, KeyLease::Granted(lease)) => {
            transaction.set_with_lease(key, value, *lease)
        }
        Action::SetLeased(key, value, KeyLease::New { id, ttl }) => {
            let id = id.unwrap_or_else(&new_lease);
            transaction.grant_lease(id, *ttl)?;
            transaction.set_with_lease(key, value, id)
        }
        Action::Clear(key) => transaction.clear(key),
        Action::ClearRange(range) => transaction.clear_range(range),
        Action::Atomic(key, op, operand) => transaction.atomic(key, *op, operand),
        Action::StampedKey(key, offset, value) => {
            transaction.set_versionstamped_key(key, *offset, value)
        }
        Action::StampedValue(key, value, offset) => {
            transaction.set_versionstamped_value(key, value, *offset)
        }
    })
}

/// Performs reads concurrently and returns their results in the requested order.
pub(super) async fn read(
    transaction: &Transaction,
    wanted: &[ReadSpec],
) -> Result<Vec<ReadResult>, BodyError> {
    if !wanted.is_empty() {
        // All of them at once must not ask for a version each.
        transaction.read_version().await?;
    }
    let keys: Vec<Key> = wanted.iter().filter_map(ReadSpec::key).cloned().collect();
    let ranges = wanted.iter().filter(|wanted| wanted.key().is_none()).cloned();
    let share = ANSWER_BYTES / wanted.len().max(1);
    let ranges = stream::iter(ranges.collect::<Vec<_>>())
        .map(|wanted| read_range(transaction.clone(), wanted, share))
        .buffered(CONCURRENT)
        .map_err(BodyError::from)
        .try_fold((Vec::new(), 0), async |(mut results, mut bytes), result| {
            if let Some(ReadResult::Range { items, .. }) = &result {
                bytes +=
                    items.iter().map(|item| item.key.0.len() + item.value.0.len()).sum::<usize>();
            }
            check_read_size(bytes)?;
            results.push(result);
            Ok((results, bytes))
        });
    let (values, ranges) = tokio::join!(read_keys(transaction, &keys), ranges);
    let (mut values, mut ranges) = (values?.into_iter(), ranges?.0.into_iter().flatten());
    let in_order = wanted.iter().filter_map(|wanted| match wanted.key() {
        Some(key) => Some(ReadResult::Key { key: key.clone(), value: values.next()? }),
        None => ranges.next(),
    });
    Ok(in_order.collect())
}

async fn read_keys(
    transaction: &Transaction,
    keys: &[Key],
) -> Result<Vec<Option<Value>>, BodyError> {
    if let [key] = keys {
        return Ok(vec![transaction.get(key).await?]);
    }
    let (mut values, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for keys in keys.chunks(READ_BATCH_KEYS) {
        let found = transaction.get_many(keys, Isolation::Serializable).await?;
        bytes += found.iter().flatten().map(|value| value.0.len()).sum::<usize>();
        check_read_size(bytes)?;
        values.extend(found);
    }
    Ok(values)
}

fn check_read_size(bytes: usize) -> Result<(), Failure> {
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

async fn read_range(
    transaction: Transaction,
    wanted: ReadSpec,
    limit_bytes: usize,
) -> Result<Option<ReadResult>, ClientError> {
    let ReadSpec::Range { range, limit, reverse } = wanted else { return Ok(None) };
    // One more, to tell whether there is more.
    let rows = usize::try_from(limit).unwrap_or(usize::MAX);
    let options = RangeOptions { limit: rows + 1, limit_bytes, reverse, ..RangeOptions::default() };
    let mut result = transaction.get_range(&range, options).await?;
    let more = result.more;
    result.items.truncate(rows);
    let items = result.items.into_iter();
    let items = items.map(|item| Item { key: item.key, value: item.value }).collect();
    let KeyRange { from, to } = range;
    Ok(Some(ReadResult::Range { from, to, items, more }))
}

/// Fails with `check_failed` at the first check that does not hold. The error contains the key's value.
pub(super) async fn check(
    transaction: &Transaction,
    checks: &[(Key, Expected)],
) -> Result<(), BodyError> {
    let keys: Vec<Key> = checks.iter().map(|(key, _)| key.clone()).collect();
    let found = read_keys(transaction, &keys).await?;
    let about_version = checks.iter().filter(|(_, expected)| expected.is_about_version());
    let about_version: Vec<Key> = about_version.map(|(key, _)| key.clone()).collect();
    let versions = match about_version.is_empty() {
        true => Vec::new(),
        false => transaction.mod_versions(&about_version).await?,
    };
    let mut versions = versions.into_iter();
    for (index, ((key, expected), value)) in checks.iter().zip(found).enumerate() {
        let version = if expected.is_about_version() { versions.next().flatten() } else { None };
        if !expected.holds(value.as_ref(), version) {
            let there = match (expected, &value) {
                (Expected::Changed(..), _) => version.unwrap_or_default().to_string(),
                (_, Some(value)) => serde_json::to_string(value).unwrap_or_default(),
                (_, None) => "null".to_owned(),
            };
            let what = if let Expected::Changed(..) = expected { "mod_version " } else { "" };
            let is_numeric = matches!(expected, Expected::Compared(_, Operand::Number(_)));
            let counter = value.as_ref().and_then(Value::as_counter).filter(|_| is_numeric);
            let shown = counter.map_or_else(|| there.clone(), |number| number.to_string());
            let detail = format!("checks[{index}]: key {key} has {what}{shown}");
            let failure = Failure::new(ErrorCode::CheckFailed, detail);
            let failure = failure.with("check", index).with("actual", there);
            return Err(failure.with("key", serde_json::to_string(key).unwrap_or_default()).into());
        }
    }
    Ok(())
}

/// Returns the value that was read, or `key_not_found`.
pub(super) fn found(key: Key, read: VersionedRead) -> Result<KeyAnswer, Failure> {
    let VersionedRead { read: Read { version, value }, mod_version } = read;
    match value {
        Some(value) => Ok(KeyAnswer { key, value, version, mod_version }),
        None => Err(Failure::new(ErrorCode::KeyNotFound, format!("there is no key {key}"))
            .with("version", version)),
    }
}

pub(super) async fn get(transaction: &Transaction, key: &Key) -> Result<KeyAnswer, BodyError> {
    let version = transaction.read_version().await?;
    let (value, versions) =
        tokio::join!(transaction.get(key), transaction.mod_versions(std::slice::from_ref(key)));
    let mod_version = versions?.into_iter().next().flatten();
    Ok(found(key.clone(), VersionedRead { read: Read { version, value: value? }, mod_version })?)
}

pub(super) async fn page(transaction: &Transaction, listing: Listing) -> Result<Page, Failure> {
    let Listing { ref range, reverse, rows, version: of_cursor } = listing;
    // One more than are wanted, to tell whether there are more.
    let options = RangeOptions {
        limit: rows + 1,
        limit_bytes: ANSWER_BYTES,
        reverse,
        ..RangeOptions::default()
    };
    let found = transaction.get_range(range, options).await.map_err(|error| {
        let mut failure = failed(error);
        if of_cursor.is_some() && failure.0.code == ErrorCode::TransactionTooOld {
            // The same cursor is never younger.
            failure = Failure::from((*failure.0).but_retry(Retry::BeginAgain));
            failure.0.detail =
                "the cursor's version is no longer kept; start a new read from the last key that you received"
                    .to_owned();
        }
        failure
    })?;
    let version = transaction.read_version().await.map_err(failed)?;
    let mut items: Vec<Item> =
        found.items.into_iter().map(|item| Item { key: item.key, value: item.value }).collect();
    let more = found.more;
    items.truncate(rows);
    let rest = items.last().filter(|_| more).map(|last| listing.after(&last.key));
    let cursor = rest.map(|rest| Cursor { version, rest, reverse }.to_text());
    Ok(Page { items, cursor, version })
}

/// Counts the keys that deleting a range would remove, without adding a read conflict.
pub(super) async fn preview(
    transaction: &Transaction,
    range: &KeyRange,
) -> Result<DeletePreview, Failure> {
    let options = RangeOptions {
        limit: MAX_ROWS as usize,
        limit_bytes: ANSWER_BYTES,
        isolation: Isolation::Snapshot,
        ..RangeOptions::default()
    };
    let found = transaction.get_range(range, options).await.map_err(failed)?;
    let version = transaction.read_version().await.map_err(failed)?;
    let would_delete = u64::try_from(found.items.len()).unwrap_or(u64::MAX);
    Ok(DeletePreview { would_delete, more: found.more, version })
}
