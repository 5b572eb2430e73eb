//! An orchestrator restarts or empties each node in turn, and waits only for a probe. Status is truthful meanwhile.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{bail, ensure};
use futures::future::join_all;
use plinth_simulation::When;
use plinth_storage::format::records::USER;
use plinth_store::DiskDelays;
use plinth_system_config::{Parameters, ShardMap};
use plinth_test_simulation::Shape;
use plinth_types::Tag;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Testbed, simulate, simulate_on};
use crate::recover::recover;

const REJOINED: &str = "GET /rejoined";
const POLL: Duration = Duration::from_millis(50);
/// Less than the default of `storage_lost_ms`, which an emptied node must not have to wait for.
const REJOIN_LIMIT: Duration = Duration::from_secs(25);
const NEEDS_OPERATOR: &str = "plinth recover";

fn seeds(default: u64) -> std::ops::RangeInclusive<u64> {
    1..=std::env::var("PLINTH_ROLLOUT_SEEDS").map_or(default, |it| it.parse().expect("a number"))
}

async fn empty(bed: &Testbed, node: usize) {
    bed.power_off(node).await;
    bed.wipe(&format!("node-{}", node + 1), "");
}

async fn await_probe(bed: &Testbed, node: usize, probe: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + REJOIN_LIMIT;
    loop {
        let reply = bed.anonymous.at(node).send(probe).await;
        if reply.status == 200 {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let status = bed.service.at(node).send("GET /v1/status").await.json();
            bail!("node-{}: {}; {}", node + 1, reply.body, status["problems"]);
        }
        sleep(POLL).await;
    }
}

async fn await_nodes(bed: &Testbed, nodes: usize) -> anyhow::Result<()> {
    join_all((0..nodes).map(|node| await_probe(bed, node, REJOINED))).await.into_iter().collect()
}

/// Writes to both halves of the key space until it is dropped, and records the keys that were acknowledged.
async fn write(bed: &Testbed, nodes: usize, ledger: &RefCell<Vec<String>>) {
    let writer = async |node| {
        let client = bed.anonymous.at(node);
        for (number, half) in ["a", "z"].into_iter().cycle().enumerate() {
            let key = format!("{half}/{node}/{number}");
            if client.send(&format!("PUT /v1/keys/{key} {key}")).await.status == 200 {
                ledger.borrow_mut().push(key);
            }
            sleep(Duration::from_millis(300)).await;
        }
    };
    join_all((0..nodes).map(writer)).await;
}

/// Takes each node away in turn, under load. Then every acknowledged write must be there.
async fn roll(bed: &Testbed, nodes: usize, probe: &str, empties: bool) -> anyhow::Result<()> {
    let ledger = RefCell::default();
    let orchestrator = async {
        await_nodes(bed, nodes).await?;
        for node in (0..nodes).rev() {
            if empties {
                empty(bed, node).await
            } else {
                bed.power_off(node).await
            }

            // The node returns before its last report expires, after that, or after its copies were replaced.
            sleep(Duration::from_millis([0, 500, 4_000, 12_000][bed.below(4)])).await;
            bed.power(nodes).await;
            await_probe(bed, node, probe).await?;

            if probe == REJOINED {
                // A layout with too few logs for the majority would also survive one loss, so check that separately.
                let client = bed.service.at(node);
                let config = client.until(200, "GET /v1/config").await.json();
                let is_majority = config["parameters"]["majority_commit"] == 1;
                ensure!(!is_majority || config["layout"]["majority"] == true, "{config}");

                let health = client.send("GET /v1/cluster/health").await.json();
                let spare = if is_majority { 1 } else { 2 };
                ensure!(health["may_lose_for_data"] == spare, "node-{}: {health}", node + 1);
            }
        }
        Ok(())
    };
    tokio::select! {
        biased;
        result = orchestrator => result?,
        () = write(bed, nodes, &ledger) => unreachable!("the writers never end"),
    }

    let ledger = ledger.into_inner();
    ensure!(ledger.len() >= 10, "only {} writes were acknowledged", ledger.len());
    for key in ledger {
        ensure!(bed.anonymous.until(200, &format!("GET /v1/keys/{key}")).await.body == key);
    }
    Ok(())
}

