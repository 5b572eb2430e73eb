//! The rows of a page, packed into one allocation.
//!
//! | part | content |
//! |---|---|
//! | slots | for each row, the end of its key and the end of its value within the next two parts, as two `u16` |
//! | keys | without the prefix that the page's bounds share |
//! | values | |
//!
//! The keys lie together, so a search touches few cache lines. The prefix is not stored: the methods that need it take
//! the page's first bound, `start`.
//!
//! Allocations have few sizes. With exact ones, pages that grow together would leave one size class of the allocator half
//! empty and fill the next, which the cache could not count.

use std::ops::Range;

const SLOT: usize = 4;
/// Up to this length, which suits single rows, nothing is allocated in reserve.
const EXACT_BYTES: usize = 256;
const CACHE_LINE: usize = 64;
/// The lines that the slots and keys of a typical page take.
const SEARCHED_LINES: usize = 8;

pub(super) struct PackedRows {
    bytes: Vec<u8>,
    rows: u16,
    /// The length of the prefix that all keys between the bounds have.
    prefix: u16,
    /// The number of the last write that changed the rows.
    pub(super) written: u64,
}

/// Returns the size of a row in a page without a prefix.
pub(super) fn row_size(key: &[u8], value: &[u8]) -> usize {
    SLOT + key.len() + value.len()
}

pub(super) fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn narrow(offset: usize) -> u16 {
    assert!(offset <= usize::from(u16::MAX), "a page is too large");
    offset as u16
}

/// Returns the length of the prefix of a page with these bounds.
pub(super) fn prefix_length(start: &[u8], end: Option<&[u8]>) -> usize {
    end.map_or(0, |end| common_prefix(start, end)).min(u16::MAX.into())
}

fn capacity(length: usize) -> usize {
    if length <= EXACT_BYTES { length } else { length.next_power_of_two() }
}

fn slot(key_end: usize, value_end: usize) -> [u8; SLOT] {
    let ([a, b], [c, d]) = (narrow(key_end).to_le_bytes(), narrow(value_end).to_le_bytes());
    [a, b, c, d]
}

/// Replaces some bytes in place. [`Vec::splice`] would copy the new ones one by one.
fn replace(bytes: &mut Vec<u8>, old: Range<usize>, new: &[u8]) {
    let (length, end) = (bytes.len(), old.start + new.len());
    if end != old.end {
        let new_length = end + (length - old.end);
        if new_length > length {
            bytes.reserve_exact(capacity(new_length) - length);
            bytes.resize(new_length, 0);
        }
        bytes.copy_within(old.end..length, end);
        bytes.truncate(new_length);
    }
    bytes[old.start..end].copy_from_slice(new);
}

impl PackedRows {
    /// Packs ascending rows that lie between the bounds.
    pub(super) fn new(start: &[u8], end: Option<&[u8]>, rows: &[(&[u8], &[u8])]) -> PackedRows {
        let prefix = prefix_length(start, end);
        let length = rows.iter().map(|(key, value)| row_size(&key[prefix..], value)).sum();
        let (mut bytes, mut key_end, mut value_end) = (Vec::with_capacity(capacity(length)), 0, 0);
        for (key, value) in rows {
            debug_assert!(start <= *key && end.is_none_or(|end| *key < end));
            key_end += key.len() - prefix;
            value_end += value.len();
            bytes.extend_from_slice(&slot(key_end, value_end));
        }
        rows.iter().for_each(|(key, _)| bytes.extend_from_slice(&key[prefix..]));
        rows.iter().for_each(|(_, value)| bytes.extend_from_slice(value));
        let (rows, prefix) = (narrow(rows.len()), narrow(prefix));
        PackedRows { bytes, rows, prefix, written: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.rows.into()
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn allocated(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn prefix<'a>(&self, start: &'a [u8]) -> &'a [u8] {
        &start[..self.prefix.into()]
    }

    /// Returns where the key and the value of a row begin within their parts. `index` may be the number of rows.
    fn offsets(&self, index: usize) -> (usize, usize) {
        match self.bytes[..index * SLOT].last_chunk() {
            Some(&[a, b, c, d]) => {
                (u16::from_le_bytes([a, b]).into(), u16::from_le_bytes([c, d]).into())
            }
            None => (0, 0),
        }
    }

    /// Returns the parts with the keys and with the values.
    fn parts(&self) -> (&[u8], &[u8]) {
        self.bytes[self.len() * SLOT..].split_at(self.offsets(self.len()).0)
    }

    /// Returns a row's key without the prefix, and its value.
    pub(super) fn row(&self, index: usize) -> (&[u8], &[u8]) {
        let ((keys, values), from, to) =
            (self.parts(), self.offsets(index), self.offsets(index + 1));
        (&keys[from.0..to.0], &values[from.1..to.1])
    }

    /// Searches like [`slice::binary_search`]. The key may lie outside the bounds.
    pub(super) fn search(&self, start: &[u8], key: &[u8]) -> Result<usize, usize> {
        let Some(suffix) = key.strip_prefix(self.prefix(start)) else {
            return Err(if key < start { 0 } else { self.len() });
        };
        // Each step of the search would wait for another line of memory. Loaded together, they arrive together.
        let lines = self.bytes.iter().step_by(CACHE_LINE).take(SEARCHED_LINES);
        std::hint::black_box(lines.fold(0, |all, byte| all | byte));
        let (keys, mut low, mut high) = (self.parts().0, 0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            match keys[self.offsets(middle).0..self.offsets(middle + 1).0].cmp(suffix) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Returns the indexes of the rows from `from` up to `to`.
    pub(super) fn indexes(&self, start: &[u8], from: &[u8], to: Option<&[u8]>) -> Range<usize> {
        let index = |key| self.search(start, key).unwrap_or_else(|index| index);
        index(from)..to.map_or(self.len(), index)
    }

    /// Returns the rows from `from` up to `to`, with their whole keys.
    pub(super) fn unpack(
        &self,
        start: &[u8],
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Vec<(Vec<u8>, &[u8])> {
        let rows = self.indexes(start, from, to).map(|index| self.row(index));
        rows.map(|(suffix, value)| ([self.prefix(start), suffix].concat(), value)).collect()
    }

    /// Replaces some rows by one row or none. The new row's key lies between the bounds, and in order.
    pub(super) fn splice(&mut self, removed: Range<usize>, row: Option<(&[u8], &[u8])>) {
        let (key, value) = row.map_or((&[][..], &[][..]), |it| (&it.0[self.prefix.into()..], it.1));
        let (from, to) = (self.offsets(removed.start), self.offsets(removed.end));
        let keys_at = self.len() * SLOT;
        let values_at = keys_at + self.offsets(self.len()).0;
        let ends = (from.0 + key.len(), from.1 + value.len());
        if ends != to {
            for index in removed.end..self.len() {
                let old = self.offsets(index + 1);
                let moved = slot(old.0 - to.0 + ends.0, old.1 - to.1 + ends.1);
                self.bytes[index * SLOT..][..SLOT].copy_from_slice(&moved);
            }
        }
        let added = row.map(|_| slot(ends.0, ends.1));
        // The last part first, so that the others stay where they are.
        replace(&mut self.bytes, values_at + from.1..values_at + to.1, value);
        replace(&mut self.bytes, keys_at + from.0..keys_at + to.0, key);
        replace(
            &mut self.bytes,
            removed.start * SLOT..removed.end * SLOT,
            added.as_slice().as_flattened(),
        );
        self.rows = narrow(self.len() - removed.len() + usize::from(row.is_some()));
    }
}
