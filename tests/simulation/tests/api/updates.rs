//! Kubernetes' conditional writes, which share their reads and commits (ADR 44).
//!
//! Keys and values are written as the base64 that etcd's JSON requires.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{join_all, try_join_all};
use plinth_client::Lease;
use plinth_runtime::Scope;
use plinth_simulation::When;
use plinth_types::{KeyRange, Mutation};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::groups::{call, check, number, requests};
use crate::harness::Testbed;

const SECOND: Duration = Duration::from_secs(1);
/// The key `hot`.
const HOT: &str = "aG90";

/// Returns a Txn that runs `operation` if the key was last changed at `revision`, and otherwise gets it.
fn if_unchanged(key: &str, revision: u64, operation: &Value) -> Value {
    json!({
        "compare": [{"key": key, "target": "MOD", "mod_revision": revision}],
        "success": [operation],
        "failure": [{"request_range": {"key": key}}],
    })
}

pub(crate) fn update(key: &str, revision: u64, value: &str, lease: u64) -> Value {
    let put = json!({"request_put": {"key": key, "value": value, "lease": lease}});
    if_unchanged(key, revision, &put)
}

fn revision(response: &Value) -> u64 {
    number(&response["header"]["revision"])
}

/// Returns the row in the response to a failed compare.
fn found(response: &Value) -> &Value {
    &response["responses"][0]["response_range"]["kvs"][0]
}

fn own_key(client: usize) -> String {
    format!("k{client:03}")
}

fn group_eagerly(bed: &Testbed) {
    bed.world.faults().switch_on("client.groups_eagerly", When::Always);
}

/// Creates a key, updates it, loses an update, and deletes it if `client` is a multiple of 3. Odd clients use the lease 7.
/// Returns the revisions of the writes.
async fn live_as_an_object(bed: &Testbed, client: usize) -> anyhow::Result<Vec<u64>> {
    let key = own_key(client);
    let lease = 7 * (client as u64 % 2);
    let value = key.repeat(if client.is_multiple_of(16) { 6_600 } else { 170 });

    let mut revisions = Vec::new();
    let mut last = 0;
    for _ in 0..5 {
        let response = call(bed, 0, "kv/txn", update(&key, last, &value, lease)).await?;
        ensure!(response["succeeded"] == true && revision(&response) > last, "{response}");
        last = revision(&response);
        ensure!(revision(&response["responses"][0]["response_put"]) == last, "{response}");
        revisions.push(last);
    }

    let lost = call(bed, 0, "kv/txn", update(&key, revisions[0], "lost", lease)).await?;
    let row = found(&lost);
    let fields = ["create_revision", "mod_revision", "version", "lease"].map(|it| number(&row[it]));
    ensure!(lost["succeeded"].is_null() && revision(&lost) >= last, "{lost}");
    ensure!(fields == [revisions[0], last, 5, lease] && row["value"] == value, "{lost}");

    if client.is_multiple_of(3) {
        let delete = json!({"request_delete_range": {"key": key, "prev_kv": true}});
        let response = call(bed, 0, "kv/txn", if_unchanged(&key, last, &delete)).await?;
        let deleted = &response["responses"][0]["response_delete_range"];
        ensure!(deleted["deleted"] == "1" && deleted["prev_kvs"][0] == *row, "{response}");
        revisions.push(revision(&response));
    }
    Ok(revisions)
}

/// Runs 96 objects' lives at one gateway, and returns the number of commits for their 512 writes.
async fn live_as_objects(bed: &Testbed) -> anyhow::Result<u64> {
    call(bed, 0, "lease/grant", json!({"ID": 7, "TTL": 600})).await?;
    let commits = || requests(bed, "/v1/commits") + requests(bed, "/v1/group_commits");
    let before = commits();
    let lives = try_join_all((0..96).map(|client| live_as_an_object(bed, client))).await?;
    let commits = commits() - before;

    // Each write is the only event of its revision.
    let written = BTreeSet::from_iter(lives.concat());
    let watch = json!({"key": "kAAA", "range_end": "lAAA", "start_revision": written.first()});
    let watch = format!("POST /v3/watch {}", json!({"create_request": watch}));
    let mut events = Vec::new();
    for line in bed.anonymous.etcd().listening(3 * SECOND).send(&watch).await.body.lines() {
        let message: Value = serde_json::from_str(line)?;
        let batch = message["result"]["events"].as_array().into_iter().flatten();
        events.extend(batch.map(|event| number(&event["kv"]["mod_revision"])));
    }
    ensure!(written.len() == 512 && events.iter().eq(&written), "{events:?}\n{written:?}");

    // The lease has exactly the keys that named it.
    call(bed, 1, "lease/revoke", json!({"ID": 7})).await?;
    let all = json!({"key": "kAAA", "range_end": "lAAA", "keys_only": true});
    let left = call(bed, 2, "kv/range", all).await?;
    let keys = left["kvs"].as_array().into_iter().flatten().filter_map(|row| row["key"].as_str());
    let expected = (0..96).filter(|client| client % 2 == 0 && client % 3 != 0).map(own_key);
    ensure!(BTreeSet::from_iter(keys.map(str::to_owned)) == expected.collect(), "{left}");

    println!("{commits} commits for 512 writes");
    Ok(commits)
}

