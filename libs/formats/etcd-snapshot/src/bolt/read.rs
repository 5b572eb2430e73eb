//! Walks the buckets of a database, with one path of nodes in memory. No number in the file is trusted.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use bytes::Buf as _;

use super::{BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, Meta};

/// Each branch has at least two children, so no real tree is deeper.
pub(super) const DEPTH_LIMIT: usize = 48;
/// The largest node. bbolt does not split a leaf of up to four values, and etcd advises against values above 10 MiB.
const NODE_LIMIT: u64 = 256 << 20;

pub(crate) fn damaged(reason: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot is damaged: {reason}"))
}

/// An entry of a bucket.
pub(crate) struct Item<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    /// The position of the value in the file.
    pub(crate) offset: u64,
}

type Visitor<'a> = &'a mut dyn FnMut(Item<'_>) -> io::Result<()>;

pub(crate) struct Database {
    file: File,
    pub(super) meta: Meta,
}

impl Database {
    /// Opens the database in the first `length` bytes of a file. Its structure must be checked before it is scanned.
    pub(super) fn open_unchecked(file: File, length: u64) -> io::Result<Database> {
        let read_meta = |offset: u64| {
            let mut bytes = [0; Meta::END];
            file.read_exact_at(&mut bytes, offset)?;
            Meta::of_page(&bytes).ok_or_else(|| damaged("its header is invalid"))
        };
        let first = read_meta(0)?;
        let second = read_meta(first.page_bytes.into())?;

        let meta = if second.transaction > first.transaction { second } else { first };
        if meta.file_bytes() > length {
            return Err(damaged(format!("it has {length} of {} bytes", meta.file_bytes())));
        }

        Ok(Database { file, meta })
    }

    pub(crate) fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// Returns the node that begins at a page.
    pub(super) fn read_node(&self, page: u64) -> io::Result<(Header, Vec<u8>)> {
        if page >= self.meta.pages {
            return Err(damaged(format!("page {page} is missing")));
        }
        let page_bytes = u64::from(self.meta.page_bytes);
        let node = self.read(page * page_bytes, page_bytes as usize)?;

        let header = Header::decode(&node)?;
        let bytes = header.pages * page_bytes;
        if header.page != page || header.pages > self.meta.pages - page || bytes > NODE_LIMIT {
            return Err(damaged(format!("page {page} is invalid")));
        }

        let is_whole = header.pages == 1;
        Ok((header, if is_whole { node } else { self.read(page * page_bytes, bytes as usize)? }))
    }

    /// Visits a bucket's entries in the order of their keys. Returns false if there is no such bucket.
    pub(crate) fn scan(&self, bucket: &str, visit: Visitor<'_>) -> io::Result<bool> {
        let mut exists = false;
        let mut visit_bucket = |item: Item<'_>| {
            if item.key != bucket.as_bytes() {
                return Ok(());
            }
            exists = true;

            let mut walk = Walk { database: self, visit };
            match slice(item.value, 0, BUCKET_BYTES)?.get_u64_le() {
                0 => walk.node(&item.value[BUCKET_BYTES..], item.offset + BUCKET_BYTES as u64, 0),
                root => walk.tree(root, 0),
            }
        };

        Walk { database: self, visit: &mut visit_bucket }.tree(self.meta.root, 0)?;
        Ok(exists)
    }
}

/// One pass over a tree that has been checked.
struct Walk<'a> {
    database: &'a Database,
    visit: Visitor<'a>,
}

impl Walk<'_> {
    fn tree(&mut self, page: u64, depth: usize) -> io::Result<()> {
        // The file may have changed since the check.
        if depth > DEPTH_LIMIT {
            return Err(damaged(format!("page {page} leads to no leaf")));
        }
        let (_, node) = self.database.read_node(page)?;
        self.node(&node, page * u64::from(self.database.meta.page_bytes), depth)
    }

    fn node(&mut self, node: &[u8], offset: u64, depth: usize) -> io::Result<()> {
        elements(node)?.into_iter().try_for_each(|Element { key, content }| match content {
            Content::Child(page) => self.tree(page, depth + 1),
            Content::Value { bytes, start, .. } => {
                (self.visit)(Item { key, value: bytes, offset: offset + start as u64 })
            }
        })
    }
}

/// An element of a branch or a leaf.
pub(super) struct Element<'a> {
    pub(super) key: &'a [u8],
    pub(super) content: Content<'a>,
}

pub(super) enum Content<'a> {
    Child(u64),
    Value { bytes: &'a [u8], start: usize, is_bucket: bool },
}

/// Decodes a node of a tree. Its entries must not overlap, or a small file could stand for any amount of data.
pub(super) fn elements(node: &[u8]) -> io::Result<Vec<Element<'_>>> {
    let Header { page, kind, elements: count, .. } = Header::decode(node)?;
    if !(kind == LEAF || kind == BRANCH && count > 0) {
        return Err(damaged(format!("page {page} is not part of a tree")));
    }

    let (mut elements, mut end) = (Vec::new(), HEADER_BYTES + count * ELEMENT_BYTES);
    for at in (HEADER_BYTES..).step_by(ELEMENT_BYTES).take(count) {
        let mut fields = slice(node, at, ELEMENT_BYTES)?;
        let flags = if kind == LEAF { fields.get_u32_le() } else { 0 };
        let (key_start, key_bytes) = (at + fields.get_u32_le() as usize, fields.get_u32_le());
        if key_start < end {
            return Err(damaged(format!("the entries of page {page} overlap")));
        }
        let key = slice(node, key_start, key_bytes as usize)?;
        end = key_start + key.len();

        let content = if kind == LEAF {
            let (start, bytes) = (end, slice(node, end, fields.get_u32_le() as usize)?);
            end += bytes.len();
            Content::Value { bytes, start, is_bucket: flags & IS_BUCKET != 0 }
        } else {
            Content::Child(fields.get_u64_le())
        };
        elements.push(Element { key, content });
    }
    Ok(elements)
}

pub(super) struct Header {
    pub(super) page: u64,
    pub(super) kind: u16,
    pub(super) elements: usize,
    pub(super) pages: u64,
}

impl Header {
    pub(super) fn decode(node: &[u8]) -> io::Result<Header> {
        let mut bytes = slice(node, 0, HEADER_BYTES)?;
        Ok(Header {
            page: bytes.get_u64_le(),
            kind: bytes.get_u16_le(),
            elements: bytes.get_u16_le().into(),
            pages: u64::from(bytes.get_u32_le()) + 1,
        })
    }
}

pub(super) fn slice(node: &[u8], start: usize, length: usize) -> io::Result<&[u8]> {
    let rest = node.get(start..).and_then(|rest| rest.get(..length));
    rest.ok_or_else(|| damaged("an entry exceeds its page"))
}
