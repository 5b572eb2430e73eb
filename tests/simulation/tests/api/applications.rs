//! The requests that save an application from writing its own retries, caches and updates.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, Reply, simulate};

async fn transact(client: &Client, request: Value) -> Reply {
    client.send(&format!("POST /v1/transactions {request}")).await
}

fn put(key: &str, value: &str) -> Value {
    json!({"put": {"key": key, "value": value}})
}

/// Returns the body of a refusal.
#[track_caller]
fn problem(reply: &Reply, code: &str) -> Value {
    let problem: Value = serde_json::from_str(&reply.body).expect("JSON");
    assert_eq!(problem["code"], code, "{problem}");
    problem
}

fn keys_of(rows: &Value) -> Vec<&str> {
    rows.as_array().expect("rows").iter().map(|row| row["key"].as_str().expect("text")).collect()
}

async fn listed(client: &Client, query: &str) -> Vec<String> {
    let page = client.send(&format!("GET /v1/keys?{query}")).await.json();
    keys_of(&page["items"]).into_iter().map(str::to_owned).collect()
}

/// Returns the name and data of each complete event.
fn events(reply: &Reply) -> Vec<(String, Value)> {
    assert_eq!(reply.status, 200, "{}", reply.body);
    let (complete, _) = reply.body.rsplit_once("\n\n").expect("an event");
    let mut events = Vec::new();
    for event in complete.split("\n\n") {
        let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
        let data = serde_json::from_str(field("data: ").expect("data")).expect("JSON");
        events.push((field("event: ").expect("a name").to_owned(), data));
    }
    events
}

#[test]
fn a_watch_of_several_prefixes_lists_them_and_then_misses_and_splits_no_commit()
-> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let many = Vec::from_iter((0..1_500).map(|number| put(&format!("a/old/{number}"), "")));
        transact(client, json!({"mutations": many})).await.json();

        // Commit N writes `a/N`, `z/N` or both, and an unwatched key between them.
        let written = |number: usize| match number % 3 {
            0 => vec![format!("a/{number}")],
            1 => vec![format!("z/{number}")],
            _ => vec![format!("a/{number}"), format!("z/{number}")],
        };
        let write = async {
            for number in 0..60 {
                let mut mutations = vec![put("m/other", "")];
                mutations.extend(written(number).iter().map(|key| put(key, "")));
                transact(&client.at(1), json!({"mutations": mutations})).await.json();
                sleep(Duration::from_millis(30)).await;
            }
        };
        let watch = async {
            client.until(200, "GET /v1/keys/z/10").await;
            let request = "GET /v1/keys?prefix=z/&prefix=a/&prefix=a/old/&watch&initial";
            client.listening(Duration::from_secs(20)).send(request).await
        };
        let ((), reply) = tokio::join!(write, watch);

        let events = events(&reply);
        let synced = events.iter().position(|(name, _)| name == "synced").expect("a marker");
        let (pages, later) = events.split_at(synced);
        assert!(pages.len() > 2, "`a/` takes several pages");
        let mut present = Vec::new();
        for (name, page) in pages {
            assert_eq!((name.as_str(), &page["version"]), ("keys", &later[0].1["version"]));
            present.extend(keys_of(&page["items"]));
        }

        let changes = later.iter().filter(|(name, _)| name == "changes");
        let changes = Vec::from_iter(changes.map(|(_, data)| keys_of(&data["changes"])));
        let first = 60 - changes.len();
        assert!((11..60).contains(&first), "{first}");
        assert_eq!(changes, Vec::from_iter((first..60).map(written)));

        let mut expected = Vec::from_iter((0..first).flat_map(written));
        expected.extend((0..1_500).map(|number| format!("a/old/{number}")));
        expected.sort();
        assert_eq!(present, expected);
        Ok(())
    })
}

#[test]
fn a_watch_resumes_without_a_listing_and_needs_the_grants_of_each_prefix() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let user = bed.add_user("app", "app/", &["read", "write", "watch"]).await;
        let version = user.send("PUT /v1/keys/app/a/1 v").await.field("version");
        user.send("PUT /v1/keys/app/b/1 v").await.json();

        let request = "GET /v1/keys?prefix=app/a/&prefix=app/b/&watch";
        let stream = user.listening(Duration::from_secs(5));
        let resuming = stream.with("last-event-id", &version);
        let mut resumed = events(&resuming.send(&format!("{request}&initial")).await);
        resumed.retain(|(name, _)| name != "progress");
        assert_eq!(resumed.len(), 1, "{resumed:?}");
        assert_eq!(keys_of(&resumed[0].1["changes"]), ["app/b/1"]);

        let polled = user.send(&format!("{request}&after={version}")).await.json();
        assert_eq!(keys_of(&polled["changes"]), ["app/b/1"]);
        problem(&stream.send(&format!("{request}&prefix=other/")).await, "forbidden");
        Ok(())
    })
}

