//! Atomic operations: a new value from the value there and an operand, without reading it first.
//!
//! Their semantics are FoundationDB's of API level 510 and later, to the byte. Numbers are little
//! endian, unsigned, and as long as the operand: a shorter value is extended with zeros, a longer
//! one is cut. A key without a value takes the operand, except that [`AtomicOp::CompareAndClear`]
//! leaves it without one. An empty value counts as no number for `add`, `or`, `xor` and `max`,
//! which then give the operand, and as zero for `and` and `min`.
//!
//! The operations on [counters](Value::to_counter) are Plinth's own. They are signed, take an empty value for zero, and
//! leave any other value that is no counter as it is.
//!
//! Logs keep operations, and storages of two releases apply them side by side. Neither the order of the variants nor the
//! result of one may therefore change.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use crate::{VALUE_LIMIT, Value};

/// An operation on the value of a key.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum AtomicOp {
    /// The sum; it wraps around. Two's complement makes it subtraction as well.
    Add,
    /// The smaller number.
    Min,
    /// The larger number.
    Max,
    /// Stores the bitwise AND of the value and the operand.
    And,
    /// Stores the bitwise OR of the value and the operand.
    Or,
    /// Stores the bitwise exclusive OR of the value and the operand.
    Xor,
    /// The value followed by the operand, or the value alone where that would be over
    /// 100,000 bytes.
    AppendIfFits,
    /// No value if the value equals the operand, else the value.
    CompareAndClear,
    /// As `add`, but a value stays as it is unless it is empty or as long as the operand. Needs format level 23.
    AddToCounter,
    /// The sum of a counter and the operand; it wraps around. Needs format level 28, as do the following.
    CounterAdd,
    /// The smaller of a counter and the operand.
    CounterMin,
    /// The larger of a counter and the operand.
    CounterMax,
    /// The bitwise AND of a counter and the operand.
    CounterAnd,
    /// The bitwise OR of a counter and the operand.
    CounterOr,
    /// The bitwise exclusive OR of a counter and the operand.
    CounterXor,
}

impl AtomicOp {
    /// Every operation.
    pub const ALL: [AtomicOp; 15] = [
        AtomicOp::Add,
        AtomicOp::Min,
        AtomicOp::Max,
        AtomicOp::And,
        AtomicOp::Or,
        AtomicOp::Xor,
        AtomicOp::AppendIfFits,
        AtomicOp::CompareAndClear,
        AtomicOp::AddToCounter,
        AtomicOp::CounterAdd,
        AtomicOp::CounterMin,
        AtomicOp::CounterMax,
        AtomicOp::CounterAnd,
        AtomicOp::CounterOr,
        AtomicOp::CounterXor,
    ];

    /// Returns true for the operations that change only counters, and need format level 28.
    #[must_use]
    pub fn needs_counter(self) -> bool {
        self.before_counters() != self
    }

    /// Returns the closest operation that storages know below format level 28. Its result is the same if the value is a
    /// counter and, for a minimum or maximum, no number is negative.
    #[must_use]
    pub fn before_counters(self) -> AtomicOp {
        match self {
            AtomicOp::CounterAdd => AtomicOp::AddToCounter,
            AtomicOp::CounterMin => AtomicOp::Min,
            AtomicOp::CounterMax => AtomicOp::Max,
            AtomicOp::CounterAnd => AtomicOp::And,
            AtomicOp::CounterOr => AtomicOp::Or,
            AtomicOp::CounterXor => AtomicOp::Xor,
            other => other,
        }
    }

    /// The value afterwards; `None` is no value, before and after.
    #[must_use]
    pub fn apply(self, before: Option<&Value>, operand: &Value) -> Option<Value> {
        let Some(before) = before else {
            return (self != AtomicOp::CompareAndClear).then(|| operand.clone());
        };
        let after = match self {
            AtomicOp::CounterAdd => on_counter(before, operand, i64::wrapping_add),
            AtomicOp::CounterMin => on_counter(before, operand, i64::min),
            AtomicOp::CounterMax => on_counter(before, operand, i64::max),
            AtomicOp::CounterAnd => on_counter(before, operand, |a, b| a & b),
            AtomicOp::CounterOr => on_counter(before, operand, |a, b| a | b),
            AtomicOp::CounterXor => on_counter(before, operand, |a, b| a ^ b),

            AtomicOp::CompareAndClear => return (before != operand).then(|| before.clone()),
            AtomicOp::AddToCounter if ![0, operand.0.len()].contains(&before.0.len()) => {
                before.clone()
            }
            AtomicOp::AppendIfFits if operand.0.is_empty() => before.clone(),
            _ if operand.0.is_empty() => operand.clone(),
            _ if before.0.is_empty() && !matches!(self, AtomicOp::And | AtomicOp::Min) => {
                operand.clone()
            }

            AtomicOp::Add | AtomicOp::AddToCounter => add(before, operand),
            AtomicOp::And => bitwise(before, operand, |a, b| a & b),
            AtomicOp::Or => bitwise(before, operand, |a, b| a | b),
            AtomicOp::Xor => bitwise(before, operand, |a, b| a ^ b),
            AtomicOp::Max | AtomicOp::Min => {
                let resized: Vec<u8> = resized(before, operand.0.len()).collect();
                let number = |bytes: &[u8]| bytes.iter().rev().copied().collect::<Vec<u8>>();
                let operand_wins = match number(&resized).cmp(&number(operand.as_bytes())) {
                    Ordering::Less => self == AtomicOp::Max,
                    Ordering::Greater => self == AtomicOp::Min,
                    Ordering::Equal => true,
                };
                if operand_wins { operand.clone() } else { Value::from(resized) }
            }
            AtomicOp::AppendIfFits => {
                let fits = before.0.len() + operand.0.len() <= VALUE_LIMIT;
                let whole = || Value::from([before.as_bytes(), operand.as_bytes()].concat());
                if fits { whole() } else { before.clone() }
            }
        };
        Some(after)
    }
}

