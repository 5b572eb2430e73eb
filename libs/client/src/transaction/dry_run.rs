//! Predicts whether atomic operations will take effect. Pure.
//!
//! A storage applies a mutation after its commit was acknowledged, so it cannot refuse one. It skips arithmetic on a value
//! that is no counter, and an append that does not fit. The client therefore applies the mutations to the values at the
//! read version first, and refuses the transaction if the storage would skip one.
//!
//! Another commit can change a value after that version. The prediction must hold nevertheless:
//!
//! | operation | if the key has changed | read conflict |
//! |---|---|---|
//! | arithmetic | A counter takes the operation. Any other value stays whole, as if it had replaced the result. | no |
//! | arithmetic that computes with huge numbers | Together with others, it could yield a number that spells text. | yes |
//! | arithmetic other than addition, below format level 28 | It compares unsigned, and cuts other values. | yes |
//! | an append | It may no longer fit. | yes |

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::{ErrorCode, Problem};
use plinth_system_config::Feature;
use plinth_types::{AtomicOp, Key, Mutation, Row, VALUE_LIMIT, Value};

/// The longest value whose bytes matter: that of a counter.
pub(super) const KNOWN_BYTES: u32 = 8;

/// Numbers of this magnitude are huge. It takes 72 concurrent additions of smaller ones to reach a number that spells text.
const HUGE: u64 = 1 << 53;

/// The part of a key's value that decides whether operations take effect.
#[derive(Clone, Debug)]
pub(super) enum Content {
    /// A short value, or none.
    Known(Option<Value>),
    /// The length of a value whose bytes were not read.
    Opaque(usize),
}

impl Content {
    pub(super) fn of_row(row: Option<Row>) -> Content {
        match row {
            Some(row) if row.is_value_omitted() => Content::Opaque(row.value_bytes()),
            row => Content::of_value(row.map(|row| row.value)),
        }
    }

    fn of_value(value: Option<Value>) -> Content {
        match value {
            Some(value) if value.0.len() > KNOWN_BYTES as usize => Content::Opaque(value.0.len()),
            value => Content::Known(value),
        }
    }

    fn length(&self) -> usize {
        match self {
            Content::Known(value) => value.as_ref().map_or(0, |value| value.0.len()),
            Content::Opaque(length) => *length,
        }
    }

    fn counter(&self) -> Option<i64> {
        match self {
            Content::Known(None) => Some(0),
            Content::Known(Some(value)) => value.to_counter_or_zero().ok(),
            Content::Opaque(_) => None,
        }
    }

    fn after(&self, op: AtomicOp, operand: &Value) -> Content {
        match (self, op) {
            (Content::Known(value), _) => Content::of_value(op.apply(value.as_ref(), operand)),
            (Content::Opaque(length), AtomicOp::AppendIfFits) => {
                Content::Opaque(length + operand.0.len())
            }
            // A value that may have been cleared counts as if it were still there.
            (Content::Opaque(_), AtomicOp::CompareAndClear | AtomicOp::AddToCounter) => {
                self.clone()
            }
            (Content::Opaque(_), _) => Content::Opaque(operand.0.len()),
        }
    }
}

/// Returns the key of a mutation that a storage might skip.
pub(super) fn checked_key(mutation: &Mutation) -> Option<&Key> {
    match mutation {
        Mutation::Atomic { key, op, .. } if op.needs_counter() || mutation.is_append() => Some(key),
        _ => None,
    }
}

/// Follows some keys through a transaction's mutations.
pub(super) struct DryRun {
    contents: BTreeMap<Key, Content>,
    format_level: u32,
    conflicts: BTreeSet<Key>,
}

impl DryRun {
    /// `contents` has the keys to follow, as they are at the read version.
    pub(super) fn new(contents: BTreeMap<Key, Content>, format_level: u32) -> DryRun {
        DryRun { contents, format_level, conflicts: BTreeSet::new() }
    }

