//! The requests that resuming watches cost, and the delay of a lone write's event.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use plinth_simulation::Options;
use plinth_store::DiskDelays;
use plinth_system_config::ShardMap;
use plinth_test_simulation::Shape;
use plinth_types::{Key, Tag};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Testbed, simulate_with};

const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 120;
/// The duration of a sync, which is much longer than any message takes.
const SYNC: Duration = Duration::from_millis(40);

fn simulate(shape: &Shape, fault: Option<&str>, test: impl AsyncFnOnce(&Testbed) + 'static) {
    let latency = Duration::ZERO..=Duration::from_millis(1);
    let options = Options { counts_requests: true, latency, ..Options::default() };
    let result = simulate_with(options, shape, 1, fault, async move |bed| {
        test(bed).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

/// Returns the number of requests so far whose path has this ending.
fn requests(bed: &Testbed, ending: &str) -> u64 {
    let counts = bed.world.traffic().expect("counts").requests();
    counts.iter().filter(|(kind, _)| kind.ends_with(ending)).map(|(_, count)| count).sum()
}

fn sharded_at(boundary: Key) -> Shape {
    let mut shape = Shape::default();
    shape.tuning.first_shards =
        ShardMap::of_users([(Key::default(), Tag(1)), (boundary, Tag(2))].into());
    shape
}

/// Returns a key in base64. Such keys have the order of their numbers.
fn key(number: usize) -> String {
    format!("{number:04}")
}

fn number(text: &Value) -> u64 {
    text.as_str().map_or(0, |text| text.parse().expect("a number"))
}

/// Writes every key in one transaction, and returns its revision.
async fn write_all(client: &Client) -> u64 {
    let put = |it| json!({"request_put": {"key": key(it), "value": "v".repeat(800)}});
    let txn = json!({"success": Vec::from_iter((0..KEYS).map(put))});
    number(&client.send(&format!("POST /v3/kv/txn {txn}")).await.json()["header"]["revision"])
}

/// An etcd watch of some keys.
struct Watch {
    keys: std::ops::Range<usize>,
    start: u64,
    prev_kv: bool,
}

impl Watch {
    fn request(&self) -> String {
        let Watch { keys, start, prev_kv } = self;
        let end = if keys.len() == 1 { String::new() } else { key(keys.end) };
        let create = json!({"key": key(keys.start), "range_end": end, "start_revision": start, "prev_kv": prev_kv});
        format!("{}\n", json!({"create_request": create}))
    }

    /// Asserts that the responses have each revision from the start on: once, whole and in order.
    fn check<'a>(&self, responses: impl Iterator<Item = &'a Value>, revisions: &[u64]) {
        let mut received = Vec::new();
        for events in responses.filter_map(|it| it["events"].as_array()) {
            assert_eq!(events.len() % self.keys.len(), 0, "a revision was split");
            assert!(events.iter().all(|it| it["prev_kv"].is_object() == self.prev_kv));
            received.extend(
                events
                    .iter()
                    .map(|it| (number(&it["kv"]["mod_revision"]), number(&it["kv"]["key"]))),
            );
        }

        let due = revisions.iter().filter(|revision| self.start <= **revision);
        let expected = due.flat_map(|it| self.keys.clone().map(|key| (*it, key as u64)));
        assert_eq!(received, Vec::from_iter(expected), "keys {:?}", self.keys);
    }
}

#[test]
fn resuming_watches_share_their_requests_and_get_each_revision_once() {
    let shape = sharded_at(serde_json::from_value(json!({"b64": key(KEYS / 2)})).expect("a key"));
    // With the fault, the changes come from the archive.
    for fault in [None, Some("storage.short_history")] {
        simulate(&shape, fault, async |bed| {
            let (client, mut revisions) = (bed.anonymous.etcd(), Vec::new());
            for _ in 0..16 {
                revisions.push(write_all(&client).await);
            }
            sleep(SECOND).await;
            revisions.push(write_all(&client).await);

            // Each key has a stream of its own, and a watch on a common one. Wider watches overlap them, and span shards.
            let watch = |keys, it: usize| Watch {
                keys,
                start: revisions[1 + it % 15],
                prev_kv: it.is_multiple_of(7),
            };
            let mut streams = Vec::from_iter((0..KEYS).map(|it| vec![watch(it..it + 1, it)]));
            streams.push((0..KEYS).map(|it| watch(it..it + 1, it / 2)).collect());
            streams.extend((0..60).map(|it| vec![watch(59..61 + it % 2, it)]));
            streams.push(vec![watch(0..50, 0)]);

            let (before, listener) = (requests(bed, "_changes"), client.listening(SECOND));
            let bodies = join_all(streams.iter().map(async |watches| {
                let creates: String = watches.iter().map(Watch::request).collect();
                listener.send(&format!("POST /v3/watch {creates}")).await.body
            }));
            // These commits fall before, into and after the handover to the feeds.
            let writes = async {
                for pause in [0, 10, 20, 40, 300] {
                    sleep(Duration::from_millis(pause)).await;
                    revisions.push(write_all(&client.at(1)).await);
                }
            };
            let (bodies, ()) = tokio::join!(biased; bodies, writes);

            for (watches, body) in streams.iter().zip(bodies) {
                let parse =
                    |line| serde_json::from_str::<Value>(line).expect("JSON")["result"].take();
                let responses = Vec::from_iter(body.lines().map(parse));
                for (id, watch) in (0..).zip(watches) {
                    watch.check(
                        responses.iter().filter(|it| number(&it["watch_id"]) == id),
                        &revisions,
                    );
                }
            }
            let sent = requests(bed, "_changes") - before;
            println!("301 watches made {sent} requests");
            assert!((1..100).contains(&sent), "301 watches made {sent} requests");
        });
    }
}

#[test]
fn watches_whose_history_is_gone_do_not_keep_quiet_ones_from_resuming() {
    let mut shape = Shape::default();
    shape.parameters.history_ms = 1_000;
    simulate(&shape, Some("storage.short_history"), async |bed| {
        let client = &bed.anonymous;
        let after = client.send("PUT /v1/keys/start v").await.field("version");
        for _ in 0..15 {
            client.send(&format!("PUT /v1/keys/busy {}", "v".repeat(1_000))).await.json();
            sleep(SECOND).await;
        }
        client.send("PUT /v1/keys/quiet v").await.json();

        let prefixes = ["busy", "quiet"].repeat(10);
        let poll = async |prefix| {
            client.send(&format!("GET /v1/keys?prefix={prefix}&watch&after={after}")).await
        };
        for pair in join_all(prefixes.into_iter().map(&poll)).await.chunks(2) {
            assert_eq!(pair[0].status, 410, "{pair:?}");
            assert_eq!(pair[1].json()["changes"][0]["key"], "quiet");
        }
    });
}

/// Go's client resumes a watch that has had no event at the revision of the response that created it.
#[test]
fn a_watch_with_previous_values_that_began_right_after_a_write_resumes() {
    let mut shape = Shape::default();
    shape.parameters.history_ms = 1_000;
    simulate(&shape, Some("storage.short_history"), async |bed| {
        let client = bed.anonymous.etcd();
        let put = async |value: &str| {
            let request = format!("POST /v3/kv/put {}", json!({"key": key(0), "value": value}));
            number(&client.send(&request).await.json()["header"]["revision"])
        };
        let responses_from = async |start| {
            let request = Watch { keys: 0..1, start, prev_kv: true }.request();
            let reply = client.listening(SECOND).send(&format!("POST /v3/watch {request}")).await;
            let parse = |line| serde_json::from_str::<Value>(line).expect("JSON")["result"].take();
            Vec::from_iter(reply.body.lines().map(parse))
        };

        // The watch arrives before the empty batch after the update.
        (0..3).for_each(|node| slow_down(bed, node, SYNC));
        put("old0").await;
        let updated = put("old1").await;
        let responses = responses_from(0).await;
        assert_eq!(responses.len(), 1, "{responses:?}");
        let created = number(&responses[0]["header"]["revision"]);

        for _ in 0..15 {
            let busy = format!("PUT /v1/keys/busy {}", "v".repeat(1_000));
            bed.anonymous.send(&busy).await.json();
            sleep(SECOND).await;
        }
        put("new0").await;

        let responses = responses_from(created).await;
        let [_, delivery] = &responses[..] else { panic!("{responses:?}") };
        let event = &delivery["events"][0];
        assert_eq!(event["prev_kv"]["value"], "old1", "{delivery}");
        assert_eq!(event["kv"]["value"], "new0", "{delivery}");

        // The update's previous value has expired, and its event must not be sent without it.
        let responses = responses_from(updated).await;
        assert!(responses.iter().all(|it| it["events"].is_null()), "{responses:?}");
        assert!(responses.iter().any(|it| number(&it["compact_revision"]) > 0), "{responses:?}");
    });
}

/// The events of a large deletion cannot be rebuilt, so the watch must not be created at its revision.
#[test]
fn a_watch_that_began_right_after_a_large_deletion_resumes() {
    let mut shape = Shape::default();
    shape.parameters.history_ms = 1_000;
    simulate(&shape, Some("storage.short_history"), async |bed| {
        let client = bed.anonymous.etcd();
        let responses_from = async |start| {
            let request = Watch { keys: 0..KEYS, start, prev_kv: false }.request();
            let reply = client.listening(SECOND).send(&format!("POST /v3/watch {request}")).await;
            let parse = |line| serde_json::from_str::<Value>(line).expect("JSON")["result"].take();
            Vec::from_iter(reply.body.lines().map(parse))
        };

        write_all(&client).await;
        let range = json!({"key": key(0), "range_end": key(KEYS)});
        let deleted = client.send(&format!("POST /v3/kv/deleterange {range}")).await.json();
        let created = number(&responses_from(0).await[0]["header"]["revision"]);
        assert!(created > number(&deleted["header"]["revision"]), "{created} after {deleted}");

        for _ in 0..15 {
            let busy = format!("PUT /v1/keys/busy {}", "v".repeat(1_000));
            bed.anonymous.send(&busy).await.json();
            sleep(SECOND).await;
        }
        let written = write_all(&client).await;

        let resumed = Watch { keys: 0..KEYS, start: created, prev_kv: false };
        resumed.check(responses_from(created).await.iter(), &[written]);
    });
}

#[test]
fn ten_thousand_new_watches_share_their_probes() {
    const WATCHES: usize = 10_000;
    simulate(&Shape::default(), None, async |bed| {
        let client = bed.anonymous.etcd();
        let written = write_all(&client).await;

        let watch = |it| Watch { keys: it..it + 1, start: 0, prev_kv: false }.request();
        let creates: String = (0..WATCHES).map(watch).collect();
        let before = requests(bed, "_changes");
        let reply = client.listening(15 * SECOND).send(&format!("POST /v3/watch {creates}")).await;

        // Only the watches of the written keys are created at a later version.
        let parse = |line| serde_json::from_str::<Value>(line).expect("JSON")["result"].take();
        let responses = Vec::from_iter(reply.body.lines().map(parse));
        assert_eq!(responses.len(), WATCHES);
        for (index, response) in responses.iter().enumerate() {
            let created = number(&response["header"]["revision"]);
            assert!(
                if index < KEYS { created > written } else { created == written },
                "{response}"
            );
        }

        let cost = requests(bed, "_changes") - before;
        println!("{WATCHES} watches made {cost} requests");
        assert!(cost < WATCHES as u64 / 5, "{WATCHES} watches made {cost} requests");
    });
}

#[test]
fn watches_with_previous_values_share_their_probes_and_miss_no_write_meanwhile() {
    simulate(&Shape::default(), None, async |bed| {
        let client = bed.anonymous.etcd();
        (0..3).for_each(|node| slow_down(bed, node, SYNC));
        write_all(&client).await;
        let updated = write_all(&client).await;

        // The watches wait for the batch after the update, and a write arrives during that wait.
        let watches =
            Vec::from_iter((0..60).map(|it| Watch { keys: it..it + 1, start: 0, prev_kv: true }));
        let creates: String = watches.iter().map(Watch::request).collect();
        let (request, listener) = (format!("POST /v3/watch {creates}"), client.listening(SECOND));
        let before = requests(bed, "_changes");
        let (reply, written) = tokio::join!(biased; listener.send(&request), write_all(&client));

        let parse = |line| serde_json::from_str::<Value>(line).expect("JSON")["result"].take();
        let responses = Vec::from_iter(reply.body.lines().map(parse));
        for (id, watch) in (0..).zip(&watches) {
            let own = responses.iter().filter(|it| number(&it["watch_id"]) == id);
            assert!(own.clone().all(|it| updated <= number(&it["header"]["revision"])));
            watch.check(own, &[written]);
        }
        let cost = requests(bed, "_changes") - before;
        assert!(cost < 30, "{cost} requests for {} watches", watches.len());
    });
}

fn slow_down(bed: &Testbed, node: usize, sync: Duration) {
    bed.disk(&format!("node-{}", node + 1))
        .set_delays(DiskDelays { sync: sync..=sync, ..DiskDelays::none() });
}

/// Writes a key that the first gateway watches. Returns the times until the response and until the event.
async fn lone_write(bed: &Testbed, gateway: usize) -> (Duration, Duration) {
    let sent = Instant::now() + SECOND / 2;
    let write = async {
        sleep(SECOND / 2).await;
        bed.anonymous.at(gateway).send("PUT /v1/keys/lone v").await.json();
        sent.elapsed()
    };
    let event = async {
        let reply = bed.anonymous.send("GET /v1/keys?prefix=l&watch&wait=5s").await;
        assert_eq!(reply.json()["changes"][0]["key"], "lone");
        sent.elapsed()
    };
    tokio::join!(biased; write, event)
}

#[test]
fn a_lone_event_waits_for_no_second_sync() {
    let mut several_proxies = Shape::default();
    several_proxies.parameters.commit_proxies = 2;

    let cases = [Shape::default(), several_proxies, sharded_at("lm".into())];
    for (case, shape) in cases.into_iter().enumerate() {
        simulate(&shape, None, async move |bed| {
            (0..3).for_each(|node| slow_down(bed, node, SYNC));
            for gateway in 0..3 {
                let (response, event) = lone_write(bed, gateway).await;
                println!("case {case}: response after {response:?}, event after {event:?}");
                assert!(event < response + SYNC / 2);
            }
        });
    }
}

#[test]
fn the_watch_of_one_key_waits_for_no_second_sync() {
    simulate(&Shape::default(), None, async |bed| {
        (0..3).for_each(|node| slow_down(bed, node, SYNC));
        bed.anonymous.send("PUT /v1/keys/lone old").await.json();

        let write = async {
            sleep(SECOND / 2).await;
            bed.anonymous.at(1).send("PUT /v1/keys/lone new").await.json();
            Instant::now()
        };
        let event = async {
            let reply = bed.anonymous.send("GET /v1/keys/lone/watch?value=old&wait=5s").await;
            assert!(reply.body.contains("new"), "{}", reply.body);
            Instant::now()
        };
        let (response, event) = tokio::join!(biased; write, event);
        assert!(event < response + SYNC / 2, "the event took {:?} longer", event - response);
    });
}

/// Slow commits overlap, as beside large puts. A storage then has later changes that are not committed yet.
#[test]
fn an_event_does_not_wait_for_the_commits_behind_it() {
    const WRITES: u32 = 20;

    let mut shape = Shape::default();
    shape.parameters.majority_commit = 1;
    simulate(&shape, None, async |bed| {
        let mut after = bed.anonymous.send("GET /v1/read_version").await.field("version");
        (0..3).for_each(|node| slow_down(bed, node, 7 * SYNC));

        let writes = join_all((1..=WRITES).map(async |turn| {
            sleep(SECOND / 10 * turn).await;
            let request = format!("PUT /v1/keys/slow{turn} v");
            let version = bed.anonymous.send(&request).await.field("version");
            (version, Instant::now())
        }));
        let watch = async {
            let mut events = BTreeMap::new();
            while events.len() < WRITES as usize {
                let request = format!("GET /v1/keys?prefix=slow&watch&wait=5s&after={after}");
                let reply = bed.anonymous.send(&request).await;
                let page = reply.json();
                for change in page["changes"].as_array().expect("changes") {
                    events.insert(number(&change["version"]).to_string(), Instant::now());
                }
                after = reply.field("version");
            }
            events
        };

        let (responses, events) = tokio::join!(biased; writes, watch);
        for (version, response) in responses {
            let delay = events[&version].saturating_duration_since(response);
            assert!(delay < 2 * SYNC, "the event of version {version} took {delay:?} longer");
        }
    });
}

#[test]
fn a_lone_write_is_pushed_to_each_log_once() {
    simulate(&Shape::default(), None, async |bed| {
        sleep(SECOND).await;
        let pushes = || requests(bed, "POST /v1/entries");
        let before = pushes();
        for _ in 0..20 {
            bed.anonymous.send("PUT /v1/keys/lone v").await.json();
            sleep(SECOND / 20).await;
        }

        let each = (pushes() - before) as f64 / 20.0;
        assert!((3.0..4.0).contains(&each), "{each} pushes for each write");
    });
}

#[test]
fn a_lost_notice_delays_an_event_until_the_empty_batch() {
    simulate(&Shape::default(), Some("commit_proxy.loses_notices"), async |bed| {
        let (response, event) = lone_write(bed, 1).await;
        let delay = event.saturating_sub(response);
        assert!(SECOND / 20 < delay && delay < SECOND / 4, "the event took {delay:?} longer");
        assert_eq!(requests(bed, "commit_notices"), 0);
    });
}

#[test]
fn a_watch_that_begins_right_after_a_write_need_not_await_the_late_empty_batch() {
    simulate(&Shape::default(), None, async |bed| {
        let client = bed.anonymous.etcd();
        let written = write_all(&client).await;

        let request = Watch { keys: 0..1, start: 0, prev_kv: false }.request();
        let listener = client.listening(SECOND * 7 / 100);
        let reply = listener.send(&format!("POST /v3/watch {request}")).await;
        let created = reply.body.lines().next().expect("the watch is created in time");
        let created: Value = serde_json::from_str(created).expect("JSON");
        assert!(number(&created["result"]["header"]["revision"]) > written, "{created}");
    });
}

#[test]
fn no_event_precedes_the_sync_of_the_slowest_log() {
    for fault in [None, Some("commit_proxy.notifies_uncommitted")] {
        simulate(&Shape::default(), fault, async move |bed| {
            let mut early = 0;
            for sync in [2 * SYNC, 15 * SYNC] {
                for slow in 0..3 {
                    (0..3).for_each(|node| slow_down(bed, node, sync * u32::from(node == slow)));
                    early += usize::from(lone_write(bed, 1).await.1 < sync);
                    sleep(2 * sync).await;
                }
            }
            assert_eq!(early > 0, fault.is_some(), "{early} events were early");
        });
    }
}
