//! The same operations as requests of each HTTP API, and what its answers mean.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde::Deserialize;

use super::{END, Payload, Verdict, key_name};
use crate::{Operation, RANGE, UPDATE};

/// What a server speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HttpApi {
    /// Plinth's gateway.
    Plinth,
    /// etcd's HTTP/JSON gateway, version 3.
    Etcd,
}

/// A request without its headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    /// The method.
    pub(super) method: Method,
    /// Path and query.
    pub(super) path: String,
    /// The type of the body; none where there is no body.
    pub(super) content_type: Option<&'static str>,
    /// The body.
    pub(super) body: Bytes,
}

const JSON: Option<&str> = Some("application/json");

/// The parts of a request about the keys of an [`Operation::Update`].
fn each(first: u64, part: impl Fn(String) -> String) -> String {
    let parts = (first..first + UPDATE).map(|key| part(key_name(key)));
    parts.collect::<Vec<_>>().join(",")
}

impl HttpApi {
    /// An operation on a key. Names and values need no escaping in JSON.
    pub(super) fn request(self, operation: Operation, key: u64, payload: &Payload) -> Request {
        let name = key_name(key);
        match self {
            HttpApi::Plinth => match operation {
                Operation::Get => Request {
                    method: Method::GET,
                    path: format!("/v1/keys/{name}"),
                    content_type: None,
                    body: Bytes::new(),
                },
                Operation::Put => Request {
                    method: Method::PUT,
                    path: format!("/v1/keys/{name}"),
                    content_type: Some("application/octet-stream"),
                    body: payload.raw.clone(),
                },
                Operation::Transaction => {
                    let value = &payload.text;
                    let body = format!(
                        r#"{{"checks":[{{"key":"{name}","value":"{value}"}}],"mutations":[{{"set":{{"key":"{name}","value":"{value}"}}}}]}}"#
                    );
                    post("/v1/transactions", body)
                }
                Operation::Range => Request {
                    method: Method::GET,
                    path: format!("/v1/keys?from={name}&to={END}&limit={RANGE}"),
                    content_type: None,
                    body: Bytes::new(),
                },
                Operation::Update => {
                    let value = &payload.text;
                    let reads = each(key, |name| format!(r#"{{"key":"{name}"}}"#));
                    let sets = each(key, |name| {
                        format!(r#"{{"set":{{"key":"{name}","value":"{value}"}}}}"#)
                    });
                    post(
                        "/v1/transactions",
                        format!(r#"{{"reads":[{reads}],"mutations":[{sets}]}}"#),
                    )
                }
            },
            HttpApi::Etcd => {
                let name = STANDARD.encode(name);
                let value = &payload.base64;
                match operation {
                    Operation::Get => post("/v3/kv/range", format!(r#"{{"key":"{name}"}}"#)),
                    Operation::Put => {
                        post("/v3/kv/put", format!(r#"{{"key":"{name}","value":"{value}"}}"#))
                    }
                    Operation::Transaction => post(
                        "/v3/kv/txn",
                        format!(
                            r#"{{"compare":[{{"key":"{name}","target":"VALUE","result":"EQUAL","value":"{value}"}}],"success":[{{"requestPut":{{"key":"{name}","value":"{value}"}}}}]}}"#
                        ),
                    ),
                    Operation::Range => {
                        let end = STANDARD.encode(END);
                        let body =
                            format!(r#"{{"key":"{name}","range_end":"{end}","limit":{RANGE}}}"#);
                        post("/v3/kv/range", body)
                    }
                    Operation::Update => {
                        let reads = each(key, |name| {
                            format!(r#"{{"requestRange":{{"key":"{}"}}}}"#, STANDARD.encode(name))
                        });
                        let puts = each(key, |name| {
                            let name = STANDARD.encode(name);
                            format!(r#"{{"requestPut":{{"key":"{name}","value":"{value}"}}}}"#)
                        });
                        post("/v3/kv/txn", format!(r#"{{"success":[{reads},{puts}]}}"#))
                    }
                }
            }
        }
    }

    /// What an answer to such a request means.
    #[must_use]
    pub(super) fn verdict(self, operation: Operation, status: StatusCode, body: &[u8]) -> Verdict {
        if !status.is_success() {
            return Verdict::Failed(self.code(status, body));
        }
        // etcd answers a missing key and a failed comparison with 200.
        let expected: &[u8] = match (self, operation) {
            (HttpApi::Plinth, _) | (HttpApi::Etcd, Operation::Put) => return Verdict::Done,
            (HttpApi::Etcd, Operation::Get | Operation::Range) => br#""kvs""#,
            (HttpApi::Etcd, Operation::Transaction | Operation::Update) => br#""succeeded":true"#,
        };
        if body.windows(expected.len()).any(|window| window == expected) {
            return Verdict::Done;
        }
        Verdict::Failed(match operation {
            Operation::Get | Operation::Range => "key_not_found".to_owned(),
            Operation::Put | Operation::Transaction | Operation::Update => {
                "check_failed".to_owned()
            }
        })
    }

    fn code(self, status: StatusCode, body: &[u8]) -> String {
        #[derive(Deserialize)]
        struct Problem {
            code: serde_json::Value,
        }
        match (self, serde_json::from_slice(body)) {
            (HttpApi::Plinth, Ok(Problem { code: serde_json::Value::String(code) })) => code,
            (HttpApi::Etcd, Ok(Problem { code: serde_json::Value::Number(code) })) => {
                format!("grpc_{code}")
            }
            _ => format!("http_{}", status.as_u16()),
        }
    }
}

fn post(path: &str, body: String) -> Request {
    Request {
        method: Method::POST,
        path: path.to_owned(),
        content_type: JSON,
        body: Bytes::from(body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload() -> Payload {
        let mut next = 0;
        Payload::new(3, move || {
            next += 1;
            next
        })
    }

    #[test]
    fn every_operation_in_each_servers_form() {
        let show = |protocol: HttpApi, operation| {
            let Request { method, path, body, .. } = protocol.request(operation, 7, &payload());
            format!("{method} {path} {}", String::from_utf8_lossy(&body))
        };
        let some = [Operation::Get, Operation::Put, Operation::Transaction, Operation::Range];
        let plinth = some.map(|operation| show(HttpApi::Plinth, operation));
        assert_eq!(
            plinth,
            [
                "GET /v1/keys/bench/0000000007 ",
                "PUT /v1/keys/bench/0000000007 BCD",
                r#"POST /v1/transactions {"checks":[{"key":"bench/0000000007","value":"BCD"}],"mutations":[{"set":{"key":"bench/0000000007","value":"BCD"}}]}"#,
                "GET /v1/keys?from=bench/0000000007&to=bench0&limit=100 ",
            ]
        );
        let etcd = some.map(|operation| show(HttpApi::Etcd, operation));
        assert_eq!(
            etcd,
            [
                r#"POST /v3/kv/range {"key":"YmVuY2gvMDAwMDAwMDAwNw=="}"#,
                r#"POST /v3/kv/put {"key":"YmVuY2gvMDAwMDAwMDAwNw==","value":"QkNE"}"#,
                r#"POST /v3/kv/txn {"compare":[{"key":"YmVuY2gvMDAwMDAwMDAwNw==","target":"VALUE","result":"EQUAL","value":"QkNE"}],"success":[{"requestPut":{"key":"YmVuY2gvMDAwMDAwMDAwNw==","value":"QkNE"}}]}"#,
                r#"POST /v3/kv/range {"key":"YmVuY2gvMDAwMDAwMDAwNw==","range_end":"YmVuY2gw","limit":100}"#,
            ]
        );
        let parts = |protocol, part| show(protocol, Operation::Update).matches(part).count();
        assert_eq!(parts(HttpApi::Plinth, r#"{"key":"bench/000000001"#), 14);
        assert_eq!(parts(HttpApi::Plinth, r#"{"set":"#), 10);
        assert_eq!(
            (parts(HttpApi::Etcd, "requestRange"), parts(HttpApi::Etcd, "requestPut")),
            (10, 10)
        );
    }

    #[test]
    fn what_answers_mean() {
        use Operation::{Get, Put, Transaction};
        let verdict = |protocol: HttpApi, operation, status: u16, body: &str| {
            let status = StatusCode::from_u16(status).expect("a status");
            match protocol.verdict(operation, status, body.as_bytes()) {
                Verdict::Done => "done".to_owned(),
                Verdict::Failed(code) => code,
            }
        };
        let plinth = HttpApi::Plinth;
        assert_eq!(verdict(plinth, Get, 200, "x"), "done");
        assert_eq!(verdict(plinth, Get, 404, r#"{"code":"key_not_found"}"#), "key_not_found");
        assert_eq!(verdict(plinth, Put, 503, "no problem document"), "http_503");
        let etcd = HttpApi::Etcd;
        assert_eq!(verdict(etcd, Get, 200, r#"{"header":{},"kvs":[{}]}"#), "done");
        assert_eq!(verdict(etcd, Get, 200, r#"{"header":{}}"#), "key_not_found");
        assert_eq!(verdict(etcd, Put, 200, r#"{"header":{}}"#), "done");
        assert_eq!(verdict(etcd, Put, 503, r#"{"error":"no leader","code":14}"#), "grpc_14");
        assert_eq!(verdict(etcd, Transaction, 200, r#"{"header":{},"succeeded":true}"#), "done");
        assert_eq!(verdict(etcd, Transaction, 200, r#"{"header":{}}"#), "check_failed");
    }
}
