//! While a shard is lost, other shards work as usual and the logs grow only by the lost shard's writes.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use plinth_client::ClientError;
use plinth_store::{Direction, Disk as _};
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use plinth_types::ServiceRef;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Testbed, simulate_on};
use crate::revisions::{current_revision, watch_from};
use crate::updates::update;

const SECOND: Duration = Duration::from_secs(1);
const NODES: usize = 6;
/// The size of the logs' memory. A quarter of it is the garbage that a log tolerates.
const LOG_MEMORY: usize = 100_000;

/// A cluster whose second shard begins at `m`, and is alone on its node.
struct Sharded<'a> {
    bed: &'a Testbed,
    /// The index of that node.
    spare: usize,
}

impl Sharded<'_> {
    async fn new<'a>(bed: &'a Testbed, boundaries: &[&str]) -> Sharded<'a> {
        let admin = &bed.service;
        admin.until(200, "PUT /v1/shards/pause").await;
        admin.until(200, &format!("POST /v1/shards/split {}", json!({"keys": boundaries}))).await;
        let shard = middle_shard(admin, |_| true).await;
        let source = shard["nodes"][0].as_str().expect("a node");
        let log = log_service(bed).await.node.to_string();
        // The first three nodes have the coordinators.
        let name = |index: usize| format!("node-{}", index + 1);
        let is_free = |index: &usize| name(*index) != source && name(*index) != log;
        let spare = (3..NODES).find(is_free).expect("a node without data");
        let order = json!({"shard": shard["shard"], "from": source, "to": name(spare)});
        admin.until(200, &format!("POST /v1/shards/move {order}")).await;
        middle_shard(admin, |shard| shard["nodes"] == json!([name(spare)])).await;
        Sharded { bed, spare }
    }

    async fn lose(&self) {
        self.bed.power_off(self.spare).await;
        middle_shard(&self.bed.service, |shard| shard["state"] == "unavailable").await;
        self.bed.anonymous.until(200, "PUT /v1/keys/probe v").await;
    }

    async fn bring_back(&self) {
        self.bed.power(NODES).await;
        self.bed.anonymous.until(404, "GET /v1/keys/m/absent").await;
    }
}

/// Waits until the listing has a shard that begins at `m` and meets the condition.
async fn middle_shard(
    admin: &Client,
    condition: impl Fn(&serde_json::Value) -> bool,
) -> serde_json::Value {
    let deadline = Instant::now() + 120 * SECOND;
    loop {
        let listing = admin.until(200, "GET /v1/shards").await.json();
        let shard = &listing["shards"][1];
        if shard["from"] == "m" && condition(shard) {
            return shard.clone();
        }
        assert!(Instant::now() < deadline, "{listing}");
        sleep(SECOND / 4).await;
    }
}

async fn log_service(bed: &Testbed) -> ServiceRef {
    let database = bed.database();
    database.read_version(10 * SECOND).await.expect("a version");
    let topology = database.topology().expect("a layout");
    topology.live.recorded.config.layout.logs[0].service.clone()
}

/// Returns the size of the entries that the log would find after a loss of power.
async fn log_bytes(bed: &Testbed) -> usize {
    let log = log_service(bed).await;
    let directory = Path::new("/data").join(log.node.as_str()).join(log.name.to_string());
    let disk = bed.copy_of_disk(&log.node, &directory);
    let journal = disk.open_journal(&directory.join("journal"), &["entries", "meta"]).await;
    let store = journal.expect("a journal").store;
    let rows = store.scan("entries", &[], None, Direction::Forward, usize::MAX).expect("rows");
    rows.iter().map(|(_, value)| value.len()).sum()
}

