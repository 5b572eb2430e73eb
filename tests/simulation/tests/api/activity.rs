//! Plants slow disks, hot keys and outages, and finds them through `/v1/slow_requests`, `/v1/top` and the findings.

use std::time::Duration;

use futures::future::{join, join_all};
use plinth_store::DiskDelays;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{Client, Testbed, simulate};

const SECOND: Duration = Duration::from_secs(1);
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const SLOW: &str = "GET /v1/slow_requests?limit=500";
/// The key `app/hot`, as etcd's JSON requires it.
const HOT: &str = "YXBwL2hvdA==";

fn run(test: impl AsyncFnOnce(&Testbed) + 'static) {
    let result = simulate(1, None, async |bed| {
        test(bed).await;
        Ok(())
    });
    assert_eq!(result, Ok(()));
}

fn set_sync_time(bed: &Testbed, nodes: &[&str], ms: u64) {
    let time = Duration::from_millis(ms);
    for node in nodes {
        bed.disk(node).set_delays(DiskDelays { sync: time..=time, ..DiskDelays::default() });
    }
}

/// Returns one field of each row.
fn column(rows: &Value, field: &str) -> Vec<Value> {
    rows.as_array().expect("rows").iter().map(|row| row[field].clone()).collect()
}

fn find(rows: &Value, field: &str, value: &str) -> Option<Value> {
    rows.as_array().expect("rows").iter().find(|row| row[field] == value).cloned()
}

async fn slow_request(client: &Client, field: &str, value: &str) -> Value {
    let slow = client.send(SLOW).await.json();
    find(&slow["requests"], field, value).unwrap_or_else(|| panic!("no {field} {value} in {slow}"))
}

async fn finding(client: &Client) -> Option<Value> {
    find(&client.send("GET /v1/status").await.json()["findings"], "kind", "slow_requests")
}

async fn repeat(client: &Client, request: &str, seconds: u32) {
    let end = Instant::now() + seconds * SECOND;
    while Instant::now() < end {
        client.send(request).await;
        sleep(SECOND / 5).await;
    }
}

#[test]
fn a_slow_disk_is_named_by_every_gateway_until_it_recovers() {
    run(async |bed| {
        let (writer, operator) = (bed.anonymous.at(1), bed.anonymous.at(2));
        // The director tolerates this disk.
        set_sync_time(bed, &["node-3"], 120);
        repeat(&writer, "PUT /v1/keys/a 1", 10).await;
        assert_eq!(finding(&operator).await, None);

        let put = slow_request(&operator, "operation", "put").await;
        let shown = ["key", "user", "stage", "outcome", "gateway"].map(|field| put[field].clone());
        assert_eq!(shown, ["a", "anonymous", "commit", "ok", "gateway-1@node-2"]);
        assert!(put["client"].is_string() && put["stages"][0]["ms"].as_u64() >= Some(120), "{put}");

        repeat(&writer, "PUT /v1/keys/a 1", 15).await;
        let found = finding(&operator).await.expect("a finding");
        assert_eq!(found["nodes"], json!(["node-3"]), "{found}");
        assert_eq!(operator.send("GET /v1/status").await.field("health"), "ready");

        set_sync_time(bed, &["node-3"], 2);
        repeat(&writer, "PUT /v1/keys/a 1", 40).await;
        assert_eq!(finding(&operator).await, None);
    });
}

#[test]
fn a_list_that_waits_for_the_cluster_succeeds_and_is_slow() {
    run(async |bed| {
        bed.anonymous.send("PUT /v1/keys/app/hot 1").await.json();
        let etcd = bed.anonymous.etcd();

        // A Range would fail after 5 s, and rely on its client to repeat it.
        bed.power(1).await;
        sleep(2 * SECOND).await;
        let restore = async {
            sleep(6 * SECOND).await;
            bed.power(3).await;
        };
        let request = format!("POST /v3/kv/rangestream {}", json!({"key": HOT}));
        let (reply, ()) = join(etcd.send(&request), restore).await;
        assert_eq!(reply.json()["result"]["range_response"]["count"], "1");

        let list = slow_request(&bed.anonymous, "operation", "etcd kv/rangestream").await;
        assert_eq!([&list["key"], &list["outcome"]], ["app/hot", "ok"]);
        assert!(list["duration_ms"].as_u64() >= Some(5_000), "{list}");
    });
}

#[test]
fn abandoned_requests_are_slow_but_waiting_ones_are_not() {
    run(async |bed| {
        let (client, etcd) = (&bed.anonymous, bed.anonymous.etcd());
        let lock = format!("POST /v3/lock/lock {}", json!({"name": HOT}));
        etcd.send(&lock).await.json();
        for (client, request) in [(client, "GET /v1/keys?prefix=quiet/&watch=true"), (&etcd, &lock)]
        {
            timeout(SECOND, client.send(request)).await.expect_err("the request waits");
        }
        sleep(SECOND).await;

        set_sync_time(bed, &NODES, 400);
        timeout(SECOND / 5, client.send("PUT /v1/keys/a 1")).await.expect_err("the disks are slow");
        etcd.with("grpc-timeout", "200m")
            .send(&format!("POST /v3/kv/put {}", json!({"key": HOT})))
            .await;

        let mut slow = client.send(SLOW).await.json()["requests"].take();
        // The test began by waiting for the first epoch.
        slow.as_array_mut().expect("rows").retain(|row| row["operation"] != "read version");
        assert_eq!(column(&slow, "operation"), ["etcd kv/put", "put"]);
        assert_eq!(column(&slow, "key"), ["app/hot", "a"]);
        assert_eq!(column(&slow, "outcome"), ["cancelled"; 2]);
        assert_eq!(column(&slow, "stage"), ["commit"; 2]);
    });
}