#[test]
fn a_failed_check_returns_the_reads() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let version = client.send("PUT /v1/keys/owner ada").await.field("version");
        let large = "x".repeat(50_000);
        client.send(&format!("PUT /v1/keys/large {large}")).await.json();

        for (key, value) in [("owner", "ada"), ("large", large.as_str())] {
            let request = json!({
                "checks": [{"key": "none", "absent": true}, {"key": "owner", "value": "bert"}],
                "reads": [{"key": key}],
                "mutations": [put("owner", "cleo")],
            });
            let failed = problem(&transact(client, request).await, "check_failed");
            assert_eq!(failed["reads"][0]["value"], value);
            assert_eq!(
                failed["check"],
                json!({"index": 1, "key": "owner", "exists": true, "value": "ada", "mod_version": version})
            );
            assert_eq!(failed["facts"]["actual"], r#""ada""#);
        }
        Ok(())
    })
}

#[test]
fn a_write_returns_its_effect_and_a_retry_returns_the_same() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let keys = [put("a", "old"), put("d/1", ""), put("d/2", ""), put("e", "kept")];
        transact(client, json!({"mutations": keys})).await.json();

        let request = json!({"returning": true, "idempotency_id": "once", "mutations": [
            put("a", "new"),
            {"add": {"key": "n", "operand": 5}},
            {"delete_range": {"prefix": "d/"}},
            {"delete": {"key": "none"}},
            {"put": {"key": "t", "value": "", "ttl": "1h"}},
        ]});
        let first = transact(client, request.clone()).await.json();
        let lease = first["results"][4]["lease"].as_str().expect("a lease");
        assert_eq!(
            first["results"],
            json!([{"previous": "old"}, {"counter": 5}, {"deleted": 2}, {"deleted": 0}, {"lease": lease}])
        );
        assert_eq!(transact(&client.at(1), request).await.json(), first);
        client.send(&format!("PUT /v1/leases/{lease}")).await.json();

        let deleted = client.send("DELETE /v1/keys/e?returning").await.json();
        assert_eq!(deleted["result"], json!({"previous": "kept", "deleted": 1}));

        // Racing callers each get their own sum.
        let add = async |gateway: usize| {
            let request = r#"POST /v1/keys/n/atomic?returning {"op":"add","operand":1}"#;
            client.at(gateway).send(request).await.json()["result"]["counter"].as_i64()
        };
        let mut sums: [Option<i64>; 3] = tokio::join!(add(0), add(1), add(2)).into();
        sums.sort_unstable();
        assert_eq!(sums, [6, 7, 8].map(Some));
        Ok(())
    })
}

#[test]
fn a_writer_without_the_read_grant_learns_no_value() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let writer = bed.add_user("writer", "w/", &["write"]).await;
        writer.send("PUT /v1/keys/w/a secret").await.json();
        for request in ["PUT /v1/keys/w/a?returning v", "DELETE /v1/keys?prefix=w/&returning"] {
            problem(&writer.send(request).await, "forbidden");
        }
        Ok(())
    })
}

#[test]
fn an_update_keeps_its_lease_and_does_not_revive_an_expired_key() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        client.send("PUT /v1/keys/worker?ttl=5s idle").await.json();
        client.send("PUT /v1/keys/worker?keep_lease busy").await.json();
        assert_eq!(client.send("GET /v1/keys/worker").await.body, "busy");

        client.until(404, "GET /v1/keys/worker").await;
        problem(&client.send("PUT /v1/keys/worker?keep_lease idle").await, "key_not_found");
        problem(&client.send("PUT /v1/keys/worker?keep_lease&ttl=5 idle").await, "invalid_request");
        Ok(())
    })
}

#[test]
fn an_update_keeps_the_lease_that_its_own_transaction_has_written() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let keep = |key: &str| json!({"put": {"key": key, "value": "busy", "keep_lease": true}});
        let register = json!({"put": {"key": "new", "value": "idle", "ttl": "1h"}});
        client.send("PUT /v1/keys/old?ttl=1h idle").await.json();
        client.send("PUT /v1/keys/freed?ttl=1h idle").await.json();
        let zero = json!({"put": {"key": "sum", "value": {"b64": "AAAAAAAAAAA="}, "ttl": "1h"}});
        transact(client, json!({"mutations": [zero]})).await.json();

        let id = client.send("POST /v1/transactions/begin").await.field("transaction");
        let add = json!({"add": {"key": "sum", "operand": 1}});
        let steps = [
            [keep("old"), keep("old")],
            [register, keep("new")],
            [put("freed", ""), keep("freed")],
            [add, keep("sum")],
        ];
        for mutation in steps.into_iter().flatten() {
            let step = json!({"mutations": [mutation]});
            client.send(&format!("POST /v1/transactions/{id}/operations {step}")).await.json();
        }
        client.send(&format!("POST /v1/transactions/{id}/commit")).await.json();

        let page = client.send("GET /v1/keys").await.json();
        assert_eq!(keys_of(&page["items"]), ["freed", "new", "old", "sum"]);
        let has_lease = [0, 1, 2, 3].map(|index| page["items"][index]["lease_hash"].is_string());
        assert_eq!(has_lease, [false, true, true, true]);

        // Within one request, the key would get back the lease that it has just lost.
        for first in [put("old", ""), json!({"delete_range": {"prefix": "o"}})] {
            let reply = transact(client, json!({"mutations": [first, keep("old")]})).await;
            assert_eq!(problem(&reply, "invalid_request")["facts"]["field"], "mutations[1]");
        }
        Ok(())
    })
}

