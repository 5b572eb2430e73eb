//! Combines a key and a version into bytes that sort by the key, and then by the version.
//!
//! In the key, 0 is escaped as `0, 255`, and the end is marked by `0, 0`. Otherwise the versions of `a` would mix with
//! those of `a\0`.

use plinth_types::{Key, Version};

/// Returns the parts of `prefix`, followed by the key and the version.
pub(crate) fn encode(prefix: &[&[u8]], key: &[u8], version: Version) -> Vec<u8> {
    let prefix_bytes: usize = prefix.iter().map(|part| part.len()).sum();
    let mut bytes = Vec::with_capacity(prefix_bytes + key.len() + 10);
    prefix.iter().for_each(|part| bytes.extend_from_slice(part));

    for part in key.split_inclusive(|byte| *byte == 0) {
        bytes.extend_from_slice(part);
        if part.ends_with(&[0]) {
            bytes.push(0xff);
        }
    }
    bytes.extend_from_slice(&[0, 0]);
    bytes.extend_from_slice(&version.0.to_be_bytes());
    bytes
}

/// Parses the bytes after the prefix.
pub(crate) fn decode(bytes: &[u8]) -> Option<(Key, Version)> {
    let (escaped, version) = bytes.split_last_chunk()?;
    let escaped = escaped.strip_suffix(&[0, 0])?;

    let (mut key, mut bytes) = (Vec::with_capacity(escaped.len()), escaped.iter());
    while let Some(byte) = bytes.next() {
        key.push(*byte);
        if *byte == 0 {
            bytes.next();
        }
    }
    Some((Key::from(key), Version(u64::from_be_bytes(*version))))
}
