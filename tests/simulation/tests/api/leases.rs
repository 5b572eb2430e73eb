//! When leases expire, and what the calls on them report.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use anyhow::ensure;
use futures::future::join_all;
use plinth_simulation::When;
use plinth_types::{Key, Mutation, Value};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{Client, Testbed, simulate};

const SECOND: Duration = Duration::from_secs(1);

/// Writes a lock, and fails unless it expires after `ttl` seconds and at most `slack` later.
async fn lock_expires(client: &Client, ttl: u32, slack: Duration) -> anyhow::Result<()> {
    let sent = Instant::now();
    client.send(&format!("PUT /v1/keys/lock?ttl={ttl}s v")).await.json();
    client.until(404, "GET /v1/keys/lock").await;
    let lasted = sent.elapsed();
    ensure!(lasted >= ttl * SECOND, "early: {ttl} s lasted {lasted:?}");
    ensure!(lasted <= ttl * SECOND + slack, "late: {ttl} s lasted {lasted:?}");
    Ok(())
}

/// Sets numbered keys in one transaction. `expiry` returns the field that ties each to a lease, if any.
async fn set_all(
    client: &Client,
    prefix: &str,
    numbers: Range<u32>,
    expiry: impl Fn(u32) -> serde_json::Value,
) {
    let set = |number| {
        let mut set = expiry(number);
        (set["key"], set["value"]) = (format!("{prefix}{number:04}").into(), "v".into());
        json!({"set": set})
    };
    let body = json!({"mutations": numbers.map(set).collect::<Vec<_>>()});
    client.send(&format!("POST /v1/transactions {body}")).await.json();
}

async fn count(client: &Client, prefix: &str) -> usize {
    let page = client.until(200, &format!("GET /v1/keys?prefix={prefix}&limit=10000")).await;
    page.json()["items"].as_array().expect("items").len()
}

async fn until_count(client: &Client, prefix: &str, expected: usize) {
    let deadline = Instant::now() + 15 * SECOND;
    while count(client, prefix).await != expected {
        assert!(Instant::now() < deadline, "{} keys", count(client, prefix).await);
        sleep(SECOND / 2).await;
    }
}