#[test]
fn kubernetes_writes_share_commits_and_keep_their_own_revisions() {
    check(None, async |bed| {
        let commits = live_as_objects(bed).await?;
        ensure!(commits < 256, "{commits} commits for 512 writes");
        Ok(())
    });
}

#[test]
fn the_marker_settles_a_round_whose_response_is_lost() {
    check(None, async |bed| {
        bed.world.faults().switch_on("commit_proxy.unknown_for_committed", When::Always);
        live_as_objects(bed).await.map(drop)
    });
}

/// Updates a key so many times, each from the last revision that it has learnt. Returns the revisions that it has replaced,
/// and the time of its slowest Txn.
async fn race(
    bed: &Testbed,
    client: usize,
    key: &str,
    times: usize,
) -> anyhow::Result<(Vec<u64>, Duration)> {
    let mut seen = 0;
    let mut won = Vec::new();
    let mut slowest = Duration::ZERO;
    for _ in 0..times {
        let began = Instant::now();
        let response = call(bed, client, "kv/txn", update(key, seen, "some", 0)).await?;
        slowest = slowest.max(began.elapsed());

        if response["succeeded"] == true {
            won.push(seen);
            seen = revision(&response);
        } else {
            let stored = number(&found(&response)["mod_revision"]);
            ensure!(seen < stored && stored <= revision(&response), "after {seen}: {response}");
            seen = stored;
        }
    }
    Ok((won, slowest))
}

#[test]
fn a_hot_key_has_one_winner_for_each_revision_and_does_not_hold_up_cold_ones() {
    check(Some(("client.group_without_conflicts", "won twice")), async |bed| {
        let hot = try_join_all((0..9).map(|client| race(bed, client, HOT, 20)));
        let cold =
            (0..45).map(|client| async move { race(bed, client, &own_key(client), 20).await });
        let (hot, cold) = futures::try_join!(hot, try_join_all(cold))?;

        let won = Vec::from_iter(hot.into_iter().flat_map(|(won, _)| won));
        ensure!(BTreeSet::from_iter(&won).len() == won.len(), "a revision was won twice: {won:?}");
        let stored = call(bed, 0, "kv/range", json!({"key": HOT})).await?;
        ensure!(number(&stored["kvs"][0]["version"]) == won.len() as u64, "{stored}");
        ensure!(won.len() >= 10, "only {} updates of the hot key succeeded", won.len());

        for (won, slowest) in cold {
            ensure!(won.len() == 20 && slowest < SECOND / 2, "{won:?} within {slowest:?}");
        }
        ensure!(requests(bed, "/v1/group_commits") > 0, "nothing was grouped");
        Ok(())
    });
}

#[test]
fn a_failed_compare_shows_every_earlier_write() {
    check(Some(("client.round_at_cached_version", "stale")), async |bed| {
        group_eagerly(bed);
        for delay in 0..30 {
            // The second gateway learns a version just before the put commits.
            let learn = async {
                sleep(delay * SECOND / 2_000).await;
                call(bed, 1, "kv/range", json!({"key": HOT})).await
            };
            let (put, _) = futures::try_join!(call(bed, 0, "kv/put", json!({"key": HOT})), learn)?;

            let lost = call(bed, 1, "kv/txn", update(HOT, 1, "lost", 0)).await?;
            let stored = number(&found(&lost)["mod_revision"]);
            ensure!(stored == revision(&put), "stale after {put}: {lost}");
        }
        Ok(())
    });
}

