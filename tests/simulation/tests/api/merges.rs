//! A merge keeps the history that its parents have on different storages. That happens if moves could not copy it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use plinth_simulation::When;
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use plinth_test_simulation::campaign::control_seeds;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::harness::{Client, simulate_on};

/// Waits until the listing of shards meets a condition. Commits meanwhile, so that versions advance.
async fn shards_when(admin: &Client, condition: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let listing = admin.until(200, "GET /v1/shards").await.json();
        let shards = listing["shards"].as_array().expect("shards");
        if condition(shards) {
            return shards.clone();
        }
        assert!(Instant::now() < deadline, "{listing}");
        admin.until(200, "PUT /v1/keys/m/clock tick").await;
        sleep(Duration::from_millis(100)).await;
    }
}

async fn move_shard(admin: &Client, index: usize, from: &Value, to: &Value) {
    let shard = &shards_when(admin, |_| true).await[index]["shard"];
    let order = json!({"shard": shard, "from": from, "to": to});
    admin.until(200, &format!("POST /v1/shards/move {order}")).await;
    let has_moved = |shards: &[Value]| {
        let nodes = shards[index]["nodes"].as_array().expect("nodes");
        nodes.contains(to) && !nodes.contains(from)
    };
    shards_when(admin, has_moved).await;
}

