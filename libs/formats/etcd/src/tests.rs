//! Both encodings against fixed examples, generated messages and bad input.

use std::fmt::Debug;

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::*;

const ENCODINGS: [Encoding; 2] = [Encoding::Grpc, Encoding::Json];
const SEEDS: u64 = 300;

/// Generates messages in which defaults and extreme values are common.
struct Generator(ChaCha8Rng);

impl Generator {
    fn new(seed: u64) -> Generator {
        Generator(ChaCha8Rng::seed_from_u64(seed))
    }

    fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end)
    }

    fn flag(&mut self) -> bool {
        self.0.random()
    }

    fn integer(&mut self) -> i64 {
        [0, 0, -1, i64::MIN, i64::MAX, self.0.random()][self.below(6)]
    }

    /// Includes numbers that have no name.
    fn variant(&mut self) -> i32 {
        self.0.random_range(-1..6)
    }

    fn list<T>(&mut self, mut element: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(4)).map(|_| element(self)).collect()
    }

    fn bytes(&mut self) -> Bytes {
        (0..self.below(6)).map(|_| self.0.random::<u8>()).collect()
    }

    fn transaction(&mut self, depth: usize) -> TxnRequest {
        TxnRequest {
            compare: self.list(Self::compare),
            success: self.list(|it| it.operation(depth)),
            failure: self.list(|it| it.operation(depth)),
        }
    }

    fn compare(&mut self) -> Compare {
        let number = self.integer();
        let operands =
            [Operand::Version, Operand::CreateRevision, Operand::ModRevision, Operand::Lease];
        let operand = match self.below(6) {
            4 => Some(Operand::Value(self.bytes())),
            index => operands.get(index).map(|operand| operand(number)),
        };
        Compare {
            result: self.variant(),
            target: self.variant(),
            key: self.bytes(),
            operand,
            range_end: self.bytes(),
        }
    }

    fn operation(&mut self, depth: usize) -> RequestOp {
        let (key, other, number, flag) = (self.bytes(), self.bytes(), self.integer(), self.flag());
        let request = match self.below(5) {
            0 => Request::Range(RangeRequest {
                key,
                range_end: other,
                min_mod_revision: number,
                sort_target: self.variant(),
                keys_only: flag,
                ..Default::default()
            }),
            1 => Request::Put(PutRequest {
                key,
                value: other,
                lease: number,
                prev_kv: flag,
                ..Default::default()
            }),
            2 => Request::DeleteRange(DeleteRangeRequest { key, range_end: other, prev_kv: flag }),
            3 if depth > 0 => Request::Txn(self.transaction(depth - 1)),
            _ => return RequestOp::default(),
        };
        RequestOp { request: Some(request) }
    }

    fn row(&mut self) -> Option<KeyValue> {
        let row = KeyValue {
            key: self.bytes(),
            mod_revision: self.integer(),
            value: self.bytes(),
            ..Default::default()
        };
        self.flag().then_some(row)
    }

    fn watch_response(&mut self) -> WatchResponse {
        WatchResponse {
            header: Some(ResponseHeader {
                cluster_id: self.integer().cast_unsigned(),
                ..Default::default()
            }),
            watch_id: self.integer(),
            // These characters could mislead the scanner that finds the end of a JSON message.
            cancel_reason: self
                .list(|it| ['"', '\\', '}', '{', '[', 'é'][it.below(6)])
                .into_iter()
                .collect(),
            events: self.list(|it| Event { kind: it.variant(), kv: it.row(), prev_kv: it.row() }),
            ..Default::default()
        }
    }
}

fn decode<T: Message>(encoding: Encoding, body: impl Into<Bytes>) -> Result<T, Status> {
    encoding.decode(body.into()).map(|decoded| decoded.message)
}

fn assert_round_trip<T: Message + PartialEq + Debug>(message: &T, seed: u64) {
    for encoding in ENCODINGS {
        assert_eq!(
            decode(encoding, encoding.encode(message)).as_ref(),
            Ok(message),
            "seed {seed}, {encoding:?}"
        );
    }
    let other = respelled(serde_json::to_value(message).unwrap());
    assert_eq!(
        decode(Encoding::Json, format!("{other:#}")).as_ref(),
        Ok(message),
        "seed {seed}: {other}"
    );
}