#[test]
fn a_queue_has_text_keys_and_is_read_and_trimmed_from_any_of_them() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        client.send("PUT /v1/keys/r outside").await.json();
        let mut keys = Vec::new();
        for gateway in 0..3 {
            let append =
                json!({"set_versionstamped_key": {"key": "q/", "value": "", "text": true}});
            let reply = transact(&client.at(gateway), json!({"mutations": [append]})).await;
            keys.push(format!("q/{}", reply.field("versionstamp")));
        }
        assert_eq!(listed(client, "prefix=q/").await, keys);
        assert_eq!(listed(client, &format!("prefix=q/&from={}", keys[1])).await, keys[1..]);
        assert!(listed(client, "prefix=q/&from=r").await.is_empty());

        // The text needs twice the ten bytes of a binary versionstamp.
        let short = json!({"key": "q/0123456789", "value": "", "text": true, "offset": 2});
        let request = json!({"mutations": [{"set_versionstamped_key": short}]});
        problem(&transact(client, request).await, "invalid_request");

        let trim = json!({"delete_range": {"prefix": "q/", "to": keys[2]}});
        transact(client, json!({"mutations": [trim]})).await.json();
        assert_eq!(listed(client, "from=q").await, [keys[2].as_str(), "r"]);
        Ok(())
    })
}

#[test]
fn trying_a_lock_leaves_no_place_in_its_queue() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let grant = async || client.send(r#"POST /v1/leases {"ttl":"1h"}"#).await.field("lease");
        let (holder, trier, waiter) = (grant().await, grant().await, grant().await);
        let lock = async |path: &str, lease: &str| {
            client.send(&format!("POST /v1/locks/{path} {}", json!({"lease": lease}))).await
        };

        // A lock below the name is another lock.
        lock("job/nested", &grant().await).await.json();
        let token = lock("job?if_free", &holder).await.field("token");
        assert_eq!(lock("job?if_free", &holder).await.field("token"), token);

        let before = listed(client, "prefix=job").await;
        problem(&lock("job?if_free", &trier).await, "check_failed");
        assert_eq!(listed(client, "prefix=job").await, before);

        // A waiter is not overtaken, even before it has taken over.
        problem(&lock("job?wait=0", &waiter).await, "check_failed");
        client.send(&format!("DELETE /v1/leases/{holder}")).await.json();
        problem(&lock("job?if_free", &trier).await, "check_failed");
        lock("job", &waiter).await.json();
        Ok(())
    })
}

#[test]
fn a_flag_may_be_bare_and_no_body_or_listed_parameter_is_ignored() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let lease = client.send("PUT /v1/keys/a?ttl=1h v").await.field("lease");
        assert_eq!(client.send("GET /v1/keys?count").await.json()["count"], 1);
        bed.service.until(200, "GET /v1/traffic?hour").await;

        for request in [
            format!(r#"PUT /v1/leases/{lease} {{"ttl":"5s"}}"#),
            r#"GET /v1/keys {"prefix":"b"}"#.to_owned(),
            r#"GET /v1/space {"prefix":"b"}"#.to_owned(),
            r#"GET /v1/status {"node":"b"}"#.to_owned(),
            "DELETE /v1/keys/a v".to_owned(),
            r#"POST /v1/transactions/begin {"checks":[]}"#.to_owned(),
        ] {
            problem(&client.send(&request).await, "invalid_request");
        }
        client.send(&format!("PUT /v1/leases/{lease} {{}}")).await.json();

        let document = client.send("GET /openapi/application.json").await.json();
        let parameters = &document["paths"]["/v1/keys/{key}/watch"]["get"]["parameters"];
        for parameter in parameters.as_array().expect("parameters") {
            let name = parameter["name"].as_str().expect("a name");
            if parameter["in"] == "query" {
                let reply = client.send(&format!("GET /v1/keys/a/watch?{name}=1")).await;
                assert!(!reply.body.contains("unknown parameter"), "{name}");
            }
        }
        Ok(())
    })
}
