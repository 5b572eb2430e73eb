//! Backups, exports and snapshots hold the history that they need, within a budget.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use plinth_backup::MemoryBucket;
use plinth_simulation::When;
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use plinth_types::KeyRange;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
/// Without a hold, a change has expired after this time.
const EXPIRY: Duration = Duration::from_secs(8);
const HOLD_TIMEOUT: Duration = Duration::from_secs(25);
const KEYS: [&str; 4] = ["a", "b", "y", "z"];

/// Runs a test on a cluster with 4 s and 1 MiB of history.
fn on_cluster(nodes: u32, test: impl AsyncFnOnce(&Testbed, MemoryBucket) + 'static) {
    let copies = nodes.min(3);
    let parameters = Parameters {
        replication: copies,
        config_team: copies,
        logs: copies,
        history_ms: 4_000,
        history_bytes: 1 << 20,
        ..Parameters::default()
    };
    let bucket = MemoryBucket::default();
    let mut shape = Shape { nodes, coordinators: copies, parameters, ..Shape::default() };
    shape.tuning.destinations = Arc::new(bucket.clone());
    shape.tuning.backup.hold_timeout = HOLD_TIMEOUT;
    // Only the history then keeps the files of replaced values.
    shape.tuning.storage.value_file_bytes = 64 << 10;

    let run = async move |bed: &Testbed| {
        bed.service.until(200, "PUT /v1/shards/pause").await;
        test(bed, bucket).await;
        Ok(())
    };
    simulate_on(&shape, 1, None, run).expect("the test's own checks");
}

fn number(value: &Value) -> Option<u64> {
    value.to_string().trim_matches('"').parse().ok()
}

/// Gives all keys a value, and returns the last version.
async fn write(client: &Client, value: &str) -> u64 {
    let mut version = None;
    for key in KEYS {
        let reply = client.until(200, &format!("PUT /v1/keys/{key} {value}")).await;
        version = number(&reply.json()["version"]);
    }
    version.expect("a version")
}

/// Writes so many values of about 100 kB in all, twice a second.
async fn churn(client: &Client, rounds: u32) -> u64 {
    let mut version = 0;
    for _ in 0..rounds {
        version = write(client, &"v".repeat(25_000)).await;
        sleep(SECOND / 2).await;
    }
    version
}

async fn set_budget(bed: &Testbed, bytes: u64) {
    let patch = json!({"parameters": {"history_hold_bytes": bytes}});
    bed.service.with("if-match", "*").until(200, &format!("PATCH /v1/config {patch}")).await;
}

async fn until_expired(client: &Client, version: u64) {
    client.until(410, &format!("GET /v1/keys/a?at={version}")).await;
}

/// Waits until the backup can restore a version, and returns its status.
async fn backed_up(bed: &Testbed, version: u64) -> Value {
    let has_it =
        |status: &Value| number(&status["continuous"]["latest"]["version"]) >= Some(version);
    bed.service.until_json("GET /v1/backup", has_it).await["continuous"].take()
}

