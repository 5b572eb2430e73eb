//! The same operations as requests of each HTTP API, and what its answers mean.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde::Deserialize;

use super::{Request, Verdict};
use crate::data::{END, Values, key_name};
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
pub(super) struct HttpRequest {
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

/// The elements of a JSON array, one for each key.
fn each(keys: impl Iterator<Item = u64>, element: impl Fn(u64) -> String) -> String {
    keys.map(element).collect::<Vec<_>>().join(",")
}

/// Names and values need no escaping in JSON.
fn plinth_request(request: Request<'_>, values: Values) -> HttpRequest {
    let get =
        |path| HttpRequest { method: Method::GET, path, content_type: None, body: Bytes::new() };
    let pair = |key| format!(r#"{{"key":"{}","value":"{}"}}"#, key_name(key), values.of(key));
    let set = |key| format!(r#"{{"set":{}}}"#, pair(key));
    let transaction = |body| post("/v1/transactions", body);
    match request {
        Request::One(Operation::Get, key) => get(format!("/v1/keys/{}", key_name(key))),
        Request::One(Operation::Put, key) => HttpRequest {
            method: Method::PUT,
            path: format!("/v1/keys/{}", key_name(key)),
            content_type: Some("application/octet-stream"),
            body: values.of(key).into(),
        },
        Request::One(Operation::Transaction, key) => {
            transaction(format!(r#"{{"checks":[{}],"mutations":[{}]}}"#, pair(key), set(key)))
        }
        Request::One(Operation::Range, key) => {
            get(format!("/v1/keys?from={}&to={END}&limit={RANGE}", key_name(key)))
        }
        Request::One(Operation::Update, key) => {
            let reads = each(key..key + UPDATE, |key| format!(r#"{{"key":"{}"}}"#, key_name(key)));
            let sets = each(key..key + UPDATE, set);
            transaction(format!(r#"{{"reads":[{reads}],"mutations":[{sets}]}}"#))
        }
        Request::PutAll(keys) => {
            transaction(format!(r#"{{"mutations":[{}]}}"#, each(keys.iter().copied(), set)))
        }
    }
}

fn etcd_request(request: Request<'_>, values: Values) -> HttpRequest {
    let name = |key| format!(r#""key":"{}""#, STANDARD.encode(key_name(key)));
    let value = |key| format!(r#""value":"{}""#, STANDARD.encode(values.of(key)));
    let get = |key| format!(r#"{{"requestRange":{{{}}}}}"#, name(key));
    let put = |key| format!(r#"{{"requestPut":{{{},{}}}}}"#, name(key), value(key));
    let (path, fields) = match request {
        Request::One(Operation::Get, key) => ("/v3/kv/range", name(key)),
        Request::One(Operation::Put, key) => {
            ("/v3/kv/put", format!("{},{}", name(key), value(key)))
        }
        Request::One(Operation::Transaction, key) => {
            let compare =
                format!(r#"{},"target":"VALUE","result":"EQUAL",{}"#, name(key), value(key));
            ("/v3/kv/txn", format!(r#""compare":[{{{compare}}}],"success":[{}]"#, put(key)))
        }
        Request::One(Operation::Range, key) => {
            let end = STANDARD.encode(END);
            ("/v3/kv/range", format!(r#"{},"range_end":"{end}","limit":{RANGE}"#, name(key)))
        }
        Request::One(Operation::Update, key) => {
            let (gets, puts) = (each(key..key + UPDATE, get), each(key..key + UPDATE, put));
            ("/v3/kv/txn", format!(r#""success":[{gets},{puts}]"#))
        }
        Request::PutAll(keys) => {
            ("/v3/kv/txn", format!(r#""success":[{}]"#, each(keys.iter().copied(), put)))
        }
    };
    post(path, format!("{{{fields}}}"))
}

impl HttpApi {
    pub(super) fn request(self, request: Request<'_>, values: Values) -> HttpRequest {
        match self {
            HttpApi::Plinth => plinth_request(request, values),
            HttpApi::Etcd => etcd_request(request, values),
        }
    }

    /// What an answer to such a request means.
    #[must_use]
    pub(super) fn verdict(self, operation: Operation, status: StatusCode, body: &[u8]) -> Verdict {
        if !status.is_success() {
            return Verdict::Failed(self.code(status, body));
        }
        // An empty range comes with 200, and from etcd also a missing key and a failed comparison.
        let expected: &[u8] = match (self, operation) {
            (HttpApi::Plinth, Operation::Range) => br#""key":"#,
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

fn post(path: &str, body: String) -> HttpRequest {
    HttpRequest {
        method: Method::POST,
        path: path.to_owned(),
        content_type: JSON,
        body: Bytes::from(body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_operation_in_each_servers_form() {
        let show = |protocol: HttpApi, operation| {
            let values = Values { size: 12, seed: 1 };
            let HttpRequest { method, path, body, .. } =
                protocol.request(Request::One(operation, 7), values);
            format!("{method} {path} {}", String::from_utf8_lossy(&body))
                .replace(&values.of(7), "TEXT")
                .replace(&STANDARD.encode(values.of(7)), "BASE64")
        };
        let some = [Operation::Get, Operation::Put, Operation::Transaction, Operation::Range];
        let plinth = some.map(|operation| show(HttpApi::Plinth, operation));
        assert_eq!(
            plinth,
            [
                "GET /v1/keys/bench/0000000007 ",
                "PUT /v1/keys/bench/0000000007 TEXT",
                r#"POST /v1/transactions {"checks":[{"key":"bench/0000000007","value":"TEXT"}],"mutations":[{"set":{"key":"bench/0000000007","value":"TEXT"}}]}"#,
                "GET /v1/keys?from=bench/0000000007&to=bench0&limit=100 ",
            ]
        );
        let etcd = some.map(|operation| show(HttpApi::Etcd, operation));
        assert_eq!(
            etcd,
            [
                r#"POST /v3/kv/range {"key":"YmVuY2gvMDAwMDAwMDAwNw=="}"#,
                r#"POST /v3/kv/put {"key":"YmVuY2gvMDAwMDAwMDAwNw==","value":"BASE64"}"#,
                r#"POST /v3/kv/txn {"compare":[{"key":"YmVuY2gvMDAwMDAwMDAwNw==","target":"VALUE","result":"EQUAL","value":"BASE64"}],"success":[{"requestPut":{"key":"YmVuY2gvMDAwMDAwMDAwNw==","value":"BASE64"}}]}"#,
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
        use Operation::{Get, Put, Range, Transaction};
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
        assert_eq!(verdict(plinth, Range, 200, r#"{"items":[{"key":"a"}]}"#), "done");
        assert_eq!(verdict(plinth, Range, 200, r#"{"items":[]}"#), "key_not_found");
        let etcd = HttpApi::Etcd;
        assert_eq!(verdict(etcd, Get, 200, r#"{"header":{},"kvs":[{}]}"#), "done");
        assert_eq!(verdict(etcd, Get, 200, r#"{"header":{}}"#), "key_not_found");
        assert_eq!(verdict(etcd, Put, 200, r#"{"header":{}}"#), "done");
        assert_eq!(verdict(etcd, Put, 503, r#"{"error":"no leader","code":14}"#), "grpc_14");
        assert_eq!(verdict(etcd, Transaction, 200, r#"{"header":{},"succeeded":true}"#), "done");
        assert_eq!(verdict(etcd, Transaction, 200, r#"{"header":{}}"#), "check_failed");
    }
}
