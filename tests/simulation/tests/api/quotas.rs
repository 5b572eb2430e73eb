//! Storage quotas hold at all gateways, and leave a full user the writes with which it frees itself.

use std::time::Duration;

use futures::future::{join, join_all};
use plinth_store::DiskDelays;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{Client, Testbed, simulate};
use crate::updates::update;

const SECOND: Duration = Duration::from_secs(1);
const QUOTA: u64 = 1_000_000;
/// The smallest margin, and one write at each gateway.
const TOLERANCE: u64 = (3 << 19) + 3 * 51_000;

/// Adds the user `acme`, who may use the prefix `acme/`.
async fn tenant(bed: &Testbed, quota: u64) -> Client {
    let grants =
        ["read", "write"].map(|permission| json!({"permission": permission, "prefix": "acme/"}));
    let user = json!({"name": "acme", "grants": grants, "storage_bytes": quota});
    let added = bed.service.until(200, &format!("POST /v1/users {user}")).await;

    let client = bed.anonymous.with("authorization", &format!("Bearer {}", added.field("token")));
    client.until_served().await;
    client
}

async fn put(client: &Client, key: &str, bytes: usize) -> u16 {
    client.send(&format!("PUT /v1/keys/acme/{key} {}", "x".repeat(bytes))).await.status
}

/// Writes new keys of 50 kB until one is refused, or 500 kB have been written. Other errors are retried.
async fn write_until_refused(client: Client, writer: usize) {
    let mut written = 0;
    while written < 10 {
        match put(&client, &format!("{writer}/{written}"), 50_000).await {
            200 => written += 1,
            413 => return,
            _ => sleep(SECOND / 10).await,
        }
    }
}

/// Returns the bytes that twelve racing writers have stored, before and after a restart of one gateway's node.
async fn race(bed: &Testbed) -> u64 {
    let acme = tenant(bed, QUOTA).await;
    // Every gateway has found the user empty by then.
    sleep(10 * SECOND).await;

    let writers = |first: usize| {
        join_all((first..first + 12).map(|writer| write_until_refused(acme.at(writer % 3), writer)))
    };
    writers(0).await;

    bed.power_off(2).await;
    join(writers(12), bed.power_on(2)).await;
    let space = acme.until(200, "GET /v1/space?prefix=acme/").await.json();
    space["bytes"].as_u64().expect("a size")
}

#[test]
fn racing_writers_stop_near_the_quota_also_at_a_gateway_that_has_just_started() {
    let result = simulate(1, None, async |bed| {
        let stored = race(bed).await;
        assert!((QUOTA..=QUOTA + TOLERANCE).contains(&stored), "{stored}");
        Ok(())
    });
    result.expect("a bounded excess");
}

#[test]
fn without_charges_the_writers_outrun_the_measurements() {
    let result = simulate(1, Some("gateway.writes_are_not_charged"), async |bed| {
        let stored = race(bed).await;
        assert!(stored > QUOTA + TOLERANCE, "{stored}");
        Ok(())
    });
    result.expect("an excess");
}

/// Returns the bytes that impatient writers have stored on slow disks, and checks that the user can then free itself.
async fn abandon_writes(bed: &Testbed) -> u64 {
    let acme = tenant(bed, QUOTA).await;
    sleep(10 * SECOND).await;
    let set_sync_time = |time: Duration| {
        for node in ["node-1", "node-2", "node-3"] {
            bed.disk(node).set_delays(DiskDelays { sync: time..=time, ..DiskDelays::default() });
        }
    };

    set_sync_time(SECOND * 2 / 5);
    let impatient = async |writer: usize| {
        let client = acme.at(writer % 3);
        for number in 0..40 {
            let _ = timeout(SECOND / 20, put(&client, &format!("{writer}/{number}"), 50_000)).await;
        }
    };
    join_all((0..24).map(impatient)).await;
    set_sync_time(Duration::from_millis(2));
    sleep(5 * SECOND).await;
    let space = acme.until(200, "GET /v1/space?prefix=acme/").await.json();

    // Nobody else writes, so the gateways must advance the version to end their doubts.
    acme.until(200, "DELETE /v1/keys?prefix=acme/").await;
    for gateway in 0..3 {
        let request = format!("PUT /v1/keys/acme/again {}", "x".repeat(30_000 * (gateway + 1)));
        acme.at(gateway).until(200, &request).await;
    }
    space["bytes"].as_u64().expect("a size")
}

