//! A manual recovery names what it gives up, and no reader continues across the loss.

use std::sync::Arc;
use std::time::Duration;

use plinth_backup::MemoryBucket;
use plinth_simulation::When;
use plinth_store::DiskDelays;
use plinth_system_config::{FORMAT_LEVEL, Parameters, ShardMap};
use plinth_test_simulation::Shape;
use plinth_types::Tag;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
/// Lua's JSON library rounds numbers from here on.
const FIFTEEN_DIGITS: u64 = 100_000_000_000_000;

/// Runs a test on a cluster whose shards begin at these keys. The first nodes get the logs and the first shards.
fn with_shards(
    nodes: u32,
    replication: u32,
    starts: &[&'static str],
    test: impl AsyncFnOnce(&Testbed) + 'static,
) {
    let parameters = Parameters { replication, ..Parameters::default() };
    with_parameters(nodes, parameters, starts, test);
}

/// Runs a test on three nodes that commit on a majority of the logs.
fn with_majority(starts: &[&'static str], test: impl AsyncFnOnce(&Testbed) + 'static) {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    with_parameters(3, parameters, starts, async move |bed| {
        bed.service.until_json("GET /v1/config", |it| it["layout"]["majority"] == true).await;
        test(bed).await;
    });
}

fn with_parameters(
    nodes: u32,
    parameters: Parameters,
    starts: &[&'static str],
    test: impl AsyncFnOnce(&Testbed) + 'static,
) {
    let mut shape = Shape { nodes, parameters, ..Shape::default() };
    let starts = starts.iter().zip(1..).map(|(key, tag)| ((*key).into(), Tag(tag)));
    shape.tuning.first_shards = ShardMap::of_users(starts.collect());
    shape.tuning.destinations = Arc::new(MemoryBucket::default());
    let result = simulate_on(&shape, 1, None, async move |bed| {
        bed.service.until(200, "PUT /v1/shards/pause").await;
        test(bed).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

/// Applies the first plan that stays the same for long enough, and returns its losses.
pub(crate) async fn recover(admin: &Client, without: Option<&str>) -> Value {
    let query = without.map(|nodes| format!("?without={nodes}")).unwrap_or_default();
    for _ in 0..20 {
        let plan = admin.until(200, &format!("GET /v1/recovery_plan{query}")).await.json();
        let order = json!({"id": plan["id"], "without": without});
        let reply = admin.send(&format!("POST /v1/recovery_plan {order}")).await;
        if reply.status == 200 {
            assert_eq!(reply.json()["losses"], plan["losses"]);
            return plan["losses"].clone();
        }
    }
    panic!("no plan could be applied");
}

/// Returns each loss as `[from, to, emptied]`.
fn ranges(losses: &Value) -> Value {
    let losses = losses.as_array().expect("a list").iter();
    losses.map(|loss| json!([loss["from"], loss["to"], loss["emptied"]])).collect()
}

fn number(version: &Value) -> u64 {
    version.as_str().and_then(|it| it.parse().ok()).unwrap_or(0)
}

async fn put(client: &Client, key: &str) -> u64 {
    number(&client.until(200, &format!("PUT /v1/keys/{key} v")).await.json()["version"])
}

/// Waits until the continuous backup reaches a version, and returns its timeline.
async fn backed_up(admin: &Client, version: u64) -> Value {
    let reaches = |it: &Value| number(&it["continuous"]["latest"]["version"]) >= version;
    admin.until_json("GET /v1/backup", reaches).await["continuous"]["timeline"].clone()
}

/// Returns the statuses of a read, a listing and a watch at a version.
async fn statuses_at(client: &Client, prefix: &str, version: u64) -> [u16; 3] {
    [
        client.send(&format!("GET /v1/keys/{prefix}key?at={version}")).await.status,
        client.send(&format!("GET /v1/keys?prefix={prefix}&at={version}")).await.status,
        client
            .send(&format!("GET /v1/keys?prefix={prefix}&watch&wait=1s&after={version}"))
            .await
            .status,
    ]
}

#[test]
fn an_emptied_shard_is_named_refuses_old_positions_and_is_restored_as_the_plan_says() {
    with_shards(3, 1, &["", "m", "n"], async move |bed| {
        let (admin, client) = (&bed.service, &bed.anonymous);
        admin.until(200, r#"PUT /v1/backup {"location": {"url": "s3://backup"}}"#).await;
        for key in ["a/key", "m/key", "m/other"] {
            put(client, key).await;
        }
        let before = put(client, "z/key").await;
        let timeline = backed_up(admin, before).await;
        let cursor = client.send("GET /v1/keys?prefix=m/&limit=1").await.field("cursor");
        let shards = admin.until(200, "GET /v1/shards").await.json();
        sleep(2 * SECOND).await;
        bed.power(0).await;
        bed.wipe(shards["shards"][1]["nodes"][0].as_str().expect("a node"), "storage-");
        ["node-1", "node-2", "node-3"].iter().for_each(|node| bed.wipe(node, "log-"));
        bed.power(3).await;

        let losses = recover(admin, None).await;
        assert_eq!(
            ranges(&losses),
            json!([["", "m", false], ["m", "n", true], ["n", null, false]])
        );
        client.until(404, "GET /v1/keys/m/key").await;
        assert_eq!(client.send("GET /v1/keys/a/key").await.status, 200);
        for prefix in ["a/", "m/"] {
            assert_eq!(statuses_at(client, prefix, before).await, [410; 3], "{prefix}");
        }
        let next_page = client.send(&format!("GET /v1/keys?prefix=m/&cursor={cursor}")).await;
        assert!(next_page.body.contains("transaction_too_old"), "{next_page:?}");

        // The refusal outlasts the epoch and the processes, and later versions have their history.
        let after = put(client, "a/key").await;
        assert!(after < FIFTEEN_DIGITS, "{after}");
        assert_ne!(backed_up(admin, after).await, timeline);
        bed.power(0).await;
        bed.power(3).await;
        client.until(404, "GET /v1/keys/m/key").await;
        assert_eq!(statuses_at(client, "m/", before).await, [410; 3]);
        assert_eq!(statuses_at(client, "a/", after).await, [200; 3]);

        // The newest timeline lacks the keys, so this works only if `restore_at` selects the earlier one.
        let loss = &losses[1];
        let restore = json!({"prefix": "", "from": loss["from"], "to": loss["to"], "version": loss["restore_at"]});
        admin.until(200, &format!("POST /v1/backup/restore {restore}")).await;
        client.until(200, "GET /v1/keys/m/key").await;
        assert_eq!(admin.until(200, "GET /v1/config").await.json()["format_level"], FORMAT_LEVEL);
    });
}

/// Loses every log, and returns a version from before the loss and one from after it.
async fn lose_the_logs(bed: &Testbed) -> (u64, u64) {
    let before = put(&bed.anonymous, "a/key").await;
    sleep(2 * SECOND).await;
    bed.power(0).await;
    ["node-1", "node-2", "node-3"].iter().for_each(|node| bed.wipe(node, "log-"));
    bed.power(3).await;
    recover(&bed.service, None).await;
    (before, put(&bed.anonymous, "a/key").await)
}

#[test]
fn repeated_losses_in_a_later_era_add_little_and_stay_visible() {
    with_shards(3, 3, &[""], async |bed| {
        let (admin, client) = (&bed.service, &bed.anonymous);
        let warns = |status: &Value| status["notices"].to_string().contains("long_versions");
        assert!(!warns(&admin.until(200, "GET /v1/status").await.json()));

        // An import of a high revision is the quickest way into the second era.
        let import = json!({"id": "era", "revision": (15 * FIFTEEN_DIGITS).to_string()});
        admin.until(200, &format!("POST /v1/import {import}")).await;
        admin.until(200, &format!("POST /v1/import/finish {import}")).await;
        admin.until_json("GET /v1/status", warns).await;

        for _ in 0..2 {
            let (before, after) = lose_the_logs(bed).await;
            assert!(after - before < FIFTEEN_DIGITS / 80, "from {before} to {after}");
            assert_eq!(statuses_at(client, "a/", before).await, [410; 3]);
            assert_eq!(statuses_at(client, "a/", after).await, [200; 3]);
        }
    });
}

#[test]
fn the_other_shards_survive_the_loss_of_all_founding_nodes() {
    with_shards(6, 3, &["", "m"], async |bed| {
        let (admin, client) = (&bed.service.at(3), &bed.anonymous.at(3));
        put(client, "a/key").await;
        let before = put(client, "z/key").await;
        sleep(2 * SECOND).await;
        let listener = client.listening(300 * SECOND);
        let disaster = async {
            sleep(SECOND).await;
            // These nodes have all coordinators, all logs, the config team and the first shard. One is replaced.
            for node in 0..3 {
                bed.power_off(node).await;
            }
            bed.wipe("node-1", "");
            sleep(5 * SECOND).await;
            bed.switch(0b11_1001).await;
            sleep(15 * SECOND).await;
            assert_eq!(ranges(&recover(admin, None).await), json!([["", null, false]]));

            // Nodes that are merely silent may come back, so the operator must name each of them.
            for query in ["", "?without=node-2"] {
                let names_both = |it: &Value| it.to_string().contains("--without node-2,node-3`");
                admin.until_json(&format!("GET /v1/recovery_plan{query}"), names_both).await;
            }
            let losses = recover(admin, Some("node-2,node-3")).await;
            assert_eq!(ranges(&losses), json!([["", "m", true], ["m", null, false]]));
            assert!(number(&losses[1]["kept_through"]) >= before, "{losses}");
            client.until(200, "GET /v1/keys/z/key").await;
            client.until(404, "GET /v1/keys/a/key").await;
            assert!(put(client, "a/new").await < FIFTEEN_DIGITS);

            let history = admin.until(200, "GET /v1/events?kind=config").await.json();
            let is_founding = |it: &&Value| it.to_string().contains("manual recovery: found");
            let founding = history["events"].as_array().expect("a list").iter().find(is_founding);
            assert!(founding.is_some_and(|it| it["author"].is_string()), "{history}");
        };
        let (stream, ()) = tokio::join!(listener.send("GET /v1/keys?prefix=a/&watch"), disaster);
        assert!(stream.body.contains("history_gone"), "{}", stream.body);
        assert!(!stream.body.contains("a/new"), "{}", stream.body);
    });
}

#[test]
fn a_shard_survives_on_the_destination_of_an_unfinished_move() {
    with_shards(3, 1, &["", "m", "n"], async |bed| {
        let (admin, client) = (&bed.service, &bed.anonymous);
        bed.world.faults().switch_on("storage.copies_no_history", When::Always);
        put(client, "m/key").await;
        // A move waits only for history that its source had on disk before the copy.
        sleep(3 * SECOND).await;
        let shard = admin.until(200, "GET /v1/shards").await.json()["shards"][1].clone();
        let source = shard["nodes"][0].as_str().expect("a node");
        let destination = if source == "node-1" { "node-2" } else { "node-1" };
        let order = json!({"shard": shard["shard"], "from": source, "to": destination});
        admin.until(200, &format!("POST /v1/shards/move {order}")).await;
        let is_whole = |it: &Value| it["shards"][1]["moves"][0]["state"] == "collecting_history";
        admin.until_json("GET /v1/shards", is_whole).await;
        bed.power(0).await;
        bed.wipe(source, "storage-");
        ["node-1", "node-2", "node-3"].iter().for_each(|node| bed.wipe(node, "log-"));
        bed.power(3).await;

        assert_eq!(ranges(&recover(admin, None).await)[1], json!(["m", "n", false]));
        client.until(200, "GET /v1/keys/m/key").await;
        put(client, "m/later").await;
        client.until(200, "GET /v1/keys/m/later").await;
    });
}

#[test]
fn a_member_of_the_config_team_that_was_behind_gets_the_events_it_missed() {
    const STANDS_STILL: &str = "storage.stands_still";
    with_shards(3, 3, &["", "m"], async |bed| {
        let (admin, faults) = (&bed.service, bed.world.faults());
        faults.switch_on_at("storage-1@node-1", STANDS_STILL, When::Always);
        // The pulls in flight fetch the first change.
        for method in ["DELETE", "PUT", "DELETE", "PUT"] {
            admin.until(200, &format!("{method} /v1/shards/pause")).await;
        }
        let before = admin.until(200, "GET /v1/events").await.json();

        bed.power(0).await;
        faults.switch_off_at("storage-1@node-1", STANDS_STILL);
        ["node-1", "node-2", "node-3"].iter().for_each(|node| bed.wipe(node, "log-"));
        bed.power(3).await;
        recover(admin, None).await;
        put(&bed.anonymous, "a/key").await;

        admin.until(200, "POST /v1/check").await;
        let has_ended = |it: &Value| it["running"].is_null() && it["last"]["fast"] == true;
        let check = admin.until_json("GET /v1/check", has_ended).await;
        assert!(!faults.marks().contains_key("director.check.differs"), "{check}");

        let after = admin.until(200, "GET /v1/events").await.json();
        let events = |it: &Value| it["events"].as_array().expect("a list").clone();
        assert!(events(&before).len() > 4, "{before}");
        for event in events(&before) {
            assert!(events(&after).iter().any(|it| it["id"] == event["id"]), "{event} is lost");
        }
    });
}

#[test]
fn a_cluster_that_is_only_starting_offers_no_plan() {
    with_shards(3, 3, &[""], async |bed| {
        put(&bed.anonymous, "a/key").await;
        for delay_ms in [0, 100, 300, 1_000] {
            bed.power(0).await;
            let start = async {
                for node in 0..3 {
                    bed.power_on(node).await;
                    sleep(Duration::from_millis(delay_ms)).await;
                }
                bed.anonymous.until(200, "GET /v1/keys/a/key").await;
            };
            let ask = async {
                loop {
                    let reply = bed.service.send("GET /v1/recovery_plan").await;
                    assert_ne!(reply.status, 200, "nodes {delay_ms} ms apart: {}", reply.body);
                    sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::select! {
                biased;
                () = start => {}
                () = ask => {}
            }
        }
    });
}

#[test]
fn a_plan_that_loses_nothing_keeps_the_history() {
    with_shards(3, 3, &[""], async |bed| {
        let before = put(&bed.anonymous, "a/key").await;
        bed.power(0).await;
        ["node-2", "node-3"].iter().for_each(|node| bed.wipe(node, "storage-"));
        bed.power(3).await;
        sleep(15 * SECOND).await;
        assert_eq!(recover(&bed.service, None).await, json!([]));
        bed.anonymous.until(200, "GET /v1/keys/a/key").await;
        assert_eq!(statuses_at(&bed.anonymous, "a/", before).await, [200; 3]);
    });
}

#[test]
fn a_restarted_storage_saves_the_last_log_before_a_plan_abandons_it() {
    const STANDS_STILL: &str = "storage.stands_still";
    for starts in [&[""][..], &["", "m"]] {
        with_majority(starts, async |bed| {
            let (admin, client) = (&bed.service, &bed.anonymous);
            put(client, "a/key").await;
            sleep(2 * SECOND).await;

            // The pulls in flight fetch the first write. The last one tells the logs that the others are committed.
            bed.world.faults().switch_on_at("storage-1@node-1", STANDS_STILL, When::Always);
            for key in ["a/first", "z/first", "a/late"] {
                put(client, key).await;
            }
            let before = put(client, "z/late").await;
            put(client, "a/last").await;
            sleep(SECOND / 2).await;
            assert!(bed.world.faults().fired(STANDS_STILL) > 0);

            bed.power(0).await;
            bed.world.faults().switch_off_at("storage-1@node-1", STANDS_STILL);
            ["node-2", "node-3"].iter().for_each(|node| bed.wipe(node, ""));
            bed.power(3).await;
            sleep(15 * SECOND).await;

            // The first plan is for the coordinators, and the second for both the logs and the config team.
            recover(admin, None).await;
            let losses = recover(admin, None).await;
            let losses = losses.as_array().expect("a list");
            let is_saved = |loss: &Value| number(&loss["kept_through"]) >= before;
            assert!(!losses.is_empty() && losses.iter().all(is_saved), "{losses:?}");

            for key in ["a/late", "z/late"] {
                client.until(200, &format!("GET /v1/keys/{key}")).await;
            }
            assert_eq!(statuses_at(client, "a/", before).await, [410; 3]);
            admin.until_json("GET /v1/config", |it| it["layout"]["majority"] == true).await;
        });
    }
}

#[test]
fn a_start_from_storage_keeps_the_commits_that_only_one_remaining_log_has() {
    with_majority(&[""], async |bed| {
        let (client, sync) = (&bed.anonymous, 2 * SECOND);
        put(client, "a/key").await;
        sleep(2 * SECOND).await;

        bed.disk("node-3").set_delays(DiskDelays { sync: sync..=sync, ..DiskDelays::default() });
        let before = put(client, "a/late").await;
        bed.power(0).await;
        bed.disk("node-3").set_delays(DiskDelays::default());
        bed.wipe("node-2", "");
        ["node-1", "node-3"].iter().for_each(|node| bed.wipe(node, "coordinator"));
        bed.power(3).await;

        client.until(200, "GET /v1/keys/a/late").await;
        assert_eq!(statuses_at(client, "a/", before).await, [200; 3]);
    });
}

#[test]
fn data_is_at_risk_from_the_loss_of_a_second_copy_until_the_repair() {
    with_shards(6, 3, &["", "m"], async |bed| {
        let has = |status: &Value, kind: &str| {
            status["findings"].as_array().is_some_and(|all| all.iter().any(|it| it["kind"] == kind))
        };
        bed.power(5).await;
        sleep(6 * SECOND).await;
        let status = bed.service.until_json("GET /v1/status", |it| has(it, "node_down")).await;
        assert!(!has(&status, "data_at_risk"), "{status}");
        bed.power(4).await;
        bed.service.until_json("GET /v1/status", |it| has(it, "data_at_risk")).await;
        let is_repaired = |it: &Value| it["ready"] == true && !has(it, "data_at_risk");
        sleep(40 * SECOND).await;
        let status = bed.service.send("GET /v1/status").await.json();
        assert!(is_repaired(&status), "{status}");
    });
}

/// Applies the plan for a group that elects no leader, and checks that this group never returns.
async fn abandon_the_group(bed: &Testbed, was_interrupted: bool) {
    const DROPS_VOTES: &str = "coordinator.drops_votes";
    let coordinator = |node: usize| bed.service.coordinator().at(node);
    let before = put(&bed.anonymous, "a/key").await;
    // Time with a leader must not count towards the wait.
    sleep(15 * SECOND).await;

    let status = coordinator(0).until_json("GET /v1/status", |it| it["leader"].is_string()).await;
    let old_group = &status["group"];
    let leads = |node: &usize| status["leader"] == format!("coordinator-1@node-{}", node + 1);
    let leader = (0..3).find(leads).expect("a leader");
    let survivors = [(leader + 1) % 3, (leader + 2) % 3];
    let admin = bed.service.at(survivors[0]);

    bed.world.faults().switch_on(DROPS_VOTES, When::Always);
    bed.power_off(leader).await;
    sleep(20 * SECOND).await;
    let early = admin.send("GET /v1/recovery_plan").await;
    assert!(early.status == 404 && early.body.contains("without a leader"), "{early:?}");

    // Showing the plan changes nothing.
    let plan = admin.until(200, "GET /v1/recovery_plan").await.json();
    assert_eq!(plan["abandoned_group"], *old_group, "{plan}");
    for node in survivors {
        let report = coordinator(node).until(200, "GET /v1/bootstrap").await.json();
        assert!(report["group"] == *old_group && report["renounced"] == false, "{report}");
    }

    if was_interrupted {
        let request = json!({"ballot": 0, "renounce": [old_group]});
        coordinator(survivors[0]).until(200, &format!("POST /v1/ballots/promise {request}")).await;
        sleep(5 * SECOND).await;
    }
    let done = admin.send(&format!("POST /v1/recovery_plan {}", json!({"id": plan["id"]}))).await;
    assert_eq!(done.json()["losses"], json!([]));
    let is_new = |it: &Value| !it["group"].is_null() && it["group"] != *old_group;
    for node in survivors {
        coordinator(node).until_json("GET /v1/status", is_new).await;
    }

    // The old leader and one survivor would be a majority of the old group. Only a leader reports the members.
    bed.power_off(survivors[0]).await;
    bed.world.faults().switch_off(DROPS_VOTES);
    bed.power_on(leader).await;
    for _ in 0..10 {
        sleep(SECOND).await;
        for node in [leader, survivors[1]] {
            let members = coordinator(node).send("GET /v1/members").await;
            assert!(members.status != 200 || is_new(&members.json()), "{members:?}");
        }
    }

    bed.power(3).await;
    let has_joined = |it: &Value| is_new(it) && it["ready"] == true;
    coordinator(leader).until_json("GET /v1/status", has_joined).await;
    assert!(put(&bed.anonymous, "a/later").await > before);
    bed.anonymous.until(200, "GET /v1/keys/a/key").await;
    assert_eq!(statuses_at(&bed.anonymous, "a/", before).await, [200; 3]);
}

#[test]
fn a_majority_that_elects_nobody_is_replaced_without_loss() {
    with_shards(3, 3, &[""], async |bed| abandon_the_group(bed, false).await);
}

#[test]
fn an_interrupted_abandonment_is_finished_by_the_same_plan() {
    with_shards(3, 3, &[""], async |bed| abandon_the_group(bed, true).await);
}