#[test]
fn a_member_is_refused_only_for_its_own_lease_or_key() {
    check(None, async |bed| {
        let ada = bed.add_user("ada", "a/", &["read", "write"]).await.etcd();
        let bob = bed.add_user("bob", "b/", &["read", "write"]).await.etcd();
        ada.send(r#"POST /v3/lease/grant {"ID": 7, "TTL": 600}"#).await.json();
        bob.send(r#"POST /v3/lease/grant {"ID": 9, "TTL": 600}"#).await.json();
        group_eagerly(bed);

        // The keys are `a/0` to `a/3`, and `b/0` to `b/2`.
        let cases = [
            (&ada, "YS8w", 7, r#""succeeded":true"#),
            (&ada, "YS8x", 8, "lease not found"),
            (&bob, "Yi8w", 7, "lease not found"),
            (&bob, "YS8y", 9, "permission denied"),
            (&bob, "Yi8x", 9, r#""succeeded":true"#),
            (&bob, "Yi8y", 0, r#""succeeded":true"#),
            (&ada, "YS8z", 7, r#""succeeded":true"#),
        ];
        let send = cases.map(|(user, key, lease, _)| async move {
            user.send(&format!("POST /v3/kv/txn {}", update(key, 0, "some", lease))).await
        });
        for (reply, (_, key, _, expected)) in join_all(send).await.iter().zip(cases) {
            ensure!(reply.body.contains(expected), "{key}: {reply:?}");
        }

        let listing = ada.send(r#"POST /v3/lease/timetolive {"ID": 7, "keys": true}"#).await.json();
        ensure!(listing["keys"] == json!(["YS8w", "YS8z"]), "{listing}");
        Ok(())
    });
}

#[test]
fn no_member_misses_the_end_of_its_lease() {
    check(Some(("commit_proxy.untracked_removals", "outlived")), async |bed| {
        group_eagerly(bed);
        for lease in 1..=3 {
            call(bed, 0, "lease/grant", json!({"ID": lease, "TTL": 600})).await?;
            let renew = async |client: usize| {
                let key = format!("k{lease}{client:02}");
                let mut last = 0;
                while let Ok(it) = call(bed, client, "kv/txn", update(&key, last, "", lease)).await
                {
                    last = revision(&it);
                }
                last
            };
            // A blind removal of the record, because a revocation would also sweep up the late keys.
            let end = async {
                sleep(SECOND / 5).await;
                let clears = Lease::rows_of(&[]).map(Mutation::ClearRange);
                bed.database().write(clears.into(), 5 * SECOND).await
            };
            let (lasts, ended) = futures::join!(join_all((0..12).map(renew)), end);
            let last = lasts.into_iter().max().unwrap_or(0);
            let ended = ended?.version.0;
            ensure!((1..ended).contains(&last), "a put at {last} outlived its lease at {ended}");
        }
        Ok(())
    });
}

#[test]
fn members_that_leave_or_wait_for_a_reservation_do_not_affect_the_others() {
    check(None, async |bed| {
        let (database, (scope, _guard)) = (bed.database(), Scope::new());
        database.read_version(5 * SECOND).await?;
        group_eagerly(bed);
        let owner = database.begin(5 * SECOND);
        let hot = vec![KeyRange::single(&"hot".into())];
        let _reservation = owner.reserve(&scope, hot, Vec::new(), false).await?;

        let leave = async |client: usize| {
            let patience = client as u32 * SECOND / 1_000;
            let _ = timeout(patience, race(bed, 0, &own_key(100 + client), 20)).await;
        };
        let stay = (0..24).map(|client| async move { race(bed, 0, &own_key(client), 5).await });
        let (_, reserved, others) =
            futures::join!(join_all((0..24).map(leave)), race(bed, 0, HOT, 1), try_join_all(stay));

        ensure!(reserved?.1 > SECOND / 2, "the reservation was ignored");
        for (won, slowest) in others? {
            ensure!(won.len() == 5 && slowest < SECOND / 2, "{won:?} within {slowest:?}");
        }
        Ok(())
    });
}

#[test]
fn recoveries_neither_lose_nor_repeat_an_update() {
    check(None, async |bed| {
        group_eagerly(bed);
        let began = Instant::now();
        let is_done = Cell::new(false);

        // Nobody else writes the key, so a compare may fail only after an update whose outcome is unknown.
        let write = async |client: usize| {
            let key = own_key(client);
            let mut last = 0;
            let mut is_unknown = false;
            while !is_done.get() {
                // The clients write in step, so that they meet in rounds.
                let tick = began.elapsed().as_millis() as u32 / 200 + 1;
                sleep_until(began + tick * SECOND / 5).await;

                let txn = call(bed, client, "kv/txn", update(&key, last, "some", 0));
                let Ok(Ok(response)) = timeout(3 * SECOND, txn).await else {
                    is_unknown = true;
                    continue;
                };
                let stored = match response["succeeded"] == true {
                    true => revision(&response),
                    false if is_unknown => number(&found(&response)["mod_revision"]),
                    false => anyhow::bail!("an update from {last} was repeated: {response}"),
                };
                ensure!(stored > last, "the update at {last} was lost: {response}");
                last = stored;
                is_unknown = false;
            }
            ensure!(last > 0, "no update succeeded");
            Ok(())
        };

        let database = bed.database();
        let epoch = async || {
            database.read_version(30 * SECOND).await?;
            anyhow::Ok(database.topology().map(|topology| topology.epoch()))
        };
        let cut_power = async {
            let first = epoch().await?;
            for node in 0..3 {
                // Each cut comes a few milliseconds after the clients have sent their Txns.
                let at = (1 + 6 * node as u32) * SECOND + (2 + 2 * node as u32) * SECOND / 1_000;
                sleep_until(began + at).await;
                bed.power_off(node).await;
                sleep(2 * SECOND).await;
                bed.power_on(node).await;
            }
            sleep(4 * SECOND).await;
            is_done.set(true);
            ensure!(epoch().await? > first, "no epoch has ended");
            anyhow::Ok(())
        };
        futures::try_join!(try_join_all((0..18).map(write)), cut_power)?;
        Ok(())
    });
}
