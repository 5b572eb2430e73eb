//! Conditions on a key's value or version.

use plinth_api::gateway::{Comparison, Operand};
use plinth_types::{Value, Version};
use sha2::{Digest as _, Sha256};

/// Bytes of the hash used in a tag, enough to rule out collisions.
const TAG_BYTES: usize = 16;

/// Returns a key's entity tag, unquoted: the version of its last change. If that is unknown, because the change
/// predates format level 7 or is the reader's own, the tag is a hash of the value.
pub(crate) fn tag(value: &Value, mod_version: Option<Version>) -> String {
    if let Some(version) = mod_version {
        return version.to_string();
    }
    hex::encode(&Sha256::digest(&value.0)[..TAG_BYTES])
}

/// The state that a checked key must be in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    Value(Value),
    Absent,
    Present,
    /// A value with one of these entity tags.
    Tagged(Vec<String>),
    /// No value with one of these.
    NotTagged(Vec<String>),
    /// A value that compares so.
    Compared(Comparison, Operand),
    /// A last change whose version compares so.
    Changed(Comparison, Version),
}

impl Expected {
    /// Returns true if the condition is about the bytes of the value, and not only its existence or version.
    pub(crate) fn compares_bytes(&self) -> bool {
        matches!(self, Expected::Value(_) | Expected::Compared(..))
    }

    pub(crate) fn holds(&self, value: Option<&Value>, mod_version: Option<Version>) -> bool {
        let is_one_of =
            |tags: &[String]| value.is_some_and(|value| tags.contains(&tag(value, mod_version)));
        match self {
            Expected::Value(expected) => value == Some(expected),
            Expected::Absent => value.is_none(),
            Expected::Present => value.is_some(),
            Expected::Tagged(tags) => is_one_of(tags),
            Expected::NotTagged(tags) => !is_one_of(tags),
            Expected::Compared(comparison, operand) => compares(value, *comparison, operand),
            // Of a value without a version nobody knows whether it has changed.
            Expected::Changed(..) if value.is_some() && mod_version.is_none() => false,
            Expected::Changed(comparison, version) => {
                comparison.holds(mod_version.unwrap_or_default().cmp(version))
            }
        }
    }
}

/// Compares a value with an operand. For a number, a missing value counts as 0, as it does for `add`.
///
/// Numbers and text cannot be compared, so neither `"0" != 0` nor a counter's `0 != "0"` holds.
fn compares(value: Option<&Value>, comparison: Comparison, operand: &Operand) -> bool {
    match (value, operand) {
        (None, Operand::Number(number)) => comparison.holds(0.cmp(number)),
        (Some(value), Operand::Number(number)) => match value.as_counter() {
            Some(counter) => comparison.holds(counter.cmp(number)),
            None => false,
        },
        (None, Operand::Text(_) | Operand::Bytes(_)) => comparison == Comparison::Other,
        (Some(value), Operand::Text(text))
            if value.as_counter().is_some() && spells_number(text) =>
        {
            false
        }
        (Some(value), Operand::Text(bytes) | Operand::Bytes(bytes)) => {
            comparison.holds(value.cmp(bytes))
        }
    }
}

/// Returns true for a number as a script may have quoted it.
fn spells_number(text: &Value) -> bool {
    String::from_utf8_lossy(text.as_bytes()).trim().parse::<f64>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_without_a_version_passes_no_check_of_it() {
        let (unchanged, value) =
            (|version| Expected::Changed(Comparison::Equal, version), "v".into());
        assert!(unchanged(Version(7)).holds(Some(&value), Some(Version(7))));
        assert!(!unchanged(Version(7)).holds(Some(&value), Some(Version(8))));
        assert!(unchanged(Version::ZERO).holds(None, None), "there is no such key");
        assert!(!unchanged(Version::ZERO).holds(Some(&value), None));
    }

    #[test]
    fn a_number_is_compared_only_with_a_counter() {
        let holds = |value: Option<Value>, comparison, number| {
            compares(value.as_ref(), comparison, &Operand::Number(number))
        };
        assert!(holds(Some(Value::from_counter(-1)), Comparison::Less, 0));
        assert!(holds(None, Comparison::Equal, 0));
        for text in ["", "0", "50", "10000000", "123456789"] {
            assert!(!holds(Some(text.into()), Comparison::AtLeast, i64::MIN), "{text}");
            assert!(!holds(Some(text.into()), Comparison::Other, 0), "{text}");
        }
    }

    #[test]
    fn a_counter_is_not_compared_with_a_number_in_quotes() {
        // The first byte of this counter is the character `2`.
        let (counter, quoted) = (Value::from_counter(50), Value::from("100"));
        assert!(!compares(Some(&counter), Comparison::AtLeast, &Operand::Text(quoted.clone())));
        assert!(compares(Some(&counter), Comparison::AtLeast, &Operand::Bytes(quoted.clone())));
        assert!(compares(Some(&"200".into()), Comparison::AtLeast, &Operand::Text(quoted)));
    }

    #[test]
    fn a_tag_tells_changes_apart() {
        let hash = |value: &'static [u8]| tag(&Value(value.into()), None);
        assert_eq!(hash(b"one"), hash(b"one"));
        assert_ne!(hash(b"one"), hash(b"other"));
        assert_eq!(hash(b""), "e3b0c44298fc1c149afbf4c8996fb924");
        assert_eq!(tag(&"one".into(), Some(Version(7))), "7");
    }
}