#[test]
fn a_recovery_is_no_slowness_and_reports_outlast_the_quorum() {
    run(async |bed| {
        let client = &bed.anonymous;
        bed.power_off(2).await;
        client.until(200, "PUT /v1/keys/delayed 1").await;
        assert_eq!(slow_request(client, "key", "delayed").await["stage"], "recovery");
        for _ in 0..6 {
            repeat(client, "PUT /v1/keys/a 1", 5).await;
            assert_eq!(finding(client).await, None);
        }

        bed.power_off(1).await;
        for _ in 0..2 {
            let began = Instant::now();
            let top = client.send("GET /v1/top").await.json();
            assert!(began.elapsed() < 2 * SECOND);
            assert_eq!((&top["gateways"], &top["keys"][0]["key"]), (&json!(1), &json!("a")));
            assert!(
                NODES[1..].iter().all(|node| top["missing"].to_string().contains(node)),
                "{top}"
            );
            repeat(client, "PUT /v1/keys/a 1", 15).await;
        }

        bed.power(3).await;
        client.until(200, "PUT /v1/keys/a 1").await;
        client.until_json("GET /v1/status", |status| status["ready"] == true).await;
        assert_eq!(finding(client).await, None);
    });
}

#[test]
fn top_adds_up_both_apis_at_all_gateways() {
    run(async |bed| {
        let client = &bed.anonymous;
        let (second, etcd) = (client.at(1), client.at(2).etcd());
        let create = json!({
            "compare": [{"key": HOT, "target": "VERSION", "version": 0}],
            "success": [{"request_put": {"key": HOT}}],
        });
        let (range, create) = (
            format!("POST /v3/kv/range {}", json!({"key": HOT})),
            format!("POST /v3/kv/txn {create}"),
        );
        let loads = [
            (&second, "GET /v1/keys/app/hot"),
            (&etcd, &range),
            (&second.with("if-none-match", "*"), "PUT /v1/keys/app/hot 1"),
            (&etcd, &create),
            (client, "GET /v1/keys?prefix=app/jobs/"),
        ];
        join_all(loads.map(|(client, request)| repeat(client, request, 16))).await;
        client.send("PUT /v1/keys/other/once 1").await.json();

        let top = client.send("GET /v1/top?seconds=10").await.json();
        assert_eq!((&top["gateways"], &top["missing"]), (&json!(3), &json!([])));
        assert_eq!(column(&top["prefixes"], "key"), ["app/", "other/"]);
        assert_eq!(column(&top["keys"], "key"), ["app/hot", "app/jobs/", "other/once"]);
        assert_eq!(column(&top["keys"], "range"), [false, true, false]);
        for kind in ["reads", "writes", "conflicts"] {
            // Each kind has two clients, which send almost five requests per second.
            let rate = top["keys"][0]["rates"][kind].as_f64().expect("a rate");
            assert!((7.5..10.5).contains(&rate), "{kind}: {top}");
        }

        let below = client.send("GET /v1/top?prefix=app/").await.json();
        assert_eq!(column(&below["prefixes"], "key"), ["app/jobs/"]);
        for query in ["by=size", "limit=0", "seconds=61", "prefx=a"] {
            assert_eq!(client.send(&format!("GET /v1/top?{query}")).await.status, 400);
        }
    });
}

#[test]
fn contention_is_blamed_on_its_key() {
    run(async |bed| {
        let body = json!({"reads": [{"key": "setting"}, {"key": "counter"}], "mutations": [{"set": {"key": "counter", "value": "1"}}]});
        let request = format!("POST /v1/transactions {body}");
        join_all(
            (0..40).map(async |client| bed.anonymous.at(client % 3).send(&request).await.json()),
        )
        .await;

        assert_eq!(slow_request(&bed.anonymous, "key", "counter").await["stage"], "conflicts");
        let top = bed.anonymous.send("GET /v1/top?by=conflicts").await.json();
        assert_eq!(column(&top["keys"], "key"), ["counter"]);
    });
}

#[test]
fn keys_and_names_are_shown_only_to_those_who_may_read_them() {
    run(async |bed| {
        let alice = bed.add_user("alice", "secret/", &["read", "write"]).await;
        let bob = bed.add_user("bob", "public/", &["read", "write"]).await;
        set_sync_time(bed, &NODES, 120);
        alice.at(1).send("PUT /v1/keys/secret/a 1").await.json();
        bob.at(2).send("PUT /v1/keys/public/b 1").await.json();
        assert_eq!(bob.send("PUT /v1/keys/refused 1").await.status, 403);

        let words = ["alice", "secret/", "bob", "public/", "refused"];
        for (viewer, visible) in
            [(&bed.service, &words[..4]), (&bob, &words[2..4]), (&bed.anonymous, &[])]
        {
            for request in [SLOW, "GET /v1/top"] {
                let report = viewer.send(request).await.json();
                let shown = Vec::from_iter(
                    words.into_iter().filter(|word| report.to_string().contains(word)),
                );
                assert_eq!(shown, visible, "{report}");
                assert_eq!(report["redacted"], visible.len() < 4);
            }
        }

        assert_eq!(slow_request(&bed.anonymous, "operation", "put").await["client"], Value::Null);
        assert_eq!(bob.send("GET /v1/top?prefix=sec").await.json()["total"]["writes"], 0.0);
        assert_eq!(bob.send("POST /v1/gateway_activity {}").await.status, 403);
    });
}
