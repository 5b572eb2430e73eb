//! The first key of a page, as the key of the map of pages.

use std::borrow::Borrow;
use std::ops::Deref;

/// A key that sorts like its bytes. Most comparisons need only `head`, and so do not wait for the memory of `bytes`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Start {
    /// The first bytes, padded with zeros.
    head: (u64, u64),
    bytes: Box<[u8]>,
}

impl From<&[u8]> for Start {
    fn from(key: &[u8]) -> Start {
        let (mut head, length) = ([0; 16], key.len().min(16));
        head[..length].copy_from_slice(&key[..length]);
        let head = u128::from_be_bytes(head);
        Start { head: ((head >> 64) as u64, head as u64), bytes: key.into() }
    }
}

impl Deref for Start {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Borrow<[u8]> for Start {
    fn borrow(&self) -> &[u8] {
        self
    }
}
