//! Only administrators learn who the users are. The test goes by the OpenAPI documents, and so covers new routes too.

use std::io::Read as _;

use anyhow::{Context as _, ensure};
use plinth_test_processes::added::operate;
use plinth_test_processes::cluster::{free_port, up};
use plinth_test_processes::otlp::Receiver;
use plinth_test_processes::{Cluster, eventually};
use reqwest::Method;
use reqwest::blocking::RequestBuilder;
use serde_json::{Value, json};

use crate::Outcome;

/// Part of every name and prefix that must stay hidden.
const MARKER: &str = "payroll";
const PAYROLL_TOKEN: &str = "plinth-0123456789abcdef0123456789abcdef";
const READER_TOKEN: &str = "plinth-fedcba9876543210fedcba9876543210";
/// The public half of an Ed25519 key.
const ISSUER_KEY: &str = "6kpsY-KcUgq-9VB7Ey7F-ZVHdq6-vnuSQh7qaRRG0iw";

#[test]
fn no_route_and_no_trace_shows_the_users_to_others() -> Outcome {
    let (directory, files) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let users = json!({
        "payroll-root": {"administer": true, "token_file": "payroll"},
        "reader": {"read": ["a"], "write": ["a"], "token_file": "reader"},
    });
    let users_file = files.path().join("users.json");
    std::fs::write(&users_file, users.to_string())?;
    std::fs::write(files.path().join("payroll"), PAYROLL_TOKEN)?;
    std::fs::write(files.path().join("reader"), READER_TOKEN)?;

    let receiver = Receiver::start()?;
    let mut command = up(directory.path(), 1)?;
    command.args(["--one-process", "--otlp", receiver.url(), "--users-file"]).arg(users_file);
    command.args(["--gateway-port", &free_port()?.to_string()]);
    let cluster = Cluster::run(command, directory.path())?;
    let gateway = cluster.gateway()?;
    let put = cluster.http().put(format!("{gateway}/v1/keys/a")).send()?;
    ensure!(put.status() == 401, "the cluster began without its users: {put:?}");

    use_every_feature_of_users(&cluster)?;

    // These show that the search below would find the names.
    for path in ["/v1/layout", "/v1/recoveries", "/v1/leases"] {
        let shown = as_payroll(&cluster, Method::GET, path)?.send()?.text()?;
        ensure!(shown.contains(MARKER), "{path}: {shown}");
    }
    let config: Value = as_payroll(&cluster, Method::GET, "/v1/config")?.send()?.json()?;
    let hash = config["users"]["payroll-root"]["tokens"][0].as_str().context("no hash")?;
    let reveals = |text: &str| text.contains(MARKER) || text.contains(hash);

    // Only gateways know users' tokens. A refused token would make its walk see nothing.
    let read =
        cluster.http().get(format!("{gateway}/v1/keys/a")).bearer_auth(READER_TOKEN).send()?;
    ensure!(read.status() == 200, "the reader is refused: {read:?}");
    let processes = cluster.processes()?;
    ensure!(!cluster.of_kind("coordinator")?.is_empty(), "too few are listed: {processes:?}");

    let anonymous = processes.iter().map(|process| (process.url.as_str(), None));
    for (url, token) in anonymous.chain([(gateway, Some(READER_TOKEN))]) {
        let document = cluster.http().get(format!("{url}/openapi.json")).send()?;
        for (method, path) in operations(&document.error_for_status()?.json()?)? {
            let request = cluster.http().request(method.clone(), format!("{url}{path}"));
            let shown = response(token.into_iter().fold(request, RequestBuilder::bearer_auth))?;
            ensure!(!reveals(&shown), "{method} {url}{path}: {shown}");
        }
    }

    // Without this mark, `users apply` would take the cluster for one without users.
    let observed: Value = cluster.get_json("/v1/config")?;
    ensure!(observed["redacted"] == true && config.get("redacted").is_none(), "{observed}");

    // A process exports its spans in order, so the earlier ones arrive no later than this change's.
    operate(&cluster, &["config", "set", "storage_lost_ms=31000"])?;
    let spans = eventually("the trace of the last change", || {
        let spans: Vec<_> = receiver.spans()?.iter().map(|span| format!("{span:?}")).collect();
        ensure!(spans.iter().any(|span| span.contains("storage_lost_ms")), "it has not arrived");
        Ok(spans)
    })?;
    ensure!(spans.iter().any(|span| span.contains("a user is changed")), "no change is traced");
    let revealing: Vec<_> = spans.iter().filter(|span| reveals(span)).collect();
    ensure!(revealing.is_empty(), "{revealing:#?}");
    cluster.stop()
}

