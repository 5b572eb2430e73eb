//! The leader, hashes, alarms and metrics of etcd's API.

use std::time::Duration;

use plinth_simulation::When;
use plinth_test_simulation::Shape;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Reply, Testbed, simulate, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const STATUS: &str = "POST /v3/maintenance/status {}";
const HASH: &str = "POST /v3/maintenance/hashkv {}";
const ALARMS: &str = "POST /v3/maintenance/alarm {}";

/// Waits until every gateway knows all members, and returns their ids in the order of the nodes.
async fn members(etcd: &Client, count: usize) -> Vec<String> {
    let mut ids = Vec::new();
    for node in 0..count {
        let list = "POST /v3/cluster/member/list {}";
        let list = etcd.at(node).until_json(list, |it| it["members"][count - 1].is_object()).await;
        ids.push(list["header"]["member_id"].as_str().expect("an id").to_owned());
    }
    ids
}

/// Returns the leader that each of the first gateways names.
async fn leaders(etcd: &Client, count: usize) -> Vec<String> {
    let mut leaders = Vec::new();
    for node in 0..count {
        leaders.push(etcd.at(node).send(STATUS).await.field("leader"));
    }
    leaders
}

async fn move_leader(etcd: &Client, id: &str) -> Reply {
    let request = json!({"targetID": id});
    etcd.send(&format!("POST /v3/maintenance/transfer-leadership {request}")).await
}

