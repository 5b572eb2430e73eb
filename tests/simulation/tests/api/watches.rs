//! The positions of watches, and what streams report about the cluster.

use std::time::Duration;

use futures::future::join_all;
use plinth_simulation::Options;
use plinth_test_simulation::Shape;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, simulate, simulate_on, simulate_with};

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
            counts.get("POST /v1/applied_changes").copied().unwrap_or_default()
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
        assert!(refusal.status == 410 && refusal.body.contains("history_gone"), "{refusal:?}");
        let stream = client.listening(SECOND).send(&with_previous).await;
        assert!(stream.body.contains("history_gone"), "{stream:?}");
        assert!(!stream.body.contains("event: changes"), "{stream:?}");

        // The refusal names a version from which the watch can continue.
        let problem: Value = serde_json::from_str(&refusal.body)?;
        let oldest = problem["facts"]["oldest_version"].as_str().expect("a version");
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

#[test]
fn a_watch_continues_without_the_previous_values_of_a_transaction_that_is_too_large() {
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
            client.send("DELETE /v1/keys?prefix=job").await.json();

            // A replica that has yet to apply the deletion could supply the values.
            sleep(2 * SECOND).await;
            let watch = format!("GET /v1/keys?prefix=job&watch&previous=true&after={after}");
            let response = client.send(&watch).await.json();
            let changes = response["changes"].as_array().expect("changes");
            assert_eq!(changes.len(), 20, "{response}");
            assert!(changes.iter().all(|change| change["previous"].is_null()), "{response}");
            Ok(())
        });
        result.expect("an event");
    }
}