fn with_shards(seed: u64, test: impl AsyncFnOnce(Sharded<'_>) + 'static) {
    with_boundaries(seed, &["m", "n"], test);
}

fn with_boundaries(
    seed: u64,
    boundaries: &'static [&'static str],
    test: impl AsyncFnOnce(Sharded<'_>) + 'static,
) {
    let parameters = Parameters { replication: 1, logs: 1, ..Parameters::default() };
    let mut shape = Shape { nodes: NODES as u32, parameters, ..Shape::default() };
    shape.tuning.log.memory_bytes = LOG_MEMORY as u64;
    let result = simulate_on(&shape, seed, None, async move |bed| {
        test(Sharded::new(bed, boundaries).await).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

/// Returns the names of a stream's events without `progress`, and without immediate repetitions.
fn events(body: &str) -> Vec<&str> {
    let names = body.lines().filter_map(|line| line.strip_prefix("event: "));
    let mut names: Vec<&str> = names.filter(|name| *name != "progress").collect();
    names.dedup();
    names
}

/// Starts a long poll, writes a key that it covers, and returns how long the change took to arrive.
async fn watch_delay(client: &Client, range: &str, key: &str) -> Duration {
    let write = async {
        sleep(SECOND / 2).await;
        client.send(&format!("PUT /v1/keys/{key} v")).await.json();
        Instant::now()
    };
    let poll = format!("GET /v1/keys?{range}&watch&wait=10s");
    let (reply, written) = tokio::join!(client.send(&poll), write);
    assert_eq!(reply.json()["changes"][0]["key"], key, "{range}");
    written.elapsed()
}

#[test]
fn only_the_watches_of_a_lost_shard_stop_and_they_report_it() {
    with_shards(1, async |cluster| {
        let client = &cluster.bed.anonymous;
        // With a fourth shard, a range can span shards without covering the lost one.
        cluster.bed.service.until(200, r#"POST /v1/shards/split {"keys": ["t"]}"#).await;
        sleep(5 * SECOND).await;
        let listener = client.listening(50 * SECOND);
        let paths = [
            "?prefix=a/&watch",
            "?from=s&to=u&watch",
            "/a/key/watch",
            "?prefix=m/&watch",
            "?from=l&to=o&watch",
            "/m/key/watch",
        ];
        let requests = paths.map(|path| format!("GET /v1/keys{path}"));
        let outage = async {
            sleep(2 * SECOND).await;
            cluster.lose().await;
            client.send("PUT /v1/keys/m/key waited").await.json();
            assert!(watch_delay(client, "prefix=a/", "a/key").await < SECOND);
            sleep(4 * SECOND).await;

            // New watches of the lost shard outnumber the gateway's fetch permits.
            let polls = (0..40).map(|_| client.send("GET /v1/keys?prefix=m/&watch&wait=1s"));
            let late_listener = client.listening(2 * SECOND);
            let (refusals, late, within, spanning) = tokio::join!(
                join_all(polls),
                late_listener.send("GET /v1/keys/m/key/watch"),
                watch_delay(client, "prefix=a/", "a/other"),
                watch_delay(client, "from=s&to=u", "t/key"),
            );
            assert!(within < SECOND && spanning < SECOND, "{within:?}, {spanning:?}");
            assert!(refusals.iter().all(|reply| reply.status == 503), "{refusals:?}");
            assert_eq!(events(&late.body), ["unavailable"]);
            assert!(!late.body.contains("data:"), "{}", late.body);
            cluster.bring_back().await;
        };
        let (streams, ()) =
            tokio::join!(join_all(requests.iter().map(|request| listener.send(request))), outage);
        let expected: [&[&str]; 6] = [
            &["changes"],
            &["changes"],
            &["value"],
            &["unavailable", "changes"],
            &["unavailable", "changes"],
            &["value", "unavailable", "value"],
        ];
        for ((path, stream), expected) in paths.iter().zip(&streams).zip(expected) {
            assert_eq!(events(&stream.body), expected, "{path}: {}", stream.body);
            assert_eq!(stream.body.contains("waited"), expected.contains(&"unavailable"), "{path}");
        }
    });
}

#[test]
fn updates_of_a_lost_shard_do_not_hold_up_those_of_others() {
    with_shards(1, async |cluster| {
        cluster.lose().await;
        let etcd = cluster.bed.anonymous.etcd();
        let create = async |prefix: &str, last: char| {
            let began = Instant::now();
            let txn = update(&format!("{prefix}{last}"), 0, "some", 0);
            (etcd.send(&format!("POST /v3/kv/txn {txn}")).await, began.elapsed())
        };

        // In base64, the keys begin with `m/` and `a/`.
        let (lost, others) = tokio::join!(
            join_all(('A'..='P').map(|last| create("bS8", last))),
            join_all(('A'..='P').map(|last| create("YS8", last))),
        );
        for (reply, time) in others {
            assert!(reply.json()["succeeded"] == true && time < SECOND, "{reply:?} after {time:?}");
        }
        for (reply, time) in lost {
            assert!(reply.status == 503 && time < 7 * SECOND, "{reply:?} after {time:?}");
        }
    });
}

/// Opens an etcd stream that watches keys, given in base64. Returns the keys of its events and any other messages but
/// `created`.
async fn etcd_watch(client: &Client, keys: &[&str], seconds: u32) -> Vec<String> {
    let requests =
        keys.iter().map(|key| json!({"create_request": {"key": key}}).to_string() + "\n");
    let request = format!("POST /v3/watch {}", requests.collect::<String>());
    let reply = client.etcd().listening(seconds * SECOND).send(&request).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    let messages = reply.body.lines().filter_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).expect("JSON");
        let key = message["result"]["events"][0]["kv"]["key"].as_str();
        (message["result"]["created"] != true).then(|| key.unwrap_or(line).to_owned())
    });
    messages.collect()
}

#[test]
fn an_etcd_stream_outlasts_a_lost_shard_unless_it_watches_nothing_else() {
    with_shards(3, async |cluster| {
        let (client, a, m) = (&cluster.bed.anonymous, "YQ==", "bQ==");
        let outage = async {
            sleep(2 * SECOND).await;
            cluster.lose().await;
            client.send("PUT /v1/keys/m waited").await.json();
            sleep(5 * SECOND).await;
            // The lost watches outnumber those of one stream that may catch up at a time.
            let keys = [m, m, m, m, m, m, a];
            let write = async {
                sleep(SECOND).await;
                client.send("PUT /v1/keys/a v").await.json();
            };
            let (late, ()) = tokio::join!(etcd_watch(client, &keys, 2), write);
            assert_eq!(late, [a]);
            sleep(15 * SECOND).await;
            cluster.bring_back().await;
        };
        let keys = [m, a];
        let (mixed, lost, ()) =
            tokio::join!(etcd_watch(client, &keys, 60), etcd_watch(client, &keys[..1], 60), outage);
        assert_eq!(mixed, [a, m]);
        assert!(matches!(&lost[..], [end] if end.contains("use another gateway")), "{lost:?}");
    });
}

#[test]
fn an_etcd_watch_of_a_shard_that_stays_lost_is_cancelled_alone() {
    with_shards(3, async |cluster| {
        let (client, keys) = (&cluster.bed.anonymous, ["YQ==", "bQ=="]);
        let outage = async {
            sleep(2 * SECOND).await;
            cluster.lose().await;
            sleep(75 * SECOND).await;
            client.send("PUT /v1/keys/a v").await.json();
        };
        let (messages, ()) = tokio::join!(etcd_watch(client, &keys, 100), outage);
        assert!(
            matches!(&messages[..], [end, event] if end.contains("canceled") && event == keys[0]),
            "{messages:?}"
        );
    });
}

#[test]
fn leases_of_other_shards_expire_while_a_shard_is_lost() {
    with_shards(2, async |cluster| {
        let client = &cluster.bed.anonymous;
        let expiring = |key: String, ttl: u32| json!({"set": {"key": key, "value": "v", "ttl": format!("{ttl}s")}});
        // One lease of the lost shard is due every second, in a transaction with one of another shard.
        let sessions =
            (5..40).flat_map(|ttl| ["a", "m"].map(|it| expiring(format!("{it}/{ttl}"), ttl)));
        let bulk = (0..300).map(|number| expiring(format!("m/bulk/{number}"), 8));
        let body = json!({"mutations": sessions.chain(bulk).collect::<Vec<_>>()});
        client.until(200, &format!("POST /v1/transactions {body}")).await;
        let lease = client.send(r#"POST /v1/leases {"ttl": "8s"}"#).await.field("lease");
        for key in ["m/shared", "z/shared"] {
            client.send(&format!("PUT /v1/keys/{key}?lease={lease} v")).await.json();
        }
        cluster.lose().await;
        sleep(5 * SECOND).await;
        client.send("PUT /v1/keys/m/written-blindly?ttl=1s v").await.json();

        for _ in 0..15 {
            let sent = Instant::now();
            client.send("PUT /v1/keys/lock?ttl=2s v").await.json();
            client.until(404, "GET /v1/keys/lock").await;
            assert!((2 * SECOND..3 * SECOND).contains(&sent.elapsed()), "{:?}", sent.elapsed());
        }
        sleep(10 * SECOND).await;
        assert_eq!(client.send("GET /v1/keys?prefix=a/").await.json()["items"], json!([]));
        // The skipped leases are no backlog, which would have a large grant refused.
        let grants: Vec<_> = (0..500).map(|number| expiring(format!("b/{number}"), 1)).collect();
        client
            .send(&format!("POST /v1/transactions {}", json!({"mutations": grants})))
            .await
            .json();
        assert_eq!(
            client.send("GET /v1/keys/z/shared").await.status,
            200,
            "a lease ends atomically"
        );

        cluster.bring_back().await;
        sleep(6 * SECOND).await;
        assert_eq!(client.send("GET /v1/keys?prefix=m/").await.json()["items"], json!([]));
        assert_eq!(client.send("GET /v1/keys/z/shared").await.status, 404);
    });
}

#[test]
fn a_lease_does_not_wait_for_a_lost_shard_in_which_it_once_had_a_key() {
    with_shards(2, async |cluster| {
        let client = &cluster.bed.anonymous;
        let lease = client.send(r#"POST /v1/leases {"ttl": "90s"}"#).await.field("lease");
        for key in ["lock", "m/job"] {
            client.send(&format!("PUT /v1/keys/{key}?lease={lease} v")).await.json();
        }
        client.send("DELETE /v1/keys/m/job").await.json();

        sleep(40 * SECOND).await;
        cluster.lose().await;
        assert_eq!(client.send("GET /v1/keys/lock").await.status, 200);

        sleep(55 * SECOND).await;
        assert_eq!(client.send("GET /v1/keys/lock").await.status, 404);
    });
}

#[test]
fn the_rust_client_does_not_take_a_lost_shard_for_a_quiet_key() {
    with_shards(1, async |cluster| {
        let (database, within) = (cluster.bed.database(), 20 * SECOND);
        let seen = database.get(&"m/key".into(), within).await.expect("a read");
        cluster.lose().await;

        let keys = ["a/key", "m/key"].map(Into::into);
        let results = join_all(keys.iter().map(|key| database.watch(key, &seen, within))).await;
        assert!(
            matches!(results[..], [Ok(None), Err(ClientError::Unavailable { .. })]),
            "{results:?}"
        );
    });
}

#[test]
fn the_log_keeps_only_the_writes_of_a_lost_shard() {
    const WRITES: usize = 200;
    with_shards(3, async |cluster| {
        let client = &cluster.bed.anonymous;
        cluster.lose().await;
        let large = "x".repeat(10_000);
        for number in 0..WRITES {
            // Every other transaction also writes to the lost shard.
            let mut mutations = vec![json!({"set": {"key": "a/large", "value": large}})];
            if number % 2 == 0 {
                mutations.push(json!({"set": {"key": format!("m/{number}"), "value": "v"}}));
            }
            let body = json!({"mutations": mutations});
            client.send(&format!("POST /v1/transactions {body}")).await.json();
        }
        assert_eq!(client.send("GET /v1/keys/a/large").await.status, 200);
        sleep(5 * SECOND).await;
        // This commit syncs what the compaction has written.
        client.send("PUT /v1/keys/a/small v").await.json();
        let bytes = log_bytes(cluster.bed).await;
        assert!(bytes < LOG_MEMORY, "the log has {bytes} bytes after {}", WRITES * large.len());

        // The waiting writes survive a loss of power in the whole cluster.
        cluster.bed.power(0).await;
        cluster.bring_back().await;
        let listing = client.until(200, "GET /v1/keys?prefix=m/").await.json();
        assert_eq!(listing["items"].as_array().map(Vec::len), Some(WRITES / 2));
    });
}

#[test]
fn idempotency_keys_and_leases_outlive_the_last_shard() {
    with_boundaries(4, &["m"], async |cluster| {
        let (client, admin) = (&cluster.bed.anonymous, &cluster.bed.service);
        let add =
            r#"POST /v1/transactions {"mutations": [{"add": {"key": "count", "operand": 1}}]}"#;
        client.with("Idempotency-Key", "before").until(200, add).await;
        client.until(200, "PUT /v1/keys/a/early?ttl=20s v").await;
        cluster.lose().await;

        for id in ["before", "during", "during"] {
            client.with("Idempotency-Key", id).send(add).await.json();
        }
        assert_eq!(client.send("GET /v1/keys/count").await.body.as_bytes(), 2u64.to_le_bytes());
        let sent = Instant::now();
        client.send("PUT /v1/keys/lock?ttl=2s v").await.json();
        client.until(404, "GET /v1/keys/lock").await;
        assert!(sent.elapsed() < 3 * SECOND, "{:?}", sent.elapsed());

        // Abandoning the shard takes neither the records nor the leases of other keys with it.
        let listing = admin.until(200, "GET /v1/shards").await.json();
        assert_eq!(
            listing["service_shard"]["nodes"].as_array().map(Vec::len),
            Some(2),
            "{listing}"
        );
        let order = json!({"shard": listing["shards"][1]["shard"]});
        admin.until(200, &format!("POST /v1/shards/abandon {order}")).await;
        client.until(404, "GET /v1/keys/m/absent").await;
        client.with("Idempotency-Key", "during").until(200, add).await;
        assert_eq!(client.send("GET /v1/keys/count").await.body.as_bytes(), 2u64.to_le_bytes());
        client.until(404, "GET /v1/keys/a/early").await;
    });
}

#[test]
fn abandoning_a_shard_advances_the_revision_and_ends_earlier_watches() {
    with_shards(4, async |cluster| {
        let (client, admin) = (&cluster.bed.anonymous, &cluster.bed.service);
        client.until(200, "PUT /v1/keys/m/key v").await;
        cluster.lose().await;
        let before = current_revision(client).await;

        let order = json!({"shard": middle_shard(admin, |_| true).await["shard"]});
        admin.until(200, &format!("POST /v1/shards/abandon {order}")).await;
        client.until(404, "GET /v1/keys/m/key").await;

        let after = current_revision(client).await;
        assert!(after > before, "{after} after {before}");
        assert_eq!(watch_from(client, before + 1).await, [("created", after), ("canceled", after)]);
        assert_eq!(watch_from(client, after + 1).await, [("created", after), ("progress", after)]);
    });
}

#[test]
fn sizes_and_leases_are_listed_without_the_lost_shard() {
    with_shards(9, async |cluster| {
        let client = &cluster.bed.anonymous;
        let lease = client.until(200, r#"POST /v1/leases {"ttl":"1h"}"#).await.field("lease");
        for key in ["a/1", "m/1"] {
            client.until(200, &format!("PUT /v1/keys/{key}?lease={lease} v")).await;
        }
        cluster.lose().await;

        let usage = client.send("GET /v1/space").await.json();
        assert_eq!(
            usage["folders"],
            json!([{"prefix": "a/", "bytes": 4, "keys": 1, "exact": true}])
        );
        assert_eq!(usage["unmeasured"][0]["range"], json!({"from": "m", "to": "n"}));
        assert_eq!(usage["exact"], false);

        let listed = &client.send("GET /v1/leases").await.json()["leases"][0];
        assert_eq!((&listed["keys"], &listed["more_keys"]), (&json!(["a/1"]), &json!(true)));
    });
}
