//! Puts that share a commit, and Txns that share the rounds of a hot key (ADR 44).
//!
//! Keys and values have four characters, so that they are valid base64 for etcd's JSON.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{join_all, try_join_all};
use plinth_runtime::Scope;
use plinth_simulation::{Options, When};
use plinth_test_simulation::Shape;
use plinth_test_simulation::campaign::control_seeds;
use plinth_types::{KEY_LIMIT, Key, KeyRange, Mutation};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{Testbed, simulate_with};

const SECOND: Duration = Duration::from_secs(1);

/// Asserts that `test` passes, and that it fails with the given text under the control.
pub(crate) fn check(
    control: Option<(&str, &str)>,
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + Copy + 'static,
) {
    let mut shape = Shape::default();
    (shape.parameters.commit_proxies, shape.parameters.resolvers) = (2, 2);
    let run = |seed: u64, fault: Option<&str>| {
        let options = Options { counts_requests: true, ..Options::default() };
        simulate_with(options, &shape, seed, fault, test)
    };

    for seed in control_seeds() {
        run(seed, None).expect("no control is on");
        if let Some((control, finding)) = control {
            let error = run(seed, Some(control)).expect_err(control);
            assert!(error.contains(finding), "{control}: {error}");
        }
    }
}

pub(crate) async fn call(
    bed: &Testbed,
    client: usize,
    path: &str,
    body: Value,
) -> anyhow::Result<Value> {
    let reply = bed.anonymous.etcd().at(client % 3).send(&format!("POST /v3/{path} {body}")).await;
    ensure!(reply.status == 200, "{path}: {reply:?}");
    Ok(reply.json())
}

pub(crate) fn requests(bed: &Testbed, path: &str) -> u64 {
    let (traffic, kind) =
        (bed.world.traffic().expect("requests are counted"), format!("POST {path}"));
    traffic.requests().get(kind.as_str()).copied().unwrap_or(0)
}

/// Returns a number that etcd's JSON has as a string, or 0 if it is absent.
pub(crate) fn number(value: &Value) -> u64 {
    value.as_str().and_then(|it| it.parse().ok()).unwrap_or(0)
}

fn put(key: &str) -> Vec<Mutation> {
    vec![Mutation::Set { key: Key::from(key), value: "v".into() }]
}

/// Puts 150 keys at once through one gateway. Each must be written once, at the revision of its own response.
async fn put_many(bed: &Testbed) -> anyhow::Result<()> {
    let key = |client: usize| format!("k{client:03}");
    let puts = (0..150).map(|it| call(bed, 0, "kv/put", json!({"key": key(it), "value": key(it)})));
    let responses = try_join_all(puts).await?;

    let stored = call(bed, 1, "kv/range", json!({"key": "kAAA", "range_end": "lAAA"})).await?;
    let rows = stored["kvs"].as_array().cloned().unwrap_or_default();
    for (client, response) in responses.iter().enumerate() {
        let row = rows.iter().find(|row| row["key"] == key(client));
        let is_stored = row.is_some_and(|row| {
            row["value"] == key(client)
                && row["version"] == "1"
                && row["mod_revision"] == response["header"]["revision"]
        });
        ensure!(is_stored, "{response} was acknowledged, but the row is {row:?}");
    }

    let revisions =
        BTreeSet::from_iter(responses.iter().map(|it| number(&it["header"]["revision"])));
    ensure!(revisions.len() == 150, "revisions repeat");
    ensure!(revisions.last() == Some(&number(&stored["header"]["revision"])), "{stored}");
    ensure!(requests(bed, "/v1/group_commits") > 0, "no put was grouped");
    Ok(())
}

#[test]
fn concurrent_puts_share_commits_and_keep_their_own_revisions() {
    check(Some(("client.group_omits_write", "was acknowledged")), async |bed| {
        put_many(bed).await?;
        let commits = requests(bed, "/v1/commits") + requests(bed, "/v1/group_commits");
        ensure!(commits < 75, "{commits} commits for 150 puts");
        Ok(())
    });
}

#[test]
fn the_marker_gives_each_member_its_revision() {
    check(None, async |bed| {
        bed.world.faults().switch_on("commit_proxy.unknown_for_committed", When::Always);
        put_many(bed).await
    });
}

#[test]
fn a_lone_writer_is_not_grouped() {
    check(None, async |bed| {
        for _ in 0..20 {
            call(bed, 0, "kv/put", json!({"key": "lone"})).await?;
        }
        ensure!(requests(bed, "/v1/group_commits") == 0, "a put was grouped");
        Ok(())
    });
}

#[test]
fn a_cancelled_or_invalid_put_does_not_fail_the_others() {
    check(None, async |bed| {
        let database = bed.database();
        database.read_version(5 * SECOND).await?;
        bed.world.faults().switch_on("client.groups_eagerly", When::Always);

        // The put that opens the group is the one that leaves.
        let long = "k".repeat(KEY_LIMIT + 1);
        let (left, invalid, others) = futures::join!(
            timeout(SECOND / 1_000, database.write(put("left"), 5 * SECOND)),
            database.write(put(&long), 5 * SECOND),
            try_join_all(["a", "b", "c"].map(|key| database.write(put(key), 5 * SECOND))),
        );
        ensure!(left.is_err() && invalid.is_err(), "{left:?}, {invalid:?}");

        let versions = Vec::from_iter(others?.iter().map(|it| it.version.0));
        ensure!(versions == [0_u64, 1, 2].map(|it| versions[0] + it), "{versions:?}");
        ensure!(database.get(&"left".into(), 5 * SECOND).await?.value.is_none(), "it was sent");
        Ok(())
    });
}