fn on_counter(before: &Value, operand: &Value, op: fn(i64, i64) -> i64) -> Value {
    match (before.to_counter_or_zero(), operand.as_bytes().try_into()) {
        (Ok(counter), Ok(number)) => Value::from_counter(op(counter, i64::from_le_bytes(number))),
        _ => before.clone(),
    }
}

/// The bytes of a number, cut or extended with zeros at its high end.
fn resized(value: &Value, length: usize) -> impl Iterator<Item = u8> + '_ {
    value.as_bytes().iter().copied().chain(std::iter::repeat(0)).take(length)
}

fn bitwise(before: &Value, operand: &Value, op: impl Fn(u8, u8) -> u8) -> Value {
    let pairs = resized(before, operand.0.len()).zip(operand.as_bytes());
    Value::from(pairs.map(|(a, b)| op(a, *b)).collect::<Vec<u8>>())
}

fn add(before: &Value, operand: &Value) -> Value {
    let mut carry = false;
    let pairs = resized(before, operand.0.len()).zip(operand.as_bytes());
    let sum = pairs.map(|(a, b)| {
        let (sum, over) = a.overflowing_add(*b);
        let (sum, over_again) = sum.overflowing_add(u8::from(carry));
        carry = over || over_again;
        sum
    });
    Value::from(sum.collect::<Vec<u8>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn value(bytes: &[u8]) -> Value {
        Value::from(bytes)
    }

    fn check(op: AtomicOp, before: Option<&[u8]>, operand: &[u8], after: Option<&[u8]>) {
        let (before, after) = (before.map(value), after.map(value));
        let got = op.apply(before.as_ref(), &value(operand));
        assert_eq!(got, after, "{op:?} of {before:?} and {operand:?}");
    }

    #[test]
    fn a_key_without_a_value_takes_the_operand() {
        for op in AtomicOp::ALL {
            let taken = (op != AtomicOp::CompareAndClear).then_some(&b"\x01\x02"[..]);
            check(op, None, b"\x01\x02", taken);
        }
    }

    #[test]
    fn sums_carry_wrap_and_have_the_operands_length() {
        use AtomicOp::Add;
        check(Add, Some(b"\x01\x00"), b"\x02\x00", Some(b"\x03\x00"));
        check(Add, Some(b"\xff\x00"), b"\x01\x00", Some(b"\x00\x01"));
        check(Add, Some(b"\xff\xff"), b"\x01\x00", Some(b"\x00\x00"));
        check(Add, Some(b"\x05\x00"), b"\xff\xff", Some(b"\x04\x00"));
        check(Add, Some(b"\xff"), b"\x01\x00\x00", Some(b"\x00\x01\x00"));
        check(Add, Some(b"\x01\x02\x03"), b"\x01", Some(b"\x02"));
        check(Add, Some(b""), b"\x07\x00", Some(b"\x07\x00"));
        check(Add, Some(b"\x07"), b"", Some(b""));
    }

    #[test]
    fn add_to_counter_leaves_other_values_alone() {
        use AtomicOp::AddToCounter;
        check(AddToCounter, Some(b"\x01\x02\x03"), b"\x01\x00", Some(b"\x01\x02\x03"));
        check(AddToCounter, Some(b"\x07"), b"", Some(b"\x07"));
        check(AddToCounter, Some(b"\xff\x00"), b"\x01\x00", Some(b"\x00\x01"));
        check(AddToCounter, Some(b"\xff"), b"\x01\x00", Some(b"\xff"));
        check(AddToCounter, Some(b""), b"\x01\x00", Some(b"\x01\x00"));
        check(AddToCounter, None, b"\x01\x00", Some(b"\x01\x00"));
    }

    #[test]
    fn comparisons_use_little_endian_numbers_of_the_operands_length() {
        use AtomicOp::{Max, Min};
        check(Max, Some(b"\x00\x01"), b"\xff\x00", Some(b"\x00\x01"));
        check(Min, Some(b"\x00\x01"), b"\xff\x00", Some(b"\xff\x00"));
        check(Max, Some(b"\x05"), b"\x03\x00", Some(b"\x05\x00"));
        check(Max, Some(b"\x05"), b"\x00\x01", Some(b"\x00\x01"));
        check(Max, Some(b"\x02\xff"), b"\x01", Some(b"\x02"));
        check(Max, Some(b""), b"\x00", Some(b"\x00"));
        check(Max, Some(b"\x09"), b"", Some(b""));
        check(Min, Some(b"\x05"), b"\x03\x00", Some(b"\x03\x00"));
        check(Min, Some(b"\x05"), b"\x00\x01", Some(b"\x05\x00"));
        check(Min, Some(b"\x02\xff"), b"\x03", Some(b"\x02"));
        check(Min, Some(b""), b"\x03\x03", Some(b"\x00\x00"));
        check(Min, Some(b"\x09"), b"", Some(b""));
    }

    #[test]
    fn bits_are_combined_in_the_operands_length() {
        use AtomicOp::{And, Or, Xor};
        check(And, Some(b"\x0f\xff"), b"\x3c", Some(b"\x0c"));
        check(And, Some(b"\x0f"), b"\x3c\xff", Some(b"\x0c\x00"));
        check(And, Some(b""), b"\x3c", Some(b"\x00"));
        check(Or, Some(b"\x0f"), b"\x30\x01", Some(b"\x3f\x01"));
        check(Or, Some(b""), b"\x30", Some(b"\x30"));
        check(Xor, Some(b"\x0f\x01"), b"\x3c", Some(b"\x33"));
        check(Xor, Some(b"\x0f"), b"\x3c\x07", Some(b"\x33\x07"));
        check(Xor, Some(b"\x0f"), b"", Some(b""));
    }

    #[test]
    fn appended_where_it_fits_and_cleared_where_it_is_the_same() {
        use AtomicOp::{AppendIfFits, CompareAndClear};
        check(AppendIfFits, Some(b"ab"), b"cd", Some(b"abcd"));
        check(AppendIfFits, Some(b""), b"cd", Some(b"cd"));
        check(AppendIfFits, Some(b"ab"), b"", Some(b"ab"));
        let (long, longest) = (vec![b'v'; VALUE_LIMIT - 1], vec![b'v'; VALUE_LIMIT]);
        check(AppendIfFits, Some(&long), b"v", Some(&longest));
        check(AppendIfFits, Some(&long), b"vv", Some(&long));
        check(CompareAndClear, Some(b"ab"), b"ab", None);
        check(CompareAndClear, Some(b"ab"), b"ac", Some(b"ab"));
        check(CompareAndClear, Some(b""), b"", None);
    }

    #[test]
    fn operations_on_counters_leave_other_values_alone() {
        for op in AtomicOp::ALL.into_iter().filter(|op| op.needs_counter()) {
            for text in [&b"50"[..], b"10000000", b"a longer document"] {
                check(op, Some(text), &1_i64.to_le_bytes(), Some(text));
            }
        }
        let minus_one = (-1_i64).to_le_bytes();
        check(AtomicOp::CounterMax, Some(b""), &minus_one, Some(&[0; 8]));
        check(AtomicOp::CounterMin, Some(b""), &minus_one, Some(&minus_one));
    }

    /// Old logs hold this operation, and storages of 0.5.0 apply it so.
    #[test]
    fn the_older_addition_takes_any_eight_bytes_for_a_number() {
        check(AtomicOp::AddToCounter, Some(b"10000000"), &1_i64.to_le_bytes(), Some(b"20000000"));
    }

    proptest! {
        #[test]
        fn counters_are_signed(a in -(1_i64 << 59)..1 << 59, b: i64) {
            let (before, operand) = (Value::from_counter(a), Value::from_counter(b));
            for (op, expected) in [
                (AtomicOp::CounterAdd, a.wrapping_add(b)),
                (AtomicOp::CounterMin, a.min(b)),
                (AtomicOp::CounterMax, a.max(b)),
                (AtomicOp::CounterAnd, a & b),
                (AtomicOp::CounterOr, a | b),
                (AtomicOp::CounterXor, a ^ b),
            ] {
                let expected = Some(Value::from_counter(expected));
                prop_assert_eq!(&op.apply(Some(&before), &operand), &expected);
                if a >= 0 && b >= 0 {
                    prop_assert_eq!(&op.before_counters().apply(Some(&before), &operand), &expected);
                }
            }
        }

        /// With eight bytes on both sides it is the machine's own arithmetic.
        #[test]
        fn eight_bytes_are_the_machines_numbers(a: u64, b: u64) {
            let bytes = |number: u64| Value::from(&number.to_le_bytes()[..]);
            for (op, expected) in [
                (AtomicOp::Add, a.wrapping_add(b)),
                (AtomicOp::Min, a.min(b)),
                (AtomicOp::Max, a.max(b)),
                (AtomicOp::And, a & b),
                (AtomicOp::Or, a | b),
                (AtomicOp::Xor, a ^ b),
            ] {
                prop_assert_eq!(op.apply(Some(&bytes(a)), &bytes(b)), Some(bytes(expected)));
            }
        }
    }
}
