//! The effects of mutations, for a request with `returning`.
//!
//! They are read in the transaction, so they are exact, and the commit conflicts with other writes
//! to the same keys. Like a watch's changes, they compare the state before the whole transaction
//! with that after it.

use plinth_api::gateway::{Action, MutationResult};
use plinth_api::leases::{KeyLease, LeaseId};
use plinth_api::storage::READ_BATCH_KEYS;
use plinth_data::Isolation;
use plinth_data::errors::BodyError;
use plinth_data::memory::Reservation;
use plinth_data::transaction::Transaction;
use plinth_types::{AtomicOp, Key};

use super::rows::read_many;
use crate::request::written_key;

const COUNTER_BYTES: u32 = 8;

/// Reads the values and counts the keys that `actions` are about to replace. `reservation` grows to
/// cover the values, beyond `other_bytes`.
pub(super) async fn read_previous(
    transaction: &Transaction<'_>,
    actions: &[Action],
    (reservation, other_bytes): (&mut Reservation, usize),
) -> Result<Vec<MutationResult>, BodyError> {
    let keys: Vec<Key> = actions.iter().filter_map(written_key).cloned().collect();
    let rows = read_many(transaction, &keys, |_, _| true, (reservation, other_bytes)).await?;

    let mut rows = rows.into_iter();
    let mut results = Vec::with_capacity(actions.len());
    for action in actions {
        let mut result = MutationResult::default();
        if written_key(action).is_some() {
            result.previous = rows.next().flatten().map(|row| row.value);
        }
        result.deleted = match action {
            Action::Clear(_) => Some(u64::from(result.previous.is_some())),
            Action::ClearRange(range) => Some(transaction.count(range).await?),
            _ => None,
        };
        results.push(result);
    }
    Ok(results)
}

/// Adds the counters and the `granted` leases, once the transaction has buffered `actions`.
pub(super) async fn complete(
    transaction: &Transaction<'_>,
    actions: &[Action],
    granted: Vec<LeaseId>,
    results: &mut [MutationResult],
) -> Result<(), BodyError> {
    let mut granted = granted.into_iter();
    let (mut keys, mut indexes) = (Vec::new(), Vec::new());
    for (index, action) in actions.iter().enumerate() {
        match action {
            Action::SetLeased(.., KeyLease::New { .. }) => results[index].lease = granted.next(),
            Action::Atomic(key, op, _) if makes_counter(*op) => {
                keys.push(key.clone());
                indexes.push(index);
            }
            _ => {}
        }
    }

    let mut counters = Vec::with_capacity(keys.len());
    for batch in keys.chunks(READ_BATCH_KEYS) {
        counters.extend(transaction.get_rows(batch, Isolation::Serializable, COUNTER_BYTES).await?);
    }
    for (index, row) in indexes.into_iter().zip(counters) {
        results[index].counter = row.and_then(|row| row.value.as_counter());
    }
    Ok(())
}

fn makes_counter(op: AtomicOp) -> bool {
    matches!(
        op,
        AtomicOp::CounterAdd
            | AtomicOp::CounterMin
            | AtomicOp::CounterMax
            | AtomicOp::CounterAnd
            | AtomicOp::CounterOr
            | AtomicOp::CounterXor
    )
}

/// Returns the bytes of the values in `results`.
pub(super) fn size(results: &[MutationResult]) -> usize {
    results.iter().filter_map(|result| result.previous.as_ref()).map(|value| value.0.len()).sum()
}
