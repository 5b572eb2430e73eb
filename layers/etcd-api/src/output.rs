//! Turns messages and errors into HTTP responses.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::{Frame, SizeHint};
use plinth_access::tenant::Tenant;
use plinth_data::memory::{Reservation, ResponseBudget, UNCOUNTED_BYTES, UNCOUNTED_STREAM_BYTES};
use plinth_etcd::{Encoding, Message, Status, WatchResponse};
use prost::encoding::message::encoded_len_repeated;
use serde_json::json;

use super::call::{Call, Responses};
use super::error::Error;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// Carries Plinth's explanation of an error whose text etcd has fixed.
const DETAIL: HeaderName = HeaderName::from_static("plinth-detail");
/// The longest wait for the memory of a message that no read has reserved.
const MEMORY_WAIT: Duration = Duration::from_secs(30);
/// The number of the field `events` in a [`WatchResponse`].
pub(super) const EVENTS_FIELD: u32 = 11;

/// The encoded result of a handler.
pub(super) enum Output {
    Single(Bytes),
    Stream(Responses<Bytes>),
    /// One large message.
    Pieces(Responses<Bytes>),
}

impl Output {
    pub(super) async fn single(
        call: &Call,
        encoding: Encoding,
        message: impl Message,
    ) -> Result<Output, Error> {
        encode(call, encoding, message, false).await.map(Output::Single)
    }

    /// Returns a stream that keeps to its user's limit of bytes. Renewals are free, because a pause could let leases expire.
    pub(super) fn stream(call: Call, encoding: Encoding, messages: impl Streamed) -> Output {
        let payer = if call.renews_leases() { Tenant::NONE } else { call.tenant().clone() };
        Output::Stream(payer.meter(messages.encoded(call, encoding)))
    }

    /// Counts the response against its user's limit of bytes. [`Output::stream`] has done that for a stream.
    pub(super) fn charged_to(self, tenant: &Tenant) -> Output {
        match self {
            Output::Single(message) => {
                tenant.charge(message.len());
                Output::Single(message)
            }
            stream @ Output::Stream(_) => stream,
            Output::Pieces(pieces) => Output::Pieces(tenant.meter(pieces)),
        }
    }

    /// Keeps a permit or a share of memory while the rest of a large message is produced.
    pub(super) fn holding(self, resource: impl Send + 'static) -> Output {
        let Output::Pieces(pieces) = self else { return self };
        Output::Pieces(Box::pin(pieces.inspect(move |_| {
            let _held = &resource;
        })))
    }

    pub(super) fn into_stream(self) -> Responses<Bytes> {
        match self {
            Output::Single(message) => Box::pin(futures::stream::iter([Ok(message)])),
            Output::Stream(messages) | Output::Pieces(messages) => messages,
        }
    }

    pub(super) fn into_response(self, call: &Call, encoding: Encoding) -> Response<Body> {
        let may_hold_memory = !matches!(self, Output::Single(_)) || call.has_outgoing();
        let body = match self {
            Output::Single(data) => {
                Body::Whole { data: Some(data), has_trailers: encoding == Encoding::Grpc }
            }
            Output::Pieces(pieces) if encoding == Encoding::Json => Body::JsonPieces(pieces),
            Output::Stream(messages) | Output::Pieces(messages) => {
                Body::Stream { encoding, messages: Some(messages) }
            }
        };

        let response = typed(encoding, body);
        if may_hold_memory { call.outgoing().supervise(response) } else { response }
    }
}

/// The result of a handler that sends many messages.
pub(super) trait Streamed {
    fn encoded(self, call: Call, encoding: Encoding) -> Responses<Bytes>;
}

impl<T: Message> Streamed for Responses<T> {
    fn encoded(mut self, call: Call, encoding: Encoding) -> Responses<Bytes> {
        Box::pin(async_stream::try_stream! {
            while let Some(message) = self.next().await {
                yield encode(&call, encoding, message?, true).await?;
            }
        })
    }
}

/// Memory for streamed messages that have not been built yet. Nothing limits how long it is held until it is filled, so
/// fill it at once.
pub(super) struct Room {
    /// The size of the messages that fit, before encoding.
    pub(super) bytes: usize,
    encoding: Encoding,
    memory: Option<Reservation>,
}

impl Room {
    /// Waits for room for at least `bytes`. Small messages never wait for large ones.
    pub(super) async fn reserve(
        call: &Call,
        encoding: Encoding,
        bytes: usize,
    ) -> Result<Room, Error> {
        let uncounted = UNCOUNTED_STREAM_BYTES / expansion(encoding);
        if bytes <= uncounted {
            return Ok(Room { bytes: uncounted, encoding, memory: None });
        }

        // Further events may arrive during the wait.
        let bytes = bytes.max(UNCOUNTED_BYTES / expansion(encoding));
        Ok(Room { bytes, encoding, memory: Some(reserve(call, encoding, bytes).await?) })
    }

    /// Keeps the memory until the result is dropped, for messages that are encoded piece by piece.
    pub(super) fn hold(self, call: &Call) -> Option<Bytes> {
        self.memory.map(|memory| call.outgoing().hold(Bytes::new(), memory))
    }

