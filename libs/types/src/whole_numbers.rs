//! Reads JSON numbers such as `30.0` and `1.5e3` as integers.
//!
//! Languages without an integer type write them so. A JSON parser would round them to the 53 bits of a float, which
//! changes a lease's id and hides a small fraction, so these functions work on the digits.

/// Returns the exact value of a JSON number, or `None` unless it is whole and fits `i64` or `u64`.
///
/// ```
/// assert_eq!(plinth_types::parse_whole_number("1.5e3"), Some(1_500));
/// assert_eq!(plinth_types::parse_whole_number("1.5"), None);
/// ```
#[must_use]
pub fn parse_whole_number(text: &str) -> Option<i128> {
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let exponent = i64::from(exponent.parse::<i32>().ok()?);
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|it| it.is_ascii_digit());
    if !is_digits(integer) || !is_digits(fraction) || integer.len() > 1 && integer.starts_with('0')
    {
        return None;
    }

    // The exponent moves the decimal point, and every digit after it must be zero.
    let mut before_point = i64::try_from(integer.len()).ok()? + exponent;
    let mut value = 0_u64;
    for digit in integer.bytes().chain(fraction.bytes()).map(|it| u64::from(it - b'0')) {
        if before_point > 0 {
            value = value.checked_mul(10)?.checked_add(digit)?;
            before_point -= 1;
        } else if digit != 0 {
            return None;
        }
    }
    if value != 0 {
        value = value.checked_mul(10_u64.checked_pow(u32::try_from(before_point).ok()?)?)?;
    }

    Some(sign * i128::from(value)).filter(|value| *value >= i128::from(i64::MIN))
}

/// Returns a JSON text with each whole number written as an integer.
///
/// Returns `None` if nothing would change, or if the text would grow to more than about twice its size: callers have
/// reserved memory according to the original. Invalid JSON stays invalid.
#[must_use]
pub fn normalize_whole_numbers(json: &[u8]) -> Option<Vec<u8>> {
    let limit = 2 * json.len() + 1_024;
    let (mut output, mut copied) = (Vec::new(), 0);
    let (mut at, mut is_in_string) = (0, false);
    while let Some(byte) = json.get(at) {
        let start = at;
        at += 1;
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => at += 1,
            b'-' | b'0'..=b'9' if !is_in_string => {
                at += json[at..].iter().take_while(|it| b"0123456789+-.eE".contains(it)).count();
                let number = std::str::from_utf8(&json[start..at]).ok()?;
                if number.contains(['.', 'e', 'E'])
                    && let Some(whole) = parse_whole_number(number)
                {
                    output.extend_from_slice(&json[copied..start]);
                    output.extend_from_slice(whole.to_string().as_bytes());
                    copied = at;
                }
            }
            _ => {}
        }
        if output.len() + json.len() - copied > limit {
            return None;
        }
    }

    (copied > 0).then(|| {
        output.extend_from_slice(&json[copied..]);
        output
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_numbers_are_exact() {
        for (text, value) in [
            ("30.0", 30),
            ("-1.5E+3", -1_500),
            ("1200e-2", 12),
            ("0.001e3", 1),
            ("-0.0", 0),
            ("0e999", 0),
            ("9007199254740993.0", (1 << 53) + 1),
            ("1.8446744073709551615e19", i128::from(u64::MAX)),
            ("-9223372036854775808.0", i128::from(i64::MIN)),
        ] {
            assert_eq!(parse_whole_number(text), Some(value), "{text}");
        }
    }

    #[test]
    fn fractions_overflows_and_malformed_numbers_are_refused() {
        let fractions = ["1.5", "1e-1", "1e-999", "30.00000000000000000001"];
        let overflows = ["18446744073709551616.0", "-9223372036854775809.0", "1e2147483647"];
        let malformed = ["", "-", "1.", ".0", "01.0", "+1.0", "1e", "1.0.0", "1e1e1"];
        for text in fractions.into_iter().chain(overflows).chain(malformed) {
            assert_eq!(parse_whole_number(text), None, "{text}");
        }
    }

    #[test]
    fn only_numbers_outside_strings_are_rewritten() {
        let normalized = normalize_whole_numbers(br#"{"1.0\"2.0\\": [3.0, 0.5, true, -4e1]}"#);
        assert_eq!(normalized.unwrap(), br#"{"1.0\"2.0\\": [3, 0.5, true, -40]}"#);
        assert_eq!(normalize_whole_numbers(br#"[1, 0.5, "2.0\"#), None);
        assert_eq!(normalize_whole_numbers("1e19,".repeat(1_000).as_bytes()), None);
    }
}
