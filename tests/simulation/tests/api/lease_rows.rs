//! The move of leases from stored lease rows into the headers of their keys, and the listings that do without those rows.

use std::time::Duration;

use plinth_client::{Database, LeaseId};
use plinth_system_config::{Feature, ShardMap};
use plinth_test_simulation::Shape;
use plinth_types::{Key, KeyRange, Mutation, Tag};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const WITHIN: Duration = Duration::from_secs(30);

/// Returns two shards that meet at `m`.
fn shape(level: u32) -> Shape {
    let mut shape = Shape::default();
    shape.tuning.first_level = level;
    shape.tuning.first_shards = ShardMap::of_users(vec![("".into(), Tag(1)), ("m".into(), Tag(2))]);
    shape
}

/// Raises the format level, and waits for an epoch that stores no lease rows.
pub(crate) async fn raise(bed: &Testbed) {
    let order = json!({"level": Feature::HeaderLeases.level()});
    bed.service.with("if-match", "*").until(200, &format!("PUT /v1/format_level {order}")).await;
    let database = bed.database();
    while !database.supports(Feature::HeaderLeases) {
        sleep(SECOND / 10).await;
    }
}

/// Returns the keys whose lease rows are stored. Only a read of a range tells those from derived ones.
pub(crate) async fn stored_rows(database: &Database) -> anyhow::Result<Vec<String>> {
    let (version, mut keys) = (database.read_version(WITHIN).await?, Vec::new());
    let mut rest = KeyRange::user_keys().rows(Key::lease_row);
    while let Some(range) = rest {
        let page = database.scan(&range, version, 1_000, WITHIN).await?;
        keys.extend(page.rows.iter().filter_map(|row| Some(row.key.of_lease_row()?.to_string())));
        rest = page.rest;
    }
    Ok(keys)
}

/// Leaves a leased key as format level 12 did.
pub(crate) async fn attach_without_header(
    database: &Database,
    key: &str,
    lease: &str,
) -> anyhow::Result<()> {
    let (key, id) = (Key::from(key), LeaseId(u128::from_str_radix(lease, 16)?).to_value());
    let entry = Key::from([b"\xff/leases/keys/", id.as_bytes(), key.as_bytes()].concat());
    database.write(vec![Mutation::Set { key: key.clone(), value: "v".into() }], WITHIN).await?;
    let rows = vec![
        Mutation::Set { key: entry, value: "".into() },
        Mutation::Set { key: key.lease_row(), value: id },
    ];
    database.write(rows, WITHIN).await?;
    Ok(())
}

