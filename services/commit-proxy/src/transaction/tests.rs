use super::*;
use plinth_types::{AtomicOp, Epoch, Key, LeaseId, Row, Value};

fn request(mutations: Vec<Mutation>) -> CommitRequest {
    CommitRequest {
        epoch: Epoch(1),
        read_version: None,
        reads: vec![],
        writes: vec![],
        mutations,
        stamps: vec![],
        system: false,
        begins: false,
        has_attempt: false,
    }
}

fn set(key: &[u8], value: usize) -> Mutation {
    Mutation::Set { key: Key::from(key), value: Value::from(vec![b'v'; value]) }
}

fn clear(from: &[u8], to: Option<&[u8]>) -> Mutation {
    Mutation::ClearRange(KeyRange { from: Key::from(from), to: to.map(Key::from) })
}

fn error(request: CommitRequest) -> TransactionError {
    Transaction::validate(request).unwrap_err()
}

#[test]
fn what_is_changed_conflicts() {
    let transaction =
        Transaction::validate(request(vec![set(b"a", 1), clear(b"b", Some(b"c"))])).unwrap();
    let expected = [KeyRange::single(&"a".into()), KeyRange::new("b".into(), "c".into())];
    assert_eq!(transaction.writes, expected);
    assert_eq!(transaction.bytes, 4 + 2 * PART_OVERHEAD);
    let clipped = transaction.footprint(&KeyRange::new("b\0".into(), "d".into()));
    assert_eq!(clipped.writes, [KeyRange::new("b\0".into(), "c".into())]);
}

#[test]
fn users_stay_below_the_systems_keys_and_within_limits() {
    let system = |request| matches!(error(request), TransactionError::SystemKey { .. });
    assert!(system(request(vec![set(b"a", 1), set(b"\xff/x", 1)])));
    assert!(system(request(vec![clear(b"a", None)])));
    assert!(system(request(vec![clear(b"a", Some(b"\xff\0"))])));
    assert!(Transaction::validate(request(vec![clear(b"a", Some(b"\xff"))])).is_ok());
    let longest = vec![b'k'; KEY_LIMIT];
    assert!(Transaction::validate(request(vec![set(&longest, VALUE_LIMIT)])).is_ok());
    let too_long = vec![b'k'; KEY_LIMIT + 1];
    let expected = TransactionError::Limit {
        field: "mutations[0]'s key".to_owned(),
        actual: KEY_LIMIT + 1,
        limit: KEY_LIMIT,
    };
    assert_eq!(error(request(vec![set(&too_long, 0)])), expected);
    let large = error(request(vec![set(b"a", LARGE_VALUE_LIMIT + 1)]));
    assert!(matches!(large, TransactionError::Limit { limit: LARGE_VALUE_LIMIT, .. }));
    let many = error(request(vec![set(b"a", VALUE_LIMIT); 101]));
    assert!(matches!(many, TransactionError::Limit { limit: TRANSACTION_LIMIT, .. }));
    let exempt = CommitRequest {
        system: true,
        ..request(vec![set(b"\xff/system/config", VALUE_LIMIT + 1); 101])
    };
    assert!(Transaction::validate(exempt).is_ok());
}

#[test]
fn a_transaction_may_be_as_large_as_is_said_and_no_larger() {
    let key = |number: usize| format!("{number:04}").into_bytes();
    let full = TRANSACTION_LIMIT / (VALUE_LIMIT + 4);
    let rest = TRANSACTION_LIMIT - full * (VALUE_LIMIT + 4) - 4;
    let of = |last: usize| {
        let mut mutations: Vec<Mutation> =
            (0..full).map(|number| set(&key(number), VALUE_LIMIT)).collect();
        mutations.push(set(&key(full), last));
        mutations
    };
    // The client's marker is beside.
    let marker = Key::from(&b"\xff/idempotency/attempt/x"[..]);
    let marked = |mut mutations: Vec<Mutation>| {
        mutations.push(set(marker.as_bytes(), 10));
        let reads = vec![KeyRange::single(&marker)];
        CommitRequest { read_version: Some(Version(1)), reads, ..request(mutations) }
    };
    assert!(Transaction::validate(request(of(rest))).is_ok());
    assert!(Transaction::validate(marked(of(rest))).is_ok());
    let expected = TransactionError::Limit {
        field: "the transaction".to_owned(),
        actual: TRANSACTION_LIMIT + 1,
        limit: TRANSACTION_LIMIT,
    };
    assert_eq!(error(request(of(rest + 1))), expected);
    assert_eq!(error(marked(of(rest + 1))), expected);
    let ranges = CommitRequest {
        writes: vec![KeyRange::new("a".into(), "b".into())],
        ..request(of(rest - 1))
    };
    assert_eq!(error(ranges), expected, "conflict ranges count");
}

#[test]
fn a_transaction_has_so_many_parts_at_most() {
    let clears = |count: usize| request(vec![Mutation::Clear { key: "k".into() }; count]);
    assert!(Transaction::validate(clears(TRANSACTION_PARTS)).is_ok());
    let actual = TRANSACTION_PARTS + OWN_PARTS + 1;
    let expected = TransactionError::Parts { actual, limit: TRANSACTION_PARTS };
    assert_eq!(error(clears(actual)), expected);
    let many = Transaction::validate(clears(1_000)).unwrap();
    assert!(many.bytes >= 64_000, "many small ones fill a batch: {}", many.bytes);
}

