//! Collects the header blocks in a client's bytes, and passes everything else on as it arrives. No I/O.

use super::hpack::BlockFilter;
use super::in_place::InPlace;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;
/// The largest payload that every HTTP/2 server accepts.
const PAYLOAD_BYTES: usize = 16 << 10;
/// The most bytes in the frames of one block. It exceeds the port's limit on a request's head, which has a better error.
const BLOCK_BYTES: usize = 64 << 10;
/// The most capacity that each buffer keeps for the next block. A gateway may have many idle connections.
const KEPT_BYTES: usize = 1 << 10;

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
    /// The size of its frames. This includes their heads, so that empty frames reach the limit too.
    frame_bytes: usize,
}

#[derive(Default)]
pub(super) struct FrameFilter {
    position: Position,
    /// The head of the current frame.
    head: Head,
    block: Option<PartialBlock>,
    /// The fields of `block` so far.
    fields: Vec<u8>,
    /// Empty between blocks. It is a field only so that its allocation is reused.
    rewritten: Vec<u8>,
    blocks: BlockFilter,
}

impl FrameFilter {
    /// Replaces the client's next bytes by those for the server. Returns the length of the output in `bytes`, and the
    /// output that follows it.
    pub(super) fn process(&mut self, bytes: &mut [u8]) -> (usize, Vec<u8>) {
        let mut buffer = InPlace::new(bytes);
        while !buffer.rest().is_empty() {
            if self.step(&mut buffer).is_none() {
                // The server cannot decode any later block without this one.
                buffer.write(&PROTOCOL_ERROR);
                *self = FrameFilter { position: Position::Unfiltered, ..FrameFilter::default() };
            }
        }
        buffer.finish()
    }

    /// Consumes input up to the next change of position. Returns `None` if a block is malformed or too large.
    fn step(&mut self, buffer: &mut InPlace<'_>) -> Option<()> {
        match self.position {
            Position::Preface(seen) => {
                let matches = PREFACE[seen..].iter().zip(buffer.rest()).all(|(a, b)| a == b);
                self.position = match seen + buffer.pass(PREFACE.len() - seen) {
                    _ if !matches => Position::Unfiltered,
                    end if end == PREFACE.len() => Position::Head(0),
                    end => Position::Preface(end),
                };
            }
            Position::Head(seen) => {
                let bytes = buffer.take(HEAD_BYTES - seen);
                let end = seen + bytes.len();
                self.head.0[seen..end].copy_from_slice(bytes);
                self.position = Position::Head(end);
                if end == HEAD_BYTES {
                    self.begin_frame(buffer)?;
                }
            }
            Position::Fragment(remaining) => {
                let bytes = buffer.take(remaining);
                self.fields.extend_from_slice(bytes);
                self.position = Position::Fragment(remaining - bytes.len());
            }
            Position::Payload(remaining) => {
                self.position = Position::Payload(remaining - buffer.pass(remaining));
            }
            Position::Unfiltered => {
                buffer.pass(usize::MAX);
            }
        }

        match self.position {
            Position::Fragment(0) => self.end_fragment(buffer)?,
            Position::Payload(0) => {}
            _ => return Some(()),
        }
        self.position = Position::Head(0);
        Some(())
    }

    fn begin_frame(&mut self, buffer: &mut InPlace<'_>) -> Option<()> {
        let head = self.head;
        match &self.block {
            None if head.kind() == HEADERS => {
                self.block = Some(PartialBlock { first: head, frame_bytes: 0 });
            }
            None => {
                buffer.write(&head.0);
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

    fn end_fragment(&mut self, buffer: &mut InPlace<'_>) -> Option<()> {
        let head = self.head;
        if head.kind() == HEADERS {
            // The padding and the priority are dropped. The server ignores both.
            let fields = &mut self.fields;
            let padding = if head.has(PADDED) { usize::from(*fields.first()?) } else { 0 };
            let start =
                usize::from(head.has(PADDED)) + usize::from(head.has(PRIORITY)) * PRIORITY_BYTES;
            let end = fields.len().checked_sub(padding).filter(|end| start <= *end)?;
            fields.truncate(end);
            fields.drain(..start);
        }

        if head.has(END_HEADERS) {
            self.blocks.rewrite(&self.fields, &mut self.rewritten)?;
            write_block(self.block.take()?.first, &self.rewritten, buffer);
            for used in [&mut self.fields, &mut self.rewritten] {
                used.clear();
                used.shrink_to(KEPT_BYTES);
            }
        }
        Some(())
    }
}

/// Writes a block for the stream of `first`, the head of the client's HEADERS frame.
fn write_block(first: Head, mut fields: &[u8], buffer: &mut InPlace<'_>) {
    let (mut kind, mut flags) = (HEADERS, if first.has(END_STREAM) { END_STREAM } else { 0 });
    loop {
        let (payload, rest) = fields.split_at(fields.len().min(PAYLOAD_BYTES));
        fields = rest;
        if fields.is_empty() {
            flags |= END_HEADERS;
        }

        let (mut head, [_, high, middle, low]) = (first, (payload.len() as u32).to_be_bytes());
        head.0[..5].copy_from_slice(&[high, middle, low, kind, flags]);
        buffer.write(&head.0);
        buffer.write(payload);
        if fields.is_empty() {
            return;
        }
        (kind, flags) = (CONTINUATION, 0);
    }
}
