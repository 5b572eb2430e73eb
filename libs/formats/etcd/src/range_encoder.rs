//! Encodes a response with large ranges in pieces, so that it is never in memory whole.

use std::collections::VecDeque;
use std::slice;

use bytes::BufMut as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost::{Message as _, length_delimiter_len};
use tonic::Code;

use crate::encoding::{Encoding, Message};
use crate::messages::kv::{KeyValue, RangeResponse, Response};
use crate::status::Status;

/// The largest response in bytes of protobuf, as in etcd.
const RESPONSE_LIMIT: usize = i32::MAX as usize;

/// The size that an operation's rows have in protobuf. A gRPC message begins with its length, so this must be known first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeSize(usize);

impl RangeSize {
    /// Returns true if no row has been counted.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Counts a row. If its value has not been read, `omitted_bytes` is the value's length, and otherwise 0.
    ///
    /// # Errors
    /// The response exceeds gRPC's limit.
    pub fn add(&mut self, kv: &KeyValue, omitted_bytes: usize) -> Result<(), Status> {
        let field = |length| 1 + length_delimiter_len(length) + length;
        let value = if omitted_bytes > 0 { field(omitted_bytes) } else { 0 };
        self.0 += field(kv.encoded_len() + value);
        check_size(self.0)
    }
}

fn check_size(bytes: usize) -> Result<(), Status> {
    if bytes <= RESPONSE_LIMIT {
        return Ok(());
    }
    let message =
        "plinth: the response exceeds gRPC's limit of 2 GiB; set a limit, or use RangeStream";
    Err(Status::new(Code::ResourceExhausted, message))
}

/// A field that holds messages.
#[derive(Clone, Copy)]
struct Field {
    number: u32,
    name: &'static str,
    is_list: bool,
}

const KVS: Field = Field { number: 2, name: "kvs", is_list: true };
const PREV_KV: Field = Field { number: 2, name: "prev_kv", is_list: false };
const PREV_KVS: Field = Field { number: 3, name: "prev_kvs", is_list: true };
const RESPONSES: Field = Field { number: 3, name: "responses", is_list: true };

/// The place of one operation's rows.
#[derive(Debug)]
struct Gap {
    /// The bytes since the previous gap.
    opening: Vec<u8>,
    field_number: u32,
    size: RangeSize,
}

/// Produces the same bytes as [`Encoding::encode`] for the response to a Range, Put, DeleteRange or Txn.
#[derive(Debug)]
pub struct RangeEncoder {
    encoding: Encoding,
    gaps: VecDeque<Gap>,
    /// The bytes after the last gap.
    closing: Vec<u8>,
    /// The part of the first gap that has been filled.
    filled: RangeSize,
}

impl RangeEncoder {
    /// Begins the message in `response`, which lacks its rows. `sizes` has their size for each Range, Put and DeleteRange.
    ///
    /// # Errors
    /// The response exceeds gRPC's limit.
    pub fn new(
        encoding: Encoding,
        response: Response,
        sizes: &[RangeSize],
    ) -> Result<RangeEncoder, Status> {
        let message = RangeEncoder::outline(encoding, response, &mut sizes.iter());
        check_size(message.length())?;

        let mut frame = RangeEncoder::empty(encoding);
        if encoding == Encoding::Grpc {
            frame.closing.put_u8(0);
            frame.closing.put_u32(message.length() as u32);
        }
        frame.append(message);
        Ok(frame)
    }

    /// Encodes the next rows, which must belong to one operation.
    ///
    /// # Errors
    /// The rows exceed the announced size.
    pub fn rows(&mut self, kvs: Vec<KeyValue>) -> Result<Vec<u8>, Status> {
        let before = self.filled.0;
        kvs.iter().try_for_each(|kv| self.filled.add(kv, 0))?;
        let gap = self.gaps.front_mut().filter(|gap| self.filled.0 <= gap.size.0);
        let gap = gap.ok_or_else(wrong_size)?;

        let mut piece = std::mem::take(&mut gap.opening);
        let size = self.filled.0 - before;
        match self.encoding {
            Encoding::Grpc => {
                piece.reserve_exact(size);
                prost::encoding::message::encode_repeated(gap.field_number, &kvs, &mut piece);
            }
            Encoding::Json => {
                piece.reserve_exact(size * 3 / 2);
                for (index, kv) in kvs.iter().enumerate() {
                    piece.extend((before > 0 || index > 0).then_some(b','));
                    // Neither a vector nor the mapping can fail.
                    let _ = serde_json::to_writer(&mut piece, kv);
                }
            }
        }

        if self.filled == gap.size {
            self.gaps.pop_front();
            self.filled = RangeSize::default();
        }
        Ok(piece)
    }