#[test]
fn appends_fill_a_batch_and_there_are_so_many_at_most() {
    let appends = |count: usize| {
        let (key, operand) = (Key::from("k"), Value::from("v"));
        request(vec![Mutation::Atomic { key, op: AtomicOp::AppendIfFits, operand }; count])
    };
    let most = Transaction::validate(appends(TRANSACTION_APPENDS)).unwrap();
    assert!(most.bytes >= 1_000_000, "{}", most.bytes);
    let expected =
        TransactionError::Appends { actual: TRANSACTION_APPENDS + 1, limit: TRANSACTION_APPENDS };
    assert_eq!(error(appends(TRANSACTION_APPENDS + 1)), expected);
    assert_eq!(Problem::from(expected).code, ErrorCode::LimitExceeded);
}

#[test]
fn outcomes_of_ids_are_the_only_system_keys_that_a_transaction_may_write() {
    let accepted = |key: &[u8]| Transaction::validate(request(vec![set(key, 1)])).is_ok();
    assert!(accepted(b"\xff/idempotency/x"));
    for key in [&b"\xff/idempotency"[..], b"\xff/idempotency0", b"\xff/system/epoch", b"\xff"] {
        assert!(!accepted(key), "{key:?}");
    }
    let across = clear(b"\xff/idempotency/", Some(b"\xff/idempotency1"));
    assert!(Transaction::validate(request(vec![across])).is_err());
}

fn stamp(mutation: u32, part: StampPart, offset: u32) -> StampPlace {
    StampPlace { mutation, part, offset }
}

#[test]
fn a_versionstamp_is_written_where_it_is_asked_for() {
    let pair = |key: &[u8], value: &[u8]| Mutation::Set { key: key.into(), value: value.into() };
    let mutations = vec![set(b"a", 1), pair(b"job/0123456789/x", b"v"), pair(b"k", b"0123456789")];
    let stamps = vec![stamp(1, StampPart::Key, 4), stamp(2, StampPart::Value, 0)];
    let mut transaction =
        Transaction::validate(CommitRequest { stamps, ..request(mutations) }).unwrap();
    let before = [KeyRange::single(&"a".into()), KeyRange::single(&"k".into())];
    assert_eq!(transaction.writes, before);
    transaction.stamp(Versionstamp { version: Version(0x0102), index: 3 });
    let key = b"job/\0\0\0\0\0\0\x01\x02\0\x03/x";
    assert_eq!(transaction.mutations[1], pair(key, b"v"));
    let value = b"\0\0\0\0\0\0\x01\x02\0\x03";
    assert_eq!(transaction.mutations[2], pair(b"k", value));
    assert_eq!(transaction.writes[2..], [KeyRange::single(&Key::from(&key[..]))]);
}

#[test]
fn a_versionstamp_needs_its_ten_bytes_in_a_set() {
    for (mutation, stamps) in [
        (set(b"012345678", 1), vec![stamp(0, StampPart::Key, 0)]),
        (set(b"0123456789", 1), vec![stamp(0, StampPart::Key, 1)]),
        (set(b"0123456789", 1), vec![stamp(0, StampPart::Key, u32::MAX)]),
        (set(b"0123456789", 1), vec![stamp(1, StampPart::Key, 0)]),
        (set(b"k", 9), vec![stamp(0, StampPart::Value, 0)]),
        (clear(b"0123456789", Some(b"1")), vec![stamp(0, StampPart::Key, 0)]),
        (set(b"01234567890", 1), vec![stamp(0, StampPart::Key, 0), stamp(0, StampPart::Key, 1)]),
        (set(b"\xff/idempotency/9", 1), vec![stamp(0, StampPart::Key, 2)]),
    ] {
        let request = CommitRequest { stamps, ..request(vec![mutation.clone()]) };
        let error = error(request);
        assert!(matches!(error, TransactionError::Stamp { .. }), "{mutation:?}: {error}");
    }
}

#[test]
fn ranges_and_versions_are_checked() {
    let empty = KeyRange::new("b".into(), "b".into());
    let reads = CommitRequest {
        read_version: Some(Version(1)),
        reads: vec![KeyRange::all(), empty],
        ..request(vec![])
    };
    assert_eq!(error(reads), TransactionError::EmptyRange { field: "reads[1]".to_owned() });
    let unversioned = CommitRequest { reads: vec![KeyRange::all()], ..request(vec![]) };
    assert_eq!(error(unversioned), TransactionError::NoReadVersion);
    let backwards = error(request(vec![clear(b"b", Some(b"a"))]));
    assert_eq!(backwards, TransactionError::EmptyRange { field: "mutations[0]".to_owned() });
}

#[test]
fn an_append_keeps_the_small_limit() {
    let operand = Value::from(vec![0; VALUE_LIMIT + 1]);
    let append = Mutation::Atomic { key: "a".into(), op: AtomicOp::AppendIfFits, operand };
    let error = error(request(vec![append]));
    assert!(matches!(error, TransactionError::Limit { limit: VALUE_LIMIT, .. }), "{error}");
}

#[test]
fn mutations_that_would_corrupt_a_header_are_refused() {
    let row = Row::new("value".into(), Some(Version(1)));
    let restore = |key: &[u8], row| Mutation::RestoreRow { key: key.into(), row: Box::new(row) };
    for mutation in [
        Mutation::SetLeased { key: "a".into(), value: "v".into(), lease: LeaseId(1) },
        restore(b"a", row.clone().limited(0)),
        restore(b"a", Row { count: 0, ..row.clone() }),
        restore(b"a", Row { created: Some(Version(2)), ..row.clone() }),
        restore(b"\xff/leases/x", row),
    ] {
        let error = error(request(vec![mutation]));
        assert!(matches!(error, TransactionError::Header { .. }), "{error}");
    }
}
