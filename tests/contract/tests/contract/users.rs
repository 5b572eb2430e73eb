//! Every route of a gateway of a cluster that has users, as each kind of caller.

use std::fmt::Write as _;

use futures::future::join_all;
use plinth_test_contract::{Operation, operations};
use plinth_test_processes::Cluster;
use serde_json::{Value, json};

use crate::{Caller, client, request};

/// Adds a user and gives the header that proves it.
async fn add(gateway: &str, administrator: &Caller, name: &str, grants: &[&str]) -> Caller {
    let grants: Vec<Value> = grants.iter().map(|grant| json!({"permission": grant})).collect();
    let (header, token) = administrator.1.as_ref().expect("a token");
    let user = client().post(format!("{gateway}/v1/users")).header(*header, token);
    let added =
        user.json(&json!({"name": name, "grants": grants})).send().await.expect("an answer");
    let added: Value = added.json().await.expect("a user");
    let token = added["token"].as_str().expect("a token");
    ("", Some(("authorization", format!("Bearer {token}"))))
}

/// What makes a request one that is only refused for who sends it: the query, and the body.
fn rest_of(operation: &Operation) -> (&'static str, Value) {
    match (&*operation.method, &*operation.path) {
        ("DELETE", "/v1/keys") => ("?from=a&to=b", json!({})),
        ("PUT", "/v1/keys") => ("?key_b64=YQ==", json!({})),
        ("POST", "/v1/keys/{key}/atomic") => ("", json!({"op": "add", "operand": 1})),
        ("GET", "/v1/keys/{key}/watch") => ("?wait=10ms", json!({})),
        ("POST", "/v1/leases") => ("", json!({"ttl": "1s"})),
        ("GET", "/v1/locks") => ("?name_b64=YQ==", json!({})),
        ("POST", "/v1/locks") => ("?name_b64=YQ==", json!({"lease": "0".repeat(32)})),
        ("POST", "/v1/locks/{name}") => ("", json!({"lease": "0".repeat(32)})),
        _ => ("", json!({})),
    }
}

async fn answer(url: &str, operation: &Operation, caller: &Caller) -> String {
    let (query, body) = rest_of(operation);
    let whole = Operation { path: format!("{}{query}", operation.path), ..operation.clone() };
    let mut request = request(&client(), url, &whole, caller);
    if operation.takes_json {
        request = request.json(&body);
    }
    let answer = request.send().await.expect("an answer");
    match answer.status().as_u16() {
        status @ (401 | 403) => status.to_string(),
        // For the node of another cluster.
        409 if caller.0 == "another cluster" => "409".to_owned(),
        status if caller.0 == "wrong token" => status.to_string(),
        _ => "let in".to_owned(),
    }
}

#[test]
fn every_route_of_a_gateway_admits_the_callers_that_the_table_lists() {
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"]).expect("a cluster");
    let gateway = cluster.gateway().expect("a gateway").to_owned();
    let secret = |name: &str| {
        let text = std::fs::read_to_string(directory.path().join(name)).expect("a secret");
        text.trim().to_owned()
    };
    let administrator =
        ("administrator", Some(("authorization", format!("Bearer {}", secret("admin-token")))));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let table = runtime.block_on(async {
        let with = async |name: &'static str, user, grants: &[&str]| {
            (name, add(&gateway, &administrator, user, grants).await.1)
        };
        let callers = [
            ("nobody", None),
            ("wrong token", Some(("authorization", "Bearer plinth-of-another".to_owned()))),
            with("user without a grant", "nothing", &[]).await,
            with("user with all keys", "keys", &["read", "write", "watch"]).await,
            with("user who administers", "operator", &["administer"]).await,
            administrator.clone(),
            ("service", Some(("plinth-secret", secret("secret")))),
            ("another cluster", Some(("plinth-cluster", "0123".repeat(8)))),
        ];
        let mut table = String::new();
        let operations = operations(&plinth_gateway::openapi()).expect("operations");
        let rows = operations.into_iter().map(async |operation| {
            let answers = callers.each_ref().map(|caller| answer(&gateway, &operation, caller));
            let answers = join_all(answers).await;
            (operation, answers)
        });
        for (operation, answers) in join_all(rows).await {
            writeln!(table, "{} {}", operation.method, operation.path).expect("a line");
            for ((name, _), answer) in callers.iter().zip(answers) {
                writeln!(table, "    {name}: {answer}").expect("a line");
            }
        }
        table
    });
    insta::assert_snapshot!("users", table);
}
