//! Restores into a running cluster: TTLs, the largest keys, and a backup that fails midway.

use std::sync::Arc;
use std::time::Duration;

use plinth_backup::{Limits, MemoryBucket};
use plinth_test_simulation::Shape;
use plinth_types::{KEY_LIMIT, Key, KeyRange, Mutation, VALUE_LIMIT};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, simulate_on};
use crate::lease_rows::{SHARED, stored_rows};

const SECOND: Duration = Duration::from_secs(1);

/// Returns one node that backs up to `bucket`, with objects and commits of a few keys each.
fn shape(bucket: &MemoryBucket) -> Shape {
    let mut shape = Shape { nodes: 1, coordinators: 1, ..Shape::default() };
    shape.tuning.destinations = Arc::new(bucket.clone());
    shape.tuning.backup =
        Limits { object_bytes: 200, scan_rows: 2, commit_bytes: 200, ..Limits::default() };
    shape
}

async fn status_when(admin: &Client, is_reached: impl Fn(&Value) -> bool) -> Value {
    loop {
        let status = admin.until(200, "GET /v1/backup").await.json();
        if is_reached(&status) {
            return status;
        }
        sleep(SECOND / 10).await;
    }
}

/// Waits until all earlier commits are restorable, and returns a version that has them.
async fn backed_up(admin: &Client) -> String {
    admin.until(200, r#"PUT /v1/backup {"location": {"url": "s3://backup"}}"#).await;
    status_when(admin, |it| !it["continuous"]["earliest"].is_null()).await;
    let version = admin.until(200, "PUT /v1/keys/tick v").await.field("version");
    let number = |version: &str| version.parse::<u64>().ok();
    let latest = |it: &Value| it["continuous"]["latest"]["version"].as_str().and_then(number);
    status_when(admin, |it| latest(it) >= number(&version)).await;
    version
}

async fn ended(admin: &Client) -> Value {
    status_when(admin, |it| it["restore"]["state"] != "running").await["restore"].clone()
}

async fn restore(admin: &Client, request: &Value) -> Value {
    admin.send(&format!("POST /v1/backup/restore {request}")).await.json();
    ended(admin).await
}

async fn leases(admin: &Client, prefix: &str) -> Vec<Value> {
    let listing = admin.until(200, &format!("GET /v1/keys?prefix={prefix}&leases=true")).await;
    listing.json()["leases"].as_array().expect("leases").clone()
}

#[test]
fn keys_with_a_ttl_get_the_time_that_they_had_left() -> Result<(), String> {
    simulate_on(&shape(&MemoryBucket::default()), 1, None, async |bed| {
        let admin = &bed.service;
        let lease = admin.send(r#"POST /v1/leases {"ttl": "30s"}"#).await.field("lease");
        // These keys are restored by different commits.
        for key in 0..20 {
            admin.send(&format!("PUT /v1/keys/a/{key:02}?lease={lease} v")).await.json();
        }
        admin.send("PUT /v1/keys/a/licence?ttl=300d v").await.json();
        sleep(12 * SECOND).await;
        let version = backed_up(admin).await;
        let mut request = json!({"prefix": "a/", "version": version, "overwrite": true});

        let before = leases(admin, "a/").await;
        assert_eq!(restore(admin, &request).await["keys"]["with_ttl"], 21);
        assert_eq!(leases(admin, "a/").await, before, "present keys keep their leases");

        request["into"] = "b/".into();
        let refused = restore(admin, &request).await;
        assert!(refused["problems"].to_string().contains("--ttl-keys restore"), "{refused}");

        request["ttl_keys"] = "restore".into();
        assert_eq!(restore(admin, &request).await["keys"]["restored"], 21);
        let restored = leases(admin, "b/").await;
        let has_first_lease = |it: &&Value| it["lease_hash"] == restored[0]["lease_hash"];
        assert_eq!(restored.iter().filter(has_first_lease).count(), 20);
        // About 18 s were left. The clock is saved every few seconds, and may have stood still after the start.
        sleep(15 * SECOND).await;
        assert_eq!(leases(admin, "b/").await.len(), 21, "{restored:?}");
        sleep(10 * SECOND).await;
        assert_eq!(leases(admin, "b/").await.len(), 1, "{restored:?}");
        Ok(())
    })
}

#[test]
fn keys_that_were_backed_up_with_lease_rows_are_restored_with_their_leases() -> Result<(), String> {
    let recorded = Shape { nodes: 3, coordinators: 3, ..shape(&MemoryBucket::default()) };
    simulate_on(&Shape { recorded_level: Some(17), ..recorded }, 1, None, async |bed| {
        let (admin, database, [prefix, _]) = (&bed.service, bed.database(), SHARED);
        let before = backed_up(admin).await;
        let holders = admin.send(&format!("GET /v1/leases?prefix={prefix}")).await.json();
        let lease = holders["leases"][0]["lease"].as_str().expect("a lease");

        admin.until(200, &format!("PUT /v1/keys/{prefix}overwritten v")).await;
        admin.until(200, &format!("PUT /v1/keys/{prefix}new?lease={lease} v")).await;
        sleep(70 * SECOND).await;
        let mut rows = stored_rows(&database).await?;
        rows.retain(|key| key.starts_with(prefix));
        let unchanged = ["deleted", "kept", "moved"].map(|name| format!("{prefix}{name}"));
        assert_eq!(rows, unchanged, "the backup needs them");
        let after = backed_up(admin).await;

        for (version, into, last) in [(before, "b/", "overwritten"), (after, "c/", "new")] {
            let request =
                json!({"prefix": prefix, "into": into, "version": version, "ttl_keys": "restore"});
            assert_eq!(restore(admin, &request).await["state"], "done");
            let restored = leases(admin, into).await;
            let expected =
                ["deleted", "kept", "moved", last].map(|name| json!(into.to_owned() + name));
            assert_eq!(
                Vec::from_iter(restored.iter().map(|leased| leased["key"].clone())),
                expected
            );
        }
        Ok(())
    })
}

#[test]
fn a_restore_that_loses_its_snapshot_midway_puts_every_key_back() -> Result<(), String> {
    let bucket = MemoryBucket::default();
    simulate_on(&shape(&bucket), 1, None, async move |bed| {
        let admin = &bed.service;
        let longest = format!("a/0{}", "k".repeat(KEY_LIMIT - 3));
        let write = async |keys: std::ops::Range<usize>, value: &str| {
            admin
                .send(&format!(
                    "PUT /v1/keys/{longest} {}",
                    &value.repeat(VALUE_LIMIT)[..VALUE_LIMIT]
                ))
                .await
                .json();
            for key in keys {
                admin.send(&format!("PUT /v1/keys/a/{key:03} {value}")).await.json();
            }
        };
        let listed = async || {
            let items =
                admin.until(200, "GET /v1/keys?prefix=a/&limit=1000").await.json()["items"].clone();
            let items = items.as_array().expect("items").iter();
            Vec::from_iter(items.map(|it| (it["key"].clone(), it["value"].clone())))
        };
        write(0..100, "snapshot").await;
        backed_up(admin).await;
        write(10..20, "log").await;
        let (version, saved) = (backed_up(admin).await, listed().await);
        write(5..110, "present").await;
        admin.send("DELETE /v1/keys/a/002").await.json();
        admin.send("PUT /v1/keys/a/001?ttl=1h present").await.json();
        let before = (listed().await, leases(admin, "a/").await);

        let mut request = json!({"prefix": "a/", "version": version, "overwrite": true});
        admin.send(&format!("POST /v1/backup/restore {request}")).await.json();
        admin.until(503, "GET /v1/keys/a/000").await;
        let is_page = |name: &&String| name.contains("/snapshot/000000000000/");
        let name = bucket.objects().keys().filter(is_page).nth(10).expect("a page").clone();
        let page = bucket.objects().remove(&name).expect("a page");
        let failed = ended(admin).await;
        assert!(
            failed["problems"].to_string().contains("is missing; the target is unchanged"),
            "{failed}"
        );
        assert!(bed.world.faults().marks().contains_key("backup.restore_undone"));
        assert!((listed().await, leases(admin, "a/").await) == before);

        bucket.objects().insert(name, page);
        let counts =
            json!({"restored": 101, "with_ttl": 0, "replaced": 100, "deleted": 10, "left_out": 0});
        assert_eq!(restore(admin, &request).await["keys"], counts);
        assert!(listed().await == saved);
        request["dry_run"] = true.into();
        let plan = admin.send(&format!("POST /v1/backup/restore {request}")).await.json();
        let counted = status_when(admin, |it| it["dry_run"]["state"] == "done").await;
        assert_eq!(counted["dry_run"]["keys"]["replaced"], 101, "{plan}");
        Ok(())
    })
}

#[test]
fn an_unstaged_restore_of_an_earlier_release_ends_cleanly() -> Result<(), String> {
    simulate_on(&shape(&MemoryBucket::default()), 1, None, async |bed| {
        let (admin, database) = (&bed.service, bed.database());
        admin.send("PUT /v1/keys/a/saved v").await.json();
        let point = backed_up(admin).await;
        let row = Key::from_static(b"\xff/backup/job/restore");
        let leftovers =
            [&b"\xff/idempotency/undo/target"[..], b"\xff/backup/leased/k"].map(Key::from);

        for (phase, is_fenced, state, problem, keys) in [
            ("preparing", true, "failed", "repeat the restore; the target is unchanged", 2),
            // A manual recovery has lost the fence, so the keys may be those of clients.
            ("loading", false, "failed", "the target may have only part of the keys", 2),
            ("loading", true, "failed", "repeat the restore; the target is empty", 0),
            ("cancelling", true, "cancelled", "", 0),
        ] {
            admin.until(200, "PUT /v1/keys/a/present v").await;
            let request =
                json!({"prefix": "a/", "version": point, "overwrite": true, "dry_run": true});
            let plan = admin.send(&format!("POST /v1/backup/restore {request}")).await.json();

            // Store the fence and the job as that release did.
            if is_fenced {
                let order = json!({"change": {"begin_restore": plan["restore"]}});
                admin.coordinator().send(&format!("PUT /v1/backups {order}")).await.json();
                sleep(SECOND / 10).await;
            }
            let job = json!({"restore": plan["restore"], "phase": phase, "position": [0, 0], "percent": 0, "rows": 0, "bytes": 0});
            let value = json!({"update": 0, "job": job}).to_string();
            let mut rows = vec![Mutation::Set { key: row.clone(), value: value.as_str().into() }];
            rows.extend(leftovers.clone().map(|key| Mutation::Set { key, value: "left".into() }));
            let version = database.read_version(SECOND).await?;
            database.commit_raw(version, vec![KeyRange::single(&row)], rows, SECOND).await?;

            let job = ended(admin).await;
            assert_eq!(job["state"], state, "{job}");
            assert!(job["problems"].to_string().contains(problem), "{job}");
            let listing = admin.until(200, "GET /v1/keys?prefix=a/").await.json();
            assert_eq!(listing["items"].as_array().map(Vec::len), Some(keys), "{listing}");

            // This allows for the sweep, and for the holder's last update, which would conflict with the next job.
            sleep(5 * SECOND).await;
            let version = database.read_version(SECOND).await?;
            assert_eq!(database.get_many_raw(&leftovers, version, SECOND).await?, [None, None]);
        }

        let repeated = restore(admin, &json!({"prefix": "a/", "version": point})).await;
        assert_eq!(repeated["keys"]["restored"], 1, "{repeated}");
        Ok(())
    })
}
