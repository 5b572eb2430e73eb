//! Checks the structure of a whole database, as `etcdutl snapshot status` does.
//!
//! Every page may be used once, so the check and all later scans take time in proportion to the file's size. It needs one bit
//! of memory for each page.

use std::fs::File;
use std::io;

use bytes::Buf as _;

use super::read::{Content, DEPTH_LIMIT, Database, Element, Header, damaged, elements, slice};
use super::{BUCKET_BYTES, FREELIST, HEADER_BYTES, LEAF, NO_FREELIST};

/// Opens the database in the first `length` bytes of a file, and checks its structure.
pub(crate) fn open(file: File, length: u64) -> io::Result<Database> {
    let database = Database::open_unchecked(file, length)?;
    check(&database)?;
    Ok(database)
}

fn check(database: &Database) -> io::Result<()> {
    let meta = database.meta;
    let mut checker = Checker { database, used: vec![0; meta.pages.div_ceil(64) as usize] };
    checker.claim(0, 2)?;
    checker.tree(meta.root, &mut Tree { is_root: true, ..Tree::default() }, 0)?;

    // Without a stored list, every page that no tree uses counts as free.
    if meta.freelist == NO_FREELIST {
        return Ok(());
    }
    checker.freelist(meta.freelist)?;

    // Such a page was cut off from its tree, whose keys are then missing.
    match (0..meta.pages).find(|page| !checker.is_used(*page)) {
        Some(page) => Err(damaged(format!("page {page} is neither in a tree nor free"))),
        None => Ok(()),
    }
}

struct Checker<'a> {
    database: &'a Database,
    used: Vec<u64>,
}

/// The progress through one tree.
#[derive(Default)]
struct Tree {
    /// True for the tree of buckets.
    is_root: bool,
    last_key: Vec<u8>,
    /// True if the last key was a branch's, which its child repeats.
    may_repeat: bool,
}

impl Checker<'_> {
    fn is_used(&self, page: u64) -> bool {
        self.used[(page / 64) as usize] & (1 << (page % 64)) != 0
    }

    fn claim(&mut self, first: u64, count: u64) -> io::Result<()> {
        if first.saturating_add(count) > self.database.meta.pages {
            return Err(damaged(format!("page {first} is missing")));
        }

        for page in first..first + count {
            if self.is_used(page) {
                return Err(damaged(format!("page {page} is used twice")));
            }
            self.used[(page / 64) as usize] |= 1 << (page % 64);
        }
        Ok(())
    }

    fn tree(&mut self, page: u64, tree: &mut Tree, depth: usize) -> io::Result<()> {
        let (header, node) = self.database.read_node(page)?;
        self.claim(page, header.pages)?;
        self.node(&node, page, tree, depth)
    }

    /// Checks a node that is in `page`, and all below it. Nested buckets count towards the depth.
    fn node(&mut self, node: &[u8], page: u64, tree: &mut Tree, depth: usize) -> io::Result<()> {
        if depth > DEPTH_LIMIT {
            return Err(damaged(format!("page {page} leads to no leaf")));
        }

        for Element { key, content } in elements(node)? {
            let last = &tree.last_key[..];
            if key < last || key == last && !tree.may_repeat {
                return Err(damaged(format!("the keys of page {page} are out of order")));
            }
            key.clone_into(&mut tree.last_key);
            tree.may_repeat = matches!(content, Content::Child(_));

            match content {
                Content::Child(child) => self.tree(child, tree, depth + 1)?,
                Content::Value { bytes, is_bucket: true, .. } => {
                    self.bucket(bytes, page, depth + 1)?;
                }
                Content::Value { .. } if tree.is_root => {
                    return Err(damaged(format!("page {page} lists something that is no bucket")));
                }
                Content::Value { .. } => {}
            }
        }
        Ok(())
    }

    fn bucket(&mut self, value: &[u8], page: u64, depth: usize) -> io::Result<()> {
        let root = slice(value, 0, BUCKET_BYTES)?.get_u64_le();
        if root != 0 {
            return self.tree(root, &mut Tree::default(), depth);
        }

        let inline = &value[BUCKET_BYTES..];
        if Header::decode(inline)?.kind != LEAF {
            return Err(damaged(format!("a bucket in page {page} is invalid")));
        }
        self.node(inline, page, &mut Tree::default(), depth)
    }

    fn freelist(&mut self, page: u64) -> io::Result<()> {
        let (header, node) = self.database.read_node(page)?;
        if header.kind != FREELIST {
            return Err(damaged(format!("page {page} is not a list of free pages")));
        }
        self.claim(page, header.pages)?;

        // A count that does not fit in the header precedes the numbers.
        let (start, count) = match header.elements {
            0xffff => (HEADER_BYTES + 8, slice(&node, HEADER_BYTES, 8)?.get_u64_le() as usize),
            count => (HEADER_BYTES, count),
        };
        let mut numbers = slice(&node, start, count.saturating_mul(8))?;
        while numbers.has_remaining() {
            self.claim(numbers.get_u64_le(), 1)?;
        }
        Ok(())
    }
}