#[test]
fn abandoned_writes_count_until_they_can_no_longer_commit() {
    for control in [None, Some("gateway.late_writes_are_forgotten")] {
        let result = simulate(1, control, async move |bed| {
            let stored = abandon_writes(bed).await;
            assert_eq!(stored > QUOTA + TOLERANCE, control.is_some(), "{stored} with {control:?}");
            Ok(())
        });
        result.expect("an excess only with the deliberate bug");
    }
}

#[test]
fn a_full_user_updates_and_deletes_through_both_apis_and_then_writes_again() {
    // The keys are `acme/lead` and `acme/next`.
    let etcd_put =
        |key: &str, value: &str| format!("POST /v3/kv/put {}", json!({"key": key, "value": value}));
    let result = simulate(2, None, async move |bed| {
        let acme = tenant(bed, 40_000).await;
        let lease = acme.send(r#"POST /v1/leases {"ttl":"1h"}"#).await.field("lease");
        assert_eq!(put(&acme, "lead", 3).await, 200);

        // A transaction that was buffered while there was space is charged at its commit.
        let id = acme.send("POST /v1/transactions/begin").await.field("transaction");
        acme.send(&format!("PUT /v1/transactions/{id}/keys/acme/late v")).await.json();
        assert_eq!(put(&acme, "large", 50_000).await, 200);
        assert_eq!(acme.send(&format!("POST /v1/transactions/{id}/commit")).await.status, 413);

        assert_eq!(put(&acme, "next", 1).await, 413);
        let refused = acme.etcd().send(&etcd_put("YWNtZS9uZXh0", "")).await;
        assert!(refused.body.contains("database space exceeded"), "{refused:?}");
        assert_eq!(put(&acme, "lead", 10_000).await, 413);

        assert_eq!(put(&acme, "large", 50_000).await, 200);
        assert_eq!(put(&acme, "large", 50_100).await, 200);
        acme.etcd().send(&etcd_put("YWNtZS9sZWFk", "bG9uZ2Vy")).await.json();
        acme.send(&format!("PUT /v1/leases/{lease}")).await.json();

        acme.at(1).send("DELETE /v1/keys/acme/large").await.json();
        let deleted = Instant::now();
        acme.until(200, "PUT /v1/keys/acme/next v").await;
        assert!(deleted.elapsed() < SECOND, "{:?}", deleted.elapsed());
        Ok(())
    });
    result.expect("a way out");
}

#[test]
fn a_txn_is_not_refused_for_a_branch_that_only_a_cached_version_selects() {
    // The key is `acme/next`.
    let create = format!("POST /v3/kv/txn {}", update("YWNtZS9uZXh0", 0, &"v".repeat(16_000), 0));
    let result = simulate(2, None, async move |bed| {
        let acme = tenant(bed, 40_000).await.at(1);
        assert_eq!(put(&acme, "large", 50_000).await, 200);
        assert_eq!(put(&acme, "next", 1).await, 413);

        for _ in 0..5 {
            // The user's gateway caches a version without the key, and another gateway then creates it.
            assert_eq!(acme.send("GET /v1/keys/acme/next").await.status, 404);
            assert_eq!(put(&bed.service.at(0), "next", 1).await, 200);

            let lost = acme.etcd().send(&create).await;
            assert!(lost.status == 200 && lost.json()["succeeded"] != true, "{lost:?}");
            bed.service.send("DELETE /v1/keys/acme/next").await.json();
        }

        let refused = acme.etcd().send(&create).await;
        assert!(refused.body.contains("database space exceeded"), "{refused:?}");
        Ok(())
    });
    result.expect("the failure branch");
}

#[test]
fn a_full_user_keeps_a_keys_lease_but_cannot_grow_by_attaching_long_keys() {
    let result = simulate(5, None, async |bed| {
        let acme = tenant(bed, 40_000).await;
        let lease = acme.send(r#"POST /v1/leases {"ttl":"1h"}"#).await.field("lease");
        // A lease lists its keys, and each of these exceeds what a full user may add.
        let [leased, plain] = ["a", "b"].map(|letter| letter.repeat(5_000));
        assert_eq!(put(&acme, &format!("{leased}?lease={lease}"), 1).await, 200);
        assert_eq!(put(&acme, &plain, 1).await, 200);
        assert_eq!(put(&acme, "large", 50_000).await, 200);
        assert_eq!(put(&acme, "next", 1).await, 413);

        assert_eq!(put(&acme, &format!("{leased}?lease={lease}"), 1).await, 200);
        assert_eq!(put(&acme, &format!("{plain}?lease={lease}"), 1).await, 413);
        Ok(())
    });
    result.expect("a charge for the lease's list");
}

#[test]
fn overwrites_of_many_times_the_quota_are_never_refused() {
    let result = simulate(3, None, async |bed| {
        let acme = tenant(bed, 200_000).await;
        for round in 0..60 {
            assert_eq!(put(&acme.at(round % 3), "same", 50_000).await, 200);
            assert_eq!(put(&acme.at(round % 3), &format!("new/{round}"), 1).await, 200);
        }
        Ok(())
    });
    result.expect("no refusal");
}

#[test]
fn a_full_user_replaces_its_leader_through_both_apis() {
    let result = simulate(6, None, async |bed| {
        let acme = tenant(bed, 40_000).await;
        let grant = async || acme.send(r#"POST /v1/leases {"ttl":"1h"}"#).await.field("lease");
        let acquire = async |lease: &str| {
            let body = json!({"lease": lease});
            acme.send(&format!("POST /v1/locks/acme/leader?wait=0s {body}")).await.status
        };
        let revoke =
            async |lease: &str| acme.send(&format!("DELETE /v1/leases/{lease}")).await.json();

        let first = grant().await;
        let second = grant().await;
        assert_eq!(acquire(&first).await, 200);
        assert_eq!(acquire(&second).await, 409);
        assert_eq!(put(&acme, "large", 50_000).await, 200);
        assert_eq!(put(&acme, "next", 1).await, 413);

        revoke(&first).await;
        assert_eq!(acquire(&second).await, 200, "the waiting candidate");
        revoke(&second).await;
        assert_eq!(acquire(&grant().await).await, 200, "a new candidate");

        // The name is `acme/vote`.
        let lease = acme.etcd().send(r#"POST /v3/lease/grant {"TTL":3600}"#).await.field("ID");
        let lock = json!({"name": "YWNtZS92b3Rl", "lease": lease});
        acme.etcd().send(&format!("POST /v3/lock/lock {lock}")).await.json();

        assert_eq!(put(&acme, "cached?ttl=1h", 5_000).await, 413, "a lease is no way around");
        assert_eq!(put(&acme, "next", 1).await, 413);
        Ok(())
    });
    result.expect("a leader");
}

#[test]
fn other_leased_keys_cannot_take_the_space_of_a_full_users_locks() {
    let result = simulate(8, None, async |bed| {
        let acme = tenant(bed, 40_000).await;
        assert_eq!(put(&acme, "large", 50_000).await, 200);
        assert_eq!(put(&acme, "next", 1).await, 413);
        assert_eq!(put(&acme, "event?ttl=1h", 600).await, 413);
        assert_eq!(put(&acme, "session?ttl=1h", 100).await, 200);

        // These stand for thousands of sessions, which the next measurement finds.
        for number in 0..40 {
            assert_eq!(put(&bed.service, &format!("filler/{number}"), 50_000).await, 200);
        }
        acme.until(413, "PUT /v1/keys/acme/session?ttl=1h v").await;

        let lease = acme.send(r#"POST /v1/leases {"ttl":"1h"}"#).await.field("lease");
        let claim = json!({"lease": lease, "value": "x".repeat(4_096)});
        acme.send(&format!("POST /v1/locks/acme/leader?wait=0s {claim}")).await.json();

        // The name is `acme/vote`.
        acme.etcd().send(r#"POST /v3/lock/lock {"name":"YWNtZS92b3Rl"}"#).await.json();
        Ok(())
    });
    result.expect("a leader");
}

#[test]
fn idempotency_keys_have_an_allowance_of_their_own() {
    let result = simulate(7, None, async |bed| {
        // The allowance is 50 kB, or about 300 records.
        let acme = tenant(bed, 500).await;
        let named = |id: usize| acme.with("idempotency-key", &id.to_string());

        let mut written = 0;
        let refusal = loop {
            let reply = named(written).send("PUT /v1/keys/acme/beat v").await;
            if reply.status != 200 {
                break reply;
            }
            written += 1;
            assert!(written < 1_000, "the records have no bound");
        };
        assert!(written > 200, "{written}: {refusal:?}");
        assert!(refusal.body.contains("send new requests without one"), "{refusal:?}");

        assert_eq!(put(&acme, "new", 1).await, 200, "the user is not full");
        let reused = named(0).send("PUT /v1/keys/acme/beat other").await;
        assert!(reused.body.contains("idempotency_mismatch"), "{reused:?}");
        named(0).send("PUT /v1/keys/acme/beat v").await.json();
        named(2_000).send(r#"POST /v1/transactions {"reads":[{"key":"acme/beat"}]}"#).await.json();
        named(2_001).send(r#"POST /v1/leases {"ttl":"1h"}"#).await.json();
        named(2_002).send("DELETE /v1/keys/acme/beat").await.json();
        Ok(())
    });
    result.expect("a bound that leaves the data alone");
}

#[test]
fn everyone_sees_that_a_user_is_full_but_only_administrators_see_who() {
    let is_reported = |status: &Value| status["findings"].to_string().contains("quota_reached");
    let result = simulate(4, None, async move |bed| {
        let acme = tenant(bed, 40_000).await;
        let other = bed.add_user("other", "other/", &["read", "write"]).await;
        other.send("PUT /v1/keys/other/k value").await.json();
        assert_eq!(put(&acme.at(1), "k", 50_000).await, 200);
        assert_eq!(put(&acme.at(1), "new", 1).await, 413);

        let report = bed.service.send("GET /v1/usage").await.json();
        let shown = |index: usize| {
            let fields = ["name", "stored_bytes", "quota_bytes", "full", "quota_refusals"];
            json!(fields.map(|field| &report["users"][index][field]))
        };
        assert_eq!(shown(0), json!(["acme", 50_006, 40_000, true, 1]), "{report}");
        assert_eq!(shown(1), json!(["other", 12, null, false, 0]), "{report}");
        assert_eq!(report["gateways"], 3);

        let metrics = bed.service.at(1).send("GET /v1/usage/metrics").await.body;
        let is_refusal = |line: &str| line.contains(r#"reason="quota""#) && line.ends_with(" 1");
        assert!(metrics.lines().any(|line| line.contains("acme") && is_refusal(line)), "{metrics}");
        for request in ["GET /v1/usage", "GET /v1/usage/metrics"] {
            assert_eq!(other.send(request).await.status, 403);
        }

        bed.anonymous.until_json("GET /v1/status", is_reported).await;
        for request in ["GET /v1/status", "GET /metrics"] {
            let shown = bed.anonymous.at(1).until(200, request).await.body;
            assert!(!shown.contains("acme"), "{shown}");
        }

        acme.send("DELETE /v1/keys/acme/k").await.json();
        bed.anonymous.until_json("GET /v1/status", |status| !is_reported(status)).await;
        Ok(())
    });
    result.expect("a finding");
}
