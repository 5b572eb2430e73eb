//! A server's side of WebSocket's frames, without extensions (RFC 6455, section 5).

use std::io;

use bytes::buf::Chain;
use bytes::{Buf, BufMut as _, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt as _};

pub(super) const NORMAL_CLOSURE: u16 = 1000;
pub(super) const PROTOCOL_ERROR: u16 = 1002;

/// The bits of a frame's first byte, beside its opcode.
const FINAL: u8 = 0x80;
const RESERVED: u8 = 0x70;
/// The top bit of the second byte. The others hold a short length, or announce a longer one.
const MASKED: u8 = 0x80;
const LONGEST_SHORT: u8 = 125;
const LENGTH_16: u8 = 126;
const LENGTH_64: u8 = 127;

/// The most payload that is read at a time, whatever length a client announces. It is a multiple of the mask's length, so that
/// the mask begins anew with each chunk.
const CHUNK_BYTES: u64 = 4 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opcode {
    Continuation = 0,
    Text = 1,
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

/// A frame to send.
pub(super) struct Frame {
    pub(super) opcode: Opcode,
    /// True if the frame ends its message.
    pub(super) is_final: bool,
    pub(super) payload: Bytes,
}

impl Frame {
    pub(super) fn control(opcode: Opcode, payload: Bytes) -> Frame {
        debug_assert!(payload.len() <= usize::from(LONGEST_SHORT));
        Frame { opcode, is_final: true, payload }
    }

    pub(super) fn close(code: u16) -> Frame {
        Frame::control(Opcode::Close, Bytes::copy_from_slice(&code.to_be_bytes()))
    }

    /// Returns the header, followed by the payload.
    pub(super) fn encode(self) -> Chain<Bytes, Bytes> {
        let mut header = Vec::<u8>::with_capacity(10);
        header.put_u8(self.opcode as u8 | if self.is_final { FINAL } else { 0 });

        match u16::try_from(self.payload.len()) {
            Ok(length) if length <= u16::from(LONGEST_SHORT) => header.put_u8(length as u8),
            Ok(length) => {
                header.put_u8(LENGTH_16);
                header.put_u16(length);
            }
            Err(_) => {
                header.put_u8(LENGTH_64);
                header.put_u64(self.payload.len() as u64);
            }
        }
        Buf::chain(Bytes::from(header), self.payload)
    }
}

/// A client's frame, whose payload must be read before the next frame. That of a control frame is at most one chunk.
pub(super) struct Incoming {
    pub(super) opcode: Opcode,
    mask: [u8; 4],
    unread: u64,
}

impl Incoming {
    /// Reads a header. Returns `None` if it breaks the protocol.
    pub(super) async fn read(
        reader: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Option<Incoming>> {
        let [first, second] = reader.read_u16().await?.to_be_bytes();
        let length = second & !MASKED;
        if first & RESERVED != 0 || second & MASKED == 0 {
            return Ok(None);
        }

        let may_be_control = first & FINAL != 0 && length <= LONGEST_SHORT;
        let opcode = match first & !FINAL {
            0 => Opcode::Continuation,
            1 => Opcode::Text,
            2 => Opcode::Binary,
            8 if may_be_control => Opcode::Close,
            9 if may_be_control => Opcode::Ping,
            10 if may_be_control => Opcode::Pong,
            _ => return Ok(None),
        };

        let unread = match length {
            LENGTH_16 => u64::from(reader.read_u16().await?),
            LENGTH_64 => reader.read_u64().await?,
            short => u64::from(short),
        };
        Ok(Some(Incoming { opcode, mask: reader.read_u32().await?.to_be_bytes(), unread }))
    }

    /// Reads and unmasks the next part of the payload. Returns `None` at its end.
    pub(super) async fn next_chunk(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Option<Bytes>> {
        let length = self.unread.min(CHUNK_BYTES);
        if length == 0 {
            return Ok(None);
        }

        let mut chunk = vec![0_u8; length as usize];
        reader.read_exact(&mut chunk).await?;
        self.unread -= length;

        for (byte, mask) in chunk.iter_mut().zip(self.mask.into_iter().cycle()) {
            *byte ^= mask;
        }
        Ok(Some(chunk.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a frame as a client sends it.
    fn masked(payload: &[u8]) -> Vec<u8> {
        let frame =
            Frame { opcode: Opcode::Text, is_final: true, payload: payload.to_vec().into() };
        let (mut bytes, mask) = (frame.encode().first_ref().to_vec(), [1, 2, 3, 4]);
        bytes[1] |= MASKED;
        bytes.extend(mask);
        bytes.extend(payload.iter().enumerate().map(|(index, byte)| byte ^ mask[index % 4]));
        bytes
    }

    #[test]
    fn a_length_takes_the_shortest_form() {
        let header = |length: usize| {
            let payload = vec![0; length].into();
            Frame { opcode: Opcode::Text, is_final: true, payload }.encode().first_ref().to_vec()
        };
        assert_eq!(header(125), [0x81, 125]);
        assert_eq!(header(126), [0x81, 126, 0, 126]);
        assert_eq!(header(65_535), [0x81, 126, 255, 255]);
        assert_eq!(header(65_536), [0x81, 127, 0, 0, 0, 0, 0, 1, 0, 0]);
    }

    #[tokio::test]
    async fn payloads_of_any_length_are_unmasked() {
        for length in [0_usize, 5, 126, 4_097, 70_000] {
            let payload: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
            let bytes = masked(&payload);
            let mut reader = bytes.as_slice();

            let mut frame = Incoming::read(&mut reader).await.unwrap().unwrap();
            let mut received = Vec::new();
            while let Some(chunk) = frame.next_chunk(&mut reader).await.unwrap() {
                received.extend_from_slice(&chunk);
            }
            assert!(received == payload && reader.is_empty(), "{length} bytes");
        }
    }

    #[tokio::test]
    async fn malformed_headers_are_refused() {
        for (header, fault) in [
            ([0x81_u8, 0x05], "no mask"),
            ([0xc1, 0x85], "a reserved bit"),
            ([0x83, 0x85], "an unknown opcode"),
            ([0x09, 0x85], "a ping in fragments"),
            ([0x89, 0xfe], "a long ping"),
        ] {
            assert!(Incoming::read(&mut header.as_slice()).await.unwrap().is_none(), "{fault}");
        }
    }
}
