//! Frames messages for gRPC and for JSON, and refuses requests that would be expensive to decode.
//!
//! A gRPC frame is a compression flag, a length of four bytes, and a protobuf message. A JSON stream is a sequence of
//! objects. Limits are checked on the raw bytes, before any message is built.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use plinth_types::normalize_whole_numbers;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Code;

use crate::shape::{JsonScanner, Shape};
use crate::status::{Status, malformed};

/// The largest request in bytes of protobuf, whichever encoding carried it. This is etcd's default.
pub const REQUEST_LIMIT: usize = 3 << 19;
/// The largest message that a client may send on a stream, in bytes. Two keys of the largest size fit in JSON.
pub const STREAM_MESSAGE_LIMIT: usize = 32 << 10;

/// The bytes before a gRPC message.
const PREFIX: usize = 5;

/// A message of the API.
pub trait Message: prost::Message + Default + Serialize + DeserializeOwned + 'static {
    /// True for the one message that contains itself.
    const IS_TRANSACTION: bool;
}

/// The form of messages in a request's or response's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Protobuf in gRPC frames.
    Grpc,
    /// etcd's JSON mapping.
    Json,
}

/// A decoded request.
#[derive(Debug)]
pub struct Decoded<T> {
    /// The request.
    pub message: T,
    /// An estimate of the memory that it takes, in bytes.
    pub memory: usize,
}

impl Encoding {
    /// Refuses the body of a call with one request as soon as its first bytes show that it is unacceptable.
    ///
    /// # Errors
    /// The body is too large, compressed, or has more than one gRPC frame.
    pub fn check_partial(self, body: &[u8]) -> Result<(), Status> {
        match self {
            Encoding::Json => check_size(body.len(), 2 * REQUEST_LIMIT),
            // As in etcd, a request that is only a little too large gets a more specific error later.
            Encoding::Grpc => match frame_length(body, REQUEST_LIMIT + (512 << 10))? {
                Some(length) if body.len() > length => {
                    Err(malformed("this call takes exactly one message"))
                }
                _ => Ok(()),
            },
        }
    }

    /// Decodes the whole body of a call with one request. Keys and values may share the memory of `body`.
    ///
    /// # Errors
    /// The body is malformed or exceeds a limit.
    pub fn decode<T: Message>(self, mut body: Bytes) -> Result<Decoded<T>, Status> {
        self.check_partial(&body)?;
        let size = body.len();
        let (message, shape): (T, _) = match self {
            Encoding::Grpc if frame_length(&body, usize::MAX)? != Some(size) => {
                return Err(truncated());
            }
            Encoding::Grpc => {
                body.advance(PREFIX);
                let shape = if T::IS_TRANSACTION {
                    Shape::of_transaction(&body)?
                } else {
                    Shape::default()
                };
                (T::decode(body).map_err(malformed)?, shape)
            }
            Encoding::Json if body.trim_ascii().is_empty() => Default::default(),
            Encoding::Json => {
                let mut scanner = JsonScanner::default();
                scanner.find_end(&body)?;
                (parse_json(&body)?, scanner.shape())
            }
        };
        if size > REQUEST_LIMIT && message.encoded_len() > REQUEST_LIMIT {
            return Err(Status::REQUEST_TOO_LARGE);
        }
        Ok(Decoded { message, memory: size + shape.memory() })
    }

    /// Encodes the body of a call with one message.
    #[must_use]
    pub fn encode(self, message: &impl Message) -> Vec<u8> {
        match self {
            Encoding::Grpc => grpc_frame(message),
            Encoding::Json => json_between(b"", message, b""),
        }
    }

    /// Encodes one response of a stream.
    #[must_use]
    pub fn encode_streamed(self, message: &impl Message) -> Vec<u8> {
        match self {
            Encoding::Grpc => grpc_frame(message),
            Encoding::Json => json_between(b"{\"result\":", message, b"}\n"),
        }
    }
}

