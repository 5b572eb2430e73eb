//! Refuses arithmetic on a value that is not a number.
//!
//! The keys are read without a read conflict, so that concurrent additions do not conflict. A value can therefore arrive between
//! that read and the commit. [`AtomicOp::AddToCounter`] leaves such a value alone, as if the addition had come first.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::ErrorCode;
use plinth_api::gateway::Action;
use plinth_api::storage::READ_BATCH_KEYS;
use plinth_client::{Isolation, Transaction};
use plinth_service::Failure;
use plinth_types::{AtomicOp, Key, Row, VALUE_LIMIT, Value};

use crate::errors::BodyError;
use crate::http::request::{Arithmetic, Plan};

/// Fails if one of the plan's operations would damage its key's value. Call it before the plan's mutations are buffered.
pub(super) async fn check_arithmetic(
    transaction: &Transaction,
    plan: &Plan,
) -> Result<(), BodyError> {
    let mut replaced = BTreeSet::new();
    let mut keys = Vec::new();
    for (index, action) in plan.actions.iter().enumerate() {
        match action {
            Action::Set(key, _) | Action::Clear(key) => {
                replaced.insert(key);
            }
            Action::Atomic(key, ..)
                if plan.arithmetic.contains_key(&index) && !replaced.contains(key) =>
            {
                keys.push(key.clone());
            }
            _ => {}
        }
    }
    keys.sort_unstable();
    keys.dedup();

    let mut lengths = BTreeMap::new();
    for batch in keys.chunks(READ_BATCH_KEYS) {
        let rows = transaction.get_rows(batch, Isolation::Snapshot, 0).await?;
        for (key, row) in batch.iter().zip(rows) {
            lengths.insert(key, row.as_ref().map_or(0, Row::value_bytes));
        }
    }
    Ok(check_in_order(plan, lengths)?)
}

/// Follows the lengths of the values through the mutations, since a request may replace a value before it adds to it. An absent
/// key has the length 0.
fn check_in_order<'a>(
    plan: &'a Plan,
    mut lengths: BTreeMap<&'a Key, usize>,
) -> Result<(), Failure> {
    for (index, action) in plan.actions.iter().enumerate() {
        match action {
            Action::Set(key, value)
            | Action::SetLeased(key, value, _)
            | Action::StampedValue(key, value, _) => {
                lengths.insert(key, value.0.len());
            }
            Action::Clear(key) => {
                lengths.insert(key, 0);
            }
            Action::ClearRange(range) => lengths.retain(|key, _| !range.contains(key.as_bytes())),
            Action::StampedKey(..) => {}
            Action::Atomic(key, op, operand) => {
                let length = lengths.get(key).copied().unwrap_or(0);
                if let Some(arithmetic) = plan.arithmetic.get(&index) {
                    check_length(index, key, *arithmetic, length, operand)?;
                }
                lengths.insert(key, length_after(*op, length, operand));
            }
        }
    }
    Ok(())
}

fn length_after(op: AtomicOp, length: usize, operand: &Value) -> usize {
    let appended = length + operand.0.len();
    match op {
        AtomicOp::AppendIfFits if appended <= VALUE_LIMIT => appended,
        // A value that may have been cleared counts as if it were still there.
        AtomicOp::AppendIfFits | AtomicOp::CompareAndClear => length,
        _ => operand.0.len(),
    }
}

/// The message does not show the value, because the caller may lack the grant to read it.
fn check_length(
    index: usize,
    key: &Key,
    arithmetic: Arithmetic,
    length: usize,
    operand: &Value,
) -> Result<(), Failure> {
    if length == 0 || length == operand.0.len() {
        return Ok(());
    }

    let cause = match arithmetic {
        Arithmetic::OnCounter => format!("{key} is not a counter of 8 bytes: delete it first"),
        Arithmetic::QuotedNumber => {
            format!("the operand is text, which would damage {key}: give the number without quotes")
        }
    };
    let field = format!("mutations[{index}]");
    Err(Failure::new(ErrorCode::InvalidRequest, format!("{field}: {cause}"))
        .with("field", field)
        .with("key", serde_json::to_string(key).unwrap_or_default()))
}
