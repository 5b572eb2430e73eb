//! Collects the header blocks in a client's bytes, and passes everything else on as it arrives. No I/O.

use super::hpack::BlockFilter;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;
/// The largest payload that every HTTP/2 server accepts.
const PAYLOAD_BYTES: usize = 16 << 10;
/// The most bytes in the frames of one block. It exceeds the port's limit on a request's head, which has a better error.
const BLOCK_BYTES: usize = 64 << 10;

const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// A CONTINUATION frame without a block, which makes the server end the connection with a protocol error.
pub(super) const PROTOCOL_ERROR: [u8; HEAD_BYTES] = [0, 0, 0, CONTINUATION, 0, 0, 0, 0, 1];

#[derive(Clone, Copy, Default)]
struct Head([u8; HEAD_BYTES]);

impl Head {
    fn length(self) -> usize {
        u32::from_be_bytes([0, self.0[0], self.0[1], self.0[2]]) as usize
    }

    fn kind(self) -> u8 {
        self.0[3]
    }

    fn has(self, flag: u8) -> bool {
        self.0[4] & flag != 0
    }

    fn stream(&self) -> &[u8] {
        &self.0[5..]
    }
}

/// The meaning of the next byte.
#[derive(Clone, Copy)]
enum Position {
    /// The preface, after so many bytes.
    Preface(usize),
    /// A frame's head, after so many bytes.
    Head(usize),
    /// The payload of a HEADERS or CONTINUATION frame, of which so many bytes remain.
    Fragment(usize),
    /// The same for any other frame.
    Payload(usize),
    /// The connection does not use HTTP/2, or has been given a protocol error.
    Unfiltered,
}

impl Default for Position {
    fn default() -> Position {
        Position::Preface(0)
    }
}

/// A header block whose last frame has not arrived.
struct PartialBlock {
    first: Head,
    fields: Vec<u8>,
    /// The size of its frames. This includes their heads, so that empty frames reach the limit too.
    frame_bytes: usize,
}

#[derive(Default)]
pub(super) struct FrameFilter {
    position: Position,
    /// The head of the current frame.
    head: Head,
    block: Option<PartialBlock>,
    blocks: BlockFilter,
}

impl FrameFilter {
    /// Consumes the next `count` bytes and returns true, if they need no change whatever they are.
    pub(super) fn skip(&mut self, count: usize) -> bool {
        match &mut self.position {
            Position::Payload(remaining) if count < *remaining => *remaining -= count,
            Position::Unfiltered => {}
            _ => return false,
        }
        true
    }

    /// Consumes the client's next bytes, and returns those for the server.
    pub(super) fn process(&mut self, mut input: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(input.len());
        while !input.is_empty() {
            if self.step(&mut input, &mut output).is_none() {
                // The server cannot decode any later block without this one.
                output.extend(PROTOCOL_ERROR);
                (self.position, self.block) = (Position::Unfiltered, None);
            }
        }
        output
    }

    /// Consumes input up to the next change of position. Returns `None` if a block is malformed or too large.
    fn step(&mut self, input: &mut &[u8], output: &mut Vec<u8>) -> Option<()> {
        match self.position {
            Position::Preface(seen) => {
                let bytes = take(input, PREFACE.len() - seen);
                output.extend_from_slice(bytes);
                self.position = match seen + bytes.len() {
                    end if PREFACE[seen..end] != *bytes => Position::Unfiltered,
                    end if end == PREFACE.len() => Position::Head(0),
                    end => Position::Preface(end),
                };
            }
            Position::Head(seen) => {
                let bytes = take(input, HEAD_BYTES - seen);
                let end = seen + bytes.len();
                self.head.0[seen..end].copy_from_slice(bytes);
                self.position = Position::Head(end);
                if end == HEAD_BYTES {
                    self.begin_frame(output)?;
                }
            }
            Position::Fragment(remaining) => {
                let bytes = take(input, remaining);
                self.block.as_mut()?.fields.extend_from_slice(bytes);
                self.position = Position::Fragment(remaining - bytes.len());
            }
            Position::Payload(remaining) => {
                let bytes = take(input, remaining);
                output.extend_from_slice(bytes);
                self.position = Position::Payload(remaining - bytes.len());
            }
            Position::Unfiltered => output.extend_from_slice(take(input, usize::MAX)),
        }

        match self.position {
            Position::Fragment(0) => self.end_fragment(output)?,
            Position::Payload(0) => {}
            _ => return Some(()),
        }
        self.position = Position::Head(0);
        Some(())
    }

    fn begin_frame(&mut self, output: &mut Vec<u8>) -> Option<()> {
        let head = self.head;
        match &self.block {
            None if head.kind() == HEADERS => {
                self.block = Some(PartialBlock { first: head, fields: Vec::new(), frame_bytes: 0 });
            }
            None => {
                output.extend(head.0);
                self.position = Position::Payload(head.length());
                return Some(());
            }
            Some(block) if head.kind() == CONTINUATION && head.stream() == block.first.stream() => {
            }
            Some(_) => return None,
        }

        let block = self.block.as_mut()?;
        block.frame_bytes += HEAD_BYTES + head.length();
        self.position = Position::Fragment(head.length());
        (block.frame_bytes <= BLOCK_BYTES).then_some(())
    }

    fn end_fragment(&mut self, output: &mut Vec<u8>) -> Option<()> {
        let head = self.head;
        if head.kind() == HEADERS {
            // The padding and the priority are dropped. The server ignores both.
            let fields = &mut self.block.as_mut()?.fields;
            let padding = if head.has(PADDED) { usize::from(*fields.first()?) } else { 0 };
            let start =
                usize::from(head.has(PADDED)) + usize::from(head.has(PRIORITY)) * PRIORITY_BYTES;
            let end = fields.len().checked_sub(padding).filter(|end| start <= *end)?;
            fields.truncate(end);
            fields.drain(..start);
        }

        if head.has(END_HEADERS) {
            let PartialBlock { first, fields, .. } = self.block.take()?;
            write_block(first, &self.blocks.rewrite(&fields)?, output);
        }
        Some(())
    }
}

/// Splits off at most `count` bytes.
fn take<'a>(input: &mut &'a [u8], count: usize) -> &'a [u8] {
    let (taken, rest) = input.split_at(count.min(input.len()));
    *input = rest;
    taken
}

/// Writes a block for the stream of `first`, the head of the client's HEADERS frame.
fn write_block(first: Head, mut fields: &[u8], output: &mut Vec<u8>) {
    let (mut kind, mut flags) = (HEADERS, if first.has(END_STREAM) { END_STREAM } else { 0 });
    loop {
        let payload = take(&mut fields, PAYLOAD_BYTES);
        if fields.is_empty() {
            flags |= END_HEADERS;
        }

        output.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        output.extend([kind, flags]);
        output.extend_from_slice(first.stream());
        output.extend_from_slice(payload);
        if fields.is_empty() {
            return;
        }
        (kind, flags) = (CONTINUATION, 0);
    }
}
