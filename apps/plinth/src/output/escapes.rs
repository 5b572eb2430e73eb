//! Any bytes as printable text, and back: text is as it is, and `\xNN` stands for a byte that is none.

use std::fmt::Write as _;

use plinth_telemetry::is_control;

/// The text of these bytes.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let byte = |text: &mut String, byte: u8| {
        // Writing to a string does not fail.
        let _ = write!(text, "\\x{byte:02x}");
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                control if is_control(control) => {
                    let mut encoded = [0; 4];
                    let encoded = control.encode_utf8(&mut encoded).bytes();
                    encoded.for_each(|one| byte(&mut text, one));
                }
                other => text.push(other),
            }
        }
        chunk.invalid().iter().for_each(|one| byte(&mut text, *one));
    }
    text
}

/// The bytes of such a text.
///
/// # Errors
/// What follows a backslash is none of the escapes.
pub(crate) fn unescape(text: &[u8]) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        if *first != b'\\' {
            bytes.push(*first);
            continue;
        }
        let (escaped, length) = match rest {
            [b'x', high, low, ..] => {
                let digit = |byte: u8| char::from(byte).to_digit(16);
                let byte = digit(*high).zip(digit(*low)).map(|(high, low)| high * 16 + low);
                (byte.and_then(|byte| u8::try_from(byte).ok()), 3)
            }
            [b'n', ..] => (Some(b'\n'), 1),
            [b'r', ..] => (Some(b'\r'), 1),
            [b't', ..] => (Some(b'\t'), 1),
            [same @ (b'\\' | b'"' | b'\'' | b' '), ..] => (Some(*same), 1),
            _ => (None, 0),
        };
        let Some(escaped) = escaped else {
            let shown = String::from_utf8_lossy(text);
            return Err(format!("{shown}: invalid escape; use \\xNN, \\n, \\r, \\t or \\\\"));
        };
        bytes.push(escaped);
        rest = &rest[length..];
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_come_back() {
        let all: Vec<u8> = (0..=255).collect();
        for bytes in [&all[..], "söme text\n\\x00 \u{85}\u{202e}".as_bytes(), b"\xc3", b""] {
            let text = escape(bytes);
            assert!(!text.chars().any(is_control), "{text}");
            assert_eq!(unescape(text.as_bytes()).unwrap(), bytes);
        }
        assert_eq!(escape("ö\\\t\0\u{ff}\u{85}".as_bytes()), r"ö\\\t\x00ÿ\xc2\x85");
        assert_eq!(escape(b"\xff/a"), r"\xff/a");
    }

    #[test]
    fn other_escapes_are_refused() {
        for wrong in [r"\", r"\x", r"\x0", r"\xg0", r"\q"] {
            assert!(unescape(wrong.as_bytes()).unwrap_err().contains(wrong));
        }
    }
}
