//! Random connections, encoded in the ways that RFC 7541 and RFC 9113 allow, and cut into reads at random places.
//!
//! The seed is fixed. `PROPTEST_RNG_SEED` and `PROPTEST_CASES` select others.

use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::frames::{FrameFilter, PREFACE};

const AUTHORITY: &str = ":authority";
const TABLE_BYTES: usize = 4_096;
/// The leading bits of a literal that is added to the table.
const ADDED: u8 = 0x40;

#[derive(Clone, Debug)]
struct Field {
    name: &'static str,
    value: String,
    /// The leading bits, if it is sent as a literal.
    literal: u8,
    /// True if the field or its name is taken from a table where possible.
    uses_tables: bool,
    is_huffman: bool,
}

#[derive(Clone, Debug)]
struct Call {
    table_bytes: Option<usize>,
    authority: Option<Field>,
    headers: Vec<Field>,
    padding: Option<u8>,
    has_priority: bool,
    /// The places in the block at which a CONTINUATION frame begins.
    continuations: Vec<Index>,
    body: Vec<u8>,
}

fn field(names: &'static [&'static str]) -> impl Strategy<Value = Field> {
    // Short values recur, so that they are found in the table. Long ones evict entries.
    let length = prop_oneof![3 => 0..2_usize, 1 => 0..400_usize];
    let value = (0..3_usize, length).prop_map(|(part, count)| ["a", ",", ":"][part].repeat(count));
    let literal = select(vec![0x00, 0x10, ADDED, ADDED, ADDED]);
    (select(names), value, literal, any::<(bool, bool)>()).prop_map(
        |(name, value, literal, (uses_tables, is_huffman))| Field {
            name,
            value,
            literal,
            uses_tables,
            is_huffman,
        },
    )
}

prop_compose! {
    fn call()(
        table_bytes in option::weighted(0.1, prop_oneof![0..500_usize, Just(TABLE_BYTES)]),
        authority in option::weighted(0.9, field(&[AUTHORITY])),
        headers in vec(field(&["a", "user", "authority"]), 0..6),
        padding in any::<Option<u8>>(),
        has_priority in any::<bool>(),
        continuations in vec(any::<Index>(), 0..3),
        body in vec(any::<u8>(), 0..20),
    ) -> Call {
        Call { table_bytes, authority, headers, padding, has_priority, continuations, body }
    }
}

/// A client's side of a connection.
struct Encoder {
    /// Names and values, newest first.
    table: VecDeque<(&'static str, String)>,
    table_bytes: usize,
    sent: Vec<u8>,
}

impl Encoder {
    fn connection(calls: &[Call]) -> Vec<u8> {
        let mut encoder =
            Encoder { table: VecDeque::new(), table_bytes: TABLE_BYTES, sent: PREFACE.to_vec() };
        encoder.frame(4, 0, 0, &[]);
        for (stream, call) in (1..).step_by(2).zip(calls) {
            encoder.call(stream, call);
        }
        encoder.sent
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.sent.extend(&(payload.len() as u32).to_be_bytes()[1..]);
        self.sent.extend([kind, flags]);
        self.sent.extend(stream.to_be_bytes());
        self.sent.extend(payload);
    }

    fn call(&mut self, stream: u32, call: &Call) {
        let block = self.block(call);
        let fragments = split(&block, &call.continuations);
        let end_headers = |index: usize| if index + 1 == fragments.len() { 0x04 } else { 0 };

        let mut payload = Vec::from_iter(call.padding);
        if call.has_priority {
            payload.extend([0, 0, 0, 0, 7]);
        }
        payload.extend(fragments[0]);
        payload.resize(payload.len() + usize::from(call.padding.unwrap_or(0)), 0);
        let flags = u8::from(call.body.is_empty())
            | (u8::from(call.padding.is_some()) << 3)
            | (u8::from(call.has_priority) << 5);
        self.frame(1, flags | end_headers(0), stream, &payload);

        for (index, fragment) in fragments.iter().enumerate().skip(1) {
            self.frame(9, end_headers(index), stream, fragment);
        }
        if !call.body.is_empty() {
            self.frame(0, 0x01, stream, &call.body);
        }
    }

    fn block(&mut self, call: &Call) -> Vec<u8> {
        let mut block = Vec::new();
        if let Some(table_bytes) = call.table_bytes {
            block.extend(integer(0x20, 0x1f, table_bytes));
            self.table_bytes = table_bytes;
            self.evict();
        }

        // POST, http and /, from the static table.
        block.extend([0x83, 0x86, 0x84]);
        for field in call.authority.iter().chain(&call.headers) {
            block.extend(self.field(field));
        }
        block
    }

    fn field(&mut self, field: &Field) -> Vec<u8> {
        let Field { name, ref value, literal, uses_tables, is_huffman } = *field;
        let whole = self.table.iter().position(|it| it.0 == name && it.1 == *value);
        if let Some(age) = whole.filter(|_| uses_tables) {
            return integer(0x80, 0x7f, 62 + age);
        }

        // The oldest entry has the most authorities before it.
        let dynamic = self.table.iter().rposition(|it| it.0 == name).map(|age| 62 + age);
        let index = dynamic.or((name == AUTHORITY).then_some(1)).filter(|_| uses_tables);
        let mask = if literal == ADDED { 0x3f } else { 0x0f };
        let mut bytes = integer(literal, mask, index.unwrap_or(0));
        if index.is_none() {
            bytes.extend(string(name, is_huffman));
        }
        bytes.extend(string(value, is_huffman));

        if literal == ADDED {
            self.table.push_front((name, value.clone()));
            self.evict();
        }
        bytes
    }

