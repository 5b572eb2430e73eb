//! Encodes one [`RangeResponse`] in pieces, so that it is never in memory whole.

use bytes::BufMut as _;
use prost::{Message as _, length_delimiter_len};
use tonic::Code;

use crate::encoding::Encoding;
use crate::messages::kv::{KeyValue, RangeResponse};
use crate::status::Status;

/// The largest response in bytes of protobuf, as in etcd.
const RESPONSE_LIMIT: usize = i32::MAX as usize;

/// The size that a response's `kvs` have in protobuf. A gRPC message begins with its length, so this must be known first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeSize(usize);

impl RangeSize {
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

/// Produces the same bytes as [`Encoding::encode`] for a response with a header and at least one row.
#[derive(Debug)]
pub struct RangeEncoder {
    encoding: Encoding,
    /// The bytes before the first row, until they are returned.
    opening: Vec<u8>,
    /// The bytes after the last row.
    closing: Vec<u8>,
    announced: RangeSize,
    encoded: RangeSize,
}

impl RangeEncoder {
    /// Begins a response whose rows have `size`, and whose other fields are those of `summary`.
    ///
    /// # Errors
    /// The response exceeds gRPC's limit.
    pub fn new(
        encoding: Encoding,
        summary: RangeResponse,
        size: RangeSize,
    ) -> Result<RangeEncoder, Status> {
        debug_assert!(summary.kvs.is_empty() && summary.header.is_some() && summary.count > 0);
        let length = summary.encoded_len() + size.0;
        check_size(length)?;

        let RangeResponse { header, more, count, .. } = summary;
        let before = RangeResponse { header, ..RangeResponse::default() };
        let after = RangeResponse { more, count, ..RangeResponse::default() };
        let (opening, closing) = match encoding {
            Encoding::Grpc => {
                let mut opening = vec![0];
                opening.put_u32(length as u32);
                before.encode_raw(&mut opening);
                (opening, after.encode_to_vec())
            }
            // The array goes between the fields of the two objects, in place of their adjoining braces.
            Encoding::Json => {
                let (before, after) = (encoding.encode(&before), encoding.encode(&after));
                (
                    [&before[..before.len() - 1], br#","kvs":["#].concat(),
                    [b"],", &after[1..]].concat(),
                )
            }
        };
        Ok(RangeEncoder {
            encoding,
            opening,
            closing,
            announced: size,
            encoded: RangeSize::default(),
        })
    }

    /// Encodes the next rows.
    ///
    /// # Errors
    /// The rows exceed the announced size.
    pub fn rows(&mut self, kvs: Vec<KeyValue>) -> Result<Vec<u8>, Status> {
        let before = self.encoded.0;
        kvs.iter().try_for_each(|kv| self.encoded.add(kv, 0))?;
        if self.encoded.0 > self.announced.0 {
            return Err(wrong_size());
        }

        let mut piece = std::mem::take(&mut self.opening);
        let size = self.encoded.0 - before;
        match self.encoding {
            Encoding::Grpc => {
                piece.reserve_exact(size);
                RangeResponse { kvs, ..RangeResponse::default() }.encode_raw(&mut piece);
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
        Ok(piece)
    }

    /// Returns the last piece. Without it, no client can take the earlier ones for a response.
    ///
    /// # Errors
    /// Some of the announced rows are missing.
    pub fn finish(self) -> Result<Vec<u8>, Status> {
        if self.encoded == self.announced { Ok(self.closing) } else { Err(wrong_size()) }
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
    use crate::messages::kv::ResponseHeader;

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
        RangeEncoder::new(encoding, summary(more), size).unwrap()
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
