//! A user's Compact hides old revisions only from that user.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Client, simulate};

/// The keys `b` and `c`, in base64.
const B: &str = "Yg==";
const C: &str = "Yw==";

async fn put(client: &Client, key: &str) -> Value {
    let reply = client.until(200, &format!("POST /v3/kv/put {}", json!({"key": key}))).await;
    reply.json()["header"]["revision"].clone()
}

/// Returns whether a read at a revision succeeds, and whether a watch from there gets events.
async fn can_use(client: &Client, key: &str, revision: &Value) -> [bool; 2] {
    let range = json!({"key": key, "revision": revision});
    let read = client.send(&format!("POST /v3/kv/range {range}")).await;
    assert!(read.status == 200 || read.body.contains("compacted"), "{read:?}");

    let watch = json!({"create_request": {"key": key, "start_revision": revision}});
    let listener = client.listening(Duration::from_secs(1));
    let watched = listener.send(&format!("POST /v3/watch {watch}")).await;
    [read.status == 200, watched.body.contains("mod_revision")]
}

#[test]
fn a_users_compact_spares_the_others() -> Result<(), String> {
    simulate(1, None, async |bed| {
        // The prefix `c` includes `compact_rev_key`.
        let rights = ["read", "write", "watch"];
        let bob = bed.add_user("bob", "b", &rights).await.etcd();
        let cat = bed.add_user("cat", "c", &rights).await.etcd();
        let bobs = put(&bob, B).await;
        let cats = put(&cat, C).await;
        let last = put(&cat, C).await;

        let compact = format!("POST /v3/kv/compaction {}", json!({"revision": last}));
        cat.send(&compact).await.json();
        assert!(cat.send(&compact).await.body.contains("compacted"));

        assert_eq!(can_use(&cat.at(1), C, &cats).await, [false; 2]);
        assert_eq!(can_use(&cat.at(1), C, &last).await, [true; 2]);
        assert_eq!(can_use(&bob.at(1), B, &bobs).await, [true; 2]);
        Ok(())
    })
}
