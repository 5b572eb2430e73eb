//! One tenant's overwrites do not end another's paged listings and watches.

use anyhow::ensure;
use plinth_test_simulation::Shape;
use serde_json::Value;

use crate::harness::{Client, Testbed, simulate_on};

const PERMISSIONS: [&str; 3] = ["read", "write", "watch"];

/// Replaces three times as many bytes as the history keeps, and waits until the first are gone.
async fn flood(loud: &Client) {
    let first = loud.until(200, "PUT /v1/keys/loud/key first").await.field("version");
    for _ in 0..32 {
        loud.until(200, &format!("PUT /v1/keys/loud/key {}", "x".repeat(100_000))).await;
    }
    for gateway in 0..3 {
        loud.at(gateway).until(410, &format!("GET /v1/keys/loud/key?at={first}")).await;
    }
}

async fn continue_after_floods(bed: &Testbed) -> anyhow::Result<()> {
    bed.service.until(200, "PUT /v1/shards/pause").await;
    let quiet = bed.add_user("quiet", "quiet/", &PERMISSIONS).await;
    let loud = bed.add_user("loud", "loud/", &PERMISSIONS).await;

    let large = "large".repeat(200);
    quiet.until(200, "PUT /v1/keys/quiet/a first").await;
    let at = quiet.until(200, &format!("PUT /v1/keys/quiet/b {large}")).await.field("version");
    let listing = format!("GET /v1/keys?prefix=quiet/&at={at}&limit=1");
    let cursor = quiet.until(200, &listing).await.field("cursor");
    quiet.until(200, "PUT /v1/keys/quiet/b second").await;
    flood(&loud).await;

    // The two tenants stay together, in a shard with another tag.
    bed.service.until(200, r#"POST /v1/shards/split {"keys": ["z"]}"#).await;
    let is_split = |listing: &Value| listing["shards"].as_array().map(Vec::len) == Some(2);
    bed.service.until_json("GET /v1/shards", is_split).await;
    quiet.until(200, "PUT /v1/keys/quiet/b third").await;
    flood(&loud).await;

    // After a restart, no storage has the changes in memory.
    bed.power(0).await;
    bed.power(3).await;
    quiet.until_served().await;

    let page = quiet.until(200, &format!("{listing}&cursor={cursor}")).await;
    ensure!(page.body.contains(&large), "{page:?}");
    let watch = format!("GET /v1/keys?prefix=quiet/&watch&previous=true&after={at}");
    let changes = quiet.until(200, &watch).await.json()["changes"].take();
    ensure!(changes[0]["value"] == "second" && changes[0]["previous"] == large, "{changes}");
    Ok(())
}

#[test]
fn a_quiet_tenant_continues_its_listing_and_watch_after_anothers_floods() -> Result<(), String> {
    let mut shape = Shape::default();
    shape.parameters.history_bytes = 1 << 20;
    simulate_on(&shape, 1, None, continue_after_floods)
}