    /// Encodes the messages, which hold the memory until the last has been written.
    pub(super) fn fill(self, call: &Call, messages: &[WatchResponse]) -> Vec<Bytes> {
        let parts: Vec<_> = messages.iter().map(|it| self.encoding.encode_streamed(it)).collect();
        let size: usize = parts.iter().map(Vec::len).sum();
        let Some(memory) = self.memory.filter(|_| size > UNCOUNTED_STREAM_BYTES) else {
            return parts.into_iter().map(Bytes::from).collect();
        };

        // Sharing takes a lookup and a further chunk, so it begins only when unsent events pile up.
        let is_scarce = memory.is_scarce();
        let own_lengths = parts.iter().zip(messages).map(|(part, message)| {
            if is_scarce { own_length(self.encoding, message, part.len()) } else { part.len() }
        });
        let own_lengths: Vec<usize> = own_lengths.collect();

        // The shared bytes are counted before the reservation shrinks to the rest.
        let own: Vec<&[u8]> = parts.iter().zip(&own_lengths).map(|(it, end)| &it[..*end]).collect();
        let own = own.concat();
        let shared = parts.into_iter().zip(&own_lengths).map(|(part, start)| {
            (*start < part.len()).then(|| share(call, Bytes::from(part).slice(*start..)))
        });
        let shared: Vec<Option<Bytes>> = shared.collect();
        let mut own = call.outgoing().attach(own.into(), memory);

        // Some JSON clients expect one message in each chunk.
        let pairs = own_lengths.into_iter().zip(shared);
        let chunks = pairs.flat_map(|(length, shared)| [Some(own.split_to(length)), shared]);
        chunks.flatten().filter(|chunk| !chunk.is_empty()).collect()
    }
}

/// Returns how many bytes at the start of an encoded response of `length` bytes are not shared with other streams.
fn own_length(encoding: Encoding, response: &WatchResponse, length: usize) -> usize {
    let shared = match encoding {
        // The events are the last field. The header and the watch's id precede them, and differ between streams.
        Encoding::Grpc => encoded_len_repeated(EVENTS_FIELD, &response.events),
        Encoding::Json => length,
    };
    if shared > UNCOUNTED_STREAM_BYTES { length - shared } else { length }
}

fn share(call: &Call, encoded: Bytes) -> Bytes {
    call.server().shared_events.attach(call.outgoing(), &budget(call, encoded.len()), encoded)
}

/// Returns the budget for `bytes` of encoded messages that no read has reserved.
fn budget(call: &Call, bytes: usize) -> ResponseBudget {
    let server = call.server();
    let budget = if bytes <= UNCOUNTED_BYTES { &server.small_events } else { &server.events };
    budget.of(call.tenant())
}

/// Returns the bytes to reserve for each byte of a message.
fn expansion(encoding: Encoding) -> usize {
    if encoding == Encoding::Json { 2 } else { 1 }
}

/// Waits for the memory of messages of `bytes` that no read has reserved.
async fn reserve(call: &Call, encoding: Encoding, bytes: usize) -> Result<Reservation, Status> {
    let bytes = bytes * expansion(encoding);
    let budget = budget(call, bytes);
    // A revision cannot be divided, so one that exceeds the budget takes all of it.
    let reserving = budget.take(bytes.min(budget.limit()), MEMORY_WAIT);
    // Boxed to keep the future of every call small. The call may have committed, so the error must not suggest otherwise.
    Box::pin(reserving).await.map_err(|_| Status::TIMEOUT)
}

/// Returns an encoded part of a response, which holds the `memory` of its read until it has been written.
pub(super) fn piece(call: &Call, encoded: Vec<u8>, memory: Reservation) -> Bytes {
    call.outgoing().attach(encoded.into(), memory)
}

async fn encode(
    call: &Call,
    encoding: Encoding,
    message: impl Message,
    is_streamed: bool,
) -> Result<Bytes, Error> {
    let mut reservations = call.take_reservations();
    let size = message.encoded_len();
    let encode =
        || if is_streamed { encoding.encode_streamed(&message) } else { encoding.encode(&message) };
    let uncounted = if is_streamed { UNCOUNTED_STREAM_BYTES } else { UNCOUNTED_BYTES };
    if size <= uncounted {
        return Ok(encode().into());
    }

    // One reservation is resized to cover the encoded message. Any others end with the decoded one.
    let memory = match reservations.pop() {
        Some(memory) => memory,
        None => reserve(call, encoding, size).await?,
    };
    Ok(piece(call, encode(), memory))
}