/// Returns the status of an old read just after a merge was ordered, and a recovery took place. With `has_outage`, the
/// only storage with the history of one shard is down meanwhile.
fn old_read_after_merge(seed: u64, control: Option<&'static str>, has_outage: bool) -> u16 {
    // Planned work keeps a fifth of this.
    let parameters = Parameters { replication: 2, history_ms: 40_000, ..Parameters::default() };
    let status = Rc::new(Cell::new(0));
    let outcome = Rc::clone(&status);
    let result =
        simulate_on(&Shape { parameters, ..Shape::default() }, seed, control, async move |bed| {
            bed.world.faults().switch_on("storage.copies_no_history", When::Always);
            let admin = &bed.service;
            admin.until(200, "PUT /v1/shards/pause").await;
            admin.until(200, r#"POST /v1/shards/split {"keys": ["m", "n", "o"]}"#).await;
            let nodes = shards_when(admin, |shards| shards.len() == 4).await[1]["nodes"].clone();
            let (a, b) = (&nodes[0], &nodes[1]);
            let all = ["node-1", "node-2", "node-3"].map(Value::from);
            let c = all.iter().find(|node| ![a, b].contains(node)).expect("a third node");
            move_shard(admin, 2, b, c).await;

            admin.until(200, "PUT /v1/keys/m/key old").await;
            let version =
                admin.until(200, "PUT /v1/keys/n/key old").await.json()["version"].clone();
            for key in ["m/key", "n/key"] {
                admin.until(200, &format!("PUT /v1/keys/{key} new")).await;
            }
            // A copy begins at its source's durable version, which must include these writes.
            sleep(Duration::from_secs(1)).await;
            // Now both shards are on B and C. Only B has the history of the first, and only C that of the second.
            move_shard(admin, 1, a, c).await;
            move_shard(admin, 2, a, b).await;

            let index = |node| all.iter().position(|it| it == node).expect("a node");
            let admin = &admin.at(index(a));
            if has_outage {
                bed.power_off(index(b)).await;
            }
            admin.until(200, r#"POST /v1/shards/merge {"keys": ["n"]}"#).await;
            admin.until(200, r#"POST /v1/shards/split {"keys": ["x"]}"#).await;
            shards_when(admin, |shards| shards.iter().any(|it| it["from"] == "x")).await;
            bed.power(all.len()).await;
            admin.at(index(b)).until(200, "GET /v1/read_version").await;

            // The parents serve old reads until a commit has confirmed the new shards.
            admin.until(200, "PUT /v1/keys/m/clock tick").await;
            sleep(Duration::from_secs(1)).await;
            let version = version.to_string().replace('"', "");
            outcome.set(admin.send(&format!("GET /v1/keys?from=m&to=o&at={version}")).await.status);

            shards_when(admin, |shards| shards.iter().all(|it| it["from"] != "n")).await;
            Ok(())
        });
    result.expect("the test's own checks");
    status.get()
}

#[test]
fn a_merge_waits_until_one_storage_has_the_history_of_both_shards() {
    for seed in control_seeds() {
        assert_eq!(old_read_after_merge(seed, None, false), 200, "seed {seed}");
    }
}

#[test]
fn a_merge_waits_for_the_history_of_a_storage_that_is_down() {
    for seed in control_seeds() {
        assert_eq!(old_read_after_merge(seed, None, true), 200, "seed {seed}");
    }
}

/// The negative control.
#[test]
fn a_merge_that_does_not_wait_loses_history() {
    for seed in control_seeds() {
        assert_eq!(
            old_read_after_merge(seed, Some("director.merges_early"), false),
            410,
            "seed {seed}"
        );
    }
}

/// Returns the status of a quiet watch after a merge has dropped more of its shard's history than a merge reads.
fn quiet_watch_after_merge(control: Option<&'static str>) -> u16 {
    let parameters = Parameters { replication: 1, history_ms: 100_000, ..Parameters::default() };
    let mut shape = Shape { parameters, ..Shape::default() };
    // Only values that are in the history itself make it large.
    shape.tuning.storage.filed_bytes = usize::MAX;
    let status = Rc::new(Cell::new(0));
    let outcome = Rc::clone(&status);
    let result = simulate_on(&shape, 1, control, async move |bed| {
        bed.world.faults().switch_on("storage.copies_no_history", When::Always);
        let admin = &bed.service;
        admin.until(200, "PUT /v1/shards/pause").await;
        admin.until(200, r#"POST /v1/shards/split {"keys": ["m", "n", "o"]}"#).await;
        let home = &shards_when(admin, |shards| shards.len() == 4).await[1]["nodes"][0];
        let away = &Value::from(if home == "node-1" { "node-2" } else { "node-1" });
        move_shard(admin, 2, home, away).await;

        // Each overwrite adds the new and the previous value to the history.
        let quiet_since = admin.until(200, "PUT /v1/keys/m/quiet/key v").await.field("version");
        for number in 0..24 {
            let value = (number % 10).to_string().repeat(1 << 20);
            admin.until(200, &format!("PUT /v1/keys/m/large {value}")).await;
        }

        // The history of the neighbour's new copy begins after this write, and so does that of the merged shard.
        admin.until(200, "PUT /v1/keys/n/key v").await;
        sleep(Duration::from_secs(1)).await;
        move_shard(admin, 2, away, home).await;
        admin.until(200, r#"POST /v1/shards/merge {"keys": ["n"]}"#).await;
        shards_when(admin, |shards| shards.iter().all(|it| it["from"] != "n")).await;

        // The parents serve watches until a commit has confirmed the new shard.
        admin.until(200, "PUT /v1/keys/m/clock tick").await;
        sleep(Duration::from_secs(1)).await;
        let watch = format!("GET /v1/keys?prefix=m/quiet/&watch&wait=1s&after={quiet_since}");
        outcome.set(admin.send(&watch).await.status);
        Ok(())
    });
    result.expect("the test's own checks");
    status.get()
}

#[test]
fn a_quiet_watch_resumes_after_a_merge_that_drops_much_history() {
    assert_eq!(quiet_watch_after_merge(None), 200);
    assert_eq!(quiet_watch_after_merge(Some("storage.summarizes_late")), 410, "the control");
}

#[test]
fn a_shard_that_returns_with_its_history_and_is_merged_has_each_change_once() {
    let parameters = Parameters { replication: 1, ..Parameters::default() };
    let result = simulate_on(&Shape { parameters, ..Shape::default() }, 1, None, async |bed| {
        let admin = &bed.service;
        admin.until(200, "PUT /v1/shards/pause").await;
        let mut versions = Vec::new();
        for value in ["small".to_owned(), "a".repeat(5_000), "b".repeat(5_000)] {
            versions.push(
                admin.until(200, &format!("PUT /v1/keys/n/key {value}")).await.field("version"),
            );
        }

        // The first shard keeps referring to the common parent's history, which has these changes too.
        admin.until(200, r#"POST /v1/shards/split {"keys": ["m", "n", "o"]}"#).await;
        let home = &shards_when(admin, |shards| shards.len() == 4).await[2]["nodes"][0];
        let away = &Value::from(if home == "node-1" { "node-2" } else { "node-1" });
        move_shard(admin, 2, home, away).await;
        sleep(Duration::from_secs(3)).await;
        move_shard(admin, 2, away, home).await;
        admin.until(200, r#"POST /v1/shards/merge {"keys": ["n"]}"#).await;
        shards_when(admin, |shards| shards.iter().all(|it| it["from"] != "n")).await;
        admin.until(200, "PUT /v1/keys/m/clock tick").await;
        sleep(Duration::from_secs(1)).await;

        let watch = format!("GET /v1/keys?prefix=n/&watch&wait=1s&after={}", versions[0]);
        let changes = admin.until(200, &watch).await.json();
        assert_eq!(changes["changes"].as_array().map(Vec::len), Some(2), "{changes}");
        admin.until(200, &format!("GET /v1/keys/n/key?at={}", versions[1])).await;
        Ok(())
    });
    result.expect("the test's own checks");
}
