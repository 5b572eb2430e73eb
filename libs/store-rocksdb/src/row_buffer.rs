//! Copies the rows of a scan into shared blocks, because an allocation for each key and value costs more than reading it.
//!
//! A caller that keeps one row keeps its whole block, so blocks are small and large values have their own.

use bytes::{Bytes, BytesMut};
use plinth_store::{Rows, ScanLimit};

const BLOCK_BYTES: usize = 2 << 10;
/// Longer keys and values are not put into blocks.
const SHARED_BYTES: usize = BLOCK_BYTES / 4;

pub(crate) struct RowBuffer {
    rows: Rows,
    /// The unused part of the current block.
    block: BytesMut,
}

impl RowBuffer {
    pub(crate) fn new(limit: ScanLimit) -> RowBuffer {
        RowBuffer { rows: Rows::with_capacity(limit.rows.min(128)), block: BytesMut::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Adds a row whose key is given in two parts.
    pub(crate) fn push(&mut self, key: [&[u8]; 2], value: &[u8]) {
        let row = (self.copy(key), self.copy([value]));
        self.rows.push(row);
    }

    fn copy<const PARTS: usize>(&mut self, parts: [&[u8]; PARTS]) -> Bytes {
        let length = parts.iter().map(|part| part.len()).sum();
        // A short scan would leave most of its block unused.
        if length > SHARED_BYTES || self.rows.len() < 4 {
            return parts.concat().into();
        }
        if self.block.capacity() < length {
            self.block = BytesMut::with_capacity(BLOCK_BYTES);
        }
        parts.iter().for_each(|part| self.block.extend_from_slice(part));
        self.block.split().freeze()
    }

    pub(crate) fn finish(self) -> Rows {
        self.rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_of_every_size_keep_their_bytes() {
        let row = |length: usize| (vec![1; length % 40].into(), vec![length as u8; length].into());
        let rows: Rows = (0..2 * SHARED_BYTES).rev().map(row).collect();
        let mut buffer = RowBuffer::new(ScanLimit { rows: usize::MAX, bytes: usize::MAX });
        rows.iter().for_each(|(key, value)| buffer.push(key.split_at(key.len() / 2).into(), value));
        assert_eq!(buffer.finish(), rows);
    }
}