fn grpc_frame(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX + length);
    frame.put_u8(0);
    // Budgets keep responses far below 4 GiB.
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut frame);
    frame
}

fn json_between(before: &[u8], message: &impl Message, after: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(256 + message.encoded_len() * 3 / 2);
    text.extend_from_slice(before);
    // Neither a vector nor the mapping can fail.
    let _ = serde_json::to_writer(&mut text, message);
    text.extend_from_slice(after);
    text
}

/// Splits the body of a stream into messages, however its bytes are divided into chunks.
#[derive(Debug)]
pub struct StreamDecoder {
    encoding: Encoding,
    buffer: BytesMut,
    scanner: JsonScanner,
}

impl StreamDecoder {
    /// Starts at the beginning of a body.
    #[must_use]
    pub fn new(encoding: Encoding) -> StreamDecoder {
        StreamDecoder { encoding, buffer: BytesMut::new(), scanner: JsonScanner::default() }
    }

    /// Appends a chunk. To bound memory, take all complete messages before the next call.
    pub fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns the next message, or `None` if it is incomplete. The message shares no memory with the body.
    ///
    /// # Errors
    /// The message is malformed or exceeds [`STREAM_MESSAGE_LIMIT`]. The decoder is then unusable.
    pub fn next_message<T: Message>(&mut self) -> Result<Option<T>, Status> {
        let (message, length) = match self.encoding {
            Encoding::Grpc => {
                let length = frame_length(&self.buffer, STREAM_MESSAGE_LIMIT)?;
                let Some(frame) = length.and_then(|length| self.buffer.get(..length)) else {
                    return Ok(None);
                };
                (T::decode(&frame[PREFIX..]).map_err(malformed)?, frame.len())
            }
            Encoding::Json => {
                self.buffer.advance(self.buffer.len() - self.buffer.trim_ascii_start().len());
                let end = self.scanner.find_end(&self.buffer)?;
                check_size(end.unwrap_or(self.buffer.len()), STREAM_MESSAGE_LIMIT)?;
                let Some(end) = end else { return Ok(None) };
                self.scanner = JsonScanner::default();
                (parse_json(&self.buffer[..end])?, end)
            }
        };
        self.buffer.advance(length);
        if self.buffer.is_empty() {
            // An idle stream keeps no memory.
            self.buffer = BytesMut::new();
        }
        Ok(Some(message))
    }

    /// Checks that the body may end here, after [`StreamDecoder::next_message`] has returned `None`.
    ///
    /// # Errors
    /// A message has begun and is incomplete.
    pub fn check_end(&self) -> Result<(), Status> {
        if self.buffer.is_empty() { Ok(()) } else { Err(truncated()) }
    }
}

/// Returns the length of the first gRPC frame with its prefix, or `None` if the prefix is incomplete.
fn frame_length(mut bytes: &[u8], limit: usize) -> Result<Option<usize>, Status> {
    if bytes.len() < PREFIX {
        return Ok(None);
    }
    if bytes.get_u8() != 0 {
        return Err(Status::new(
            Code::Unimplemented,
            "plinth: compressed messages are not supported; turn off compression",
        ));
    }
    let length = bytes.get_u32() as usize;
    check_size(length, limit).map(|()| Some(PREFIX + length))
}

fn check_size(size: usize, limit: usize) -> Result<(), Status> {
    if size <= limit {
        return Ok(());
    }
    Err(Status::new(
        Code::ResourceExhausted,
        format!("grpc: received message larger than max ({size} vs. {limit})"),
    ))
}

fn truncated() -> Status {
    malformed("the body ends before the end of a message")
}

/// Parses a message. Few clients write integers as `30.0`, so only a refused message is searched for them.
fn parse_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(json)
        .or_else(|error| serde_json::from_slice(&normalize_whole_numbers(json).ok_or(error)?))
        .map_err(malformed)
}
