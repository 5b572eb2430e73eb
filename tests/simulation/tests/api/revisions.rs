//! The revision in etcd's headers is that of the last change of a key, and reads and watches at it work however old it is.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use plinth_backup::MemoryBucket;
use plinth_system_config::ShardMap;
use plinth_test_simulation::Shape;
use plinth_types::Tag;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
/// The keys `a` and `z`, and the bound of all keys, in base64.
const A: &str = "YQ==";
const Z: &str = "eg==";
const ALL: &str = "AA==";

fn simulate(shape: &Shape, test: impl AsyncFnOnce(&Testbed) + 'static) {
    let result = simulate_on(shape, 1, None, async move |bed| {
        test(bed).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

/// Returns a cluster in which `a` and `z` are in different shards.
fn sharded() -> Shape {
    let mut shape = Shape::default();
    shape.tuning.first_shards = ShardMap::of_users(vec![("".into(), Tag(1)), ("m".into(), Tag(2))]);
    shape
}

fn number(text: &Value) -> u64 {
    text.as_str().and_then(|text| text.parse().ok()).expect("a number")
}

/// Repeats a call of etcd's API until it succeeds, and returns its only response.
async fn call(client: &Client, path: &str, request: Value) -> Value {
    let response = client.etcd().until(200, &format!("POST /v3/{path} {request}")).await.json();
    response.get("result").unwrap_or(&response).clone()
}

/// Returns the revision in the header of a call's response.
async fn header(client: &Client, path: &str, request: Value) -> u64 {
    number(&call(client, path, request).await["header"]["revision"])
}

async fn put(client: &Client, key: &str) -> u64 {
    header(client, "kv/put", json!({"key": key})).await
}

pub(crate) async fn current_revision(client: &Client) -> u64 {
    header(client, "kv/range", json!({"key": A})).await
}

/// Watches all keys for a second, and requests progress. Returns a word and a revision for each event or other response.
pub(crate) async fn watch_from(client: &Client, start: u64) -> Vec<(&'static str, u64)> {
    let create = json!({"key": ALL, "range_end": ALL, "start_revision": start});
    let requests = [json!({"create_request": create}), json!({"progress_request": {}})];
    let request = format!("POST /v3/watch {}{}", requests[0], requests[1]);
    let reply = client.etcd().listening(SECOND).send(&request).await;

    let mut seen = Vec::new();
    for line in reply.body.lines() {
        let response = &serde_json::from_str::<Value>(line).expect("JSON")["result"];
        let revision = number(&response["header"]["revision"]);
        match response["events"].as_array() {
            Some(events) => {
                seen.extend(events.iter().map(|it| ("event", number(&it["kv"]["mod_revision"]))));
            }
            None if response["canceled"] == true => seen.push(("canceled", revision)),
            None if response["created"] == true => seen.push(("created", revision)),
            None => seen.push(("progress", revision)),
        }
    }
    seen
}

/// Asserts that every gateway reports a revision, and serves a watch after it.
async fn assert_revision(bed: &Testbed, revision: u64, after: &str) {
    for gateway in 0..3 {
        let client = bed.anonymous.at(gateway);
        assert_eq!(current_revision(&client).await, revision, "after {after}");
    }
    let expected = [("created", revision), ("progress", revision)];
    assert_eq!(watch_from(&bed.anonymous, revision + 1).await, expected, "after {after}");
}

async fn restart(bed: &Testbed) {
    bed.power(0).await;
    bed.power(3).await;
    for gateway in 0..3 {
        bed.anonymous.at(gateway).until(200, "GET /v1/keys?prefix=").await;
    }
}

#[test]
fn only_a_change_of_a_key_advances_the_revision() {
    simulate(&sharded(), async |bed| {
        let (client, admin) = (&bed.anonymous, &bed.service);
        let written = put(client, Z).await;

        let compare = json!({"key": Z, "target": "VERSION", "version": 9});
        let calls = [
            ("lease/grant", json!({"ID": 7, "TTL": 600})),
            ("lease/grant", json!({"ID": 8, "TTL": 600})),
            ("lease/keepalive", json!({"ID": 7})),
            ("lease/timetolive", json!({"ID": 7})),
            ("lease/leases", json!({})),
            ("lease/revoke", json!({"ID": 8})),
            ("lease/keepalive", json!({"ID": 8})),
            ("kv/txn", json!({"compare": [compare], "success": [{"request_put": {"key": Z}}]})),
            ("kv/deleterange", json!({"key": A})),
            ("kv/compaction", json!({"revision": written})),
            ("kv/range", json!({"key": ALL, "range_end": ALL, "revision": written})),
            ("maintenance/status", json!({})),
        ];
        for (index, (path, request)) in calls.into_iter().enumerate() {
            assert_eq!(header(&client.at(index % 3), path, request).await, written, "{path}");
        }
        assert_revision(bed, written, "calls that change no key").await;

        admin.until(200, "PUT /v1/shards/pause").await;
        admin.until(200, r#"POST /v1/shards/split {"keys": ["t"]}"#).await;
        admin.until_json("GET /v1/shards", |it| it["shards"][2]["from"] == "t").await;
        assert_revision(bed, written, "a split, which takes a recovery").await;
        restart(bed).await;
        assert_revision(bed, written, "a restart").await;

        // The end of a lease is a change if it removes a key.
        let leased = header(client, "kv/put", json!({"key": A, "lease": 7})).await;
        let revoked = header(&client.at(1), "lease/revoke", json!({"ID": 7})).await;
        let expected = [("created", revoked), ("event", revoked), ("progress", revoked)];
        assert!(written < leased && leased < revoked);
        assert_eq!(watch_from(client, leased + 1).await, expected);
    });
}

/// With a backup, leases are part of the history. Their expiry from it takes the version of the last change along.
#[test]
fn a_revision_that_has_left_the_history_can_be_read_and_watched() {
    let mut shape = Shape::default();
    shape.parameters.history_ms = 5_000;
    shape.tuning.destinations = Arc::new(MemoryBucket::default());
    simulate(&shape, async |bed| {
        let (client, admin) = (&bed.anonymous, &bed.service);
        admin.until(200, r#"PUT /v1/backup {"location": {"url": "s3://backup"}}"#).await;
        admin.until_json("GET /v1/backup", |it| !it["continuous"]["earliest"].is_null()).await;

        let written = put(client, A).await;
        call(client, "lease/grant", json!({"ID": 7, "TTL": 60})).await;
        for _ in 0..6 {
            assert_eq!(header(client, "lease/keepalive", json!({"ID": 7})).await, written);
            sleep(10 * SECOND).await;
        }
        restart(bed).await;
        client.until(410, &format!("GET /v1/keys?prefix=&at={written}")).await;

        let listing = json!({"key": ALL, "range_end": ALL, "revision": written});
        assert_eq!(call(client, "kv/range", listing.clone()).await["count"], "1");
        let expected = [("created", written), ("event", written), ("progress", written)];
        assert_eq!(watch_from(client, written).await, expected);

        // A client that has just got the revision can still use it, also at a gateway that has never reported it.
        let later = put(client, Z).await;
        let page = call(&client.at(1), "kv/range", listing).await;
        assert_eq!((&page["count"], &page["kvs"][0]["key"]), (&json!("1"), &json!(A)));
        let expected = [("created", later), ("event", later), ("progress", later)];
        assert_eq!(watch_from(&client.at(2), written + 1).await, expected);
    });
}

/// The sequencer hears of the proxies' batches in any order.
#[test]
fn headers_name_only_writes_and_never_go_back_beside_several_proxies() {
    let mut shape = sharded();
    (shape.parameters.commit_proxies, shape.parameters.automatic_commit_proxies) = (3, 0);
    simulate(&shape, async |bed| {
        // The service shard is created first, so that no recovery leaves the outcome of a put unknown.
        bed.service.until_json("GET /v1/shards", |it| it["service_shard"].is_object()).await;
        call(&bed.anonymous, "lease/grant", json!({"ID": 7, "TTL": 600})).await;
        let first = put(&bed.anonymous, A).await;

        let (highest, headers) = (Cell::new(first), RefCell::new(BTreeSet::new()));
        let writes = RefCell::new(BTreeSet::from([first]));
        let work = async |gateway: usize| {
            let client = bed.anonymous.at(gateway % 3);
            for _ in 0..60 {
                let (path, request) = match bed.below(5) {
                    0 => ("kv/put", json!({"key": if gateway < 3 { A } else { Z }})),
                    1 => ("lease/grant", json!({"TTL": 600})),
                    2 => ("lease/keepalive", json!({"ID": 7})),
                    _ => ("kv/range", json!({"key": A})),
                };
                let floor = highest.get();
                let revision = header(&client, path, request).await;
                assert!(revision >= floor, "{path} has {revision} after {floor}");

                highest.set(highest.get().max(revision));
                let seen = if path == "kv/put" { &writes } else { &headers };
                seen.borrow_mut().insert(revision);
            }
        };
        join_all((0..6).map(work)).await;

        let (headers, writes) = (headers.into_inner(), writes.into_inner());
        assert!(headers.len() > 10 && headers.is_subset(&writes), "{headers:?}, {writes:?}");
    });
}

/// Returns the revisions of all events from `start` on.
async fn event_revisions(client: &Client, start: u64) -> BTreeSet<u64> {
    let seen = watch_from(client, start).await.into_iter();
    seen.filter(|(kind, _)| *kind == "event").map(|(_, revision)| revision).collect()
}

/// Runs `test` while six clients repeat a request.
async fn beside<T>(bed: &Testbed, request: &str, test: impl Future<Output = T>) -> T {
    let is_done = Cell::new(false);
    let repeat = async |client: usize| {
        while !is_done.get() {
            bed.anonymous.etcd().at(client % 3).send(request).await;
        }
    };
    let test = async {
        sleep(SECOND / 10).await;
        let result = test.await;
        is_done.set(true);
        result
    };
    join(join_all((0..6).map(repeat)), test).await.1
}

#[test]
fn deletes_that_race_for_a_busy_key_leave_no_revision_without_an_event() {
    simulate(&Shape::default(), async |bed| {
        let client = &bed.anonymous;
        let write = format!("POST /v3/kv/put {}", json!({"key": A}));

        for _ in 0..4 {
            let delete = async |gateway: usize| {
                header(&client.at(gateway % 3), "kv/deleterange", json!({"key": A})).await
            };
            let start = put(client, A).await;
            let headers = beside(bed, &write, join_all((0..8).map(delete))).await;
            let events = event_revisions(client, start).await;
            assert!(headers.iter().all(|it| events.contains(it)), "{headers:?}, {events:?}");
        }
    });
}

#[test]
fn revocations_that_race_for_a_busy_lease_leave_no_revision_without_an_event() {
    simulate(&Shape::default(), async |bed| {
        let client = &bed.anonymous;
        let renewal = r#"POST /v3/lease/keepalive {"ID": 7}"#;

        for _ in 0..4 {
            let revoke = async |gateway: usize| {
                client.etcd().at(gateway % 3).send(r#"POST /v3/lease/revoke {"ID": 7}"#).await
            };
            call(client, "lease/grant", json!({"ID": 7, "TTL": 600})).await;
            let leased = header(client, "kv/put", json!({"key": A, "lease": 7})).await;
            beside(bed, renewal, join_all((0..6).map(revoke))).await;

            let events = event_revisions(client, leased + 1).await;
            assert_eq!(events, BTreeSet::from([current_revision(client).await]));
        }
    });
}

#[test]
fn old_data_without_a_revision_gets_one_above_all_its_versions() {
    simulate(&Shape { recorded_level: Some(17), ..Shape::default() }, async |bed| {
        let client = &bed.anonymous;
        let first = current_revision(client).await;
        let all = call(client, "kv/range", json!({"key": ALL, "range_end": ALL})).await;
        let keys = all["kvs"].as_array().expect("keys").iter();
        let newest = keys.map(|key| number(&key["mod_revision"])).max().expect("a key");
        assert!(first > newest, "{first} after {newest}");

        // The recording's short leases end.
        sleep(20 * SECOND).await;
        let raised = current_revision(client).await;
        call(client, "lease/grant", json!({"ID": 7, "TTL": 600})).await;
        call(client, "lease/keepalive", json!({"ID": 7})).await;
        assert_revision(bed, raised, "a renewal").await;

        let written = put(client, A).await;
        restart(bed).await;
        assert_revision(bed, written, "a restart").await;
    });
}