/// Returns a request of the hidden administrator.
fn as_payroll(cluster: &Cluster, method: Method, path: &str) -> anyhow::Result<RequestBuilder> {
    let url = format!("{}{path}", cluster.gateway()?);
    Ok(cluster.http().request(method, url).bearer_auth(PAYROLL_TOKEN))
}

/// Leaves the hidden names wherever a cluster records names, and traces each request.
fn use_every_feature_of_users(cluster: &Cluster) -> Outcome {
    let grants = json!([{"permission": "read", "prefix": "payroll/"}]);
    let user = json!({"name": "payroll-app", "grants": grants});
    let keys = json!({"kty": "OKP", "crv": "Ed25519", "x": ISSUER_KEY}).to_string();
    let issuer = json!({"audience": "plinth", "keys": [keys], "subjects": {"ada": "payroll-app"}});

    let requests = [
        (Method::POST, "/v1/users", Some(user.clone()), 200),
        (Method::POST, "/v1/users", Some(user), 409),
        (Method::PATCH, "/v1/users/payroll-app", Some(json!({"storage_bytes": 1_000})), 200),
        (Method::POST, "/v1/users/payroll-app/token", None, 200),
        (Method::POST, "/v1/users", Some(json!({"name": "payroll-old"})), 200),
        (Method::DELETE, "/v1/users/payroll-old", None, 200),
        (Method::PUT, "/v1/issuers/payroll-login", Some(issuer), 200),
        (Method::PUT, "/v1/keys/a?ttl=1h", None, 200),
        (Method::GET, "/v1/keys?prefix=%ff/system/users/", None, 200),
    ];
    for (number, (method, path, body, expected)) in (1..).zip(requests) {
        let traceparent = format!("00-{number:032}-b7ad6b7169203331-01");
        let request = as_payroll(cluster, method, path)?.header("traceparent", traceparent);
        let response = body.iter().fold(request, RequestBuilder::json).send()?;
        ensure!(response.status() == expected, "{path}: {}", response.text()?);
    }
    Ok(())
}

/// Returns every operation of an OpenAPI document, with `a` for each parameter of its path.
fn operations(document: &Value) -> anyhow::Result<Vec<(Method, String)>> {
    let mut operations = Vec::new();
    for (template, item) in document["paths"].as_object().context("no paths")? {
        let parts = template.split('/').map(|part| if part.starts_with('{') { "a" } else { part });
        let path = parts.collect::<Vec<_>>().join("/");
        for method in item.as_object().context("no operations")?.keys() {
            operations.push((method.to_uppercase().parse()?, path.clone()));
        }
    }
    ensure!(operations.len() > 5, "the document is nearly empty: {document}");
    Ok(operations)
}

/// Returns the headers and the body of a response. Of a stream, which may never end, it reads only the first part.
fn response(request: RequestBuilder) -> anyhow::Result<String> {
    let mut response = request.send()?;
    let headers = format!("{:?}", response.headers());
    if response.content_length().is_some() {
        return Ok(headers + &response.text()?);
    }

    let mut start = vec![0; 1 << 16];
    let length = response.read(&mut start)?;
    Ok(headers + &String::from_utf8_lossy(&start[..length]))
}