/// The body of a response.
pub(super) enum Body {
    Whole {
        data: Option<Bytes>,
        has_trailers: bool,
    },
    Stream {
        encoding: Encoding,
        messages: Option<BoxStream<'static, Result<Bytes, Error>>>,
    },
    /// An error aborts this body, because its status of 200 has been sent.
    JsonPieces(Responses<Bytes>),
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let frame = match self.get_mut() {
            Body::Whole { data, has_trailers } => match data.take() {
                Some(data) => Some(Frame::data(data)),
                None => std::mem::take(has_trailers).then(success),
            },
            Body::JsonPieces(pieces) => {
                let abort = |error: Error| io::Error::other(error.status().message.to_string());
                return pieces.poll_next_unpin(task).map_ok(Frame::data).map_err(abort);
            }
            Body::Stream { messages: None, .. } => None,
            Body::Stream { encoding, messages: open @ Some(_) } => {
                let next = open
                    .as_mut()
                    .map_or(Poll::Ready(None), |messages| messages.poll_next_unpin(task));
                match std::task::ready!(next) {
                    Some(Ok(data)) => Some(Frame::data(data)),
                    end => {
                        *open = None;
                        last_frame(*encoding, end.and_then(Result::err))
                    }
                }
            }
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(
            self,
            Body::Whole { data: None, has_trailers: false } | Body::Stream { messages: None, .. }
        )
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Whole { data, has_trailers: false } => {
                SizeHint::with_exact(data.as_ref().map_or(0, Bytes::len) as u64)
            }
            _ => SizeHint::default(),
        }
    }
}

fn success() -> Frame<Bytes> {
    Frame::trailers(HeaderMap::from_iter([(GRPC_STATUS, HeaderValue::from_static("0"))]))
}

fn last_frame(encoding: Encoding, error: Option<Error>) -> Option<Frame<Bytes>> {
    match (encoding, error) {
        (Encoding::Grpc, None) => Some(success()),
        (Encoding::Grpc, Some(error)) => Some(Frame::trailers(grpc_status(&error))),
        (Encoding::Json, None) => None,
        (Encoding::Json, Some(error)) => {
            let (status, http) = (error.status(), http_status(&error));
            let error = json!({"error": {
                "grpc_code": status.code as i32,
                "http_code": http.as_u16(),
                "message": status.message,
                "http_status": http.canonical_reason(),
            }});
            Some(Frame::data(format!("{error}\n").into()))
        }
    }
}

fn grpc_status(error: &Error) -> HeaderMap {
    let Status { code, message } = error.status();
    let mut headers = HeaderMap::new();
    // The message is percent-encoded, so it is always a valid header.
    let _ = tonic::Status::new(*code, message.as_ref()).add_header(&mut headers);
    headers.extend(detail(error));
    headers
}

/// gRPC allows only printable ASCII in metadata, and clients limit its size.
fn detail(error: &Error) -> Option<(HeaderName, HeaderValue)> {
    let printable = |byte: u8| if byte.is_ascii_graphic() { byte } else { b' ' };
    let text: Vec<u8> = error.cause()?.0.detail.bytes().take(1 << 10).map(printable).collect();
    Some((DETAIL, HeaderValue::from_bytes(text.trim_ascii()).ok()?))
}

pub(super) fn http_status(error: &Error) -> StatusCode {
    StatusCode::from_u16(error.status().http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Returns the response to a call that failed before its first message.
pub(super) fn error_response(encoding: Encoding, error: &Error) -> Response<Body> {
    let Status { code, message } = error.status();
    let (mut response, headers) = match encoding {
        Encoding::Grpc => {
            (typed(encoding, Body::Whole { data: None, has_trailers: false }), grpc_status(error))
        }
        Encoding::Json => {
            let body = json!({"error": message, "code": *code as i32, "message": message});
            (json_response(http_status(error), &body), detail(error).into_iter().collect())
        }
    };
    response.headers_mut().extend(headers);
    response
}

pub(super) fn json_response(status: StatusCode, body: &serde_json::Value) -> Response<Body> {
    let mut response = typed(
        Encoding::Json,
        Body::Whole { data: Some(body.to_string().into()), has_trailers: false },
    );
    *response.status_mut() = status;
    response
}

fn typed(encoding: Encoding, body: Body) -> Response<Body> {
    let kind = match encoding {
        Encoding::Grpc => const { HeaderValue::from_static("application/grpc") },
        Encoding::Json => const { HeaderValue::from_static("application/json") },
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

#[cfg(test)]
mod tests {
    use plinth_etcd::{Event, KeyValue};

    use super::*;
    use crate::convert::header;

    #[test]
    fn responses_with_the_same_events_share_all_of_them() {
        let shared_part = |watch_id: i64, revision: u64, bytes: usize| {
            let kv = KeyValue { value: vec![b'v'; bytes].into(), ..KeyValue::default() };
            let response = WatchResponse {
                header: header(plinth_types::Version(revision)),
                watch_id,
                events: vec![Event { kv: Some(kv), ..Event::default() }; 2],
                ..WatchResponse::default()
            };
            let mut encoded = Encoding::Grpc.encode_streamed(&response);
            encoded.split_off(own_length(Encoding::Grpc, &response, encoded.len()))
        };

        assert!(shared_part(0, 5, 1_000).len() > 2_000);
        assert_eq!(shared_part(0, 5, 1_000), shared_part(300, 1 << 40, 1_000));
        assert!(shared_part(0, 5, 100).is_empty());
    }
}