/// Returns the sum of a metric's series at one gateway.
async fn metric(etcd: &Client, name: &str) -> f64 {
    let text = etcd.until(200, "GET /metrics").await.body;
    let values = text.lines().filter(|line| line.starts_with(name));
    values.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

async fn until_metric(etcd: &Client, name: &str, condition: impl Fn(f64) -> bool) {
    let deadline = Instant::now() + 60 * SECOND;
    while !condition(metric(etcd, name).await) {
        assert!(Instant::now() < deadline, "{name} is {}", metric(etcd, name).await);
        sleep(SECOND).await;
    }
}

async fn hashes(etcd: &Client, count: usize, request: &str) -> Vec<u64> {
    let mut hashes = Vec::new();
    for node in 0..count {
        hashes.push(etcd.at(node).send(request).await.json()["hash"].as_u64().expect("a hash"));
    }
    hashes
}

/// Writes a key that the storage on one node misses.
async fn damage(bed: &Testbed, node: &str) {
    let storage = format!("storage-1@{node}");
    sleep(SECOND).await;
    bed.world.faults().switch_on_at(&storage, "storage.skip_entry", When::Always);
    bed.anonymous.send(&format!("PUT /v1/keys/{node} v")).await.json();
    sleep(SECOND).await;
    bed.world.faults().switch_off_at(&storage, "storage.skip_entry");
}

#[test]
fn the_leadership_moves_to_every_member_and_stays_there() -> Result<(), String> {
    for nodes in [3, 5] {
        let shape = Shape { nodes, coordinators: nodes, ..Shape::default() };
        simulate_on(&shape, u64::from(nodes), None, async move |bed| {
            let (etcd, count) = (bed.anonymous.etcd(), nodes as usize);
            let ids = members(&etcd, count).await;

            // One of these nodes runs the director, which any other leader would leave after 5 s.
            for (node, id) in ids.iter().enumerate() {
                move_leader(&etcd, id).await.json();
                assert_eq!(leaders(&etcd, count).await, vec![id.clone(); count]);
                sleep(8 * SECOND).await;
                assert_eq!(leaders(&etcd, count).await, vec![id.clone(); count]);

                let status = bed.service.send("GET /v1/status").await.json();
                let leader = format!("coordinator-1@node-{}", node + 1);
                assert_eq!(status["coordinator"]["leader"], leader);
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_move_needs_a_voter_and_maintenance_needs_an_administrator() -> Result<(), String> {
    simulate_on(&Shape { nodes: 4, ..Shape::default() }, 1, None, async |bed| {
        let etcd = bed.anonymous.etcd();
        let ids = members(&etcd, 4).await;
        for (id, reason) in [("7", "bad leader transferee"), (&*ids[3], "has no coordinator")] {
            let reply = move_leader(&etcd, id).await;
            assert!(reply.status == 400 && reply.body.contains(reason), "{reply:?}");
        }

        let user = bed.add_user("ann", "ann/", &["read", "write"]).await.etcd();
        assert_eq!(move_leader(&user, &ids[0]).await.status, 403);
        assert_eq!(user.send(HASH).await.status, 403);
        Ok(())
    })
}

#[test]
fn the_metrics_follow_the_loss_of_members() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let etcd = bed.anonymous.etcd();
        let ids = members(&etcd, 3).await;
        move_leader(&etcd, &ids[2]).await.json();
        bed.anonymous.send("PUT /v1/keys/a v").await.json();
        for name in [
            "etcd_server_is_leader",
            "etcd_disk_wal_fsync_duration_seconds_count",
            "etcd_disk_backend_commit_duration_seconds_count",
            "etcd_network_peer_round_trip_time_seconds_count",
            "etcd_mvcc_db_total_size_in_bytes",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "etcd_server_id{server_id=",
            "etcd_server_version{server_version=",
        ] {
            until_metric(&etcd.at(2), name, |value| value > 0.0).await;
        }
        let (changes, failures) =
            ("etcd_server_leader_changes_seen_total", "etcd_network_peer_sent_failures_total");
        assert!(metric(&etcd, "etcd_server_is_leader").await < 1.0);
        assert!(metric(&etcd, failures).await < 1.0);

        let seen = metric(&etcd, changes).await;
        bed.power(2).await;
        until_metric(&etcd, changes, |value| value > seen).await;
        until_metric(&etcd, failures, |value| value > 0.0).await;
        until_metric(&etcd, "etcd_server_has_leader", |value| value > 0.0).await;

        // The new leader may still move away from the director.
        sleep(10 * SECOND).await;
        let leaders = leaders(&etcd, 2).await;
        assert!(leaders[0] == leaders[1] && leaders[0] != ids[2], "{leaders:?}");

        bed.power(1).await;
        until_metric(&etcd, "etcd_server_has_leader", |value| value < 1.0).await;
        Ok(())
    })
}

#[test]
fn equal_data_has_one_hash_whatever_its_shards_and_nodes() -> Result<(), String> {
    simulate_on(&Shape { nodes: 4, ..Shape::default() }, 1, None, async |bed| {
        // The keys take two pages.
        let (etcd, value) = (bed.anonymous.etcd(), "v".repeat(40_000));
        for number in 0..40 {
            bed.anonymous.send(&format!("PUT /v1/keys/{number:02} {value}")).await.json();
        }
        let first = etcd.send(HASH).await.json();
        let expected = vec![first["hash"].as_u64().expect("a hash"); 4];
        assert_eq!(hashes(&etcd, 4, HASH).await, expected);

        bed.service.until(200, r#"POST /v1/shards/split {"keys": ["13", "27"]}"#).await;
        assert_eq!(hashes(&etcd, 4, HASH).await, expected);

        bed.anonymous.send("PUT /v1/keys/20 changed").await.json();
        assert_ne!(hashes(&etcd, 1, HASH).await[0], expected[0]);
        let at =
            |revision| format!("POST /v3/maintenance/hashkv {}", json!({"revision": revision}));
        assert_eq!(hashes(&etcd, 4, &at(first["hash_revision"].clone())).await, expected);
        let future = etcd.send(&at(json!(i64::MAX))).await;
        assert!(future.body.contains("future revision"), "{future:?}");
        Ok(())
    })
}

#[test]
fn a_damaged_replica_changes_its_members_hash_and_raises_an_alarm() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let etcd = bed.anonymous.etcd();
        let ids = members(&etcd, 3).await;
        assert!(etcd.send(ALARMS).await.json()["alarms"].is_null());

        // The background check must not repair the damage before it is hashed.
        bed.service.until_json("GET /v1/check", |it| it["last"].is_object()).await;
        damage(bed, "node-2").await;
        let found = hashes(&etcd, 3, HASH).await;
        assert!(found[0] == found[2] && found[0] != found[1], "{found:?}");

        // Without a majority, no replica is rebuilt, and the alarm lasts.
        damage(bed, "node-3").await;
        bed.service.until(200, "POST /v1/check").await;
        let alarm = json!({"memberID": ids[1], "alarm": "CORRUPT"});
        etcd.until_json(ALARMS, |it| it["alarms"].as_array().is_some_and(|it| it.contains(&alarm)))
            .await;
        let errors = etcd.send(STATUS).await.json()["errors"].to_string();
        assert!(errors.contains(&format!("memberID:{} alarm:CORRUPT", ids[1])), "{errors}");

        let reply = etcd.at(1).until(503, "GET /readyz/data_corruption").await;
        assert!(reply.body.contains("[-]data_corruption failed: alarm activated"), "{reply:?}");

        // The gateway still serves, so a load balancer must keep it.
        for probe in ["GET /readyz", "GET /health"] {
            etcd.at(1).until(200, probe).await;
        }
        Ok(())
    })
}
