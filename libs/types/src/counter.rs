//! Counters: signed numbers of eight bytes, little-endian.
//!
//! Values have no type, so the text `10000000` could pass for the number 3,472,328,296,227,680,305, and adding 1 to it
//! would store `20000000`. Eight bytes that spell text are therefore no counter. The last byte of text is a tab or above,
//! so every number between -4.6 × 10^18 and 6.4 × 10^17 is a counter, as are all but a few of the others.
//!
//! Storages apply this rule to stored mutations, so it must never change (invariant 10, replicas agree).

use crate::Value;
use crate::keys::as_text;

/// The reason why a value is no counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotACounter {
    /// The value has this many bytes, which is not eight.
    #[error("the value has {0} bytes, and a counter has 8")]
    Length(usize),
    /// The value's eight bytes spell text.
    #[error("the value is text, and not a counter")]
    Text,
}

impl Value {
    /// Encodes a counter: eight bytes, little-endian, in two's complement.
    #[must_use]
    pub fn from_counter(number: i64) -> Value {
        Value::from(&number.to_le_bytes()[..])
    }

    /// Decodes a counter.
    ///
    /// # Errors
    /// The value does not have eight bytes, or they are UTF-8 without control characters other than tabs and line ends.
    pub fn to_counter(&self) -> Result<i64, NotACounter> {
        let bytes = self.as_bytes();
        let number = bytes.try_into().map_err(|_| NotACounter::Length(bytes.len()))?;
        if as_text(bytes).is_some() {
            return Err(NotACounter::Text);
        }
        Ok(i64::from_le_bytes(number))
    }

    /// Decodes a counter, or returns `None` if [`Value::to_counter`] fails.
    #[must_use]
    pub fn as_counter(&self) -> Option<i64> {
        self.to_counter().ok()
    }

    /// Decodes the value as arithmetic does, for which an empty value is 0.
    ///
    /// # Errors
    /// As [`Value::to_counter`].
    pub fn to_counter_or_zero(&self) -> Result<i64, NotACounter> {
        if self.0.is_empty() { Ok(0) } else { self.to_counter() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn text_of_eight_bytes_is_no_counter() {
        for text in ["10000000", "disabled", "1234567\n", "123456\r\n", "größer", "abcdefü"] {
            assert_eq!(Value::from(text).to_counter(), Err(NotACounter::Text), "{text}");
        }
        assert_eq!(Value::from("50").to_counter(), Err(NotACounter::Length(2)));
    }

    #[test]
    fn the_extremes_are_counters() {
        for number in [i64::MIN, -1, 0, i64::MAX] {
            assert_eq!(Value::from_counter(number).to_counter(), Ok(number));
        }
    }

    proptest! {
        /// The low bytes spell text, so that only the highest one can make the difference.
        #[test]
        fn the_documented_range_has_only_counters(low in "[ -~]{7}", high in -64..9_i8) {
            let value = Value::from([low.as_bytes(), &high.to_le_bytes()].concat());
            prop_assert!(value.to_counter().is_ok());
        }
    }
}
