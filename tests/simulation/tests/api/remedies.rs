//! Doing what a finding says leads to a healthy cluster. `tests/processes` covers the remedies that are commands or
//! need real files.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_backup::MemoryBucket;
use plinth_simulation::When;
use plinth_store::DiskDelays;
use plinth_system_config::{Parameters, ShardMap};
use plinth_test_simulation::Shape;
use plinth_types::Tag;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, Testbed, simulate_on};

/// Runs a test on a cluster with two shards. The first nodes get the coordinators, the logs and the first shard.
fn on_cluster(nodes: u32, replication: u32, test: impl AsyncFnOnce(&Testbed) + 'static) {
    // A move waits for a part of the history.
    let parameters = Parameters { replication, history_ms: 10_000, ..Parameters::default() };
    on_shape(Shape { nodes, parameters, ..Shape::default() }, async move |bed| {
        expect_health(&bed.service).await;
        test(bed).await;
    });
}

fn on_shape(mut shape: Shape, test: impl AsyncFnOnce(&Testbed) + 'static) {
    shape.tuning.first_shards = ShardMap::of_users(vec![("".into(), Tag(1)), ("m".into(), Tag(2))]);
    let result = simulate_on(&shape, 1, None, async move |bed| {
        bed.service.until(200, "PUT /v1/shards/pause").await;
        bed.anonymous.until(200, "PUT /v1/keys/a kept").await;
        bed.anonymous.until(200, "PUT /v1/keys/z kept").await;
        test(bed).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

fn findings(status: &Value) -> &[Value] {
    status["findings"].as_array().map_or(&[], Vec::as_slice)
}

/// Waits for a finding of this kind whose action contains `remedy`.
async fn expect_advice(client: &Client, kind: &str, remedy: &str) {
    let is_it = |finding: &Value| {
        finding["kind"] == kind && finding["action"].as_str().is_some_and(|it| it.contains(remedy))
    };
    client.until_json("GET /v1/status", |status| findings(status).iter().any(is_it)).await;
}

async fn expect_health(client: &Client) {
    let is_healthy = |status: &Value| status["health"] == "ready" && findings(status).is_empty();
    client.until_json("GET /v1/status", is_healthy).await;
    for key in ["a", "z"] {
        assert_eq!(client.until(200, &format!("GET /v1/keys/{key}")).await.body, "kept");
    }
}

/// Writes with ten callers until it is dropped.
async fn write(client: &Client) {
    let writer = async |writer| {
        for number in 0..u64::MAX {
            client.send(&format!("PUT /v1/keys/b/{writer}/{number} {}", "v".repeat(200))).await;
            sleep(Duration::from_millis(40)).await;
        }
    };
    join_all((0..10).map(writer)).await;
}

async fn expect_advice_under_load(bed: &Testbed, kind: &str, remedy: &str) {
    tokio::select! {
        biased;
        () = expect_advice(&bed.service, kind, remedy) => {}
        () = write(&bed.anonymous) => unreachable!("the writers never end"),
    }
}

#[test]
fn unreachable_coordinators_are_started() {
    on_cluster(4, 3, async |bed| {
        let client = bed.service.at(3);
        bed.switch(0b1000).await;
        expect_advice(&client, "coordinators_unreachable", "start the coordinators").await;
        bed.power(4).await;
        expect_health(&client).await;
    });
}

#[test]
fn a_stalled_recovery_gets_the_node_that_it_waits_for() {
    on_cluster(3, 1, async |bed| {
        let client = bed.service.at(1);
        bed.power_off(0).await;
        expect_advice(&client, "recovery_stalled", "start or repair").await;
        expect_advice(&client, "node_down", "start node-1").await;
        bed.power(3).await;
        expect_health(&client).await;
    });
}

#[test]
fn one_storage_makes_an_unavailable_shard_readable() {
    on_cluster(6, 3, async |bed| {
        bed.power(3).await;
        expect_advice(&bed.service, "shard_unavailable", "start one of these storages").await;
        bed.power(4).await;
        bed.anonymous.until(200, "GET /v1/keys/z").await;
        expect_advice(&bed.service, "data_at_risk", "start the missing storages").await;
        bed.power(6).await;
        expect_health(&bed.service).await;
    });
}

#[test]
fn a_lagging_log_gets_a_faster_disk() {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    on_shape(Shape { parameters, ..Shape::default() }, async |bed| {
        expect_health(&bed.service).await;

        let sync = Duration::from_secs(3);
        bed.disk("node-3").set_delays(DiskDelays { sync: sync..=sync, ..DiskDelays::default() });
        expect_advice_under_load(bed, "log_behind", "network of node-3").await;

        bed.disk("node-3").set_delays(DiskDelays::default());
        expect_health(&bed.service).await;
    });
}

/// Cuts the last of seven nodes off from others, and repairs its network as the finding says.
async fn cut_off(bed: &Testbed, others: &[&str], kind: &str) {
    let client = bed.service.at(6);
    others.iter().for_each(|other| turmoil::partition("node-7", *other));
    expect_advice(&client, kind, "use another gateway, and check the network of node-7").await;
    bed.anonymous.until(200, "GET /v1/keys/a").await;
    others.iter().for_each(|other| turmoil::repair("node-7", *other));
    expect_health(&client).await;
}

#[test]
fn a_gateway_that_misses_the_director_gets_its_network_back() {
    on_cluster(7, 3, async |bed| cut_off(bed, &["node-1"], "recovering").await);
}

#[test]
fn a_gateway_that_misses_the_storages_gets_its_network_back() {
    on_cluster(7, 1, async |bed| {
        let order = r#"POST /v1/shards/move {"shard":1,"from":"node-1","to":"node-2"}"#;
        bed.service.until(200, order).await;
        let has_moved = |it: &Value| it["shards"][0]["nodes"] == json!(["node-2"]);
        bed.service.until_json("GET /v1/shards", has_moved).await;
        cut_off(bed, &["node-2"], "gateway_cut_off").await;
    });
}

#[test]
fn an_impaired_node_gets_a_working_disk() {
    on_cluster(3, 3, async |bed| {
        let sync = Duration::from_millis(1_500);
        bed.disk("node-3").set_delays(DiskDelays { sync: sync..=sync, ..DiskDelays::default() });
        expect_advice_under_load(bed, "node_impaired", "check the node's disk").await;
        bed.disk("node-3").set_delays(DiskDelays::default());
        expect_health(&bed.service).await;
    });
}

#[test]
fn an_overloaded_cluster_gets_less_load() {
    on_cluster(3, 3, async |bed| {
        bed.world.faults().switch_on("storage.slow_flush", When::Always);
        expect_advice_under_load(bed, "overloaded", "reduce the load").await;
        expect_health(&bed.service).await;
    });
}

#[test]
fn a_service_that_ended_on_a_full_disk_gets_space() {
    on_cluster(3, 3, async |bed| {
        bed.disk("node-3").set_full(true);
        expect_advice_under_load(bed, "service_down", "the last exit reason").await;
        let nodes = bed.service.send("GET /v1/nodes").await.body;
        assert!(nodes.contains("is full"), "{nodes}");
        bed.disk("node-3").set_full(false);
        expect_health(&bed.service).await;
    });
}

#[test]
fn missing_copies_are_waited_for() {
    on_cluster(3, 2, async |bed| {
        // The copy takes some seconds.
        bed.anonymous.until(200, &format!("PUT /v1/keys/b {}", "v".repeat(90_000))).await;
        sleep(Duration::from_secs(10)).await;
        bed.world.faults().switch_on("storage.slow_flush", When::Always);
        let change = r#"PATCH /v1/config {"parameters":{"replication":3}}"#;
        bed.service.with("if-match", "*").until(200, change).await;
        expect_advice(&bed.service, "under_replicated", "wait for the copy").await;
        expect_health(&bed.service).await;
    });
}

#[test]
fn copies_that_share_a_zone_get_a_node_in_another_zone() {
    let parameters = Parameters { history_ms: 10_000, ..Parameters::default() };
    let zones = &["east", "east", "west", "north"];
    on_shape(Shape { nodes: 4, joining: 1, zones, parameters, ..Shape::default() }, async |bed| {
        expect_advice(&bed.service, "under_replicated", "start a node in another zone").await;
        bed.power(4).await;
        expect_health(&bed.service).await;
        let shards = bed.service.until(200, "GET /v1/shards").await.json();
        for shard in shards["shards"].as_array().expect("shards") {
            let holds =
                |node: &str| shard["nodes"].as_array().expect("nodes").contains(&json!(node));
            assert!(holds("node-3") && holds("node-4"), "{shard}");
        }
    });
}

/// Runs a test on one node with a restorable backup.
fn with_backup(test: impl AsyncFnOnce(&Testbed, MemoryBucket) + 'static) {
    let bucket = MemoryBucket::default();
    let parameters =
        Parameters { replication: 1, config_team: 1, logs: 1, ..Parameters::default() };
    let mut shape = Shape { nodes: 1, coordinators: 1, parameters, ..Shape::default() };
    shape.tuning.destinations = Arc::new(bucket.clone());
    on_shape(shape, async move |bed| {
        bed.service.until(200, r#"PUT /v1/backup {"location":{"url":"s3://backup"}}"#).await;
        expect_backup_of_a_write(bed).await;
        expect_health(&bed.service).await;
        test(bed, bucket).await;
    });
}

/// Writes a key and waits until the backup can restore it. Returns the timeline.
async fn expect_backup_of_a_write(bed: &Testbed) -> Value {
    let version = |version: &Value| version.to_string().trim_matches('"').parse::<u64>().ok();
    let written = version(&bed.anonymous.until(200, "PUT /v1/keys/b new").await.json()["version"]);
    assert!(written.is_some());
    let has_it = |status: &Value| version(&status["continuous"]["latest"]["version"]) >= written;
    bed.service.until_json("GET /v1/backup", has_it).await["continuous"]["timeline"].clone()
}

#[test]
fn a_backup_that_is_behind_gets_a_faster_destination() {
    with_backup(async |bed, bucket| {
        let timeline = expect_backup_of_a_write(bed).await;
        bucket.set_upload_ms(75_000);
        bed.anonymous.until(200, "PUT /v1/keys/b slow").await;
        expect_advice(&bed.service, "backup_behind", "use a faster destination").await;
        bucket.set_upload_ms(0);
        expect_health(&bed.service).await;
        assert_eq!(expect_backup_of_a_write(bed).await, timeline);
    });
}

#[test]
fn an_interrupted_backup_is_listed_and_its_warning_ends() {
    with_backup(async |bed, bucket| {
        let ended = expect_backup_of_a_write(bed).await;
        let newest = bucket.objects().keys().rfind(|name| name.contains("/log/")).cloned();
        bucket.objects().remove(&newest.expect("a segment"));
        bed.anonymous.until(200, "PUT /v1/keys/b later").await;
        expect_advice(&bed.service, "backup_interrupted", "`plinth backup list`").await;

        let begun = expect_backup_of_a_write(bed).await;
        assert_ne!(begun, ended);
        let listed = bed.service.until(200, "POST /v1/backup/list {}").await.body;
        for timeline in [ended, begun] {
            assert!(listed.contains(&timeline.to_string()), "{timeline} is not in {listed}");
        }
        // The backup gives no times until it has seen a new clock for two minutes.
        let pass = async |minutes: i64| {
            bed.world.set_clock("node-1", minutes * 60_000);
            sleep(Duration::from_secs(120)).await;
        };
        pass(50).await;
        expect_advice(&bed.service, "backup_interrupted", "ends after an hour").await;
        pass(60).await;
        expect_health(&bed.service).await;
        expect_backup_of_a_write(bed).await;
    });
}
