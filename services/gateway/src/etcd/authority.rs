//! Admits Go clients of etcd 3.5.0, such as CoreDNS 1.8, whose `:authority` is not a host.
//!
//! They send `#initially=[http://…]`, and `h2` resets every stream whose authority it cannot parse. The gateway has no
//! use for that header, so it renames it before `h2` sees it. In HPACK that changes one byte:
//!
//! ```text
//! 83 86 45 <path> 41 <value>      :method, :scheme, :path, :authority
//! 83 86 45 <path> 7a <value>      :method, :scheme, :path, user-agent
//! ```
//!
//! Both names have ten bytes, so both sides' tables of headers keep the same size. An ordinary header must follow all
//! pseudo-headers, so only the fourth field is renamed. Other connections are left alone after their first request.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use plinth_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD: usize = 9;
const HEADERS: u8 = 1;
const PADDED_OR_PRIORITY: u8 = 0x28;
/// The first bytes of fields that have a literal value and are added to the table.
const AUTHORITY: u8 = 0x41;
const PATH: [u8; 2] = [0x44, 0x45];
const USER_AGENT: u8 = 0x7a;

/// The meaning of the next byte.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Next {
    #[default]
    Preface,
    FrameHead,
    Field,
    /// A further byte of an integer.
    Integer,
    PathLength,
    /// The path, of which so many bytes remain.
    Path(u8),
    /// The rest of the frame.
    Skipped,
    /// The rest of the connection.
    Unchanged,
}

/// Follows the bytes that a client sends.
#[derive(Debug, Default)]
struct Renamer {
    next: Next,
    /// The bytes seen of the preface or of the frame's head.
    seen: usize,
    head: [u8; FRAME_HEAD],
    /// The bytes that remain of the frame's payload.
    remaining: usize,
    /// The fields that have begun in this frame.
    fields: u8,
    has_renamed: bool,
}

impl Renamer {
    fn process(&mut self, mut bytes: &mut [u8]) {
        while self.next != Next::Unchanged && !bytes.is_empty() {
            let taken = match self.next {
                Next::Preface => self.read_preface(bytes[0]),
                Next::FrameHead => self.read_head(bytes[0]),
                _ => {
                    let taken = self.read_payload(bytes);
                    self.remaining -= taken;
                    taken
                }
            };
            bytes = &mut bytes[taken..];
            if self.remaining == 0
                && !matches!(self.next, Next::Preface | Next::FrameHead | Next::Unchanged)
            {
                let is_ordinary_client = self.head[3] == HEADERS && !self.has_renamed;
                self.next = if is_ordinary_client { Next::Unchanged } else { Next::FrameHead };
            }
        }
    }

    fn read_preface(&mut self, byte: u8) -> usize {
        self.seen += 1;
        if byte != PREFACE[self.seen - 1] {
            self.next = Next::Unchanged;
        } else if self.seen == PREFACE.len() {
            (self.next, self.seen) = (Next::FrameHead, 0);
        }
        1
    }

    fn read_head(&mut self, byte: u8) -> usize {
        self.head[self.seen] = byte;
        self.seen = (self.seen + 1) % FRAME_HEAD;
        if self.seen == 0 {
            let [high, middle, low, kind, flags, ..] = self.head;
            (self.remaining, self.fields) =
                (u32::from_be_bytes([0, high, middle, low]) as usize, 0);
            self.next = if kind == HEADERS && flags & PADDED_OR_PRIORITY == 0 {
                Next::Field
            } else {
                Next::Skipped
            };
        }
        1
    }