#[test]
fn a_reserved_key_does_not_delay_the_rest_of_its_group() {
    check(None, async |bed| {
        let (database, (scope, _guard)) = (bed.database(), Scope::new());
        database.read_version(5 * SECOND).await?;
        bed.world.faults().switch_on("client.groups_eagerly", When::Always);
        let (owner, hot) = (database.begin(5 * SECOND), KeyRange::single(&"hot".into()));
        let _reservation = owner.reserve(&scope, vec![hot], Vec::new(), false).await?;

        let began = Instant::now();
        let write = async |key: &str| {
            let result = database.write(put(key), 5 * SECOND).await;
            result.is_ok().then(|| began.elapsed() > SECOND / 2)
        };
        let delayed = join_all([write("cold"), write("hot"), write("cool")]).await;
        ensure!(delayed == [Some(false), Some(true), Some(false)], "{delayed:?}");
        Ok(())
    });
}

/// Returns a Txn that puts a value if the key `turn` passes a compare of its value, and otherwise gets it.
fn put_if(result: &str, operand: &str, value: &str) -> Value {
    json!({
        "compare": [{"key": "turn", "target": "VALUE", "result": result, "value": operand}],
        "success": [{"request_put": {"key": "turn", "value": value, "prev_kv": true}}],
        "failure": [{"request_range": {"key": "turn"}}],
    })
}

#[test]
fn txns_that_share_a_turn_lose_no_increment() {
    check(Some(("client.member_misses_earlier_writes", "a loser has written")), async |bed| {
        call(bed, 0, "kv/put", json!({"key": "turn", "value": "0000"})).await?;

        // All clients of a gateway learn the same value from a round, so every later round has rivals for it.
        let increment = async |client: usize| {
            let (mut seen, mut won) = (0_u32, Vec::new());
            for _ in 0..40 {
                let txn = put_if("EQUAL", &format!("{seen:04}"), &format!("{:04}", seen + 1));
                let response = call(bed, client, "kv/txn", txn).await?;
                if response["succeeded"] == true {
                    won.push(seen);
                    seen += 1;
                    // A winner knows the next value first. Let the others compete for it.
                    sleep(SECOND / 10).await;
                    continue;
                }

                let row = &response["responses"][0]["response_range"]["kvs"][0];
                let stored = u32::try_from(number(&row["value"]))?;
                ensure!(stored > seen, "the compare with {seen} failed: {response}");
                ensure!(number(&row["mod_revision"]) <= number(&response["header"]["revision"]));
                seen = stored;
            }
            anyhow::Ok(won)
        };

        let mut won = try_join_all((0..24).map(increment)).await?.concat();
        won.sort_unstable();
        ensure!(
            won.iter().copied().eq((0_u32..).take(won.len())),
            "a value was won twice: {won:?}"
        );

        let stored = call(bed, 0, "kv/range", json!({"key": "turn"})).await?;
        ensure!(number(&stored["kvs"][0]["value"]) == won.len() as u64, "{stored}");
        let puts = number(&stored["kvs"][0]["version"]) - 1;
        ensure!(puts == won.len() as u64, "a loser has written too: {stored}");
        Ok(())
    });
}

#[test]
fn txns_that_share_a_turn_form_one_chain_with_few_commits() {
    check(None, async |bed| {
        let first = call(bed, 0, "kv/put", json!({"key": "turn", "value": "init"})).await?;
        let commits = || requests(bed, "/v1/commits") + requests(bed, "/v1/group_commits");
        let before = commits();

        let repeat = async |client: usize| {
            let mut puts = Vec::new();
            for round in 0..5 {
                let value = format!("{client:03}{round}");
                let response =
                    call(bed, client, "kv/txn", put_if("NOT_EQUAL", "none", &value)).await?;
                let previous = response["responses"][0]["response_put"]["prev_kv"].clone();
                puts.push((number(&response["header"]["revision"]), value, previous));
            }
            anyhow::Ok(puts)
        };
        let mut puts = try_join_all((0..60).map(repeat)).await?.concat();
        ensure!(commits() - before < 100, "{} commits for 300 Txns", commits() - before);

        // Each Txn has replaced exactly the row that the one before it has written.
        puts.sort_by_key(|(revision, ..)| *revision);
        let mut last = (number(&first["header"]["revision"]), "init".to_owned());
        for (count, (revision, value, previous)) in (1_u64..).zip(puts) {
            let is_next = number(&previous["mod_revision"]) == last.0
                && previous["value"] == last.1
                && number(&previous["version"]) == count;
            ensure!(is_next, "the put at {revision} replaced {previous}, and not {last:?}");
            last = (revision, value);
        }

        let stored = call(bed, 0, "kv/range", json!({"key": "turn"})).await?;
        let row = &stored["kvs"][0];
        ensure!(number(&row["mod_revision"]) == last.0 && row["version"] == "301", "{stored}");
        Ok(())
    });
}
