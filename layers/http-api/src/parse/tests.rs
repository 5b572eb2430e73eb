//! Requests in unusual spellings are either understood or refused.

use std::time::Duration;

use plinth_api::gateway::{Action, AtomicRequest};
use plinth_types::{Key, KeyRange};
use sha2::{Digest as _, Sha256};

use super::input::{Parse, parse};
use super::{Atomic, Delete, GetKey, GetKeys, IdempotencyHeader, InSession, Put, SessionRead};
use crate::request::{Expected, Step};

/// Parses a request line with headers. The error is the field that was refused.
fn parsed<T: Parse>(line: &str, headers: &[(&str, &str)]) -> Result<T, String> {
    let (method, uri) = line.split_once(' ').unwrap();
    let request = http::Request::builder().method(method).uri(uri);
    let request =
        headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    parse(&request.body(()).unwrap().into_parts().0)
        .map_err(|failure| failure.0.facts.get("field").cloned().unwrap_or_default())
}

fn refused<T: Parse>(line: &str, headers: &[(&str, &str)]) -> String {
    parsed::<T>(line, headers).err().expect(line)
}

#[test]
fn keys_are_any_bytes_and_a_suffix_is_not_part_of_one() {
    for (rest, key, is_watch) in [
        ("/a/b", &b"a/b"[..], false),
        ("/a%2Fb", b"a/b", false),
        ("/../..", b"../..", false),
        ("//", b"/", false),
        ("/%00%fe", b"\x00\xfe", false),
        ("/%252F", b"%2F", false),
        ("?key_b64=/v4=", b"\xfe\xfe", false),
        ("?key_b64=_v4=", b"\xfe\xfe", false),
        ("?key_b64=++%2B+", b"\xfb\xef\xbe", false),
        ("?key_b64=", b"", false),
        ("/watch", b"watch", false),
        ("/awatch", b"awatch", false),
        ("/a%2Fwatch", b"a/watch", false),
        ("/a/b%2F/watch", b"a/b/", true),
        ("//watch", b"", true),
        ("/watch?key_b64=YQ==", b"a", true),
    ] {
        let found = match parsed(&format!("GET /v1/keys{rest}"), &[]).expect(rest) {
            GetKey::Read(read) => (read.key, false),
            GetKey::Watch(watch) => (watch.key, true),
        };
        assert_eq!(found, (Key::from(key), is_watch), "{rest}");
    }
    let InSession(envelope, SessionRead(step, _)) =
        parsed("GET /v1/transactions/x%40y/keys/a%2Fb/keys/%fe", &[]).unwrap();
    assert_eq!(envelope.id, "x@y");
    assert!(matches!(step, Step::Get(key) if key.as_bytes() == b"a/b/keys/\xfe"));
}

#[test]
fn ranges_take_any_bytes_under_any_spelling_of_their_names() {
    let range = |from: &[u8], to: &[u8]| KeyRange::new(Key::from(from), Key::from(to));
    for (query, expected) in [
        ("%70refix=a/", range(b"a/", b"a0")),
        ("prefix=%fe%ff", range(b"\xfe\xff", b"\xff")),
        ("from=a+b&to=c%2Bd", range(b"a b", b"c+d")),
        ("limit=3&previous=false&watch=false", range(b"", b"\xff")),
        ("prefix=a/&from=a/5&reverse", range(b"a/5", b"a0")),
        ("prefix=a/&to=z", range(b"a/", b"a0")),
        ("prefix=a/&from=b", range(b"a/", b"a/")),
        ("&from=x&", range(b"x", b"\xff")),
        ("t%6F=x&reverse=true", range(b"", b"x")),
    ] {
        let request = parsed(&format!("GET /v1/keys?{query}"), &[]);
        assert!(
            matches!(request, Ok(GetKeys::List(listing, _)) if listing.range == expected),
            "{query}"
        );
    }
    let InSession(envelope, delete) =
        parsed("DELETE /v1/transactions/x/keys?%66rom=%62&%74o=c", &[]).unwrap();
    assert!(
        matches!(delete, Delete::Apply(plan, _) if plan.actions == [Action::ClearRange(range(b"b", b"c"))])
    );
    assert_eq!(envelope.path_and_query, "/v1/transactions/x/keys?%66rom=%62&%74o=c");
}

#[test]
fn parameters_that_would_be_ignored_are_refused() {
    for (query, field) in [
        ("key_b64=YQ==&watch", "watch"),
        ("key_b64=YQ==&prefix=b", "prefix"),
        ("watch&limit=1", "limit"),
        ("watch&reverse=true", "reverse"),
        ("after=1", "after"),
        ("from=a&%66rom=b", "from"),
        ("prefix=a&prefix=b", "prefix"),
        ("prefix=a&from=ac&to=ab", "to"),
        ("watch&initial", "initial"),
        ("initial", "initial"),
        ("count=", "count"),
        ("from=b&to=a", "to"),
    ] {
        assert_eq!(refused::<GetKeys>(&format!("GET /v1/keys?{query}"), &[]), field);
    }
    assert_eq!(refused::<Delete>("DELETE /v1/keys/a?dry_run=true", &[]), "dry_run");
    assert_eq!(refused::<IdempotencyHeader>("POST /v1/transactions?dry_run=true", &[]), "dry_run");
}

