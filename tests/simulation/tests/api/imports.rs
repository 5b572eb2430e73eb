//! An import of etcd is complete, or it is not served.

use std::sync::Arc;
use std::time::Duration;

use plinth_backup::MemoryBucket;
use plinth_test_simulation::Shape;
use plinth_types::{KeyRange, Mutation, VERSION_GAP};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::harness::{Client, Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const BATCHES: usize = 3;
const REMEDY: &str = "plinth import --abandon";

/// Returns the requests of an import with one key in each batch.
fn requests(id: &str) -> Vec<String> {
    let batch = |number| {
        let key = format!("{id}/{number}");
        let key = json!({"key": key, "value": "v", "created": "2", "changed": "3", "count": 2});
        format!("POST /v1/import/batch {}", json!({"id": id, "keys": [key]}))
    };

    let bounds = json!({"id": id, "revision": "900000000"});
    let mut requests = vec![format!("POST /v1/import {bounds}")];
    requests.extend((0..BATCHES).map(batch));
    requests.push(format!("POST /v1/import/finish {bounds}"));
    requests
}

/// Repeats a request as the command does. Returns false if it is refused for good.
async fn insist(admin: &Client, request: &str) -> bool {
    let is_final = |it: &Value| it["code"].is_null() || it["code"] == "unsatisfiable";
    admin.until_json(request, is_final).await["code"].is_null()
}

async fn run(admin: &Client, requests: &[String]) -> bool {
    for request in requests {
        if !insist(admin, request).await {
            return false;
        }
    }
    true
}

/// Returns the keys that a gateway serves, or `None` if it names the way to continue an import.
async fn served(client: &Client) -> Option<Vec<String>> {
    let is_clear = |it: &Value| it["items"].is_array() || it.to_string().contains(REMEDY);
    let page = client.until_json("GET /v1/keys?prefix=", is_clear).await;
    let key = |item: &Value| item["key"].as_str().expect("a key").to_owned();
    Some(page["items"].as_array()?.iter().map(key).collect())
}

fn all_keys(id: &str) -> Vec<String> {
    (0..BATCHES).map(|number| format!("{id}/{number}")).collect()
}

#[test]
fn every_gateway_refuses_data_until_an_import_is_finished() -> Result<(), String> {
    let mut shape = Shape::default();
    shape.tuning.destinations = Arc::new(MemoryBucket::default());
    simulate_on(&shape, 1, None, async |bed| {
        let (admin, first) = (&bed.service, requests("first"));
        let before = admin.send("GET /v1/read_version").await.field("version");
        assert!(run(admin, &first[..2]).await);

        // The gateways' jobs for backups must leave the fence alone, and a late request must not delete the import's keys.
        sleep(20 * SECOND).await;
        assert!(run(admin, &first[..1]).await);
        for gateway in 0..3 {
            is_fenced(&bed.anonymous.at(gateway)).await;
        }
        let backup = admin.send(r#"PUT /v1/backup {"location": {"url": "s3://backup"}}"#).await;
        assert!(backup.body.contains("an import has not finished"), "{backup:?}");

        assert!(run(&admin.at(1), &first[2..]).await);
        assert_eq!(served(&admin.at(1)).await, Some(all_keys("first")));
        let old = admin.at(1).send(&format!("GET /v1/keys?prefix=&at={before}")).await;
        assert!(old.body.contains("history_gone"), "{old:?}");
        let watch =
            admin.at(1).send(&format!("GET /v1/keys?prefix=&watch&wait=1s&after={before}")).await;
        assert!(watch.body.contains("history_gone"), "{watch:?}");

        // Neither request deletes keys that have been served.
        assert!(!insist(admin, "DELETE /v1/import").await);
        assert!(!run(admin, &requests("second")).await);
        assert_eq!(served(admin).await, Some(all_keys("first")));
        Ok(())
    })
}

#[test]
fn the_import_of_a_prefix_touches_only_its_own_keys_leases_and_history() -> Result<(), String> {
    let begin = |id: &str, prefix: &str, lease: i64| {
        let request = json!({"id": id, "revision": "9", "prefix": prefix, "leases": [lease]});
        format!("POST /v1/import {request}")
    };
    let batch = |id: &str, key: &str| {
        let key = json!({"key": key, "value": "v", "created": "2", "changed": "3", "count": 2, "lease": 7});
        let lease = json!({"id": 7, "ttl": "600s", "remaining": "600s"});
        format!("POST /v1/import/batch {}", json!({"id": id, "keys": [key], "leases": [lease]}))
    };

    simulate_on(&Shape::default(), 1, None, async move |bed| {
        let (admin, etcd) = (&bed.service, bed.anonymous.etcd());
        admin.until(200, "PUT /v1/keys/other v").await;
        etcd.until(200, r#"POST /v3/lease/grant {"ID": 8, "TTL": 600}"#).await;
        let before = admin.send("GET /v1/read_version").await.field("version");
        assert!(!insist(admin, &begin("taken", "acme/", 8)).await);

        assert!(run(admin, &[begin("first", "acme/", 7), batch("first", "acme/old")]).await);
        let during = admin.send("GET /v1/read_version").await.field("version");
        assert_eq!(admin.send(&batch("first", "other")).await.status, 400);
        assert!(!insist(admin, &begin("neighbour", "beta/", 9)).await);
        for gateway in 0..3 {
            let client = bed.anonymous.at(gateway);
            assert_eq!(client.send("GET /v1/keys/acme/old").await.status, 503);
            assert_eq!(client.send("PUT /v1/keys/other w").await.status, 200);
            assert_eq!(client.send("GET /v1/status").await.json()["ready"], json!(true));
        }
        only_administrators_see_the_prefix(admin, &bed.anonymous).await;

        // The lease of the interrupted attempt is no collision.
        let finish = r#"POST /v1/import/finish {"id": "second", "revision": "9"}"#.to_owned();
        assert!(
            run(admin, &[begin("second", "acme/", 7), batch("second", "acme/new"), finish]).await
        );
        assert_eq!(served(admin).await, Some(vec!["acme/new".to_owned(), "other".to_owned()]));
        let foreign = etcd.until(200, r#"POST /v3/lease/timetolive {"ID": 8}"#).await;
        assert_eq!(foreign.field("grantedTTL"), "600");

        // The key keeps its place in a queue, and the import is its third write.
        let listed = admin.until(200, "GET /v1/keys?prefix=acme/").await.json();
        let item = &listed["items"][0];
        assert_eq!((&item["create_version"], &item["change_count"]), (&json!("2"), &json!(3)));
        assert!(item["value"] == "v" && item["lease_hash"].is_string(), "{item}");
        only_administrators_see_the_prefix(admin, &bed.anonymous).await;

        for (prefix, status) in [("acme/", 410), ("other", 200)] {
            let watch = format!("GET /v1/keys?prefix={prefix}&watch&wait=1s&after={before}");
            assert_eq!(admin.send(&watch).await.status, status, "{prefix}");
            let list = format!("GET /v1/keys?prefix={prefix}&at={during}");
            assert_eq!(admin.send(&list).await.status, status, "{prefix}");
        }
        assert_eq!(admin.send(&format!("GET /v1/keys/acme/old?at={during}")).await.status, 410);
        Ok(())
    })
}

#[test]
fn an_interrupted_import_leaves_a_lease_that_has_taken_the_id_of_its_own() -> Result<(), String> {
    let begin = |id: &str| {
        let request = json!({"id": id, "revision": "9", "prefix": "acme/", "leases": [7, 8]});
        format!("POST /v1/import {request}")
    };
    let leases = [7, 8].map(|id| json!({"id": id, "ttl": "600s", "remaining": "600s"}));
    let batch =
        format!("POST /v1/import/batch {}", json!({"id": "first", "keys": [], "leases": leases}));

    simulate_on(&Shape::default(), 1, None, async move |bed| {
        let (admin, etcd) = (&bed.service, bed.anonymous.etcd());
        assert!(run(admin, &[begin("first"), batch.clone(), batch.clone()]).await);
        etcd.until(200, r#"POST /v3/lease/revoke {"ID": 7}"#).await;
        etcd.until(200, r#"POST /v3/lease/grant {"ID": 7, "TTL": 900}"#).await;

        assert!(!insist(admin, &begin("second")).await);
        assert!(insist(admin, "DELETE /v1/import").await);
        let foreign = etcd.until(200, r#"POST /v3/lease/timetolive {"ID": 7}"#).await;
        assert_eq!(foreign.field("grantedTTL"), "900");
        let own = etcd.until(200, r#"POST /v3/lease/timetolive {"ID": 8}"#).await;
        assert_eq!(own.field("TTL"), "-1");
        Ok(())
    })
}

async fn only_administrators_see_the_prefix(admin: &Client, anonymous: &Client) {
    admin.until_json("GET /v1/layout", |it: &Value| it.to_string().contains("acme/")).await;
    for request in ["GET /v1/layout", "GET /v1/config", "GET /v1/status"] {
        let response = anonymous.until(200, request).await;
        assert!(!response.body.contains("acme/"), "{response:?}");
    }
}

async fn is_fenced(client: &Client) {
    let etcd = client.etcd();
    for (client, request) in [
        (client, "GET /v1/keys/first/0"),
        (client, "PUT /v1/keys/a v"),
        (client, r#"POST /v1/leases {"ttl": "30s"}"#),
        (&etcd, "GET /readyz"),
        (&etcd, r#"POST /v3/kv/range {"key": "YQ=="}"#),
        (&etcd, r#"POST /v3/lease/timetolive {"ID": 7}"#),
    ] {
        assert_eq!(client.send(request).await.status, 503, "{request}");
    }

    let status = client.send("GET /v1/status").await.json();
    assert_eq!((&status["health"], &status["ready"]), (&json!("unavailable"), &json!(false)));
    assert!(status["problems"].to_string().contains(REMEDY), "{status}");

    // The import itself may arrive through a load balancer that asks this.
    client.until(200, "GET /readyz").await;
}

#[test]
fn a_protected_etcds_keys_are_never_served_to_anonymous_callers() -> Result<(), String> {
    const READ: &str = "GET /v1/keys?prefix=";
    /// etcd's hash of the password `secret`.
    const HASH: &str = "$2a$04$bcI06wvhJuYJiTuKvG.7cu6vxfdQnd9NKeT8cW4B/4sFyxEGEW5Nq";
    let begin = |id: &str, dry_run: bool| {
        let accounts =
            json!({"users": {"root": {"roles": ["root"], "password": HASH}}, "enabled": true});
        let request =
            json!({"id": id, "revision": "900000000", "dry_run": dry_run, "accounts": accounts});
        format!("POST /v1/import {request}")
    };

    simulate_on(&Shape::default(), 1, None, async move |bed| {
        let admin = &bed.service;
        assert!(insist(admin, &begin("first", true)).await);
        assert_eq!(served(&bed.anonymous).await, Some(Vec::new()));

        // The first import stops after one batch, and even loses its fence.
        assert!(insist(admin, &begin("first", false)).await);
        assert!(run(admin, &requests("first")[1..2]).await);
        drop_fence(admin).await;
        for gateway in 0..3 {
            let status = bed.anonymous.at(gateway).send(READ).await.status;
            assert!([401, 503].contains(&status), "gateway {gateway} returned {status}");
        }

        // The second finds the users installed already.
        clear(bed).await?;
        assert!(insist(admin, &begin("second", false)).await);
        assert!(run(admin, &requests("second")[1..]).await);
        assert_eq!(served(admin).await, Some(all_keys("second")));
        for gateway in 0..3 {
            assert_eq!(bed.anonymous.at(gateway).send(READ).await.status, 401);
        }

        let login = r#"POST /v3/auth/authenticate {"name": "root", "password": "secret"}"#;
        assert_eq!(bed.anonymous.etcd().send(login).await.status, 200);
        Ok(())
    })
}

#[test]
fn a_write_that_races_with_an_import_is_kept_or_refused() -> Result<(), String> {
    let shape = Shape { nodes: 1, coordinators: 1, ..Shape::default() };
    simulate_on(&shape, 1, None, async |bed| {
        for delay_ms in (0..24).step_by(2) {
            let write = async {
                sleep(Duration::from_millis(delay_ms)).await;
                bed.anonymous.send("PUT /v1/keys/user v").await.status == 200
            };
            let requests = requests("import");
            let (is_written, is_imported) = tokio::join!(write, run(&bed.service, &requests));

            assert_ne!(is_written, is_imported, "after {delay_ms} ms");
            let expected = if is_written { vec!["user".to_owned()] } else { all_keys("import") };
            assert_eq!(served(&bed.anonymous).await, Some(expected));
            clear(bed).await?;
        }
        Ok(())
    })
}

#[test]
fn a_transaction_from_before_an_import_cannot_commit_during_it() -> Result<(), String> {
    let shape = Shape { nodes: 1, coordinators: 1, ..Shape::default() };
    simulate_on(&shape, 1, None, async |bed| {
        let (admin, user) = (&bed.service, &bed.anonymous);
        let number = |version: String| version.parse::<u64>().expect("a version");

        // The second import finds the cluster's version high enough already.
        for id in ["first", "second"] {
            let before = number(admin.send("GET /v1/read_version").await.field("version"));
            let transaction = user.send("POST /v1/transactions/begin").await.field("transaction");
            let path = format!("/v1/transactions/{transaction}");
            user.send(&format!("DELETE {path}/keys/{id}/0")).await.json();
            user.send(&format!("PUT {path}/keys/user v")).await.json();

            let import = requests(id);
            assert!(run(admin, &import[..2]).await);
            let commit = user.send(&format!("POST {path}/commit")).await;
            assert_eq!(commit.status, 503, "{commit:?}");
            assert!(commit.body.contains("not_committed"), "{commit:?}");

            assert!(run(admin, &import[2..]).await);
            assert_eq!(served(user).await, Some(all_keys(id)));
            let after = number(admin.send("GET /v1/read_version").await.field("version"));
            assert!(
                after > before + VERSION_GAP / 2,
                "no recovery has ended the commits in flight"
            );
            clear(bed).await?;
        }
        Ok(())
    })
}

#[test]
fn an_import_that_loses_power_at_any_moment_can_be_continued() -> Result<(), String> {
    let shape = Shape { nodes: 1, coordinators: 1, ..Shape::default() };
    simulate_on(&shape, 1, None, async |bed| {
        let (admin, mut fenced) = (&bed.service, 0);
        for round in 0..20 {
            let (id, next) = (format!("cut-{round}"), format!("next-{round}"));
            let cut = requests(&id);

            // The first request waits a second for the other gateways between its steps.
            let (step, pause_ms) = (round % cut.len(), bed.below(2) * 1_000);
            let moment_ms = bed.below(20) + if step == 0 { pause_ms } else { 0 };
            assert!(run(admin, &cut[..step]).await);
            let _ = timeout(Duration::from_millis(moment_ms as u64), admin.send(&cut[step])).await;
            bed.power(0).await;
            bed.power(1).await;

            let mut expected = [Vec::new(), all_keys(&id)].to_vec();
            if served(admin).await.is_none() {
                fenced += 1;
                expected = match bed.below(2) {
                    0 if insist(admin, "DELETE /v1/import").await => vec![Vec::new()],
                    1 if run(admin, &requests(&next)).await => vec![all_keys(&next)],
                    _ => vec![all_keys(&id)],
                };
            }
            let keys = served(admin).await.expect("no fence");
            assert!(expected.contains(&keys), "round {round}: {keys:?}");
            clear(bed).await?;
        }
        assert!(fenced >= 12, "only {fenced} imports were interrupted");
        Ok(())
    })
}

#[test]
fn an_import_that_has_lost_its_fence_is_reported_until_the_operator_decides() -> Result<(), String>
{
    const KEEP: &str = "DELETE /v1/import?keep_keys=true";
    let shape = Shape { nodes: 1, coordinators: 1, ..Shape::default() };
    simulate_on(&shape, 1, None, async |bed| {
        let admin = &bed.service;
        let is_reported =
            |status: &Value| status["findings"].to_string().contains("import_unfenced");
        for (id, keeps_keys) in [("kept", true), ("repeated", false)] {
            let import = requests(id);
            assert!(run(admin, &import[..2]).await);
            assert!(!insist(admin, KEEP).await, "fenced keys must never be served in part");
            assert!(!is_reported(&admin.send("GET /v1/status").await.json()));

            // The finding comes from the stored row, so it survives a restart.
            drop_fence(admin).await;
            bed.power(0).await;
            bed.power(1).await;
            admin
                .until_json("GET /v1/status", |it| is_reported(it) && it["health"] == "degraded")
                .await;
            assert!(!run(admin, &import[2..]).await);
            assert!(!insist(admin, "DELETE /v1/import").await, "clients may have written");

            let expected = if keeps_keys {
                assert!(insist(admin, KEEP).await);
                vec![format!("{id}/0")]
            } else {
                clear(bed).await?;
                assert!(run(admin, &requests("again")).await);
                all_keys("again")
            };
            assert_eq!(served(admin).await, Some(expected));
            assert!(!is_reported(&admin.send("GET /v1/status").await.json()));
            clear(bed).await?;
        }
        Ok(())
    })
}

/// Lifts the fence as a gateway of release 0.3.0 does, which takes it for a restore that has failed.
async fn drop_fence(admin: &Client) {
    let id = admin.send("GET /v1/config").await.json()["backups"]["restore"]["id"].take();
    let end = json!({"id": id, "completed": "0", "users": {}, "issuers": {}});
    let order = json!({"change": {"end_restore": end}});
    admin.coordinator().send(&format!("PUT /v1/backups {order}")).await.json();
}

async fn clear(bed: &Testbed) -> anyhow::Result<()> {
    bed.database().write(vec![Mutation::ClearRange(KeyRange::user_keys())], 10 * SECOND).await?;
    Ok(())
}

#[test]
fn concurrent_batches_of_keys_do_not_conflict() -> Result<(), String> {
    simulate_on(&Shape::default(), 1, None, async |bed| {
        let (admin, steps) = (&bed.service, requests("first"));
        assert!(run(admin, &steps[..1]).await);

        let batches = steps[1..=BATCHES].iter().map(|batch| admin.send(batch));
        for reply in futures::future::join_all(batches).await {
            assert_eq!(reply.status, 200, "{reply:?}");
        }

        assert!(run(admin, &steps[BATCHES + 1..]).await);
        assert_eq!(served(&bed.anonymous).await, Some(all_keys("first")));
        Ok(())
    })
}