async fn grant(client: &Client, ttl: &str) -> String {
    client.send(&format!(r#"POST /v1/leases {{"ttl":"{ttl}"}}"#)).await.field("lease")
}

async fn lone_locks(bed: &Testbed) -> anyhow::Result<()> {
    let client = &bed.anonymous;
    sleep(3 * SECOND).await;
    lock_expires(client, 1, SECOND).await?;
    lock_expires(&client.at(1), 2, SECOND).await?;
    // Without leases the clock stops, and nothing is committed.
    sleep(25 * SECOND).await;
    let version = client.send("GET /v1/read_version").await;
    sleep(2 * SECOND).await;
    assert_eq!(client.send("GET /v1/read_version").await, version);
    lock_expires(&client.at(2), 1, SECOND).await?;
    // Beside only a long lease, the clock is saved rarely.
    grant(client, "366d").await;
    sleep(25 * SECOND).await;
    lock_expires(client, 1, SECOND).await
}

#[test]
fn a_lone_lock_expires_within_a_second_of_its_time() {
    simulate(1, None, lone_locks).expect("on time");
}

#[test]
fn an_early_and_a_late_expiry_are_noticed() {
    for (fault, finding) in [("leases.fast_clock", "early"), ("leases.slow_clock", "late")] {
        let error = simulate(1, Some(fault), lone_locks).expect_err(fault);
        assert!(error.contains(finding), "{error}");
    }
}

#[test]
fn any_mix_of_ttls_expires_without_delaying_a_lock() {
    let result = simulate(2, None, async |bed| {
        let client = &bed.anonymous;
        sleep(3 * SECOND).await;
        set_all(client, "stays/", 0..300, |n| json!({"ttl": format!("{}s", 1_000 + 97 * n)})).await;
        set_all(client, "goes/", 0..1_200, |_| json!({"ttl": "2s"})).await;
        set_all(client, "goes/", 1_200..1_300, |n| json!({"ttl": format!("{}s", 1 + n % 6)})).await;
        // These leases have too many keys to share a transaction with a full batch.
        for number in 0..3 {
            let lease = grant(client, "2s").await;
            set_all(client, &format!("goes/{number}/"), 0..500, |_| json!({"lease": lease})).await;
        }
        set_all(client, "goes/", 0..10, |_| json!({})).await;
        lock_expires(client, 2, SECOND).await?;
        until_count(client, "goes/", 10).await;
        assert_eq!(count(client, "stays/").await, 300);
        Ok(())
    });
    result.expect("on time");
}

#[test]
fn a_lock_expires_whichever_node_dies() {
    let result = simulate(3, None, async |bed| {
        // Whichever gateway advances the clock, one round kills it.
        for node in 0..3 {
            let survivor = bed.anonymous.at((node + 1) % 3);
            sleep(3 * SECOND).await;
            survivor.until(200, "PUT /v1/keys/lock?ttl=3s v").await;
            sleep(SECOND).await;
            bed.power_off(node).await;
            survivor.until(200, "PUT /v1/keys/recovered v").await;
            let recovered = Instant::now();
            survivor.until(404, "GET /v1/keys/lock").await;
            // Two seconds of the TTL are left, and a long recovery is followed by two of grace.
            let lasted = recovered.elapsed();
            ensure!((SECOND..5 * SECOND).contains(&lasted), "node {node}: {lasted:?}");
            bed.power(3).await;
            bed.anonymous.until_served().await;
        }
        Ok(())
    });
    result.expect("on time");
}

async fn outage(bed: &Testbed) -> anyhow::Result<()> {
    let client = &bed.anonymous;
    let are_cut_off = Cell::new(false);
    let hold = async |number: u32| {
        sleep(number * SECOND / 8).await;
        let lease = grant(client, "3s").await;
        // Like a client with a short timeout, which has no renewal waiting when the cluster returns.
        loop {
            sleep(SECOND).await;
            if are_cut_off.get() {
                continue;
            }
            let reply = timeout(SECOND / 10, client.send(&format!("PUT /v1/leases/{lease}"))).await;
            if reply.is_ok_and(|reply| reply.status == 404) {
                return;
            }
        }
    };
    let failure = async {
        // Only the gateway that leads the lease clock before the outage and outlives it can count it. The others are
        // kept from taking the lead, which they do when their own clocks find a save overdue.
        for gateway in ["gateway-1@node-2", "gateway-1@node-3"] {
            bed.world.faults().switch_on_at(gateway, "leases.slow_clock", When::Always);
        }
        sleep(5 * SECOND).await;
        client.send("PUT /v1/keys/abandoned?ttl=3s v").await.json();
        bed.power(1).await;
        bed.world.faults().switch_off("leases.slow_clock");
        are_cut_off.set(true);
        sleep(15 * SECOND).await;
        bed.power(3).await;
        // The holders return after the gateways' lease clocks do, but within the grace of two seconds.
        client.until(200, "GET /v1/read_version").await;
        sleep(3 * SECOND / 2).await;
        are_cut_off.set(false);
        client.until(404, "GET /v1/keys/abandoned").await;
        sleep(3 * SECOND).await;
    };
    let holders = (0..8).map(|number| Box::pin(hold(number)));
    tokio::select! {
        biased;
        _ = futures::future::select_all(holders) => anyhow::bail!("a holder lost its lease"),
        () = failure => Ok(()),
    }
}

#[test]
fn an_outage_does_not_count_against_holders() {
    simulate(4, None, outage).expect("no lease is lost");
    for seed in plinth_test_simulation::campaign::control_seeds() {
        let control = simulate(seed, Some("leases.count_outages@gateway-1@node-1"), outage);
        let error = control.expect_err(&format!("seed {seed} must notice the control"));
        assert!(error.contains("lost its lease"), "{error}");
    }
}

#[test]
fn restarts_of_all_nodes_do_not_start_a_ttl_again() {
    let result = simulate(5, None, async |bed| {
        let client = &bed.anonymous;
        client.send("PUT /v1/keys/k?ttl=20s v").await.json();
        for status in [200, 200, 404] {
            sleep(10 * SECOND - SECOND / 2).await;
            assert_eq!(client.send("GET /v1/keys/k").await.status, status);
            bed.power(0).await;
            bed.power(3).await;
            client.until_served().await;
        }
        Ok(())
    });
    result.expect("on time");
}

#[test]
fn a_large_lease_is_listed_and_revoked_completely() {
    let result = simulate(6, None, async |bed| {
        let client = &bed.anonymous;
        let lease = grant(client, "7d").await;
        set_all(client, "k/", 0..2_300, |_| json!({"lease": lease})).await;
        set_all(client, "k/", 0..1_100, |_| json!({})).await;
        let (mut keys, mut query) = (Vec::new(), String::new());
        loop {
            let page = client.send(&format!("GET /v1/leases/{lease}{query}")).await.json();
            keys.extend(serde_json::from_value::<Vec<String>>(page["keys"].clone())?);
            if page["more"] == false {
                break;
            }
            query = format!("?after={}", keys.last().expect("a key"));
        }
        assert_eq!(keys, (1_100..2_300).map(|n| format!("k/{n:04}")).collect::<Vec<_>>());
        let revoke = format!("DELETE /v1/leases/{lease}");
        client.send(&revoke).await.json();
        assert_eq!(count(client, "k/").await, 1_100);
        assert_eq!(client.send(&revoke).await.status, 404);
        Ok(())
    });
    result.expect("all keys");
}

#[test]
fn a_revocation_is_finished_after_its_gateway_dies() {
    let result = simulate(7, None, async |bed| {
        let client = &bed.anonymous;
        let lease = grant(client, "7d").await;
        set_all(client, "k/", 0..4_000, |_| json!({"lease": lease})).await;
        let failure = async {
            while client.send("GET /v1/keys/k/0000").await.status == 200 {}
            bed.power_off(2).await;
        };
        let (revoker, revoke) = (client.at(2), format!("DELETE /v1/leases/{lease}"));
        assert_eq!(tokio::join!(revoker.send(&revoke), failure).0.status, 0);
        until_count(client, "k/", 0).await;
        Ok(())
    });
    result.expect("all keys");
}

/// Gateways of format levels 5 to 7 write only these rows, and may leave a lease without its record.
#[test]
fn leases_of_earlier_releases_expire() {
    let result = simulate(8, None, async |bed| {
        let version: u64 =
            bed.anonymous.send("GET /v1/read_version").await.field("version").parse()?;
        let (stamp, ttl) = ([&version.to_be_bytes()[..], &[0, 0]].concat(), 2_u64.to_be_bytes());
        let set = |key: &[&[u8]], value: &[&[u8]]| Mutation::Set {
            key: Key::from(key.concat()),
            value: Value::from(value.concat()),
        };
        let rows = |id: &[u8; 16], key: &[u8]| {
            [
                set(&[b"\xff/leases/due/", &ttl, &stamp, id], &[]),
                set(&[key], &[b"v"]),
                set(&[b"\xff/leases/keys/", id, key], &[]),
                set(&[b"\xff/leases/of/", key], &[id]),
            ]
        };
        let mut mutations = [rows(&[1; 16], b"old/whole"), rows(&[2; 16], b"old/ended")].concat();
        mutations.push(set(&[b"\xff/leases/id/", &[1; 16]], &[&stamp, &ttl]));
        bed.database().write(mutations, 5 * SECOND).await?;
        let show = format!("GET /v1/leases/{}", "01".repeat(16));
        assert_eq!(bed.anonymous.send(&show).await.json()["keys"], json!(["old/whole"]));
        let reads = ["GET /v1/keys/old/whole", "GET /v1/keys/old/ended", &show];
        join_all(reads.map(|read| bed.anonymous.until(404, read))).await;
        Ok(())
    });
    result.expect("expired");
}