    fn evict(&mut self) {
        let size = |(name, value): &(&str, String)| 32 + name.len() + value.len();
        while self.table.iter().map(size).sum::<usize>() > self.table_bytes {
            self.table.pop_back();
        }
    }
}

fn integer(leading_bits: u8, mask: u8, value: usize) -> Vec<u8> {
    let mut bytes = vec![leading_bits | value.min(usize::from(mask)) as u8];
    let mut rest = value.checked_sub(usize::from(mask));
    while let Some(value) = rest {
        rest = Some(value / 128).filter(|rest| *rest > 0);
        bytes.push((value % 128) as u8 + if rest.is_some() { 128 } else { 0 });
    }
    bytes
}

fn string(text: &str, is_huffman: bool) -> Vec<u8> {
    if !is_huffman {
        return [&integer(0x00, 0x7f, text.len())[..], text.as_bytes()].concat();
    }

    let bits: String = text.chars().map(huffman_code).collect();
    let padded = bits.clone() + "1111111";
    let byte = |index: usize| u8::from_str_radix(&padded[8 * index..8 * index + 8], 2).unwrap();
    let code: Vec<u8> = (0..bits.len().div_ceil(8)).map(byte).collect();
    [integer(0x80, 0x7f, code.len()), code].concat()
}

/// From appendix B of RFC 7541.
fn huffman_code(character: char) -> &'static str {
    match character {
        ',' => "11111010",
        ':' => "1011100",
        'a' => "00011",
        'e' => "00101",
        'h' => "100111",
        'i' => "00110",
        'o' => "00111",
        'r' => "101100",
        's' => "01000",
        't' => "01001",
        'u' => "101101",
        'y' => "1111010",
        other => panic!("no field has {other:?}"),
    }
}

/// Returns one part more than there are cuts. Parts may be empty.
fn split<'a>(bytes: &'a [u8], cuts: &[Index]) -> Vec<&'a [u8]> {
    let mut bounds = vec![0, bytes.len()];
    bounds.extend(cuts.iter().map(|cut| cut.index(bytes.len() + 1)));
    bounds.sort_unstable();
    bounds.iter().zip(&bounds[1..]).map(|(start, end)| &bytes[*start..*end]).collect()
}

fn filtered(sent: &[u8], cuts: &[Index]) -> Vec<u8> {
    let (mut filter, mut output) = (FrameFilter::default(), Vec::new());
    for part in split(sent, cuts) {
        let mut buffer = part.to_vec();
        let (length, overflow) = filter.process(&mut buffer);
        output.extend(&buffer[..length]);
        output.extend(overflow);
    }
    output
}

/// Returns the headers and the body of the first `count` requests that a real server finds in a connection's bytes.
async fn decode(bytes: &[u8], count: usize) -> Vec<(HeaderMap, Bytes)> {
    let (mut client, server) = tokio::io::duplex(1 << 20);
    client.write_all(bytes).await.unwrap();

    let (sender, mut requests) = mpsc::unbounded_channel();
    let service = service_fn(move |request: Request<Incoming>| {
        sender.send(request).unwrap();
        pending::<io::Result<Response<Empty<Bytes>>>>()
    });
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(server), service);
    let mut tasks = JoinSet::new();
    tasks.spawn(server);

    let mut decoded = Vec::new();
    for _ in 0..count {
        let request = timeout(Duration::from_secs(10), requests.recv()).await;
        let (head, body) =
            request.expect("a reset stream").expect("a closed connection").into_parts();
        assert_eq!(head.uri.authority(), None);
        decoded.push((head.headers, body.collect().await.unwrap().to_bytes()));
    }
    decoded
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_server_gets_every_request_without_its_authority(
        calls in vec(call(), 1..30),
        cuts in vec(any::<Index>(), 0..60),
    ) {
        let bytes = filtered(&Encoder::connection(&calls), &cuts);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let requests = runtime.block_on(decode(&bytes, calls.len()));

        for (call, (headers, body)) in calls.iter().zip(requests) {
            let mut expected = HeaderMap::new();
            for field in &call.headers {
                expected.append(field.name, HeaderValue::from_str(&field.value).unwrap());
            }
            prop_assert_eq!(headers, expected);
            prop_assert_eq!(&body[..], &call.body[..]);
        }
    }

    #[test]
    fn the_output_does_not_depend_on_the_reads_even_if_the_input_is_damaged(
        calls in vec(call(), 1..6),
        damage in vec(any::<(Index, u8)>(), 0..6),
        cuts in vec(any::<Index>(), 1..200),
    ) {
        let mut sent = Encoder::connection(&calls);
        for (place, byte) in damage {
            let place = place.index(sent.len());
            sent[place] = byte;
        }
        prop_assert_eq!(filtered(&sent, &cuts), filtered(&sent, &[]));
    }
}
