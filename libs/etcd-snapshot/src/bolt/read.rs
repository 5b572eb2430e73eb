//! Walks the buckets of a database, with one path of nodes in memory. No number in the file is trusted.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use bytes::Buf as _;

use super::{BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, LEAF, Meta};

/// Each branch has at least two children, so no real tree is deeper.
const DEPTH_LIMIT: usize = 48;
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
    meta: Meta,
}

impl Database {
    /// Opens the database in the first `length` bytes of a file.
    pub(crate) fn open(file: File, length: u64) -> io::Result<Database> {
        let read_meta = |offset: u64| {
            let mut bytes = [0; Meta::BYTES];
            file.read_exact_at(&mut bytes, offset + HEADER_BYTES as u64)?;
            Meta::decode(&bytes).ok_or_else(|| damaged("its header is invalid"))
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

    /// Visits a bucket's entries in the order of their keys. Returns false if there is no such bucket.
    pub(crate) fn scan(&self, bucket: &str, visit: Visitor<'_>) -> io::Result<bool> {
        let mut exists = false;
        let mut visit_bucket = |item: Item<'_>| {
            if item.key != bucket.as_bytes() {
                return Ok(());
            }
            exists = true;

            let mut walk = Walk::new(self, visit);
            match slice(item.value, 0, BUCKET_BYTES)?.get_u64_le() {
                0 => walk.leaf(&item.value[BUCKET_BYTES..], item.offset + BUCKET_BYTES as u64),
                root => walk.tree(root, 0),
            }
        };

        Walk::new(self, &mut visit_bucket).tree(self.meta.root, 0)?;
        Ok(exists)
    }
}

/// One pass over a tree.
struct Walk<'a> {
    database: &'a Database,
    visit: Visitor<'a>,
    last_key: Vec<u8>,
    /// Ends the walk if branches share their children.
    pages_left: u64,
}

impl<'a> Walk<'a> {
    fn new(database: &'a Database, visit: Visitor<'a>) -> Walk<'a> {
        Walk { database, visit, last_key: Vec::new(), pages_left: database.meta.pages }
    }

    fn tree(&mut self, page: u64, depth: usize) -> io::Result<()> {
        let (node, offset) = self.read_node(page)?;
        let header = Header::decode(&node)?;
        if header.kind != BRANCH {
            return self.leaf(&node, offset);
        }
        if depth == DEPTH_LIMIT || header.elements == 0 {
            return Err(damaged(format!("page {page} leads to no leaf")));
        }

        let elements = slice(&node, HEADER_BYTES, header.elements * ELEMENT_BYTES)?.to_vec();
        drop(node);
        elements
            .chunks(ELEMENT_BYTES)
            .try_for_each(|element| self.tree((&element[8..]).get_u64_le(), depth + 1))
    }

    /// Returns a node and its position in the file.
    fn read_node(&mut self, page: u64) -> io::Result<(Vec<u8>, u64)> {
        let meta = self.database.meta;
        if page >= meta.pages {
            return Err(damaged(format!("page {page} is missing")));
        }
        let offset = page * u64::from(meta.page_bytes);
        let node = self.database.read(offset, meta.page_bytes as usize)?;

        let header = Header::decode(&node)?;
        let bytes = header.pages * u64::from(meta.page_bytes);
        if header.page != page
            || header.pages > self.pages_left.min(meta.pages - page)
            || bytes > NODE_LIMIT
        {
            return Err(damaged(format!("page {page} is invalid")));
        }
        self.pages_left -= header.pages;

        let node =
            if header.pages == 1 { node } else { self.database.read(offset, bytes as usize)? };
        Ok((node, offset))
    }

    fn leaf(&mut self, node: &[u8], offset: u64) -> io::Result<()> {
        let header = Header::decode(node)?;
        if header.kind != LEAF {
            return Err(damaged(format!("page {} is not part of a tree", header.page)));
        }

        for start in (HEADER_BYTES..).step_by(ELEMENT_BYTES).take(header.elements) {
            let mut element = slice(node, start, ELEMENT_BYTES)?;
            let [_flags, position, key_bytes, value_bytes] =
                std::array::from_fn(|_| element.get_u32_le() as usize);
            let value_start = start + position + key_bytes;
            let (key, value) =
                (slice(node, start + position, key_bytes)?, slice(node, value_start, value_bytes)?);

            if key <= &self.last_key[..] {
                return Err(damaged(format!("the keys of page {} are out of order", header.page)));
            }
            key.clone_into(&mut self.last_key);
            (self.visit)(Item { key, value, offset: offset + value_start as u64 })?;
        }
        Ok(())
    }
}

struct Header {
    page: u64,
    kind: u16,
    elements: usize,
    pages: u64,
}

impl Header {
    fn decode(node: &[u8]) -> io::Result<Header> {
        let mut bytes = slice(node, 0, HEADER_BYTES)?;
        Ok(Header {
            page: bytes.get_u64_le(),
            kind: bytes.get_u16_le(),
            elements: bytes.get_u16_le().into(),
            pages: u64::from(bytes.get_u32_le()) + 1,
        })
    }
}

fn slice(node: &[u8], start: usize, length: usize) -> io::Result<&[u8]> {
    node.get(start..start + length).ok_or_else(|| damaged("an entry exceeds its page"))
}
