//! Builds a database from sorted entries, front to back. No I/O.
//!
//! Each node is written as soon as it is full, so children precede their parent and only the tree's right edge is in
//! memory. The [`Meta`] comes first but is known last: write the same entries twice, and discard the first output.

use bytes::BufMut as _;

use super::{BRANCH, ELEMENT_BYTES, FREELIST, HEADER_BYTES, IS_BUCKET, LEAF, META, Meta};

const PAGE_BYTES: usize = 4_096;
const FREELIST_PAGE: u64 = 2;
/// The children of a branch. With etcd's keys of up to 18 bytes, they fit in one page.
const FANOUT: usize = 112;
/// bbolt asserts this number of children when it rebalances a branch.
const LEAST_CHILDREN: usize = 2;

struct Child {
    first_key: Vec<u8>,
    page: u64,
}

#[derive(Default)]
pub(crate) struct Writer {
    output: Vec<u8>,
    next_page: u64,
    /// The keys and values of the open leaf.
    leaf: Vec<(Vec<u8>, Vec<u8>)>,
    /// Their size, with their elements.
    leaf_bytes: usize,
    /// The nodes of the open bucket that have no parent yet, by height.
    levels: Vec<Vec<Child>>,
    /// The names and values of the finished buckets.
    buckets: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Writer {
    /// Begins a database. The output is valid only if [`Writer::finish`] returns the same `meta`.
    pub(crate) fn new(meta: Meta) -> Writer {
        let mut writer = Writer::default();
        for transaction in 0..2 {
            let encoded = Meta { transaction, ..meta }.encode();
            writer.write_node(META, 0, &[&encoded]);
        }

        let freelist = writer.write_node(FREELIST, 0, &[]);
        assert_eq!(freelist, FREELIST_PAGE);
        writer
    }

    /// Adds an entry to the open bucket. Keys must ascend.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        assert!(self.leaf.last().is_none_or(|(last, _)| *last < key), "keys must ascend");

        // A leaf takes further pages until it wastes at most an eighth. Otherwise values of just over half a page would
        // double the file, which counts against etcd's quota.
        let (used, added) =
            (HEADER_BYTES + self.leaf_bytes, ELEMENT_BYTES + key.len() + value.len());
        let free = used.next_multiple_of(PAGE_BYTES) - used;
        if added > free && free <= used / 8 {
            self.close_leaf();
        }

        self.leaf_bytes += added;
        self.leaf.push((key, value));
    }

    /// Names the open bucket, which may be empty, and opens another.
    pub(crate) fn close_bucket(&mut self, name: &str) {
        self.close_leaf();

        let mut height = 0;
        while self.levels[height].len() > 1 || height + 1 < self.levels.len() {
            self.close_branch(height, self.levels[height].len());
            height += 1;
        }

        let (root, counter) = (std::mem::take(&mut self.levels)[height][0].page, 0);
        self.buckets.push((name.into(), [root, counter].map(u64::to_le_bytes).concat()));
    }

    /// Writes the list of buckets, which ends the database.
    pub(crate) fn finish(&mut self) -> Meta {
        assert!(self.leaf.is_empty(), "the last bucket is open");
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();

        let root = self.write_leaf(&buckets, IS_BUCKET);
        Meta {
            page_bytes: PAGE_BYTES as u32,
            root,
            freelist: FREELIST_PAGE,
            pages: self.next_page,
            transaction: 1,
        }
    }

    pub(crate) fn output_bytes(&self) -> usize {
        self.output.len()
    }

    /// Returns the pages that were written since the last call.
    pub(crate) fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    fn close_leaf(&mut self) {
        let entries = std::mem::take(&mut self.leaf);
        self.leaf_bytes = 0;

        let page = self.write_leaf(&entries, 0);
        let (first_key, _) = entries.into_iter().next().unwrap_or_default();
        self.add_child(0, Child { first_key, page });
    }

    fn add_child(&mut self, height: usize, child: Child) {
        if height == self.levels.len() {
            self.levels.push(Vec::new());
        }
        self.levels[height].push(child);

        // Enough children stay behind for the last branch of this height.
        if self.levels[height].len() == FANOUT + LEAST_CHILDREN {
            self.close_branch(height, FANOUT);
        }
    }

    /// Gives the first `count` nodes of a height their parent.
    fn close_branch(&mut self, height: usize, count: usize) {
        assert!(count >= LEAST_CHILDREN);
        let mut children: Vec<Child> = self.levels[height].drain(..count).collect();

        let (mut elements, mut keys) = (Vec::new(), Vec::new());
        for Child { first_key, page } in &children {
            elements.put_u32_le((count * ELEMENT_BYTES + keys.len() - elements.len()) as u32);
            elements.put_u32_le(first_key.len() as u32);
            elements.put_u64_le(*page);
            keys.put_slice(first_key);
        }

        let page = self.write_node(BRANCH, count, &[&elements, &keys]);
        self.add_child(height + 1, Child { page, ..children.swap_remove(0) });
    }

    fn write_leaf(&mut self, entries: &[(Vec<u8>, Vec<u8>)], flags: u32) -> u64 {
        let (mut elements, mut end) = (Vec::new(), entries.len() * ELEMENT_BYTES);
        for (key, value) in entries {
            let position = end - elements.len();
            for number in [flags, position as u32, key.len() as u32, value.len() as u32] {
                elements.put_u32_le(number);
            }
            end += key.len() + value.len();
        }

        let mut parts = vec![&elements[..]];
        parts.extend(entries.iter().flat_map(|(key, value)| [&key[..], &value[..]]));
        self.write_node(LEAF, entries.len(), &parts)
    }

    /// Returns the node's first page.
    fn write_node(&mut self, kind: u16, elements: usize, parts: &[&[u8]]) -> u64 {
        assert!(elements < u16::MAX.into());
        let bytes = HEADER_BYTES + parts.iter().map(|part| part.len()).sum::<usize>();
        let (page, pages) = (self.next_page, bytes.div_ceil(PAGE_BYTES));
        self.next_page += pages as u64;

        self.output.put_u64_le(page);
        self.output.put_u16_le(kind);
        self.output.put_u16_le(elements as u16);
        self.output.put_u32_le(pages as u32 - 1);
        for part in parts {
            self.output.put_slice(part);
        }
        self.output.put_bytes(0, pages * PAGE_BYTES - bytes);
        page
    }
}
