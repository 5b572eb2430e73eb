//! etcd's Defragment does not succeed while a move leaves a copy that ignores deletions.

use plinth_simulation::When;
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use serde_json::{Value, json};

use crate::harness::{Testbed, simulate_on};

const DEFRAGMENT: &str = "POST /v3/maintenance/defragment {}";
const SHARDS: &str = "GET /v1/shards";
const NO_SWEEPS: &str = "director.postpones_sweeps";

struct Move {
    shard: Value,
    from: String,
    to: String,
}

/// Returns three nodes with two replicas, on which [`begin_move`]'s copy takes over ten seconds.
fn shape() -> Shape {
    let parameters =
        Parameters { replication: 2, move_bytes_per_second: 1_024, ..Parameters::default() };
    Shape { parameters, ..Shape::default() }
}

/// Orders a move of the second of two shards. The first keeps the source in the layout.
async fn begin_move(bed: &Testbed) -> Move {
    let admin = &bed.service;
    admin.until(200, "PUT /v1/shards/pause").await;
    for number in 0..12 {
        admin.until(200, &format!("PUT /v1/keys/m/{number} {}", "x".repeat(1_000))).await;
    }
    admin.until(200, r#"POST /v1/shards/split {"keys": ["m"]}"#).await;
    let listing = admin.until_json(SHARDS, |body| body["shards"][1]["nodes"][1].is_string()).await;

    let shard = listing["shards"][1]["shard"].clone();
    let nodes = listing["shards"][1]["nodes"].as_array().expect("nodes");
    let from = nodes[0].as_str().expect("a node");
    let to = ["node-1", "node-2", "node-3"].into_iter().find(|node| !nodes.contains(&json!(node)));
    let to = to.expect("a third node");

    let order = json!({"shard": shard, "from": from, "to": to});
    admin.until(200, &format!("POST /v1/shards/move {order}")).await;
    Move { shard, from: from.to_owned(), to: to.to_owned() }
}

/// Repeats the call with a short deadline until it fails with this cause.
async fn until_failure(bed: &Testbed, cause: &str) {
    let etcd = bed.anonymous.etcd().with("grpc-timeout", "2S");
    etcd.until_json(DEFRAGMENT, |body| body.to_string().contains(cause)).await;
}

async fn until_success(bed: &Testbed) {
    bed.anonymous.etcd().until_json(DEFRAGMENT, |body| body["header"].is_object()).await;
}

#[test]
fn a_defragmentation_waits_for_a_storage_that_joins_a_team() -> Result<(), String> {
    simulate_on(&shape(), 1, None, async |bed| {
        let Move { shard, to, .. } = begin_move(bed).await;
        until_failure(bed, &format!("@{to} is still copying shard {shard}")).await;

        until_success(bed).await;
        let listing = bed.service.until(200, SHARDS).await.json();
        let nodes = listing["shards"][1]["nodes"].as_array().expect("nodes");
        assert!(nodes.contains(&json!(to)), "{listing}");
        Ok(())
    })
}

#[test]
fn a_defragmentation_waits_for_the_sweep_of_a_shard_that_has_moved_away() -> Result<(), String> {
    simulate_on(&shape(), 1, None, async |bed| {
        bed.world.faults().switch_on(NO_SWEEPS, When::Always);
        let Move { shard, from, .. } = begin_move(bed).await;
        until_failure(bed, &format!("@{from} has not deleted its old copy of shard {shard}")).await;

        bed.world.faults().switch_off(NO_SWEEPS);
        until_success(bed).await;
        Ok(())
    })
}