async fn grant(client: &Client, ttl: &str) -> String {
    client.until(200, &format!(r#"POST /v1/leases {{"ttl":"{ttl}"}}"#)).await.field("lease")
}

fn names(items: &Value) -> Vec<String> {
    let items = items.as_array().expect("a list").iter();
    items.map(|item| item["key"].as_str().expect("a key").to_owned()).collect()
}

async fn keys(client: &Client, prefix: &str) -> Vec<String> {
    let listing = client.until(200, &format!("GET /v1/keys?prefix={prefix}")).await.json();
    names(&listing["items"]).iter().map(|key| key[prefix.len()..].to_owned()).collect()
}

async fn restart(bed: &Testbed) {
    bed.power(0).await;
    bed.power(3).await;
    bed.anonymous.until_served().await;
}

/// Changes the keys with a prefix as their names say.
async fn change(client: &Client, prefix: &str, other_lease: &str) {
    client.until(200, &format!("PUT /v1/keys/{prefix}overwritten v")).await;
    client.until(200, &format!("PUT /v1/keys/{prefix}moved?lease={other_lease} v")).await;
    client.until(200, &format!("DELETE /v1/keys/{prefix}deleted")).await;
    let add = json!({"op": "add", "operand": 1});
    client.send(&format!("POST /v1/keys/{prefix}deleted/atomic {add}")).await.json();
}

/// The keys below `a/` change while their rows are still stored, and those below `z/` after the rows were cleared.
async fn migrate(bed: &Testbed) -> anyhow::Result<()> {
    let (client, database) = (&bed.anonymous, bed.database());
    bed.service.until(200, "PUT /v1/shards/pause").await;
    let [expiring, renewed, other] =
        [grant(client, "100s").await, grant(client, "100s").await, grant(client, "1h").await];
    for prefix in ["a/", "z/"] {
        for key in ["deleted", "expired", "moved", "overwritten"] {
            client.send(&format!("PUT /v1/keys/{prefix}{key}?lease={expiring} v")).await.json();
        }
        client.send(&format!("PUT /v1/keys/{prefix}renewed?lease={renewed} v")).await.json();
    }
    assert_eq!(stored_rows(&database).await?.len(), 10);

    // Each process compares the headers once, so these keys need the restart below.
    sleep(3 * SECOND).await;
    for prefix in ["a/", "z/"] {
        attach_without_header(&database, &format!("{prefix}oldest"), &expiring).await?;
    }
    restart(bed).await;
    raise(bed).await;
    change(client, "a/", &other).await;
    assert!(stored_rows(&database).await?.contains(&"a/expired".to_owned()));

    // The power fails during the comparison or the clear.
    for pause in [bed.below(3_000) as u32 * SECOND / 1_000, 6 * SECOND] {
        sleep(pause).await;
        restart(bed).await;
    }
    let deadline = Instant::now() + 40 * SECOND;
    while !stored_rows(&database).await?.is_empty() {
        anyhow::ensure!(Instant::now() < deadline, "lease rows remain");
        sleep(SECOND).await;
    }
    change(client, "z/", &other).await;
    assert!(stored_rows(&database).await?.is_empty());

    while client.send(&format!("GET /v1/leases/{expiring}")).await.status != 404 {
        client.until(200, &format!("PUT /v1/leases/{renewed}")).await;
        sleep(5 * SECOND).await;
    }
    for prefix in ["a/", "z/"] {
        assert_eq!(keys(client, prefix).await, ["deleted", "moved", "overwritten", "renewed"]);
    }
    for lease in [other, renewed] {
        client.send(&format!("DELETE /v1/leases/{lease}")).await.json();
    }
    for prefix in ["a/", "z/"] {
        assert_eq!(keys(client, prefix).await, ["deleted", "overwritten"]);
    }
    Ok(())
}

#[test]
fn keys_keep_their_leases_when_the_format_level_drops_their_rows() -> Result<(), String> {
    let shape = shape(Feature::HeaderLeases.level() - 1);
    (1..=3).try_for_each(|seed| simulate_on(&shape, seed, None, migrate))
}

/// Lists leased keys in pages of two, with a pause after the first.
async fn leased_keys(client: &Client, query: &str, pause: Duration) -> Vec<String> {
    let mut page = client.send(&format!("GET /v1/keys?leases=true&limit=2&{query}")).await.json();
    let end = Instant::now() + pause;
    while Instant::now() < end {
        client.send("DELETE /v1/keys/k/2999").await;
        client.send("PUT /v1/keys/tick v").await;
        sleep(SECOND / 2).await;
    }

    let mut keys = names(&page["leases"]);
    while let Some(cursor) = page["cursor"].as_str() {
        page =
            client.send(&format!("GET /v1/keys?leases=true&limit=2&cursor={cursor}")).await.json();
        keys.extend(names(&page["leases"]));
    }
    keys
}

#[test]
fn leased_keys_are_listed_among_many_others() -> Result<(), String> {
    simulate_on(&shape(Feature::HeaderLeases.level()), 1, None, async |bed| {
        let client = &bed.anonymous;
        let lease = grant(client, "1h").await;
        let set_all = async |prefix: &str, count: u32, lease: Option<&str>| {
            let set = |number: u32| json!({"set": {"key": format!("{prefix}{number:04}"), "value": "v", "lease": lease}});
            let body = json!({"mutations": Vec::from_iter((0..count).map(set))});
            client.send(&format!("POST /v1/transactions {body}")).await.json();
        };
        set_all("k/", 3_000, None).await;
        let leased = ["k/0007", "k/0008", "k/1500", "k/2999", "p"];
        for key in leased.iter().chain(&["k/detached"]) {
            client.send(&format!("PUT /v1/keys/{key}?lease={lease} v")).await.json();
        }
        client.send("PUT /v1/keys/k/detached v").await.json();

        // The key lists name the candidates at first, and are then too long for that.
        for others in [1, 1_100] {
            set_all("x/", others, Some(&lease)).await;
            assert_eq!(leased_keys(client, "from=k&to=q", Duration::ZERO).await, leased);
            let reversed = leased_keys(client, "from=k&to=q&reverse=true", Duration::ZERO).await;
            assert!(reversed.iter().eq(leased.iter().rev()), "{reversed:?}");

            let holders = client.send("GET /v1/leases?prefix=k/").await.json();
            assert_eq!(holders["leases"][0]["keys"], json!(leased[..4]));
        }

        // A scan of many keys outlasts the five seconds of its version, and must not see the deletion.
        assert_eq!(leased_keys(client, "from=k&to=q", 10 * SECOND).await, leased);
        assert!(stored_rows(&bed.database()).await?.is_empty());
        Ok(())
    })
}
