//! Sizes on the command line.

use bytesize::ByteSize;

/// Parses a number of bytes, with or without a decimal or binary unit.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    let bytes =
        text.trim().parse().ok().map(|ByteSize(bytes)| bytes).filter(|bytes| *bytes < u64::MAX);
    bytes.ok_or_else(|| {
        "expected a size such as 50kB, 512MiB or 1.5GB, or a number of bytes".to_owned()
    })
}

/// Parses the memory of a node.
pub(crate) fn memory(text: &str) -> Result<u64, String> {
    match size(text)? {
        bytes if bytes < 512_000_000 => Err("a node needs at least 512MB".to_owned()),
        bytes => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_a_unit_or_are_bytes() {
        let sizes = [
            ("10GB", 10_000_000_000),
            ("0", 0),
            ("7 kB", 7_000),
            ("50KB", 50_000),
            ("1.5GB", 1_500_000_000),
            ("1GiB", 1 << 30),
        ];
        for (text, bytes) in sizes {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for wrong in ["", "GB", "-1", "99999999999TB", "1 parsec"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
        assert!(memory("1024").is_err() && memory("512MiB").is_ok());
    }
}