    fn read_payload(&mut self, bytes: &mut [u8]) -> usize {
        self.next = match (self.next, bytes[0]) {
            (Next::Skipped, _) => return bytes.len().min(self.remaining),
            (Next::Field, AUTHORITY) if self.fields == 3 && may_begin_with_hash(&bytes[1..]) => {
                (bytes[0], self.has_renamed) = (USER_AGENT, true);
                Next::Skipped
            }
            // A change of the table's size is not a field.
            (Next::Field, 0x20..0x3f) => Next::Field,
            (Next::Field, 0x3f) | (Next::Integer, 0x80..) => Next::Integer,
            (Next::Field, byte) if self.fields < 3 => {
                self.fields += 1;
                match byte {
                    0xff => Next::Integer,
                    0x80.. => Next::Field,
                    _ if PATH.contains(&byte) => Next::PathLength,
                    _ => Next::Skipped,
                }
            }
            // The top bit marks Huffman coding. No method has a path whose length needs a second byte.
            (Next::PathLength, byte) if (1..0x7f).contains(&(byte & 0x7f)) => {
                Next::Path(byte & 0x7f)
            }
            (Next::Integer | Next::Path(1), _) => Next::Field,
            (Next::Path(remaining), _) => Next::Path(remaining - 1),
            _ => Next::Skipped,
        };
        1
    }
}

/// Returns false only if the bytes that have arrived show that an HPACK string does not begin with `#`.
fn may_begin_with_hash(string: &[u8]) -> bool {
    let Some((length, mut text)) = string.split_first() else { return true };
    if length & 0x7f == 0x7f {
        let end = text.iter().position(|byte| byte & 0x80 == 0);
        text = end.map_or(&[], |end| &text[end + 1..]);
    }
    match (length & 0x80 != 0, text) {
        // The Huffman code of `#` is the twelve bits 0xffa.
        (true, [first, rest @ ..]) => {
            *first == 0xff && rest.first().is_none_or(|it| it >> 4 == 0xa)
        }
        (false, [first, ..]) => *first == b'#',
        (_, []) => true,
    }
}

/// A connection on which an invalid `:authority` is renamed.
pub(super) struct LenientAuthority {
    stream: Stream,
    renamer: Renamer,
}

impl LenientAuthority {
    pub(super) fn new(stream: Stream) -> LenientAuthority {
        LenientAuthority { stream, renamer: Renamer::default() }
    }
}

impl AsyncRead for LenientAuthority {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(task, buffer))?;
        self.renamer.process(&mut buffer.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LenientAuthority {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(task, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(task, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a connection with a SETTINGS frame, and a HEADERS and a DATA frame for each block.
    fn connection(blocks: &[&[u8]], data: &[u8]) -> Vec<u8> {
        let frame = |kind, payload: &[u8]| {
            [&[0, 0, payload.len() as u8, kind, 4, 0, 0, 0, 1], payload].concat()
        };
        let requests = blocks.iter().flat_map(|block| [frame(HEADERS, block), frame(0, data)]);
        [PREFACE.to_vec(), frame(4, b"")].into_iter().chain(requests).flatten().collect()
    }

    fn processed(mut bytes: Vec<u8>, chunk: usize) -> Vec<u8> {
        let mut renamer = Renamer::default();
        bytes.chunks_mut(chunk).for_each(|chunk| renamer.process(chunk));
        bytes
    }

    #[test]
    fn the_authority_is_renamed_each_time_it_enters_the_table_however_bytes_arrive() {
        // `A` is 0x41, and `z` is 0x7a. The last block has a change of the table's size, and a path with a long index.
        let sent: [&[u8]; 3] = [
            b"\x83\x86\x45\x02/AA\x82\xff\xa3A",
            b"\x83\x86\xbf\xbeA\x01#",
            b"\x3f\xe1\x1f\x83\x86\xff\x05A\x01#",
        ];
        let seen: [&[u8]; 3] =
            [b"\x83\x86\x45\x02/Az\x82\xff\xa3A", sent[1], b"\x3f\xe1\x1f\x83\x86\xff\x05z\x01#"];
        for chunk in 1..200 {
            assert_eq!(
                processed(connection(&sent, sent[0]), chunk),
                connection(&seen, sent[0]),
                "{chunk}"
            );
        }
    }

    #[test]
    fn other_clients_are_left_alone() {
        let invalid = b"\x83\x86\x45\x01/A\x01#";
        for bytes in [
            connection(&[b"\x83\x86\x45\x01/A\x01h", invalid], b""),
            connection(&[b"\x83\x86A\x01#\x45\x01/"], b""),
            [b"POST / HTTP/1.1\r\n\r\n", &connection(&[invalid], b"")[..]].concat(),
        ] {
            assert_eq!(processed(bytes.clone(), 1_000), bytes);
        }
    }
}