#[test]
fn a_rollout_that_waits_for_rejoined_loses_nothing() {
    for seed in seeds(4) {
        let nodes = if seed % 4 == 0 { 5 } else { 3 };
        let parameters = Parameters {
            storage_lost_ms: 8_000,
            history_ms: 10_000,
            majority_commit: u32::from(seed % 4 != 2),
            ..Parameters::default()
        };
        let mut shape = Shape { nodes, parameters, ..Shape::default() };
        if seed % 2 == 0 {
            let shards = vec![("".into(), Tag(1)), ("m".into(), Tag(2))];
            shape.tuning.first_shards = ShardMap::of_users(shards);
        }

        let test = async move |bed: &Testbed| {
            bed.service.until(200, "PUT /v1/shards/pause").await;
            roll(bed, nodes as usize, REJOINED, seed % 3 != 0).await
        };
        simulate_on(&shape, seed, None, test).expect("a rollout");
    }
}

/// The negative control.
#[test]
fn a_rollout_that_waits_only_for_readyz_needs_an_operator() {
    for seed in seeds(1) {
        let result = simulate(seed, None, async |bed| roll(bed, 3, "GET /readyz", true).await);
        let error = result.expect_err("an outage");
        assert!(error.contains(NEEDS_OPERATOR), "{error}");
    }
}

async fn group_id(bed: &Testbed) -> Value {
    bed.service.until(200, "GET /v1/config").await.json()["group_id"].take()
}

async fn empty_coordinator(bed: &Testbed, node: usize) {
    bed.power_off(node).await;
    bed.wipe(&format!("node-{}", node + 1), "coordinator");
    bed.power(3).await;
}

/// Writes the key `a`, and cuts the third node's power while the first coordinator rejoins. Then restarts the node
/// `restarted`, if any. Returns the group's id.
async fn interrupt_rejoin(bed: &Testbed, restarted: Option<usize>) -> anyhow::Result<Value> {
    const POINT: &str = "coordinator.late_promotion";
    bed.anonymous.until(200, "PUT /v1/keys/a kept").await;
    await_nodes(bed, 3).await?;
    let group = group_id(bed).await;

    // The second node leads. It enters Raft's joint phase just after the third node stops.
    bed.world.faults().switch_on(POINT, When::Always);
    empty_coordinator(bed, 0).await;
    while bed.world.faults().fired(POINT) == 0 {
        sleep(POLL).await;
    }
    sleep(Duration::from_millis(400)).await;
    bed.power_off(2).await;
    sleep(Duration::from_millis(500)).await;

    if let Some(node) = restarted {
        bed.power_off(node).await;
        bed.power_on(node).await;
    }
    Ok(group)
}

#[test]
fn the_cluster_starts_from_storage_if_a_coordinator_is_lost_while_another_rejoins() {
    for restarted in [None, Some(0), Some(1)] {
        let result = simulate(1, None, async move |bed| {
            let lost_group = interrupt_rejoin(bed, restarted).await?;
            empty_coordinator(bed, 2).await;

            await_nodes(bed, 3).await?;
            ensure!(bed.world.faults().marks().contains_key("coordinator.members.stranded"));
            ensure!(group_id(bed).await != lost_group);
            ensure!(bed.anonymous.until(200, "GET /v1/keys/a").await.body == "kept");
            Ok(())
        });
        assert!(result.is_ok(), "restarted {restarted:?}: {result:?}");
    }
}

#[test]
fn an_operator_can_recover_if_a_coordinator_vanishes_while_another_rejoins() {
    for restarted in [None, Some(0), Some(1)] {
        let result = simulate(1, None, async move |bed| {
            let lost_group = interrupt_rejoin(bed, restarted).await?;
            sleep(Duration::from_secs(15)).await;
            for node in [0, 1].repeat(5) {
                let status = bed.service.at(node).send("GET /v1/status").await.json();
                let is_advised = status["problems"].to_string().contains(NEEDS_OPERATOR);
                ensure!(is_advised && status["epoch"] != 0, "node {node}: {status}");
                sleep(Duration::from_millis(300)).await;
            }

            recover(&bed.service, None).await;
            bed.anonymous.until(200, "PUT /v1/keys/b new").await;
            let new_group = group_id(bed).await;
            ensure!(new_group != lost_group);

            // The missing coordinator must not revive the old group when it returns.
            bed.power_on(2).await;
            sleep(Duration::from_secs(10)).await;
            ensure!(group_id(bed).await == new_group);
            let returned = bed.anonymous.at(2);
            ensure!(returned.until(200, "GET /v1/keys/a").await.body == "kept");
            ensure!(returned.until(200, "GET /v1/keys/b").await.body == "new");
            Ok(())
        });
        assert!(result.is_ok(), "restarted {restarted:?}: {result:?}");
    }
}

