//! Finds the atomic operations that need the grant to read their key. No I/O.
//!
//! A refusal shows whether a value is a counter, and whether an append fits. That reveals the value
//! itself after an operation that compares it, or that can turn it into text or back. The verdict
//! here never depends on a stored value.

use std::collections::BTreeMap;

use plinth_types::{AtomicOp, Key, Value};

/// With less in each request, it takes half a million of them to bring a counter near a number that
/// spells text.
const MAX_ADDED: u64 = 1 << 40;
/// Smaller operands of the other operations never lead there.
const MAX_OPERAND: u64 = 1 << 53;

/// The atomic operations of one request so far.
#[derive(Default)]
pub struct Probes {
    /// The sum of the magnitudes that were added to each counter.
    added: BTreeMap<Key, u64>,
}

impl Probes {
    /// Notes the next operation, and returns true if it could find out the key's value.
    pub fn reveals(&mut self, key: &Key, op: AtomicOp, operand: &Value) -> bool {
        let magnitude = operand.as_counter().map_or(u64::MAX, i64::unsigned_abs);
        match op {
            AtomicOp::AppendIfFits => false,
            AtomicOp::CounterAdd => {
                let sum = self.added.entry(key.clone()).or_default();
                *sum = sum.saturating_add(magnitude);
                *sum > MAX_ADDED
            }
            _ => !op.needs_counter() || magnitude > MAX_OPERAND,
        }
    }
}