    /// Returns the last piece.
    ///
    /// # Errors
    /// Some of the announced rows are missing. No client can then take the earlier pieces for a response.
    pub fn finish(self) -> Result<Vec<u8>, Status> {
        if self.gaps.is_empty() { Ok(self.closing) } else { Err(wrong_size()) }
    }

    fn empty(encoding: Encoding) -> RangeEncoder {
        RangeEncoder {
            encoding,
            gaps: VecDeque::new(),
            closing: Vec::new(),
            filled: RangeSize::default(),
        }
    }

    /// Encodes a message without a frame, and leaves gaps for its rows.
    fn outline(
        encoding: Encoding,
        response: Response,
        sizes: &mut slice::Iter<'_, RangeSize>,
    ) -> RangeEncoder {
        let mut content = RangeEncoder::empty(encoding);
        let mut add_gap = |field: Field| {
            let size = sizes.next().copied().filter(|size| !size.is_empty());
            content.gaps.extend(size.map(|size| Gap {
                opening: Vec::new(),
                field_number: field.number,
                size,
            }));
            field
        };

        let (before, field, after) = match response {
            Response::Range(mut range) => {
                let first =
                    RangeResponse { header: range.header.take(), ..RangeResponse::default() };
                (fields(encoding, &first), add_gap(KVS), fields(encoding, &range))
            }
            Response::Put(put) => (fields(encoding, &put), add_gap(PREV_KV), Vec::new()),
            Response::DeleteRange(delete) => {
                (fields(encoding, &delete), add_gap(PREV_KVS), Vec::new())
            }
            Response::Txn(mut txn) => {
                for operation in txn.responses.drain(..).filter_map(|it| it.response) {
                    let field = operation_field(&operation);
                    let result =
                        RangeEncoder::outline(encoding, operation, sizes).into_element(field);
                    content.separate();
                    content.append(
                        result.into_message(Vec::new(), field, &[]).into_element(RESPONSES),
                    );
                }
                (fields(encoding, &txn), RESPONSES, Vec::new())
            }
        };
        content.into_message(before, field, &after)
    }

    /// Turns a message into an element of `field`. In protobuf, that has the field's number and its own length first.
    fn into_element(self, field: Field) -> RangeEncoder {
        let mut element = RangeEncoder::empty(self.encoding);
        if self.encoding == Encoding::Grpc {
            encode_key(field.number, WireType::LengthDelimited, &mut element.closing);
            encode_varint(self.length() as u64, &mut element.closing);
        }
        element.append(self);
        element
    }

    /// Turns the elements of `field` into a message, with other encoded fields `before` and `after` them.
    fn into_message(self, before: Vec<u8>, field: Field, after: &[u8]) -> RangeEncoder {
        let mut message = RangeEncoder::empty(self.encoding);
        let mut body = RangeEncoder { closing: before, ..RangeEncoder::empty(self.encoding) };
        if !self.is_empty() {
            let (open, close) = if field.is_list { ("[", "]") } else { ("", "") };
            body.separate();
            body.push_json(&format!("\"{}\":{open}", field.name));
            body.append(self);
            body.push_json(close);
        }
        if !after.is_empty() {
            body.separate();
            body.closing.extend(after);
        }

        message.push_json("{");
        message.append(body);
        message.push_json("}");
        message
    }

    fn append(&mut self, other: RangeEncoder) {
        for gap in other.gaps {
            self.closing.extend(gap.opening);
            self.gaps.push_back(Gap { opening: std::mem::take(&mut self.closing), ..gap });
        }
        self.closing.extend(other.closing);
    }

    /// Prepares for the next field or element.
    fn separate(&mut self) {
        if !self.is_empty() {
            self.push_json(",");
        }
    }

    /// Appends text that only JSON has.
    fn push_json(&mut self, text: &str) {
        if self.encoding == Encoding::Json {
            self.closing.extend(text.as_bytes());
        }
    }

    fn is_empty(&self) -> bool {
        self.gaps.is_empty() && self.closing.is_empty()
    }

    /// Returns the bytes that remain, with the rows counted as protobuf.
    fn length(&self) -> usize {
        self.gaps.iter().map(|gap| gap.opening.len() + gap.size.0).sum::<usize>()
            + self.closing.len()
    }
}

/// Returns the field of a `ResponseOp` that holds `response`.
fn operation_field(response: &Response) -> Field {
    let (number, name) = match response {
        Response::Range(_) => (1, "response_range"),
        Response::Put(_) => (2, "response_put"),
        Response::DeleteRange(_) => (3, "response_delete_range"),
        Response::Txn(_) => (4, "response_txn"),
    };
    Field { number, name, is_list: false }
}