/// Returns the stores that are members of a team, or that are `joining` one.
async fn stores(client: &Client, role: &str) -> BTreeSet<String> {
    let config = client.until(200, "GET /v1/config").await.json();
    let teams = config["layout"]["storage_teams"].as_array().expect("teams").iter();
    teams.filter_map(|it| it[role].as_array()).flatten().map(|it| it["store"].to_string()).collect()
}

/// Polls until anything calls the cluster healthy. By then, one of the stores must have been replaced.
async fn expect_no_health_before_repair(client: &Client, before: &BTreeSet<String>) {
    let deadline = Instant::now() + REJOIN_LIMIT;
    loop {
        let status = client.send("GET /v1/status").await.json();
        let health = client.send("GET /v1/cluster/health").await.json();
        if status["health"] == "ready" || health["healthy"] == true {
            let now = stores(client, "members").await;
            return assert!(now.len() == 3 && now != *before, "{status} {health}");
        }
        assert!(Instant::now() < deadline, "{status}");
        sleep(POLL).await;
    }
}

#[test]
fn a_lost_or_damaged_copy_is_rebuilt_at_once_and_the_cluster_is_not_ready_before() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.service;
        client.until(200, "PUT /v1/keys/a kept").await;
        await_nodes(bed, 3).await?;

        // The disk is lost again while its copy is being rebuilt.
        let before = stores(client, "members").await;
        bed.world.faults().switch_on("director.late_join", When::Always);
        empty(bed, 2).await;
        let lose_again = async {
            bed.power(3).await;
            while stores(client, "joining").await.is_empty() {
                sleep(POLL).await;
            }
            let reply = client.at(2).send(REJOINED).await;
            assert!(reply.status == 503 && reply.body.contains("waiting for"), "{reply:?}");
            empty(bed, 2).await;
            bed.power(3).await;
        };
        futures::join!(lose_again, expect_no_health_before_repair(client, &before));
        await_nodes(bed, 3).await?;

        // The storage meets the damage when it applies the next change of that row.
        let before = stores(client, "members").await;
        let store = Path::new("/data/node-2/storage-1/store");
        assert!(bed.disk("node-2").corrupt_row(store, USER, b"a"));
        client.until(200, r#"POST /v1/keys/a/atomic {"op":"append_if_fits","operand":"!"}"#).await;
        sleep(Duration::from_millis(500)).await;
        expect_no_health_before_repair(client, &before).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn the_probe_passes_without_a_role_and_without_another_node() {
    let shape = Shape { nodes: 4, joining: 1, ..Shape::default() };
    let result = simulate_on(&shape, 1, None, async |bed| {
        bed.power(4).await;
        await_nodes(bed, 4).await?;

        // A hook undrains a node only after its probe has passed.
        for order in ["POST /v1/nodes/node-4/drain", "DELETE /v1/nodes/node-4"] {
            bed.service.until(200, order).await;
            empty(bed, 3).await;
            bed.power(4).await;
            await_probe(bed, 3, REJOINED).await?;
        }
        let notices = bed.service.send("GET /v1/status").await.json()["notices"].to_string();
        ensure!(notices.contains("removed_node_running") && notices.contains("undrain node-4"));

        // The survivors of a failure pass, and so they do after a restart. Without a majority, the probe fails.
        bed.power(2).await;
        await_nodes(bed, 2).await?;
        bed.power(1).await;
        bed.anonymous.until(503, REJOINED).await;
        bed.power(0).await;
        bed.switch(0b1011).await;
        await_nodes(bed, 2).await?;

        // Two logs now share a node, but none will move to one that is removed.
        await_probe(bed, 3, REJOINED).await
    });
    result.expect("the test's own checks");
}

#[test]
fn one_node_passes_alone_and_new_ones_pass_once_they_have_its_data() {
    let parameters = Parameters::of_new_cluster().founded_on(1);
    let shape = Shape { coordinators: 1, joining: 2, parameters, ..Shape::default() };
    let result = simulate_on(&shape, 1, None, async |bed| {
        await_nodes(bed, 1).await?;
        bed.power(3).await;
        await_nodes(bed, 3).await?;

        let health = bed.service.send("GET /v1/cluster/health").await.json();
        ensure!(health["may_lose_for_data"] == 1, "{health}");
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn logs_that_cannot_spread_delay_the_probe_only_for_a_minute() {
    let result = simulate(1, None, async |bed| {
        let sync = Duration::from_millis(1_500);
        bed.disk("node-3").set_delays(DiskDelays { sync: sync..=sync, ..DiskDelays::default() });
        let is_crowded =
            async || bed.service.send("GET /v1/status").await.body.contains("2 logs of ");
        while !is_crowded().await {
            bed.anonymous.send("PUT /v1/keys/a v").await;
        }

        let client = bed.anonymous.at(2);
        client.until_json(REJOINED, |it| it.to_string().contains("logs to spread")).await;
        sleep(Duration::from_secs(50)).await;
        ensure!(client.send(REJOINED).await.status == 503);
        await_probe(bed, 2, REJOINED).await?;
        ensure!(is_crowded().await);
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn the_probe_does_not_wait_for_surplus_logs_that_will_not_move() {
    let parameters = Parameters { replication: 2, majority_commit: 1, ..Parameters::default() };
    let shape = Shape { parameters, ..Shape::default() };
    let result = simulate_on(&shape, 1, Some("director.assumes_backlog"), async |bed| {
        let is_crowded = async || {
            let layout = bed.service.until(200, "GET /v1/layout").await;
            layout.body.contains("log-2@")
        };

        // The third log moves beside another one, and stays there as a surplus log because of its backlog.
        bed.power(2).await;
        bed.anonymous.until(200, "PUT /v1/keys/a v").await;
        let change = r#"PATCH /v1/config {"parameters":{"logs":2}}"#;
        bed.service.with("if-match", "*").until(200, change).await;
        bed.anonymous.until(200, "PUT /v1/keys/a w").await;
        ensure!(is_crowded().await, "the test needs two logs on one node");

        bed.power(3).await;
        await_nodes(bed, 3).await?;
        ensure!(is_crowded().await, "the director has moved the surplus log");
        Ok(())
    });
    result.expect("the test's own checks");
}

#[test]
fn every_gateway_asks_for_a_manual_recovery_after_two_disks_are_emptied() {
    for seed in seeds(3) {
        let result = simulate(seed, None, async move |bed| {
            bed.anonymous.until(200, "PUT /v1/keys/a kept").await;
            await_nodes(bed, 3).await?;

            // The survivor may or may not lead, and a recovery may or may not run between the two losses.
            for node in (0..3).filter(|node| *node != seed % 3) {
                empty(bed, node as usize).await;
                sleep(Duration::from_millis([0, 100, 2_000][bed.below(3)])).await;
            }
            bed.power(3).await;

            // The coordinators and the config team may each need a plan.
            for _ in 0..3 {
                sleep(Duration::from_secs(12)).await;
                if bed.service.send("GET /v1/status").await.json()["ready"] == true {
                    break;
                }
                for node in 0..3 {
                    let status = bed.service.at(node).send("GET /v1/status").await.json();
                    ensure!(status["problems"].to_string().contains(NEEDS_OPERATOR), "{status}");
                }
                crate::recover::recover(&bed.service, None).await;
            }

            // Most storages are gone, which must not delay their replacement.
            await_nodes(bed, 3).await?;
            ensure!(bed.anonymous.until(200, "GET /v1/keys/a").await.body == "kept");
            Ok(())
        });
        result.expect("the test's own checks");
    }
}
