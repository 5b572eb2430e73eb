//! Reads text as people's programs save it: UTF-8 with or without a byte-order mark, as Windows'
//! editors write it, or UTF-16 with one, as PowerShell does. No other encoding is guessed.

use std::borrow::Cow;
use std::io;
use std::path::Path;

const HAS_NULS: &str = "it has NUL bytes, so it may be UTF-16 without a byte-order mark, UTF-32 or \
    binary; save it as UTF-8";

/// Reads a file of certificates, keys or revocations. Text is returned as by [`read_user_text`].
/// Anything else is returned unchanged: a file in DER, or one in PEM with comments in a legacy
/// encoding, is still of use to its parser.
///
/// # Errors
/// The file cannot be read, or is text with NULs.
pub fn read_user_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    let Some(text) = decode_text(&bytes) else { return Ok(bytes) };
    plain_lines(&text).map(String::into_bytes)
}

/// Reads a text file, and returns it without byte-order marks and with `\n` between its lines.
///
/// # Errors
/// The file cannot be read, has NULs, or is neither UTF-8 nor UTF-16 with a byte-order mark.
pub fn read_user_text(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let Some(text) = decode_text(&bytes) else {
        let cause = "it is neither UTF-8 nor UTF-16 with a byte-order mark; save it as UTF-8";
        return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
    };
    plain_lines(&text)
}

fn plain_lines(text: &str) -> io::Result<String> {
    if text.contains('\0') {
        return Err(io::Error::new(io::ErrorKind::InvalidData, HAS_NULS));
    }

    // Files that were joined, as certificates often are, have a mark at the start of each part.
    Ok(text.replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{feff}", "\n"))
}

/// Decodes a file or body. Returns `None` if it is neither UTF-8 nor UTF-16 with a byte-order mark.
///
/// NULs and line endings are kept, because backups' encryption keys are derived from this text.
#[must_use]
pub fn decode_text(bytes: &[u8]) -> Option<Cow<'_, str>> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors { None } else { Some(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf_16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn a_file_is_the_same_however_it_was_saved() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        for text in ["a\nü\n", "a\r\nü\r\n", "a\rü\r", "a\r\n\u{feff}ü\n"] {
            let marked = format!("\u{feff}{text}");
            for saved in [
                text.as_bytes().to_vec(),
                marked.as_bytes().to_vec(),
                utf_16(&marked, u16::to_le_bytes),
                utf_16(&marked, u16::to_be_bytes),
            ] {
                std::fs::write(&path, &saved).unwrap();
                assert_eq!(read_user_text(&path).unwrap(), "a\nü\n", "{saved:?}");
                assert_eq!(read_user_file(&path).unwrap(), "a\nü\n".as_bytes(), "{saved:?}");
            }
        }
    }

    #[test]
    fn der_is_read_as_bytes_and_refused_as_text() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, b"\x30\x82\0\r\n").unwrap();

        assert_eq!(read_user_file(&path).unwrap(), b"\x30\x82\0\r\n");
        assert!(read_user_text(&path).unwrap_err().to_string().contains("save it as UTF-8"));
    }

    #[test]
    fn utf_16_without_a_mark_and_utf_32_are_refused_with_the_cause() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        for saved in [
            utf_16("token\n", u16::to_le_bytes),
            utf_16("token\n", u16::to_be_bytes),
            b"\xff\xfe\0\0t\0\0\0".to_vec(),
        ] {
            std::fs::write(&path, &saved).unwrap();
            assert_eq!(read_user_text(&path).unwrap_err().to_string(), HAS_NULS);
            assert_eq!(read_user_file(&path).unwrap_err().to_string(), HAS_NULS);
        }
    }

    #[test]
    fn text_is_read_however_it_was_saved() {
        let marked = "\u{feff}{\"ü\"}";
        for saved in [
            marked.as_bytes().to_vec(),
            utf_16(marked, u16::to_le_bytes),
            utf_16(marked, u16::to_be_bytes),
            "{\"ü\"}".as_bytes().to_vec(),
        ] {
            assert_eq!(decode_text(&saved).as_deref(), Some("{\"ü\"}"), "{saved:?}");
        }
        for other in [&b"\xff\xfe{"[..], b"\xff\xfe\0\xd8", b"\xfc"] {
            assert_eq!(decode_text(other), None, "{other:?}");
        }
        assert_eq!(decode_text(b"a\0\r\n").as_deref(), Some("a\0\r\n"));
    }
}
