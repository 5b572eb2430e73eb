//! Atomic operations and checks give the right result, or an error.

use std::time::Duration;

use futures::future::{join, join_all};
use plinth_client::{ClientError, Key, Transaction};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, Reply, simulate};

const DOCUMENT: &str = r#"{"replicas":3,"name":"billing"}"#;

async fn atomic(client: &Client, key: &str, op: &str, operand: Value) -> Reply {
    let body = json!({"op": op, "operand": operand});
    client.send(&format!("POST /v1/keys/{key}/atomic {body}")).await
}

async fn commit(client: &Client, mutations: Value) -> Reply {
    client.send(&format!("POST /v1/transactions {}", json!({"mutations": mutations}))).await
}

async fn assert_counter(client: &Client, key: &str, number: i64) {
    let check = json!({"checks": [{"key": key, "op": "=", "value": number}]});
    client.send(&format!("POST /v1/transactions {check}")).await.json();
}

#[test]
fn number_is_refused_unless_the_value_is_a_counter() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        for text in [DOCUMENT, "50", "10000000"] {
            client.send(&format!("PUT /v1/keys/text {text}")).await.json();
            for op in ["add", "min", "max", "and", "or", "xor"] {
                let reply = atomic(client, "text", op, json!(1)).await;
                assert_eq!(reply.status, 400, "{op}: {}", reply.body);
                assert!(reply.body.contains("text is not a counter"), "{}", reply.body);
                for quoted in ["10", "", "1.5"] {
                    let reply = atomic(client, "text", op, json!(quoted)).await;
                    assert_eq!(reply.status, 400, "{op} {quoted:?}");
                }
            }
            assert_eq!(client.send("GET /v1/keys/text?as=counter").await.status, 400);
            assert_eq!(client.send("GET /v1/keys/text").await.body, text);
        }

        // A refused request changes no key, and a refused step leaves its transaction open.
        let add = |key: &str| json!({"add": {"key": key, "operand": 2}});
        assert_eq!(commit(client, json!([add("new"), add("text")])).await.status, 400);
        let id = client.send("POST /v1/transactions/begin").await.field("transaction");
        let step = async |mutations: Value| {
            let body = json!({"mutations": mutations});
            client.send(&format!("POST /v1/transactions/{id}/operations {body}")).await.status
        };
        assert_eq!(step(json!([add("new"), add("text")])).await, 400);
        assert_eq!(step(json!([{"clear": {"key": "text"}}])).await, 200);
        assert_eq!(step(json!([add("text")])).await, 200);
        client.send(&format!("POST /v1/transactions/{id}/commit")).await.json();
        assert_counter(client, "text", 2).await;
        assert_eq!(client.send("GET /v1/keys/new").await.status, 404);

        // The earlier mutations of a request count.
        let set = json!({"set": {"key": "text", "value": DOCUMENT}});
        assert_eq!(commit(client, json!([set, add("text")])).await.status, 400);
        let clear = json!({"clear_range": {"from": "t", "to": "u"}});
        commit(client, json!([set, clear, add("text"), add("text")])).await.json();
        assert_counter(client, "text", 4).await;

        // An operand of bytes still extends a shorter value.
        client.send("PUT /v1/keys/bits A").await.json();
        atomic(client, "bits", "or", json!({"b64": "IGI="})).await.json();
        assert_eq!(client.send("GET /v1/keys/bits").await.body, "ab");

        // Bytes that spell text stay bytes when a step is forwarded to its transaction's gateway.
        let id = client.send("POST /v1/transactions/begin").await.field("transaction");
        let xor = json!({"mutations": [{"xor": {"key": "bits", "operand": {"b64": "ICA="}}}]});
        client.at(1).send(&format!("POST /v1/transactions/{id}/operations {xor}")).await.json();
        client.send(&format!("POST /v1/transactions/{id}/commit")).await.json();
        assert_eq!(client.send("GET /v1/keys/bits").await.body, "AB");
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn additions_need_no_read_grant_and_do_not_conflict() {
    let result = simulate(1, None, async |bed| {
        let user = bed.add_user("writer", "n/", &["write"]).await;
        let mut ids = Vec::new();
        for _ in 0..3 {
            let id = user.send("POST /v1/transactions/begin").await.field("transaction");
            let add = json!({"mutations": [{"add": {"key": "n/visits", "operand": 1}}]});
            user.send(&format!("POST /v1/transactions/{id}/operations {add}")).await.json();
            ids.push(id);
        }
        for id in ids {
            user.send(&format!("POST /v1/transactions/{id}/commit")).await.json();
        }

        // With these operands, later refusals would reveal the value.
        for operand in [json!(1_i64 << 59), json!({"b64": "ICAgICAgICA="})] {
            assert_eq!(atomic(&user, "n/visits", "xor", operand).await.status, 403);
        }
        assert_counter(&bed.service, "n/visits", 3).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn value_that_arrives_during_arithmetic_stays_whole() {
    for text in [DOCUMENT, "50", "disabled"] {
        race_with_arithmetic(text);
    }
}

fn race_with_arithmetic(text: &'static str) {
    let result = simulate(1, None, async move |bed| {
        let client = &bed.anonymous;
        let operators = ["add", "add", "add", "min", "max", "and", "or", "xor"]
            .map(async |op| while atomic(client, "settings", op, json!(1)).await.status == 200 {});
        let writer = async {
            sleep(Duration::from_millis(200)).await;
            client.send(&format!("PUT /v1/keys/settings {text}")).await.json();
        };
        let race = join(join_all(operators), writer);
        tokio::time::timeout(Duration::from_secs(2), race).await.expect("all are refused");
        assert_eq!(client.send("GET /v1/keys/settings").await.body, text);

        let (database, key) = (bed.database(), Key::from("settings"));
        let add = async |transaction: Transaction| transaction.add(&key, 1);
        let result = database.run(Duration::from_secs(5), add).await;
        assert!(matches!(result, Err(ClientError::Refused(_))), "{result:?}");
        assert_eq!(client.send("GET /v1/keys/settings").await.body, text);
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn min_and_max_are_signed() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        for (op, expected) in [("min", -3), ("max", 10)] {
            for reply in join_all([5, -1, 10, -3].map(|n| atomic(client, op, op, json!(n)))).await {
                reply.json();
            }
            assert_counter(client, op, expected).await;
        }
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn racing_additions_do_not_turn_a_counter_into_text() {
    let result = simulate(1, None, async |bed| {
        let (client, text) = (&bed.anonymous, i64::from_le_bytes(*b"        "));
        atomic(client, "n", "add", json!(text - 4)).await.json();

        let replies = join_all((0..8).map(|_| atomic(client, "n", "add", json!(1)))).await;
        assert_eq!(replies.iter().filter(|reply| reply.status == 200).count(), 3, "{replies:?}");
        assert_counter(client, "n", text - 1).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn every_acknowledged_append_is_stored() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        client.send(&format!("PUT /v1/keys/journal {}", "-".repeat(99_997))).await.json();

        let append = async |entry: usize| {
            let operand = json!(entry.to_string());
            atomic(&client.at(entry % 3), "journal", "append_if_fits", operand).await.status
        };
        let statuses = join_all((0..8).map(append)).await;
        let journal = client.send("GET /v1/keys/journal").await.body;
        assert_eq!(journal.len(), 100_000);
        for (entry, status) in statuses.into_iter().enumerate() {
            assert_eq!(status, if journal.contains(&entry.to_string()) { 200 } else { 413 });
        }

        // Two events would get the same key.
        let event = |value| json!({"set_versionstamped_key": {"key": "events/", "value": value}});
        assert_eq!(commit(client, json!([event("login"), event("logout")])).await.status, 400);
        assert_eq!(client.send("GET /v1/keys?prefix=events/").await.json()["items"], json!([]));
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn no_part_of_a_transaction_is_ignored() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        client.send("PUT /v1/keys/owner ada").await.json();
        let item = client.send("GET /v1/keys?prefix=owner").await.json()["items"][0].take();
        let checked = json!({"checks": [item]});
        assert_eq!(client.send(&format!("POST /v1/transactions {checked}")).await.status, 400);

        let add = json!({"mutations": [{"add": {"key": "n", "operand": 1}}]});
        assert_eq!(client.send(&format!("POST /v1/transactions/begin {add}")).await.status, 400);

        let id = client.send("POST /v1/transactions/begin {}").await.field("transaction");
        let step = format!("POST /v1/transactions/{id}/operations {add}");
        assert_eq!(client.with("idempotency-key", "step").send(&step).await.status, 400);
        let deletion = format!(r#"DELETE /v1/transactions/{id}/keys/owner {{"dry_run":true}}"#);
        assert_eq!(client.send(&deletion).await.status, 400);
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn a_counter_is_read_as_a_number() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let mutations = json!([
            {"put": {"key": "text", "value": "50", "ttl": 600}},
            {"put": {"key": "hits", "value": "not a counter"}},
            {"delete": {"key": "hits"}},
            {"add": {"key": "hits", "operand": -6}},
        ]);
        commit(client, mutations).await.json();

        assert_eq!(client.send("GET /v1/keys/hits?as=counter").await.body, "-6");
        let as_json = client.with("accept", "application/json");
        assert_eq!(as_json.send("GET /v1/keys/hits?as=counter").await.field("value"), "-6");
        assert_eq!(client.send("GET /v1/keys/text?as=counter").await.status, 400);
        assert_eq!(client.send("GET /v1/keys/absent?as=counter").await.status, 404);
        Ok(())
    });
    result.expect("the counter");
}