    /// Applies the transaction's next mutation. Returns the operation to send in its place, if storages need another.
    ///
    /// # Errors
    /// The mutation would be skipped, or give a wrong result. The problem shows neither the value nor its length, because
    /// the user may lack the grant to read it.
    pub(super) fn apply(&mut self, mutation: &Mutation) -> Result<Option<AtomicOp>, Box<Problem>> {
        match mutation {
            Mutation::Set { key, value } => self.replace(key, Some(value)),
            Mutation::Clear { key } => self.replace(key, None),
            Mutation::ClearRange(range) if !range.is_empty() => {
                for (_, content) in self.contents.range_mut::<Key, _>(range.bounds()) {
                    *content = Content::Known(None);
                }
            }
            Mutation::Atomic { key, op, operand } => {
                return self.operate(key, *op, operand).map_err(|problem| {
                    Box::new(problem.with("key", serde_json::to_string(key).unwrap_or_default()))
                });
            }
            // A transaction has no other mutations of users' keys.
            _ => {}
        }
        Ok(None)
    }

    /// Returns the keys that must not change before the commit.
    pub(super) fn into_conflicts(self) -> BTreeSet<Key> {
        self.conflicts
    }

    fn replace(&mut self, key: &Key, value: Option<&Value>) {
        if let Some(content) = self.contents.get_mut(key) {
            *content = Content::of_value(value.cloned());
        }
    }

    fn operate(
        &mut self,
        key: &Key,
        op: AtomicOp,
        operand: &Value,
    ) -> Result<Option<AtomicOp>, Box<Problem>> {
        let Some(content) = self.contents.get_mut(key) else { return Ok(None) };

        let conflicts = if op == AtomicOp::AppendIfFits {
            check_append(key, content, operand)?;
            true
        } else if op.needs_counter() {
            check_arithmetic(key, content, op, operand, self.format_level)?
        } else {
            false
        };

        // Compared unsigned, a negative counter is above every operand that passes below level 28.
        let is_reversed =
            !Feature::SignedExtremes.is_in(self.format_level) && content.counter() < Some(0);
        let substitute = match op {
            AtomicOp::CounterMin if is_reversed => Some(AtomicOp::Max),
            AtomicOp::CounterMax if is_reversed => Some(AtomicOp::Min),
            _ => None,
        };

        *content = content.after(op, operand);
        if conflicts {
            self.conflicts.insert(key.clone());
        }
        Ok(substitute)
    }
}

fn check_append(key: &Key, content: &Content, operand: &Value) -> Result<(), Box<Problem>> {
    if operand.0.is_empty() || content.length() + operand.0.len() <= VALUE_LIMIT {
        return Ok(());
    }
    let detail = format!(
        "the append does not fit, because {key} would exceed {VALUE_LIMIT} bytes: continue in another key, or give \
         each entry its own with set_versionstamped_key"
    );
    Err(Box::new(Problem::new(ErrorCode::LimitExceeded, detail).with("limit_bytes", VALUE_LIMIT)))
}

/// Returns true if the operation needs a read conflict.
fn check_arithmetic(
    key: &Key,
    content: &Content,
    op: AtomicOp,
    operand: &Value,
    format_level: u32,
) -> Result<bool, Box<Problem>> {
    let invalid = |detail: String| Box::new(Problem::new(ErrorCode::InvalidRequest, detail));
    let Ok(number) = operand.as_bytes().try_into().map(i64::from_le_bytes) else {
        return Err(invalid(format!("the operand for {key} is not a number of 8 bytes")));
    };
    let Some(counter) = content.counter() else {
        return Err(invalid(format!(
            "{key} is not a counter, but text or other bytes: use another key, or delete this one and add its number"
        )));
    };

    // Such a result could never be read or changed as a number again.
    if content.after(op, operand).counter().is_none() {
        return Err(invalid(format!(
            "the result for {key} is one of the few numbers beyond 6.4e17 whose bytes spell text, so it cannot be a \
             counter: use a smaller number, or send the operand as bytes"
        )));
    }

    let is_extreme = matches!(op, AtomicOp::CounterMin | AtomicOp::CounterMax);
    if is_extreme && number < 0 {
        Feature::SignedExtremes.require(format_level).map_err(|error| Box::new(error.into()))?;
    }

    let is_unguarded = op != AtomicOp::CounterAdd && !Feature::SignedExtremes.is_in(format_level);
    // A minimum or maximum is one of its inputs, so it is a counter however large it is.
    let is_huge = !is_extreme && counter.unsigned_abs().max(number.unsigned_abs()) >= HUGE;
    Ok(is_unguarded || is_huge)
}

