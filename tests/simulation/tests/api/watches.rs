//! The positions and events of watches, and what streams report about the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::ErrorCode;
use plinth_client::ClientError;
use plinth_simulation::Options;
use plinth_test_simulation::Shape;
use plinth_types::{Key, KeyRange, Version};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, Reply, simulate, simulate_on, simulate_with};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_watch_reaches_the_read_version_of_a_quiet_cluster_and_no_later_one() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let poll =
            |wait, after: &str| format!("GET /v1/keys?prefix=a&watch&wait={wait}&after={after}");
        let written = client.send("PUT /v1/keys/a v").await.field("version");
        sleep(SECOND).await;
        let read = client.send("GET /v1/read_version").await.field("version");
        assert_ne!(read, written, "an empty batch follows the write");
        assert_eq!(client.send(&poll("0s", &written)).await.field("version"), read);

        // A waiting watcher advances too, even if new ones keep interrupting the gateway's request.
        let elsewhere = async {
            sleep(SECOND / 2).await;
            client.send("PUT /v1/keys/b v").await.json();
            for _ in 0..15 {
                client.send("GET /v1/keys?prefix=c&watch&wait=300ms").await.json();
            }
            client.send("GET /v1/read_version").await.field("version")
        };
        let request = poll("4s", &read);
        let (waited, read) = tokio::join!(client.send(&request), elsewhere);
        assert_eq!(waited.json(), json!({"changes": [], "version": read}));

        let future = poll("1s", &(read.parse::<u64>()? + 1).to_string());
        for client in [client.clone(), client.with("accept", "text/event-stream")] {
            let refusal = client.send(&future.replace("&wait=1s", "")).await;
            assert!(refusal.status == 410 && refusal.body.contains("history_gone"), "{refusal:?}");
        }
        Ok(())
    });
    result.expect("positions");
}

#[test]
fn streams_report_the_loss_of_the_cluster_and_continue_after_it() {
    let result = simulate(2, None, async |bed| {
        let client = &bed.anonymous;
        client.send("PUT /v1/keys/a 1").await.json();
        let listener = client.listening(25 * SECOND);
        let outage = async {
            sleep(SECOND).await;
            bed.power(1).await;
            sleep(6 * SECOND).await;
            bed.power(3).await;
            client.until_served().await;
            sleep(2 * SECOND).await;
            client.send("PUT /v1/keys/a 2").await.json();
        };
        let (range, key, ()) = tokio::join!(
            listener.send("GET /v1/keys?prefix=a&watch"),
            listener.send("GET /v1/keys/a/watch"),
            outage
        );
        let events = |body: &str| -> Vec<String> {
            body.lines()
                .filter_map(|line| line.strip_prefix("event: "))
                .map(str::to_owned)
                .collect()
        };
        assert_eq!(events(&key.body), ["value", "unavailable", "value", "value"], "{}", key.body);
        let mut kinds = events(&range.body);
        kinds.dedup();
        assert_eq!(
            kinds[..4],
            ["progress", "unavailable", "progress", "changes"],
            "{}",
            range.body
        );
        Ok(())
    });
    result.expect("events");
}

