//! Evaluates the conditions of a Txn. No I/O.
//!
//! A compare on a range holds if it holds for each key. Without any key it is evaluated by [`holds_without_key`].

use std::cmp::Ordering;

use plinth_etcd::{Compare, CompareResult, CompareTarget, KeyValue, Operand};

/// Returns true if a compare holds for a key. An operand that does not match the target counts as zero or empty.
pub(super) fn holds(compare: &Compare, stored: &KeyValue) -> bool {
    let ordering = ordering(compare, stored);
    match compare.result() {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::NotEqual => ordering != Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
    }
}

/// Returns true if only the removal of an existing key can change the result of a compare.
pub(super) fn survives_overwrites(compare: &Compare, stored: &KeyValue) -> bool {
    match compare.target() {
        CompareTarget::Create => true,
        // These fields only grow.
        CompareTarget::Version | CompareTarget::Mod => ordering(compare, stored).is_gt(),
        CompareTarget::Value | CompareTarget::Lease => false,
    }
}

fn ordering(compare: &Compare, stored: &KeyValue) -> Ordering {
    use CompareTarget as Target;
    match (compare.target(), &compare.operand) {
        (Target::Value, Some(Operand::Value(value))) => stored.value.cmp(value),
        (Target::Value, _) => stored.value.len().cmp(&0),
        (Target::Version, Some(Operand::Version(number))) => stored.version.cmp(number),
        (Target::Version, _) => stored.version.cmp(&0),
        (Target::Create, Some(Operand::CreateRevision(number))) => {
            stored.create_revision.cmp(number)
        }
        (Target::Create, _) => stored.create_revision.cmp(&0),
        (Target::Mod, Some(Operand::ModRevision(number))) => stored.mod_revision.cmp(number),
        (Target::Mod, _) => stored.mod_revision.cmp(&0),
        (Target::Lease, Some(Operand::Lease(number))) => stored.lease.cmp(number),
        (Target::Lease, _) => stored.lease.cmp(&0),
    }
}

/// A missing key has zero in every numeric field. It has no value, so every compare of its value fails.
pub(super) fn holds_without_key(compare: &Compare) -> bool {
    compare.target() != CompareTarget::Value && holds(compare, &KeyValue::default())
}

#[cfg(test)]
mod tests {
    use CompareResult::{Equal, Greater, Less, NotEqual};

    use super::*;

    fn compare(target: CompareTarget, result: CompareResult, operand: Operand) -> Compare {
        Compare {
            target: target.into(),
            result: result.into(),
            operand: Some(operand),
            ..Compare::default()
        }
    }

    #[test]
    fn the_stored_field_is_on_the_left() {
        let stored = KeyValue {
            create_revision: 2,
            mod_revision: 3,
            version: 4,
            lease: 5,
            value: "b".into(),
            key: "k".into(),
        };
        let results = |target, operand: Operand| {
            [Equal, NotEqual, Greater, Less]
                .map(|it| holds(&compare(target, it, operand.clone()), &stored))
        };
        assert_eq!(
            results(CompareTarget::Create, Operand::CreateRevision(2)),
            [true, false, false, false]
        );
        assert_eq!(
            results(CompareTarget::Mod, Operand::ModRevision(2)),
            [false, true, true, false]
        );
        assert_eq!(
            results(CompareTarget::Version, Operand::Version(5)),
            [false, true, false, true]
        );
        assert_eq!(results(CompareTarget::Lease, Operand::Lease(5)), [true, false, false, false]);
        assert_eq!(
            results(CompareTarget::Value, Operand::Value("ab".into())),
            [false, true, true, false]
        );
        assert_eq!(results(CompareTarget::Mod, Operand::Version(3)), [false, true, true, false]);
    }

    #[test]
    fn a_missing_key_has_zeros_and_no_value() {
        assert!(holds_without_key(&compare(CompareTarget::Mod, Equal, Operand::ModRevision(0))));
        assert!(holds_without_key(&compare(
            CompareTarget::Create,
            Less,
            Operand::CreateRevision(1)
        )));
        for result in [Equal, NotEqual] {
            assert!(!holds_without_key(&compare(
                CompareTarget::Value,
                result,
                Operand::Value("".into())
            )));
        }
    }
}
