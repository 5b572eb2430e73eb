//! The one syntax of durations in flags, queries and bodies: a number and a unit, such as `1.5h`.
//!
//! `humantime` would read `1 5s` as 15 seconds and `5M` as five months, and panics on some sums
//! that overflow. `jiff` has no fractions of a day. Neither takes a bare number.

use std::time::Duration;

/// Parses a number with the unit `ns`, `us`, `ms`, `s`, `m`, `h` or `d`. A number without a unit is
/// in `bare_unit`. Returns `None` if the text is malformed, negative or too large.
///
/// ```
/// use std::time::Duration;
///
/// use plinth_types::parse_duration;
///
/// assert_eq!(parse_duration("1.5h", "s"), Some(Duration::from_secs(5_400)));
/// assert_eq!(parse_duration("250", "ms"), Some(Duration::from_millis(250)));
/// ```
#[must_use]
pub fn parse_duration(text: &str, bare_unit: &str) -> Option<Duration> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = if number == text { bare_unit } else { &text[number.len()..] };

    // The number is rounded to nine decimals before it is scaled, so that `300.1d` is exact.
    let count = Duration::try_from_secs_f64(number.parse().ok()?).ok()?;
    match unit {
        "ns" => Some(count / 1_000_000_000),
        // With the micro sign and with the Greek letter, as Jaeger accepts them.
        "us" | "\u{b5}s" | "\u{3bc}s" => Some(count / 1_000_000),
        "ms" => Some(count / 1_000),
        "s" => Some(count),
        "m" => count.checked_mul(60),
        "h" => count.checked_mul(3_600),
        "d" => count.checked_mul(86_400),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unit_and_fraction_is_exact() {
        for (text, expected) in [
            ("0", Duration::ZERO),
            ("5", Duration::from_secs(5)),
            ("3600.0", Duration::from_secs(3_600)),
            (".5", Duration::from_millis(500)),
            ("250ns", Duration::from_nanos(250)),
            ("100us", Duration::from_micros(100)),
            ("100µs", Duration::from_micros(100)),
            ("1.5ms", Duration::from_micros(1_500)),
            ("31622400001ms", Duration::from_millis(31_622_400_001)),
            ("0.1s", Duration::from_millis(100)),
            ("0.5m", Duration::from_secs(30)),
            ("1.1h", Duration::from_secs(3_960)),
            ("300.1d", Duration::from_secs(25_928_640)),
        ] {
            assert_eq!(parse_duration(text, "s"), Some(expected), "{text}");
        }
    }

    #[test]
    fn nonsense_and_overflow_are_refused() {
        for text in ["", "s", "five", "-1s", "1 5s", "1,5s", "1.2.3s", "5M", "30y", "1h30m", "NaN"]
        {
            assert_eq!(parse_duration(text, "s"), None, "{text}");
        }
        for text in ["inf", "1e300", "18446744073709551616s", "999999999999999999d"] {
            assert_eq!(parse_duration(text, "s"), None, "{text}");
        }
    }
}
