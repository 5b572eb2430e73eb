//! The move of leases from stored lease rows into the headers of their keys, and the listings that do without those rows.

use std::time::Duration;

use plinth_client::Database;
use plinth_system_config::ShardMap;
use plinth_test_simulation::Shape;
use plinth_types::{Key, KeyRange, Tag};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const WITHIN: Duration = Duration::from_secs(30);

/// The keys below these prefixes share a lease in the recordings, and have stored lease rows.
pub(crate) const SHARED: [&str; 2] = ["archive/shared/", "users/shared/"];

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

/// The keys of the first prefix change while their rows are still stored, and those of the second
/// after the rows were cleared.
async fn migrate(bed: &Testbed) -> anyhow::Result<()> {
    let (client, database) = (&bed.anonymous, bed.database());
    let [early, late] = SHARED;
    let holders = client.until(200, &format!("GET /v1/leases?prefix={early}")).await.json();
    let shared = holders["leases"][0]["lease"].as_str().expect("a lease");
    let other = grant(client, "1h").await;
    change(client, early, &other).await;
    assert!(stored_rows(&database).await?.contains(&format!("{early}kept")));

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
    change(client, late, &other).await;
    assert!(stored_rows(&database).await?.is_empty());

    for (lease, left) in
        [(shared, &["deleted", "moved", "overwritten"][..]), (&other, &["deleted", "overwritten"])]
    {
        client.send(&format!("DELETE /v1/leases/{lease}")).await.json();
        for prefix in SHARED {
            assert_eq!(keys(client, prefix).await, left);
        }
    }
    Ok(())
}

#[test]
fn keys_of_old_data_keep_their_leases_when_their_rows_are_dropped() -> Result<(), String> {
    let shape = Shape { recorded_level: Some(17), ..Shape::default() };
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
    let mut shape = Shape::default();
    shape.tuning.first_shards = ShardMap::of_users(vec![("".into(), Tag(1)), ("m".into(), Tag(2))]);
    simulate_on(&shape, 1, None, async |bed| {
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
