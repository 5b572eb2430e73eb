//! Measures a request's structure without decoding it.
//!
//! An empty operation takes two bytes on the wire and over a hundred in memory, and each level of nesting takes stack
//! in every function that walks a transaction. Both must therefore be bounded before decoding.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Code;

use crate::status::{Status, malformed};

/// The most transactions that may be nested, counting the outermost.
pub const DEPTH_LIMIT: usize = 32;
/// The most compares and operations in a request, counting those of nested transactions.
pub const ELEMENT_LIMIT: usize = 16_384;

/// The memory of one decoded compare or operation, allowing for the spare capacity of its list.
const ELEMENT_BYTES: usize = 2 * size_of::<crate::RequestOp>();

/// The size of a request's structure.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Shape {
    elements: usize,
}

impl Shape {
    /// Measures a `TxnRequest` in protobuf.
    pub(crate) fn of_transaction(bytes: &[u8]) -> Result<Shape, Status> {
        let mut shape = Shape::default();
        shape.add_transaction(bytes, 1).map(|()| shape)
    }

    pub(crate) fn memory(self) -> usize {
        self.elements * ELEMENT_BYTES
    }

    fn add_transaction(&mut self, mut bytes: &[u8], depth: usize) -> Result<(), Status> {
        const SUCCESS_OR_FAILURE: [u32; 2] = [2, 3];
        const REQUEST_TXN: u32 = 4;
        if depth > DEPTH_LIMIT {
            return Err(too_deep());
        }
        while let Some((tag, mut element)) = next_message(&mut bytes)? {
            self.elements += 1;
            if self.elements > ELEMENT_LIMIT {
                return Err(Status::TOO_MANY_OPS);
            }
            if SUCCESS_OR_FAILURE.contains(&tag) {
                while let Some((tag, request)) = next_message(&mut element)? {
                    if tag == REQUEST_TXN {
                        self.add_transaction(request, depth + 1)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns the number and content of the next length-delimited field, and skips fields of other kinds.
fn next_message<'a>(bytes: &mut &'a [u8]) -> Result<Option<(u32, &'a [u8])>, Status> {
    while !bytes.is_empty() {
        let (tag, kind) = decode_key(bytes).map_err(malformed)?;
        if kind != WireType::LengthDelimited {
            skip_field(kind, tag, bytes, DecodeContext::default()).map_err(malformed)?;
            continue;
        }
        let length =
            usize::try_from(decode_varint(bytes).map_err(malformed)?).unwrap_or(usize::MAX);
        let (field, rest) = bytes
            .split_at_checked(length)
            .ok_or_else(|| malformed("a field exceeds its message"))?;
        *bytes = rest;
        return Ok(Some((tag, field)));
    }
    Ok(None)
}

/// Finds the end of a JSON object, and measures it on the way. Syntax is left to the parser.
#[derive(Debug, Default)]
pub(crate) struct JsonScanner {
    /// The number of bytes scanned.
    position: usize,
    /// The number of open objects.
    depth: usize,
    /// The number of open arrays.
    lists: usize,
    /// The number of objects inside arrays, which are the compares and operations.
    shape: Shape,
    /// The last byte outside strings that was not white space.
    previous: u8,
    is_in_string: bool,
    is_escaped: bool,
}

impl JsonScanner {
    /// Returns the length of the first object, or `None` if it is incomplete. `text` must extend the previous call's.
    pub(crate) fn find_end(&mut self, text: &[u8]) -> Result<Option<usize>, Status> {
        while let Some(&byte) = text.get(self.position) {
            self.position += 1;
            if self.is_in_string {
                self.is_in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                continue;
            }
            match byte {
                _ if byte.is_ascii_whitespace() => continue,
                b'{' => self.open_object()?,
                _ if self.depth == 0 => return Err(malformed("expected a JSON object")),
                b'}' if self.depth == 1 => return Ok(Some(self.position)),
                b'}' => self.depth -= 1,
                b'[' => self.lists += 1,
                b']' => self.lists = self.lists.saturating_sub(1),
                b'"' => self.is_in_string = true,
                _ => {}
            }
            // Each transaction opens one array, an operation inside it, and the operation's request.
            if self.lists > DEPTH_LIMIT || self.depth > 2 * DEPTH_LIMIT + 1 {
                return Err(too_deep());
            }
            self.previous = byte;
        }
        Ok(None)
    }

    fn open_object(&mut self) -> Result<(), Status> {
        self.depth += 1;
        self.shape.elements += usize::from(matches!(self.previous, b'[' | b','));
        if self.shape.elements > ELEMENT_LIMIT { Err(Status::TOO_MANY_OPS) } else { Ok(()) }
    }

    pub(crate) fn shape(&self) -> Shape {
        self.shape
    }
}

fn too_deep() -> Status {
    Status::new(
        Code::InvalidArgument,
        format!(
            "plinth: the request is nested too deeply; at most {DEPTH_LIMIT} levels are supported"
        ),
    )
}
