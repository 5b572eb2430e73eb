//! The listing of leases and locks, the sizes of prefixes, and their deletion.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_types::{Key, KeyRange};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Client, simulate};

const SECOND: Duration = Duration::from_secs(1);

/// Sets `count` keys that take 20 bytes each with their values.
async fn fill(client: &Client, prefix: &str, count: usize, ttl: Option<&str>) {
    let set = |number| {
        let (key, value) = (format!("{prefix}{number:05}"), "v".repeat(15 - prefix.len()));
        json!({"set": {"key": key, "value": value, "ttl": ttl}})
    };
    for mutations in (0..count).map(set).collect::<Vec<_>>().chunks(1_000) {
        client
            .until(200, &format!("POST /v1/transactions {}", json!({"mutations": mutations})))
            .await;
    }
}

/// Returns one field of each item in a list.
fn column(items: &Value, pointer: &str) -> Value {
    let items = items.as_array().expect("a list");
    items.iter().map(|item| item.pointer(pointer).cloned().unwrap_or_default()).collect()
}

#[test]
fn a_lock_shows_its_holder_and_waiters_to_those_who_may_see_them() {
    let result = simulate(1, None, async |bed| {
        let ada = bed.add_user("ada", "job", &["read", "write", "watch"]).await;
        let bob = bed.add_user("bob", "job", &["read", "write"]).await;
        let eve = bed.add_user("eve", "other", &["read", "write"]).await;
        let leases = async |client: &Client, query: &str| {
            client.at(1).send(&format!("GET /v1/leases{query}")).await.json()["leases"].clone()
        };

        // Ada holds the lock through etcd's API, and Bob waits. The lock `job/1` is another one.
        ada.etcd().send(r#"POST /v3/lease/grant {"ID":255,"TTL":60}"#).await.json();
        ada.etcd().send(r#"POST /v3/lock/lock {"name":"am9i","lease":255}"#).await.json();
        let lease = bob.send(r#"POST /v1/leases {"ttl":"60s"}"#).await.field("lease");
        for write in ["job/plinth-lock-1", "job/1"] {
            bob.send(&format!("PUT /v1/keys/{write}?lease={lease} web-1")).await.json();
        }
        sleep(20 * SECOND).await;
        bob.send(&format!("PUT /v1/leases/{lease}")).await.json();

        let queue = leases(&bed.service, "?lock=job").await;
        assert_eq!(column(&queue, "/user"), json!(["ada", "bob"]));
        assert_eq!(column(&queue, "/etcd_id"), json!(["ff", null]));
        assert_eq!(column(&queue, "/lock/holds"), json!([true, false]));
        assert_eq!(column(&queue, "/lock/label"), json!([null, "web-1"]));
        for (listed, left) in [(&queue[0], 40), (&queue[1], 60)] {
            let is_near =
                |field: &str, to| listed[field].as_u64().is_some_and(|it| it.abs_diff(to) <= 2);
            assert!(is_near("remaining_seconds", left) && is_near("age_seconds", 20), "{listed}");
            assert!(listed["address"].is_string(), "{listed}");
        }

        let seen_by_bob = leases(&bob, "?lock=job").await;
        for field in ["lease", "etcd_id", "user", "address"] {
            assert!(seen_by_bob[0][field].is_null() && seen_by_bob[1][field] == queue[1][field]);
        }
        assert_eq!(column(&leases(&ada, "").await, "/lock"), json!([queue[0]["lock"]]));
        assert_eq!(leases(&eve, "").await, json!([]));
        for path in ["leases?lock=job", "leases?prefix=job", "space?prefix=job", "space"] {
            assert_eq!(eve.send(&format!("GET /v1/{path}")).await.status, 403, "{path}");
        }

        let anonymous = json!({"name": "anonymous", "grants": [
            {"permission": "read", "prefix": "open"}, {"permission": "write", "prefix": "open"},
        ]});
        bed.service.until(200, &format!("POST /v1/users {anonymous}")).await;
        bed.anonymous.at(1).until(200, "PUT /v1/keys/open?ttl=1h v").await;
        assert_eq!(leases(&bed.anonymous, "").await, json!([]));
        assert_eq!(column(&leases(&bed.anonymous, "?prefix=open").await, "/lease"), json!([null]));

        // Creating the lock's key does not move Bob ahead of Ada.
        bob.send(&format!("PUT /v1/keys/job?lease={lease} owner")).await.json();
        assert_eq!(column(&leases(&bob, "?lock=job").await, "/lock"), column(&queue, "/lock"));

        // Bob takes over. Neither a revocation nor an expiry leaves an origin behind.
        ada.etcd().send(r#"POST /v3/lease/revoke {"ID":255}"#).await.json();
        let role = json!({"name": "job", "holds": true, "label": "web-1"});
        assert_eq!(column(&leases(&bob, "?lock=job").await, "/lock"), json!([role]));
        bob.until_json("GET /v1/leases", |page| page["leases"] == json!([])).await;
        let (database, within) = (bed.database(), 10 * SECOND);
        let origins = KeyRange::of_prefix(&Key::from_static(b"\xff/leases/from/"));
        let version = database.read_version(within).await?;
        assert_eq!(database.scan_rows(&origins, version, 1, within).await?.rows, []);
        Ok(())
    });
    result.expect("the listings");
}

#[test]
fn pages_list_every_lease_once_however_slowly_they_are_read() {
    let result = simulate(2, None, async |bed| {
        let client = &bed.anonymous;
        client.send("PUT /v1/keys/other?ttl=1h v").await.json();
        fill(client, "s/", 250, Some("1h")).await;
        // This detaches the key. Its lease remains.
        client.send("PUT /v1/keys/s/00000 v").await.json();

        for (query, leases, keys) in [("limit=100", 251, 250), ("prefix=s/", 249, 249)] {
            let (mut listed, mut cursor) = (Vec::new(), Some(String::new()));
            while let Some(next) = cursor {
                let request = format!("GET /v1/leases?{query}{next}");
                let page = client.at(bed.below(3)).send(&request).await.json();
                listed.extend(page["leases"].as_array().expect("leases").clone());
                cursor = page["cursor"].as_str().map(|cursor| format!("&cursor={cursor}"));
                sleep(6 * SECOND).await;
            }
            let distinct: BTreeSet<_> =
                listed.iter().filter_map(|it| it["keys"][0].as_str()).collect();
            assert_eq!((listed.len(), distinct.len()), (leases, keys), "{query}");
        }
        Ok(())
    });
    result.expect("the pages");
}

#[test]
fn small_prefixes_are_counted_and_large_ones_estimated_also_after_a_restart() {
    let result = simulate(3, None, async |bed| {
        let client = &bed.anonymous;
        let boundaries = json!({"keys": ["b/00500", "d", "e", "f", "g", "h", "i", "j", "k"]});
        bed.service.until(200, &format!("POST /v1/shards/split {boundaries}")).await;
        bed.service.until_json("GET /v1/shards", |it| it["shards"][9].is_object()).await;
        for (prefix, count) in
            [("a/x:", 10), ("a/y:", 30), ("b/", 3_000), ("c/", 500), ("flat", 100)]
        {
            fill(client, prefix, count, None).await;
        }

        let small = client.send("GET /v1/space?prefix=a/&delimiter=:&limit=1").await.json();
        assert_eq!((&small["bytes"], &small["exact"]), (&json!(800), &json!(true)));
        assert_eq!(
            small["folders"],
            json!([{"prefix": "a/y:", "bytes": 600, "keys": 30, "exact": true}])
        );

        // So few keys all fit into the samples, which follow the storages' writes to disk.
        let all = client.until_json("GET /v1/space", |usage| usage["keys"] == 3_640).await;
        assert_eq!(column(&all["folders"], "/bytes"), json!([60_000, 10_000, 800]));
        assert_eq!(column(&all["folders"], "/exact"), json!([false, false, true]));

        let flat = client.send("GET /v1/space?prefix=a/x&limit=2").await.json();
        assert_eq!(column(&flat["largest_keys"], "/bytes"), json!([20, 20]));

        bed.power(0).await;
        bed.power(3).await;
        let is_complete = |usage: &Value| usage["unmeasured"] == json!([]);
        assert_eq!(client.until_json("GET /v1/space", is_complete).await, all);
        Ok(())
    });
    result.expect("the sizes");
}

#[test]
fn a_prefix_is_deleted_unless_it_is_empty_or_ambiguous() {
    let result = simulate(4, None, async |bed| {
        let client = &bed.anonymous;
        let count = async || client.send("GET /v1/keys?count=true").await.json()["count"].clone();
        for prefix in ["a/", "a0"] {
            fill(client, prefix, 3, None).await;
        }

        for rest in ["", "?prefix", "?prefix=", "?prefix=a&from=", "/a/?prefix=true", "/a?recurse"]
        {
            let reply = client.send(&format!("DELETE /v1/keys{rest}")).await;
            assert!(reply.status == 400 && reply.body.contains("prefix"), "{rest}: {reply:?}");
        }
        assert!(client.send("DELETE /v1/keys?prefix=%FF").await.body.contains("system_key"));
        let preview = client.send("DELETE /v1/keys?prefix=a/&dry_run=true").await.json();
        assert_eq!((&preview["would_delete"], count().await), (&json!(3), json!(6)));

        client.send("DELETE /v1/keys?prefix=a/").await.json();
        assert_eq!(count().await, 3);
        client.send("DELETE /v1/keys?from=&to=%FF").await.json();
        assert_eq!(count().await, 0);
        Ok(())
    });
    result.expect("the deletions");
}

#[test]
fn only_transactions_that_write_count_as_writes() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let totals = async || {
            sleep(5 * SECOND).await;
            let traffic = bed.service.until(200, "GET /v1/traffic").await.json();
            let samples = traffic["samples"].as_array().expect("samples");
            let rates = |kind: &str| samples.iter().filter_map(|it| it[kind].as_f64()).sum::<f64>();
            ["reads", "writes"].map(|kind| (2.0 * rates(kind)).round() as u64)
        };
        fill(client, "a", 1, None).await;
        let before = totals().await;

        for _ in 0..5 {
            client.until(200, r#"POST /v1/transactions {"reads": [{"key": "a"}]}"#).await;
        }
        fill(client, "b", 1, None).await;
        client.until(200, "PUT /v1/keys/c v").await;
        assert_eq!(totals().await, [before[0] + 5, before[1] + 2]);
        Ok(())
    });
    result.expect("a simulation");
}