/// Rewrites a message with names in camel case, integers as numbers, unpadded URL base64, and an unknown field.
fn respelled(value: Value) -> Value {
    let Value::Object(fields) = value else {
        return value
            .as_array()
            .map_or(value.clone(), |list| list.iter().cloned().map(respelled).collect());
    };
    let respell = |(name, value): (String, Value)| {
        let value = match (name.as_str(), value.as_str()) {
            ("key" | "value" | "range_end", Some(text)) => {
                json!(text.replace('+', "-").replace('/', "_").replace('=', ""))
            }
            (_, Some(text)) => serde_json::from_str(text).map_or(value.clone(), Value::Number),
            (_, None) => respelled(value),
        };
        let mut words = name.split('_');
        let first = words.next().unwrap().to_owned();
        (words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..]), value)
    };
    fields.into_iter().map(respell).chain([("unknown".to_owned(), json!({"a": null}))]).collect()
}

#[test]
fn generated_messages_survive_both_encodings_and_every_json_spelling() {
    for seed in 0..SEEDS {
        let mut generator = Generator::new(seed);
        assert_round_trip(&generator.transaction(3), seed);
        assert_round_trip(&generator.watch_response(), seed);
    }
}

#[test]
fn whole_numbers_are_read_exactly_in_requests_and_streams() {
    for (number, expected) in [
        ("30.0", Some(30)),
        ("1.5e3", Some(1_500)),
        (r#""1.5e3""#, Some(1_500)),
        ("9007199254740993.0", Some((1 << 53) + 1)),
        ("30.5", None),
        ("1e19", None),
    ] {
        let body = format!(r#"{{"lease": {number}}}"#);
        let mut stream = StreamDecoder::new(Encoding::Json);
        stream.push(body.as_bytes());
        let streamed: Option<PutRequest> = stream.next_message().ok().flatten();
        assert_eq!(streamed, decode(Encoding::Json, body).ok(), "{number}");
        assert_eq!(streamed.map(|put| put.lease), expected, "{number}");
    }
}

#[test]
fn streams_yield_the_same_messages_however_they_are_chunked() {
    for (seed, encoding) in (0..SEEDS).zip(ENCODINGS.into_iter().cycle()) {
        let mut generator = Generator::new(seed);
        let sent = generator.list(Generator::watch_response);
        let separator: &[u8] =
            if encoding == Encoding::Json && generator.flag() { b"\r\n " } else { b"" };
        let body: Vec<u8> =
            sent.iter().flat_map(|it| [&encoding.encode(it), separator].concat()).collect();
        let (mut decoder, mut received) =
            (StreamDecoder::new(encoding), Vec::<WatchResponse>::new());
        for chunk in body.chunks(1 + generator.below(60)) {
            decoder.push(chunk);
            received.extend(std::iter::from_fn(|| decoder.next_message().unwrap()));
        }
        assert_eq!((received, decoder.check_end()), (sent, Ok(())), "seed {seed}");
    }
}

#[test]
fn damaged_requests_are_refused_or_decode_to_a_valid_message() {
    let mut refused = 0;
    for (seed, encoding) in (0..SEEDS).zip(ENCODINGS.into_iter().cycle()) {
        let mut generator = Generator::new(seed);
        let mut body = encoding.encode(&generator.transaction(2));
        let cut = body[..1 + generator.below(body.len() - 1)].to_vec();
        assert_eq!(
            decode::<TxnRequest>(encoding, cut).unwrap_err().code,
            Code::InvalidArgument,
            "seed {seed}"
        );
        let at = generator.below(body.len());
        body[at] = generator.0.random();
        match decode::<TxnRequest>(encoding, body) {
            Ok(message) => assert_round_trip(&message, seed),
            Err(_) => refused += 1,
        }
    }
    assert!(refused > SEEDS / 2, "only {refused} were refused");
}

#[test]
fn json_has_etcds_names_and_omits_defaults_except_alternatives() {
    let header = Some(ResponseHeader { cluster_id: u64::MAX, revision: 7, ..Default::default() });
    let lease = LeaseTimeToLiveResponse {
        header,
        id: 5,
        ttl: -1,
        granted_ttl: 0,
        keys: vec!["a?>".into()],
    };
    let expected = r#"{"header":{"cluster_id":"18446744073709551615","revision":"7"},"ID":"5","TTL":"-1","keys":["YT8+"]}"#;
    assert_eq!(serde_json::to_string(&lease).unwrap(), expected);

    let events = [EventType::Put, EventType::Delete]
        .map(|kind| Event { kind: kind.into(), ..Default::default() });
    let response = WatchResponse { events: events.into(), ..Default::default() };
    assert_eq!(
        Encoding::Json.encode_streamed(&response),
        b"{\"result\":{\"events\":[{},{\"type\":\"DELETE\"}]}}\n"
    );

    let compare = Compare { operand: Some(Operand::CreateRevision(0)), ..Default::default() };
    assert_eq!(serde_json::to_value(compare).unwrap(), json!({"create_revision": "0"}));
}

#[test]
fn json_accepts_nulls_and_empty_bodies_and_refuses_wrong_types() {
    let create = r#"{"key": "YW\nJj", "range_end": null, "filters": ["NODELETE", 0]}"#;
    let expected =
        WatchCreateRequest { key: "abc".into(), filters: vec![1, 0], ..Default::default() };
    assert_eq!(decode(Encoding::Json, create), Ok(expected));
    assert_eq!(decode(Encoding::Json, ""), Ok(StatusRequest {}));
    let long = format!(r#"{{"limit": "{}"}}"#, "x".repeat(10_000));
    for wrong in [
        r#"{"key": "!"}"#,
        r#"{"limit": 1.5}"#,
        r#"{"limit": 9223372036854775808}"#,
        r#"{"sort_order": "UP"}"#,
        "[]",
        "{}{}",
        &long,
    ] {
        let status = decode::<RangeRequest>(Encoding::Json, wrong.to_owned()).unwrap_err();
        assert!(status.code == Code::InvalidArgument && status.message.len() < 400, "{status}");
    }
}

#[test]
fn nesting_and_elements_are_limited_alike_in_both_encodings() {
    let wrap = |request| TxnRequest {
        failure: vec![RequestOp { request: Some(request) }],
        ..Default::default()
    };
    let nested = |depth| {
        (1..depth)
            .fold(wrap(Request::Put(PutRequest::default())), |inner, _| wrap(Request::Txn(inner)))
    };
    // The nested transaction is an element too.
    let wide = |elements: usize| {
        wrap(Request::Txn(TxnRequest {
            compare: vec![Compare::default(); elements - 1],
            ..Default::default()
        }))
    };
    for encoding in ENCODINGS {
        let memory = |request: TxnRequest| {
            encoding.decode::<TxnRequest>(encoding.encode(&request).into()).map(|it| it.memory)
        };
        memory(nested(DEPTH_LIMIT)).unwrap();
        assert!(memory(nested(DEPTH_LIMIT + 1)).unwrap_err().message.contains("nested too deeply"));
        assert!(memory(wide(ELEMENT_LIMIT)).unwrap() > ELEMENT_LIMIT * size_of::<Compare>());
        assert_eq!(memory(wide(ELEMENT_LIMIT + 1)), Err(Status::TOO_MANY_OPS));
    }
    let unknown = format!(r#"{{"unknown": {}"#, "[".repeat(100_000));
    assert!(
        decode::<PutRequest>(Encoding::Json, unknown)
            .unwrap_err()
            .message
            .contains("nested too deeply")
    );
}

#[test]
fn sizes_are_limited_before_the_message_has_arrived() {
    // A field takes four bytes besides its value.
    let put = |size: usize| PutRequest { value: vec![0; size - 4].into(), ..Default::default() };
    for encoding in ENCODINGS {
        decode::<PutRequest>(encoding, encoding.encode(&put(REQUEST_LIMIT))).unwrap();
        let over = decode::<PutRequest>(encoding, encoding.encode(&put(REQUEST_LIMIT + 1)));
        assert_eq!(over.map(drop), Err(Status::REQUEST_TOO_LARGE));
        let mut decoder = StreamDecoder::new(encoding);
        decoder.push(&encoding.encode(&put(2 * STREAM_MESSAGE_LIMIT))[..=STREAM_MESSAGE_LIMIT]);
        assert_eq!(decoder.next_message::<PutRequest>().unwrap_err().code, Code::ResourceExhausted);
    }
    let code = |start: &[u8]| Encoding::Grpc.check_partial(start).unwrap_err().code;
    assert_eq!(code(&[0, 0xff, 0xff, 0xff, 0xff]), Code::ResourceExhausted);
    assert_eq!(code(&[1, 0, 0, 0, 1]), Code::Unimplemented);
    assert_eq!(code(&[0; 10]), Code::InvalidArgument, "two messages");
}