/// Starts a backup, and then lets its uploads fail. Returns the last version that it has, and its timeline.
async fn begin_outage(bed: &Testbed, bucket: &MemoryBucket) -> (u64, Value) {
    bed.service.until(200, r#"PUT /v1/backup {"location":{"url":"s3://backup"}}"#).await;
    backed_up(bed, 0).await;
    write(&bed.service, &"old".repeat(100)).await;
    let timeline = backed_up(bed, write(&bed.service, "old").await).await["timeline"].take();
    bucket.conflict(u32::MAX);
    (write(&bed.service, &"first".repeat(100)).await, timeline)
}

async fn shards_when(bed: &Testbed, condition: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    let shards = |listing: &Value| listing["shards"].as_array().cloned().unwrap_or_default();
    shards(&bed.service.until_json("GET /v1/shards", |it| condition(&shards(it))).await)
}

/// Returns the hash of all keys at a version. A gateway reads them from its own node's replicas.
async fn hash(bed: &Testbed, node: usize, version: u64) -> Value {
    let request = format!("POST /v3/maintenance/hashkv {}", json!({"revision": version}));
    bed.anonymous.etcd().at(node).until(200, &request).await.json()["hash"].take()
}

#[test]
fn a_backup_without_its_bucket_outlasts_restarts_splits_moves_and_merges() {
    on_cluster(4, async |bed, bucket| {
        let admin = &bed.service;
        let (first, timeline) = begin_outage(bed, &bucket).await;
        let expected = hash(bed, 0, first).await;
        churn(admin, 20).await;

        // Every storage forgets the hold, and the backup's gateway dies.
        bed.power(0).await;
        sleep(EXPIRY).await;
        bed.power(4).await;
        admin.until_served().await;

        admin.until(200, r#"POST /v1/shards/split {"keys": ["m"]}"#).await;
        let shards = shards_when(bed, |shards| shards.len() == 2).await;
        churn(admin, 4).await;

        // Each member is replaced in turn, so that no replica keeps the history that it has written itself.
        let members = shards[0]["nodes"].as_array().expect("nodes");
        let mut nodes = (1..=4).map(|number| json!(format!("node-{number}")));
        let spare = nodes.find(|node| !members.contains(node)).expect("a spare node");
        for (from, to) in members.iter().zip([&spare].into_iter().chain(members)) {
            for (index, shard) in shards.iter().enumerate() {
                let order = json!({"shard": shard["shard"], "from": from, "to": to});
                admin.until(200, &format!("POST /v1/shards/move {order}")).await;
                let has_moved = |nodes: &Vec<Value>| nodes.contains(to) && !nodes.contains(from);
                shards_when(bed, |it| {
                    it.get(index).and_then(|it| it["nodes"].as_array()).is_some_and(has_moved)
                })
                .await;
            }
        }
        admin.until(200, r#"POST /v1/shards/merge {"keys": ["m"]}"#).await;
        shards_when(bed, |shards| shards.len() == 1).await;

        let last = churn(admin, 4).await;
        sleep(EXPIRY).await;
        for node in 0..4 {
            assert_eq!(hash(bed, node, first).await, expected, "node {node}");
        }

        bucket.conflict(0);
        let status = backed_up(bed, last).await;
        assert_eq!((&status["timeline"], &status["interruption"]), (&timeline, &Value::Null));
        until_expired(admin, first).await;
    });
}

#[test]
fn an_exceeded_budget_gives_a_warning_and_then_a_new_timeline() {
    on_cluster(1, async |bed, bucket| {
        let admin = &bed.service;
        let warning = |status: &Value| {
            let mut findings = status["findings"].as_array().into_iter().flatten();
            findings.find(|it| it["kind"] == "history_held").cloned()
        };
        set_budget(bed, 4 << 20).await;
        let (first, timeline) = begin_outage(bed, &bucket).await;
        churn(admin, 15).await;
        sleep(EXPIRY).await;
        assert_eq!(warning(&admin.until(200, "GET /v1/status").await.json()), None);

        churn(admin, 12).await;
        let status = admin.until_json("GET /v1/status", |it| warning(it).is_some()).await;
        assert!(status.to_string().contains("for the backup, and its limit is 4 MiB"), "{status}");
        assert_eq!(admin.send(&format!("GET /v1/keys/a?at={first}")).await.status, 200);

        let last = churn(admin, 20).await;
        until_expired(admin, first).await;

        // The storage's memory still has the newest 32 MiB of changes, from which the backup could catch up.
        bed.power(0).await;
        bed.power(1).await;
        bucket.conflict(0);
        let status = backed_up(bed, last).await;
        assert_ne!(status["timeline"], timeline);
        assert!(status["interruption"].to_string().contains("history_hold_bytes"), "{status}");
        admin.until_json("GET /v1/status", |it| warning(it).is_none()).await;
    });
}

#[test]
fn a_stopped_backup_holds_nothing() {
    on_cluster(1, async |bed, bucket| {
        let (first, _) = begin_outage(bed, &bucket).await;
        write(&bed.service, "new").await;
        sleep(EXPIRY).await;
        assert_eq!(bed.service.send(&format!("GET /v1/keys/a?at={first}")).await.status, 200);

        bed.service.until(200, "DELETE /v1/backup").await;
        until_expired(&bed.service, first).await;
    });
}

/// Writes all keys, reads the first of them as `plinth export` does, and overwrites them. Returns the version and the cursor.
async fn begin_export(bed: &Testbed, client: &Client) -> (u64, String) {
    let version = write(&bed.service, "old").await;
    let page = client.until(200, &format!("GET /v1/keys?at={version}&limit=1")).await;
    write(&bed.service, "new").await;
    (version, page.field("cursor"))
}

#[test]
fn a_slow_export_outlasts_the_history_and_its_gateway() {
    on_cluster(3, async |bed, _| {
        let (version, cursor) = begin_export(bed, &bed.service.at(2)).await;
        churn(&bed.service, 15).await;
        bed.power_off(2).await;

        let mut cursor = json!(cursor);
        for key in &KEYS[1..] {
            sleep(HOLD_TIMEOUT / 2).await;
            let position = cursor.as_str().expect("a cursor");
            let request = format!("GET /v1/keys?at={version}&limit=1&cursor={position}");
            let mut page = bed.service.send(&request).await.json();
            let item = &page["items"][0];
            assert_eq!((&item["key"], &item["value"]), (&json!(key), &json!("old")));
            cursor = page["cursor"].take();
            bed.power_on(2).await;
        }
        assert_eq!(cursor, Value::Null);

        sleep(HOLD_TIMEOUT / 2).await;
        assert_eq!(bed.service.send(&format!("GET /v1/keys/a?at={version}")).await.status, 410);
    });
}

#[test]
fn the_hold_of_an_abandoned_export_or_a_dead_gateway_ends() {
    on_cluster(3, async |bed, _| {
        for gateway_dies in [false, true] {
            let (version, _) = begin_export(bed, &bed.service.at(2)).await;
            sleep(EXPIRY).await;
            if gateway_dies {
                bed.power_off(2).await;
            }
            bed.service.until(200, &format!("GET /v1/keys/a?at={version}")).await;
            until_expired(&bed.service, version).await;
        }

        let (database, range) = (bed.database(), KeyRange::hold_keys());
        let version = database.read_version(EXPIRY).await.expect("a version");
        let page = database.scan(&range, version, 10, EXPIRY).await.expect("the holds");
        assert!(page.rows.is_empty());
    });
}

#[test]
fn an_ordinary_user_holds_nothing() {
    on_cluster(1, async |bed, _| {
        let reader = bed.add_user("reader", "", &["read"]).await;
        let (version, cursor) = begin_export(bed, &reader).await;
        let next_page = format!("GET /v1/keys?at={version}&limit=1&cursor={cursor}");
        reader.until(410, &next_page).await;
    });
}

#[test]
fn a_slow_snapshot_outlasts_the_history_unless_holds_are_off() {
    on_cluster(1, async |bed, _| {
        bed.world.faults().switch_on("gateway.slow_snapshot", When::Always);
        let etcd = bed.anonymous.etcd();
        let snapshot_under_writes = async || {
            let version = write(&bed.service, "old").await;
            let snapshot = etcd.send("POST /v3/maintenance/snapshot {}");
            let (reply, _) = join(snapshot, churn(&bed.service, 5)).await;
            until_expired(&bed.service, version).await;
            reply
        };

        let reply = snapshot_under_writes().await;
        assert!(reply.body.contains("\"blob\"") && !reply.body.contains("\"error\""), "{reply:?}");

        set_budget(bed, 0).await;
        let reply = snapshot_under_writes().await;
        assert!(reply.body.contains("exceeded history_hold_bytes"), "{reply:?}");
    });
}
