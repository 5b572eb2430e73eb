//! Version 2 of bbolt's file format, as little-endian machines write it.
//!
//! Pages 0 and 1 each have a [`Meta`], which names the root of a B+tree of *buckets*. Each bucket is another B+tree. A
//! *node* of a tree takes one or more consecutive pages:
//!
//! ```text
//! header     page number (8 bytes), kind (2), elements (2), further pages (4)
//! elements   in a branch: position (4), key length (4), child's page (8)
//!            in a leaf: flags (4), position (4), key length (4), value length (4)
//! data       each key, followed by its value; a position counts from its own element
//! ```
//!
//! A bucket's value is its root page (8 bytes) and a counter (8). If the page is 0, its only leaf follows inline.

pub(crate) mod check;
pub(crate) mod read;
pub(crate) mod write;

use bytes::{Buf as _, BufMut as _};

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;
/// The flag of a leaf's element that is a bucket.
const IS_BUCKET: u32 = 1;

/// The page number of a list of free pages that is not stored. etcd rebuilds it from the trees.
const NO_FREELIST: u64 = u64::MAX;

const MAGIC: u32 = 0xed0c_daed;
const FORMAT_VERSION: u32 = 2;

/// Returns true if a file that begins with these bytes is meant to be a snapshot. It needs the first 20.
#[must_use]
pub fn is_snapshot(head: &[u8]) -> bool {
    head.get(HEADER_BYTES..).is_some_and(|rest| rest.starts_with(&MAGIC.to_le_bytes()))
}

/// The description of a database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    page_bytes: u32,
    root: u64,
    freelist: u64,
    pages: u64,
    /// The copy with the higher number is current.
    transaction: u64,
}

impl Meta {
    const BYTES: usize = 64;

    /// The bytes of a page up to the end of its description.
    pub(crate) const END: usize = HEADER_BYTES + Meta::BYTES;

    /// Decodes the description at the start of a page.
    pub(crate) fn of_page(page: &[u8]) -> Option<Meta> {
        Meta::decode(page.get(HEADER_BYTES..)?.first_chunk()?)
    }

    /// Returns the size of the database.
    pub(crate) fn file_bytes(self) -> u64 {
        self.pages.saturating_mul(self.page_bytes.into())
    }

    fn encode(self) -> Vec<u8> {
        let (flags, counter, mut bytes) = (0, 0, Vec::new());
        for number in [MAGIC, FORMAT_VERSION, self.page_bytes, flags] {
            bytes.put_u32_le(number);
        }
        for number in [self.root, counter, self.freelist, self.pages, self.transaction] {
            bytes.put_u64_le(number);
        }
        bytes.put_u64_le(fnv1a(&bytes));
        bytes
    }

    fn decode(bytes: &[u8; Meta::BYTES]) -> Option<Meta> {
        let mut rest = &bytes[..];
        let [magic, version, page_bytes, _flags] = std::array::from_fn(|_| rest.get_u32_le());
        let [root, _counter, freelist, pages, transaction, checksum] =
            std::array::from_fn(|_| rest.get_u64_le());

        let is_valid = (magic, version) == (MAGIC, FORMAT_VERSION)
            && checksum == fnv1a(&bytes[..Meta::BYTES - 8])
            && (512..=1 << 20).contains(&page_bytes);
        is_valid.then_some(Meta { page_bytes, root, freelist, pages, transaction })
    }
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
