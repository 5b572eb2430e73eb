//! The positions of watches, and what streams report about the cluster.

use std::time::Duration;

use futures::future::join_all;
use plinth_simulation::Options;
use plinth_test_simulation::Shape;
use serde_json::json;
use tokio::time::sleep;

use crate::harness::{simulate, simulate_with};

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