/// Encodes the fields of a message, without gRPC's frame or JSON's braces.
fn fields(encoding: Encoding, message: &impl Message) -> Vec<u8> {
    match encoding {
        Encoding::Grpc => message.encode_to_vec(),
        Encoding::Json => {
            let object = encoding.encode(message);
            object[1..object.len() - 1].to_vec()
        }
    }
}

fn wrong_size() -> Status {
    Status::new(
        Code::Internal,
        "plinth: two reads of a range at one revision differ; run `plinth check`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::kv::{
        DeleteRangeResponse, PutResponse, ResponseHeader, ResponseOp, TxnResponse,
    };

    /// The lengths are on both sides of those at which a length's own encoding grows.
    fn rows() -> Vec<KeyValue> {
        let row = |length| KeyValue {
            key: "k".into(),
            value: vec![7; length].into(),
            lease: -1,
            ..KeyValue::default()
        };
        (0..130).chain(16_360..16_390).map(row).collect()
    }

    fn summary(more: bool) -> RangeResponse {
        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        RangeResponse { header, kvs: Vec::new(), more, count: 200 }
    }

    fn encoder(encoding: Encoding, more: bool) -> RangeEncoder {
        let mut size = RangeSize::default();
        for mut kv in rows() {
            let value = std::mem::take(&mut kv.value);
            size.add(&kv, value.len()).unwrap();
        }
        RangeEncoder::new(encoding, Response::Range(summary(more)), &[size]).unwrap()
    }

    #[test]
    fn the_pieces_equal_the_whole_message() {
        for encoding in [Encoding::Grpc, Encoding::Json] {
            for (more, rows_per_piece) in [(false, 1), (true, 7)] {
                let (mut encoder, mut body) = (encoder(encoding, more), Vec::new());
                for kvs in rows().chunks(rows_per_piece) {
                    body.extend(encoder.rows(Vec::new()).unwrap());
                    body.extend(encoder.rows(kvs.to_vec()).unwrap());
                }
                body.extend(encoder.finish().unwrap());
                assert!(body == encoding.encode(&RangeResponse { kvs: rows(), ..summary(more) }));
            }
        }
    }

    #[test]
    fn every_operation_of_a_nested_txn_gets_its_own_rows() {
        let txn = |succeeded, all: Vec<Response>| TxnResponse {
            header: None,
            succeeded,
            responses: all.into_iter().map(|it| ResponseOp { response: Some(it) }).collect(),
        };
        let response = |[range, mut put, none, prev_kvs]: [Vec<KeyValue>; 4]| {
            let nested = vec![
                Response::Txn(txn(true, Vec::new())),
                Response::Put(PutResponse { header: None, prev_kv: put.pop() }),
                Response::Range(RangeResponse { kvs: none, ..summary(false) }),
            ];
            txn(
                true,
                vec![
                    Response::Range(RangeResponse { kvs: range, ..summary(true) }),
                    Response::Txn(txn(false, nested)),
                    Response::DeleteRange(DeleteRangeResponse {
                        header: None,
                        deleted: 3,
                        prev_kvs,
                    }),
                ],
            )
        };
        let lists = [160, 1, 0, 3].map(|length| rows()[..length].to_vec());
        let sizes = lists.each_ref().map(|kvs| {
            let mut size = RangeSize::default();
            kvs.iter().for_each(|kv| size.add(kv, 0).unwrap());
            size
        });

        for encoding in [Encoding::Grpc, Encoding::Json] {
            let outline = Response::Txn(response(Default::default()));
            let mut encoder = RangeEncoder::new(encoding, outline, &sizes).unwrap();
            let parts = lists.iter().flat_map(|kvs| kvs.chunks(2));
            let mut body: Vec<u8> =
                parts.flat_map(|kvs| encoder.rows(kvs.to_vec()).unwrap()).collect();
            body.extend(encoder.finish().unwrap());
            assert!(body == encoding.encode(&response(lists.clone())), "{encoding:?}");
        }
    }

    #[test]
    fn a_response_of_another_size_is_never_completed() {
        let mut short = encoder(Encoding::Json, false);
        short.rows(rows().split_off(1)).unwrap();
        assert_eq!(short.finish(), Err(wrong_size()));
        assert_eq!(
            encoder(Encoding::Grpc, false).rows([rows(), rows()].concat()),
            Err(wrong_size())
        );
    }

    #[test]
    fn more_than_two_gibibytes_are_refused() {
        let mut size = RangeSize::default();
        size.add(&KeyValue::default(), 1 << 30).unwrap();
        assert_eq!(
            size.add(&KeyValue::default(), 1 << 30).unwrap_err().code,
            Code::ResourceExhausted
        );
    }
}
