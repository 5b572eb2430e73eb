//! Edits received bytes in the buffer that they arrived in.

/// Consumes a buffer from its start, and writes the output over the consumed part. Output that does not fit there goes to
/// an overflow, which happens only if it includes bytes from an earlier buffer.
pub(super) struct InPlace<'a> {
    bytes: &'a mut [u8],
    consumed: usize,
    /// At most `consumed`. It stops growing once `overflow` has begun.
    written: usize,
    overflow: Vec<u8>,
}

impl<'a> InPlace<'a> {
    pub(super) fn new(bytes: &'a mut [u8]) -> InPlace<'a> {
        InPlace { bytes, consumed: 0, written: 0, overflow: Vec::new() }
    }

    /// Returns the input that has not been consumed.
    pub(super) fn rest(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    /// Consumes and returns at most `count` bytes.
    pub(super) fn take(&mut self, count: usize) -> &[u8] {
        let start = self.consumed;
        self.consumed += count.min(self.rest().len());
        &self.bytes[start..self.consumed]
    }

    /// Consumes at most `count` bytes and outputs them unchanged. Returns their number.
    pub(super) fn pass(&mut self, count: usize) -> usize {
        let start = self.consumed;
        let count = self.take(count).len();
        if !self.overflow.is_empty() {
            self.overflow.extend_from_slice(&self.bytes[start..self.consumed]);
            return count;
        }

        if self.written < start {
            self.bytes.copy_within(start..self.consumed, self.written);
        }
        self.written += count;
        count
    }

    /// Outputs other bytes.
    pub(super) fn write(&mut self, output: &[u8]) {
        let end = self.written + output.len();
        if self.overflow.is_empty() && end <= self.consumed {
            self.bytes[self.written..end].copy_from_slice(output);
            self.written = end;
        } else {
            self.overflow.extend_from_slice(output);
        }
    }

    /// Returns the length of the output at the start of the buffer, and the output that follows it.
    pub(super) fn finish(self) -> (usize, Vec<u8>) {
        (self.written, self.overflow)
    }
}