#[cfg(test)]
mod tests {
    use plinth_types::AtomicOp::{AppendIfFits, CounterAdd, CounterMax, CounterMin, CounterOr};
    use plinth_types::KeyRange;

    use super::*;

    fn number(op: AtomicOp, number: i64) -> Mutation {
        Mutation::Atomic { key: "k".into(), op, operand: Value::from_counter(number) }
    }

    fn append(length: usize) -> Mutation {
        Mutation::Atomic { key: "k".into(), op: AppendIfFits, operand: vec![b'a'; length].into() }
    }

    /// Returns true if the mutations need a read conflict.
    fn run(level: u32, stored: Value, mutations: &[Mutation]) -> Result<bool, ErrorCode> {
        let row = Row::new(stored, None).limited(KNOWN_BYTES);
        let mut dry_run = DryRun::new([("k".into(), Content::of_row(Some(row)))].into(), level);
        for mutation in mutations {
            dry_run.apply(mutation).map_err(|problem| problem.code)?;
        }
        Ok(!dry_run.into_conflicts().is_empty())
    }

    #[test]
    fn arithmetic_needs_a_counter_after_the_earlier_mutations() {
        let add = number(CounterAdd, 1);
        for text in ["50", "10000000", "a longer document"] {
            let clear = Mutation::ClearRange(KeyRange::new("a".into(), "z".into()));
            let set = Mutation::Set { key: "k".into(), value: text.into() };
            let refused = Err(ErrorCode::InvalidRequest);
            assert_eq!(run(28, text.into(), std::slice::from_ref(&add)), refused);
            assert_eq!(run(28, text.into(), &[clear, add.clone()]), Ok(false));
            assert_eq!(run(28, Value::default(), &[set, add.clone()]), refused);
        }
    }

    #[test]
    fn a_counter_does_not_grow_into_text() {
        let text = i64::from_le_bytes(*b"        ");
        let add = [number(CounterAdd, 1)];
        assert_eq!(run(28, Value::from_counter(text - 1), &add), Err(ErrorCode::InvalidRequest));
        assert_eq!(run(28, Value::from_counter(text - 2), &add), Ok(true));

        // Timestamps in nanoseconds are huge, and their maximum must not conflict.
        let now = 1_800_000_000_000_000_000;
        assert_eq!(run(28, Value::from_counter(now), &[number(CounterMax, now + 1)]), Ok(false));
    }

    #[test]
    fn unsigned_storages_get_no_negative_number() {
        let at = |level, stored, mutations: &[Mutation]| {
            run(level, Value::from_counter(stored), mutations)
        };
        let refused = Err(ErrorCode::Unsatisfiable);
        for op in [CounterMin, CounterMax] {
            assert_eq!(at(27, 5, &[number(op, -1)]), refused);

            // The counter could turn negative before the commit.
            assert_eq!(at(27, 5, &[number(op, 10)]), Ok(true));
            assert_eq!(at(28, -3, &[number(op, -1)]), Ok(false));
        }
        assert_eq!(at(27, 5, &[number(CounterOr, -1)]), Ok(true));
        assert_eq!(at(27, 5, &[number(CounterAdd, -9)]), Ok(false));
    }

    #[test]
    fn appends_must_fit_together() {
        let long = || Value::from(vec![b'v'; VALUE_LIMIT - 3]);
        assert_eq!(run(28, long(), &[append(1), append(2)]), Ok(true));
        assert_eq!(run(28, long(), &[append(2), append(2)]), Err(ErrorCode::LimitExceeded));
    }
}