#[test]
fn conditions_are_honoured_or_refused() {
    for (name, expected) in [("if-match", Expected::Present), ("if-none-match", Expected::Absent)] {
        let headers = &[(name, "*")];
        let atomic = |op: &str| {
            let head =
                parsed::<Option<Atomic>>("POST /v1/keys/a/atomic", headers).unwrap().unwrap();
            head.with_body(
                serde_json::from_value(serde_json::json!({"op": op, "operand": 1})).unwrap(),
            )
        };
        assert_eq!(atomic("add").unwrap().0.checks, [("a".into(), expected)]);
        assert!(atomic("set_versionstamped_key").is_err());
        assert_eq!(refused::<Delete>("DELETE /v1/keys?from=a&to=b", headers), name);
        assert_eq!(refused::<Delete>("DELETE /v1/keys?key_b64=&dry_run=true", headers), name);
        assert_eq!(refused::<IdempotencyHeader>("POST /v1/transactions", headers), name);
        assert_eq!(refused::<()>("DELETE /v1/leases/1", headers), name);
    }
}

#[test]
fn a_watch_states_one_value_and_a_bounded_wait() {
    let watch = |query: &str| match parsed(&format!("GET /v1/keys/a/watch?{query}"), &[]) {
        Ok(GetKey::Watch(watch)) => Some((watch.seen, watch.wait.unwrap())),
        _ => None,
    };
    assert_eq!(watch("wait=250ms"), Some((None, Duration::from_millis(250))));
    assert_eq!(watch("wait=1.5s"), Some((None, Duration::from_millis(1_500))));
    assert_eq!(watch("wait=5"), Some((None, Duration::from_secs(5))));
    assert_eq!(watch("absent=true"), Some((Some(None), Duration::from_secs(30))));
    for query in ["value=%fe", "value_b64=/g=="] {
        assert_eq!(watch(query).unwrap().0, Some(Some(vec![0xfe].into())));
    }
    for wrong in ["wait=", "wait=1m", "wait=31s", "value=v&absent=true", "value_b64=!"] {
        assert_eq!(watch(wrong), None, "{wrong}");
    }
}

#[test]
fn fingerprints_are_those_of_earlier_releases() {
    let headers = &[("idempotency-key", "i")];
    let put = |line| parsed::<Put>(line, headers).unwrap().with_body("v".into()).unwrap().1;
    let delete = |line| match parsed(line, headers).unwrap() {
        Delete::Apply(_, key) => key,
        Delete::DryRun(_) => None,
    };
    let atomic = |op: &str| {
        let head = parsed::<Option<Atomic>>("POST /v1/keys/a/atomic", headers).unwrap().unwrap();
        let body = serde_json::json!({"op": op, "operand": "v"});
        head.with_body(serde_json::from_value(body).unwrap()).unwrap().1
    };
    for (key, request) in [
        (put("PUT /v1/keys/a"), r#"["put","a","v",false]"#),
        (put("PUT /v1/keys/a?ttl=30s"), r#"[["put","a","v",false],"30s",null]"#),
        (delete("DELETE /v1/keys/a"), r#"["delete","a"]"#),
        (delete("DELETE /v1/keys?key_b64=YQ%3D%3D"), r#"["delete","YQ==",null]"#),
        (delete("DELETE /v1/keys?from=a&to=b"), r#"["delete",null,{"from":"a","to":"b"}]"#),
        (
            atomic("append_if_fits"),
            r#"["atomic","a",{"op":"append_if_fits","operand":"v","offset":0}]"#,
        ),
        (
            atomic("set_versionstamped_key"),
            r#"["atomic","a",{"op":"versionstamped_key","operand":"v","offset":0}]"#,
        ),
        (
            atomic("set_versionstamped_value"),
            r#"["atomic","a",{"op":"versionstamped_value","operand":"v","offset":0}]"#,
        ),
    ] {
        assert_eq!(key.unwrap().fingerprint, hex::encode(Sha256::digest(request)), "{request}");
    }
}

#[test]
fn a_wrong_name_in_an_atomic_operation_is_refused_with_the_right_one() {
    for (body, name) in [
        (r#"{"op":"versionstamped_key","operand":"v"}"#, "`set_versionstamped_key`"),
        (r#"{"op":"versionstamped_value","operand":"v"}"#, "`set_versionstamped_value`"),
        (r#"{"op":"add","value":1}"#, "`operand`"),
    ] {
        let error = serde_json::from_str::<AtomicRequest>(body).unwrap_err().to_string();
        assert!(error.contains(name), "{error}");
    }
}

#[test]
fn an_empty_start_deletes_nothing_unless_all_keys_are_named() {
    assert_eq!(refused::<Delete>("DELETE /v1/keys?from=&to=m", &[]), "from");
    assert!(parsed::<Delete>("DELETE /v1/keys?from=&to=%FF", &[]).is_ok());
}

#[test]
fn a_write_refuses_the_headers_that_it_cannot_honour() {
    for (name, value) in [
        ("content-range", "bytes 5-9/10"),
        ("if-unmodified-since", "Sat, 09 Jan 2027 06:00:00 GMT"),
    ] {
        assert_eq!(refused::<Put>("PUT /v1/keys/a", &[(name, value)]), name);
    }
}
