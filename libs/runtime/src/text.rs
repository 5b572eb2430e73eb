//! Reads text as people's programs save it. Every file that a user writes is read through [`read_user_file`].

use std::borrow::Cow;
use std::io;
use std::path::Path;

/// Reads a file. Text is returned as UTF-8 without byte-order marks, and with `\n` at the end of its lines. Anything else is
/// returned unchanged: a file in DER, or one in PEM with comments in a legacy encoding, is still of use to its parser.
///
/// # Errors
/// The file cannot be read.
pub fn read_user_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    Ok(plain_text(&bytes).map_or(bytes, String::into_bytes))
}

/// As [`read_user_file`], for a file that must be text.
///
/// # Errors
/// The file cannot be read, or is neither UTF-8 nor UTF-16.
pub fn read_user_text(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read_user_file(path)?)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not text; save it as UTF-8"))
}

fn plain_text(bytes: &[u8]) -> Option<String> {
    // UTF-16 without a mark shows by the zero half of its first character, which is ASCII in all of these files.
    let text = match bytes {
        [1..=0x7f, 0, ..] => utf_16(bytes, u16::from_le_bytes)?,
        [0, 1..=0x7f, ..] => utf_16(bytes, u16::from_be_bytes)?,
        _ => decode_text(bytes)?.into_owned(),
    };

    // Files that were joined, as certificates often are, have a mark at the start of each part.
    Some(text.replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{feff}", "\n"))
}

/// The text of a file or body: UTF-8 with or without a byte-order mark, as Windows' editors write it, or UTF-16 with
/// one, as PowerShell does. None where it is something else.
#[must_use]
pub fn decode_text(bytes: &[u8]) -> Option<Cow<'_, str>> {
    match bytes {
        [0xef, 0xbb, 0xbf, text @ ..] => std::str::from_utf8(text).ok().map(Cow::Borrowed),
        [0xff, 0xfe, text @ ..] => utf_16(text, u16::from_le_bytes).map(Cow::Owned),
        [0xfe, 0xff, text @ ..] => utf_16(text, u16::from_be_bytes).map(Cow::Owned),
        text => std::str::from_utf8(text).ok().map(Cow::Borrowed),
    }
}

fn utf_16(text: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let units: Option<Vec<u16>> =
        text.chunks(2).map(|pair| pair.try_into().ok().map(unit)).collect();
    String::from_utf16(&units?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_the_same_however_it_was_saved() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let wide = |text: &str, unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            text.encode_utf16().flat_map(unit).collect()
        };
        for text in ["a\nü\n", "a\r\nü\r\n", "a\rü\r", "\u{feff}a\r\n\u{feff}ü\n"] {
            for saved in [text.into(), wide(text, u16::to_le_bytes), wide(text, u16::to_be_bytes)] {
                std::fs::write(&path, &saved).unwrap();
                assert_eq!(read_user_text(&path).unwrap(), "a\nü\n", "{saved:?}");
            }
        }

        std::fs::write(&path, b"\x30\x82\r\n").unwrap();
        assert_eq!(read_user_file(&path).unwrap(), b"\x30\x82\r\n");
        assert!(read_user_text(&path).unwrap_err().to_string().contains("save it as UTF-8"));
    }

    #[test]
    fn text_is_read_however_it_was_saved() {
        let wide = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}{\"ü\"}".encode_utf16().flat_map(unit).collect()
        };
        let marked = "\u{feff}{\"ü\"}".as_bytes().to_vec();
        for saved in
            [marked, wide(u16::to_le_bytes), wide(u16::to_be_bytes), "{\"ü\"}".as_bytes().to_vec()]
        {
            assert_eq!(decode_text(&saved).as_deref(), Some("{\"ü\"}"), "{saved:?}");
        }
        for other in [&b"\xff\xfe{"[..], b"\xff\xfe\0\xd8", b"\xfc"] {
            assert_eq!(decode_text(other), None, "{other:?}");
        }
    }
}