#[test]
fn etcd_watches_that_open_together_share_their_requests() {
    let options = Options { counts_requests: true, ..Options::default() };
    let result = simulate_with(options, &Shape::default(), 3, None, async |bed| {
        let requests = || {
            let counts = bed.world.traffic().expect("counts").requests();
            counts.get("POST /v1/row_changes").copied().unwrap_or_default()
        };
        let (client, before) = (bed.anonymous.etcd(), requests());
        // Four digits are valid base64.
        let create = |number| json!({"create_request": {"key": format!("{number:04}")}});
        let creates: Vec<String> = (0..200).map(|number| create(number).to_string()).collect();
        let listener = client.listening(3 * SECOND);
        // Each watch has its own stream, as in Kubernetes.
        let streams = join_all(
            creates
                .iter()
                .map(async |create| listener.send(&format!("POST /v3/watch {create}")).await.body),
        );
        let write = async {
            sleep(2 * SECOND).await;
            client.send(r#"POST /v3/kv/put {"key":"0199"}"#).await.json();
        };
        let (streams, ()) = tokio::join!(streams, write);
        assert!(streams.iter().all(|body| body.contains("created")));
        assert!(streams[199].contains("events"), "{}", streams[199]);
        let sent = requests() - before;
        assert!((1..40).contains(&sent), "200 watches made {sent} requests");
        Ok(())
    });
    result.expect("few requests");
}

/// Keeps writing large values. Earlier rows then leave the storages' windows, and unused files are removed.
async fn write_elsewhere(client: &Client, seconds: u32) {
    for _ in 0..4 * seconds {
        client.send(&format!("PUT /v1/keys/other {}", "v".repeat(1_000))).await.json();
        sleep(SECOND / 4).await;
    }
}

#[test]
fn a_watch_is_refused_if_it_needs_a_previous_value_that_has_expired() {
    let mut shape = Shape::default();
    shape.parameters.history_ms = 2_000;
    shape.tuning.storage.value_file_bytes = 1;
    let result = simulate_on(&shape, 4, None, async |bed| {
        let client = &bed.anonymous;
        let put = client.send(&format!("PUT /v1/keys/job {}", "1".repeat(1_000))).await;
        let after = put.field("version");
        write_elsewhere(client, 10).await;
        client.send("PUT /v1/keys/job 2").await.json();

        let watch = format!("GET /v1/keys?prefix=job&watch&after={after}");
        let with_previous = format!("{watch}&previous=true");
        assert_eq!(
            client.send(&with_previous).await.json()["changes"][0]["previous"],
            "1".repeat(1_000)
        );

        // The storages' memory keeps the change after the file of the first value is gone.
        write_elsewhere(client, 30).await;
        assert_eq!(client.send(&watch).await.json()["changes"][0]["value"], "2");

        let refusal = client.send(&with_previous).await;
        let oldest = refused_up_to(&refusal);
        let stream = client.listening(SECOND).send(&with_previous).await;
        assert!(stream.body.contains("history_gone"), "{stream:?}");
        assert!(!stream.body.contains("event: changes"), "{stream:?}");

        // The refusal names a version from which the watch can continue.
        client.send("PUT /v1/keys/job 3").await.json();
        let resumed = format!("GET /v1/keys?prefix=job&watch&previous=true&after={oldest}");
        assert_eq!(client.send(&resumed).await.json()["changes"][0]["previous"], "2");

        // A watch of etcd's API needs no previous value for an event that its filter drops.
        let etcd = client.etcd().listening(SECOND);
        let start = after.parse::<u64>()? + 1;
        for (filters, is_canceled) in [(json!([]), true), (json!(["NOPUT"]), false)] {
            let create = json!({"key": "am9i", "start_revision": start, "prev_kv": true, "filters": filters});
            let reply =
                etcd.send(&format!("POST /v3/watch {}", json!({"create_request": create}))).await;
            assert!(reply.body.contains("created"), "{reply:?}");
            assert_eq!(reply.body.contains("compact_revision"), is_canceled, "{reply:?}");
        }
        Ok(())
    });
    result.expect("a refusal");
}

/// Returns the oldest version of a refusal with `history_gone`.
fn refused_up_to(reply: &Reply) -> String {
    assert!(reply.status == 410 && reply.body.contains("history_gone"), "{reply:?}");
    let problem: Value = serde_json::from_str(&reply.body).expect("JSON");
    problem["facts"]["oldest_version"].as_str().expect("a version").to_owned()
}

/// Returns the changes of a long poll or an event stream as `[key, previous, value]`, followed by the end of a removed range.
fn changes_of(reply: &Reply) -> Value {
    let texts = reply.body.lines().map(|line| line.trim_start_matches("data: "));
    let mut rows = Vec::new();
    for response in texts.filter_map(|text| serde_json::from_str::<Value>(text).ok()) {
        for change in response["changes"].as_array().into_iter().flatten() {
            let fields = [&change["key"], &change["previous"], &change["value"]];
            rows.push(Value::from_iter(fields.into_iter().chain(change.get("to")).cloned()));
        }
    }
    Value::Array(rows)
}

/// Returns the results that a watch of etcd's API gets for the keys from `job` on, with their previous values.
async fn etcd_results(client: &Client, after: &str, fragment: bool) -> Vec<Value> {
    let start = after.parse::<u64>().expect("a version") + 1;
    let create = json!({"key": "am9i", "range_end": "am9j", "start_revision": start, "prev_kv": true, "fragment": fragment});
    let request = format!("POST /v3/watch {}", json!({"create_request": create}));
    let reply = client.etcd().listening(5 * SECOND).send(&request).await;
    let parse = |line| serde_json::from_str::<Value>(line).expect("JSON")["result"].take();
    reply.body.lines().skip(1).map(parse).collect()
}

async fn commit(client: &Client, mutations: Value) -> String {
    let request = format!("POST /v1/transactions {}", json!({"mutations": mutations}));
    client.send(&request).await.field("version")
}

fn set(key: &str, value: &str) -> Value {
    json!({"set": {"key": key, "value": value}})
}

#[test]
fn a_key_has_one_event_in_a_version_both_live_and_from_the_disk() {
    let result = simulate(6, None, async |bed| {
        let client = &bed.anonymous;
        let delete = |key| json!({"delete": {"key": key}});
        let after = commit(client, json!([set("job/a", "old"), set("job/b", "old")])).await;
        let watch = format!("GET /v1/keys?prefix=job&watch&previous=true&after={after}");
        let expected = json!([["job/a", "old", "new"], ["job/b", "old", null]]);

        let write = async {
            sleep(SECOND).await;
            commit(client, json!([set("job/c", "draft"), delete("job/c")])).await;
            sleep(SECOND).await;
            let again = [delete("job/a"), set("job/a", "draft"), set("job/a", "new")];
            let gone = [set("job/b", "draft"), delete("job/b")];
            commit(client, json!([&again[..], &gone].concat())).await;
        };
        let listener = client.listening(4 * SECOND);
        let (poll, stream, ()) = tokio::join!(client.send(&watch), listener.send(&watch), write);
        assert_eq!([changes_of(&poll), changes_of(&stream)], [expected.clone(), expected.clone()]);

        write_elsewhere(client, 10).await;
        bed.shut_down().await;
        bed.power(3).await;
        client.until_served().await;
        assert_eq!(changes_of(&client.until(200, &watch).await), expected);

        let results = etcd_results(client, &after, false).await;
        let events = results[0]["events"].as_array().expect("events");
        let previous = Vec::from_iter(events.iter().map(|it| it["prev_kv"]["value"].as_str()));
        assert_eq!(previous, [None, Some("b2xk")], "a creation has no previous value");
        Ok(())
    });
    result.expect("net events");
}

#[test]
fn only_a_watcher_that_asks_for_them_gets_removed_ranges() {
    let mut shape = Shape::default();
    shape.tuning.storage.clear_bytes = 0;
    let result = simulate_on(&shape, 7, None, async |bed| {
        let client = &bed.anonymous;
        commit(client, json!([set("job/a", "old"), set("job/k", "old")])).await;
        write_elsewhere(client, 10).await;
        let after = client.send("GET /v1/read_version").await.field("version");
        commit(client, json!([set("job/b", "1")])).await;
        let clear = json!({"clear_range": {"from": "job/", "to": "job0"}});
        let removed = commit(client, json!([clear, set("job/k", "new")])).await;
        sleep(2 * SECOND).await;

        let watch = |form, after: &str| format!("GET /v1/keys?prefix=job/&{form}&after={after}");
        let earlier = json!(["job/b", null, "1"]);
        for form in ["watch", "watch&previous=true"] {
            let first = client.send(&watch(form, &after)).await;
            assert_eq!(changes_of(&first), json!([earlier]));
            let refusal = client.send(&watch(form, &first.field("version"))).await;
            assert_eq!(refused_up_to(&refusal), removed);

            let stream = client.listening(SECOND).send(&watch(form, &after)).await;
            assert_eq!(changes_of(&stream), json!([earlier]));
            assert!(stream.body.contains("watch=ranges"), "{stream:?}");
        }

        let stream = client.listening(SECOND).send(&watch("watch=ranges", &after)).await;
        let (below, above) = (
            json!(["job/", null, null, "job/k"]),
            json!([Key::from("job/k\0"), null, null, "job0"]),
        );
        assert_eq!(changes_of(&stream), json!([earlier, below, ["job/k", null, "new"], above]));
        assert_eq!(client.send(&watch("watch=ranges&previous=true", &after)).await.status, 400);

        let (database, ranges) = (bed.database(), [KeyRange::of_prefix(&"job/".into())]);
        let first = database.changes(&ranges, after.parse()?, SECOND, 10 * SECOND).await?;
        assert_eq!(first.changes.len(), 1);
        let next = database.changes(&ranges, first.version, SECOND, 10 * SECOND).await;
        assert!(matches!(next, Err(ClientError::Refused(it)) if it.code == ErrorCode::HistoryGone));
        Ok(())
    });
    result.expect("ranges or refusals");
}

#[test]
fn a_watch_is_refused_if_it_needs_the_previous_values_of_a_transaction_that_is_too_large() {
    for history_ms in [60_000, 0] {
        let mut shape = Shape::default();
        shape.parameters.history_ms = history_ms;
        shape.tuning.storage.replaced_bytes = 1;
        let result = simulate_on(&shape, 5, None, async |bed| {
            let client = &bed.anonymous;
            let mut after = String::new();
            for number in 0..20 {
                let put = format!("PUT /v1/keys/job/{number} {}", "1".repeat(100));
                after = client.send(&put).await.field("version");
            }
            write_elsewhere(client, 10).await;
            let deleted = client.send("DELETE /v1/keys?prefix=job").await.field("version");

            // A replica that has yet to apply the deletion could supply the values.
            sleep(2 * SECOND).await;
            let watch = format!("GET /v1/keys?prefix=job&watch&after={after}");
            let response = client.send(&watch).await.json();
            assert_eq!(response["changes"].as_array().expect("changes").len(), 20, "{response}");

            let refusal = client.send(&format!("{watch}&previous=true")).await;
            assert_eq!(refused_up_to(&refusal), deleted);
            Ok(())
        });
        result.expect("a refusal");
    }
}

#[test]
fn previous_values_that_the_feed_leaves_out_are_sent_in_pieces() {
    // A storage's response has 16 of these. The values consist of groups of three bytes, whose base64 is easy to tell.
    const KEYS: usize = 20;
    const GROUPS: usize = 340_000;
    let result = simulate(8, None, async |bed| {
        let client = &bed.anonymous;
        let value = |number: usize| format!("{}{number:03}", "old".repeat(GROUPS));
        let mut after = String::new();
        for number in 0..KEYS {
            let put = format!("PUT /v1/keys/job/{number:02} {}", value(number));
            after = client.until(200, &put).await.field("version");
        }
        write_elsewhere(client, 10).await;
        client.send("DELETE /v1/keys?prefix=job").await.json();

        let watch = format!("GET /v1/keys?prefix=job&watch&previous=true&after={after}");
        let deletion = |number| json!([format!("job/{number:02}"), value(number), null]);
        let expected = Value::from_iter((0..KEYS).map(deletion));
        assert!(changes_of(&client.send(&watch).await) == expected, "the long poll differs");
        let stream = client.listening(5 * SECOND).send(&watch).await;
        assert!(changes_of(&stream) == expected, "the stream differs");

        for (fragment, messages) in [(false, 1), (true, KEYS)] {
            let results = etcd_results(client, &after, fragment).await;
            assert_eq!(results.len(), messages);
            let events = results.iter().flat_map(|it| it["events"].as_array().expect("events"));
            let values = events.map(|it| it["prev_kv"]["value"].as_str().expect("a value"));
            let start = "b2xk".repeat(GROUPS);
            let ends = BTreeSet::from_iter(values.filter_map(|it| it.strip_prefix(&start)));
            assert_eq!(ends.len(), KEYS);
        }

        let (ranges, after) = ([KeyRange::of_prefix(&"job".into())], after.parse::<Version>()?);
        let answer = bed.database().changes(&ranges, after, SECOND, 10 * SECOND).await?;
        let previous = answer.changes.into_iter().map(|change| change.previous);
        assert!(previous.eq((0..KEYS).map(|number| Some(value(number).as_str().into()))));
        Ok(())
    });
    result.expect("all values");
}
