//! Keys' fields and large values: through every route, and from an older format level through restarts and copies.

use anyhow::{Context as _, ensure};
use plinth_api::gateway::{
    Item, KeyAnswer, KeyCount, KeyFields, KeyPage, Page, RangeChanges, ReadResult,
    TransactionAnswer, WatchEvent, Written,
};
use plinth_api::shards::Shards;
use plinth_test_processes::added::{done, operate};
use plinth_test_processes::{Added, Cluster, eventually, golden};
use plinth_types::{LARGE_VALUE_LIMIT, Version};
use reqwest::blocking::Response;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Outcome;

/// Returns a value of the largest size, which is not text.
pub(crate) fn large(seed: u8) -> Vec<u8> {
    (0..LARGE_VALUE_LIMIT).map(|at| (at % 251) as u8 ^ seed).collect()
}

fn parse<T: DeserializeOwned>(response: Response) -> anyhow::Result<T> {
    ensure!(response.status().is_success(), "{}", response.text()?);
    Ok(response.json()?)
}

fn get<T: DeserializeOwned>(cluster: &Cluster, path: &str) -> anyhow::Result<T> {
    let request = cluster.http().get(format!("{}{path}", cluster.gateway()?));
    parse(request.header("Accept", "application/json").send()?)
}

fn post(cluster: &Cluster, path: &str, body: &Value) -> anyhow::Result<Response> {
    Ok(cluster.http().post(format!("{}{path}", cluster.gateway()?)).json(body).send()?)
}

/// Writes a key, whose name may be followed by a query.
pub(crate) fn put(cluster: &Cluster, key: &str, value: &[u8]) -> anyhow::Result<Version> {
    let request = cluster.http().put(format!("{}/v1/keys/{key}", cluster.gateway()?));
    Ok(parse::<Written>(request.body(value.to_vec()).send()?)?.version)
}

pub(crate) fn fields(cluster: &Cluster, key: &str) -> anyhow::Result<KeyFields> {
    Ok(get::<KeyAnswer>(cluster, &format!("/v1/keys/{key}"))?.fields)
}

/// Returns the fields of a key without a lease.
pub(crate) fn life(created: Version, changed: Version, count: u64) -> KeyFields {
    KeyFields {
        mod_version: Some(changed),
        create_version: Some(created),
        change_count: Some(count),
        lease_hash: None,
    }
}

/// Returns all keys with a prefix.
pub(crate) fn items(cluster: &Cluster, prefix: &str) -> anyhow::Result<Vec<Item>> {
    let (mut items, mut query) = (Vec::new(), Some(format!("prefix={prefix}")));
    while let Some(next) = query {
        let page: Page = cluster.get_json(&format!("/v1/keys?{next}"))?;
        items.extend(page.items);
        query = page.cursor.map(|cursor| format!("cursor={cursor}"));
    }
    Ok(items)
}

/// Compares two listings, without printing their values.
pub(crate) fn ensure_same(found: &[Item], expected: &[Item]) -> Outcome {
    ensure!(found.len() == expected.len(), "{} keys instead of {}", found.len(), expected.len());
    for (found, Item { key, value, fields }) in found.iter().zip(expected) {
        ensure!(found.key == *key && found.value == *value, "{} differs from {key}", found.key);
        ensure!(found.fields == *fields, "{key} has {:?} instead of {fields:?}", found.fields);
    }
    Ok(())
}

#[test]
fn every_route_has_fields_and_large_values() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger", "--one-process"])?;
    reads_show_the_fields(&cluster).context("fields")?;
    large_values_are_read(&cluster).context("large values")?;
    large_values_are_watched(&cluster).context("watches")?;
    large_values_pass_the_command_line(&cluster).context("commands")?;
    cluster.stop()
}

fn reads_show_the_fields(cluster: &Cluster) -> Outcome {
    let (created, changed) = (put(cluster, "f/a", b"1")?, put(cluster, "f/a", b"22")?);
    put(cluster, "f/b?ttl=1h", b"")?;
    let (first, second) = (life(created, created, 1), life(created, changed, 2));
    ensure!(fields(cluster, "f/a")? == second);
    ensure!(fields(cluster, &format!("f/a?at={created}"))? == first);
    let leased = fields(cluster, "f/b")?;
    let leases: Value = get(cluster, "/v1/keys?prefix=f/&leases=true")?;
    ensure!(json!(leased.lease_hash) == leases["leases"][0]["lease_hash"], "{leased:?}, {leases}");

    let listed = items(cluster, "f/")?;
    ensure!(listed.iter().map(|item| &item.fields).eq([&second, &leased]), "{listed:?}");
    let page: KeyPage = get(cluster, "/v1/keys?prefix=f/&keys_only=true&limit=1")?;
    ensure!(page.keys[0].value_bytes == 2 && page.keys[0].fields == second, "{page:?}");
    let cursor = page.cursor.context("no cursor")?;
    let page: KeyPage = get(cluster, &format!("/v1/keys?cursor={cursor}&keys_only=true"))?;
    ensure!(page.keys.len() == 1 && page.keys[0].fields == leased, "{page:?}");
    for (at, count) in [(String::new(), 2), (format!("&at={changed}"), 1)] {
        let counted: KeyCount = get(cluster, &format!("/v1/keys?prefix=f/&count=true{at}"))?;
        ensure!(counted.count == count, "{counted:?}");
    }

    let watch = format!("/v1/keys?prefix=f/a&watch&after={created}");
    ensure!(get::<RangeChanges>(cluster, &watch)?.changes[0].fields == second);
    ensure!(get::<WatchEvent>(cluster, "/v1/keys/f/a/watch?absent=true")?.fields == second);
    let body = json!({
        "reads": [{"key": "f/a"}, {"prefix": "f/"}],
        "mutations": [{"clear": {"key": "f/a"}}, {"set": {"key": "f/a", "value": "3"}}],
        "idempotency_id": "fields",
    });
    let answer: TransactionAnswer = parse(post(cluster, "/v1/transactions", &body)?)?;
    let [ReadResult::Key { fields: read, .. }, ReadResult::Range { items, .. }] = &answer.reads[..]
    else {
        anyhow::bail!("{answer:?}");
    };
    ensure!(*read == second && *items == listed, "{answer:?}");
    ensure!(parse::<TransactionAnswer>(post(cluster, "/v1/transactions", &body)?)? == answer);
    ensure!(fields(cluster, "f/a")? == life(answer.version, answer.version, 1));
    Ok(())
}

fn large_values_are_read(cluster: &Cluster) -> Outcome {
    let versions = (0..8).map(|seed| put(cluster, &format!("large/{seed}"), &large(seed)));
    let versions = versions.collect::<anyhow::Result<Vec<_>>>()?;
    let is_whole = |path: &str, seed| {
        let value = get::<KeyAnswer>(cluster, path)?.value;
        ensure!(value.as_bytes() == large(seed), "{path} has {} bytes", value.0.len());
        Ok(())
    };
    is_whole("/v1/keys/large/0", 0)?;
    let listed = items(cluster, "large/")?;
    ensure!(listed.iter().map(|item| item.value.as_bytes().to_vec()).eq((0..8).map(large)));

    // A check of the version needs no value, and a failed check does not return a large one.
    let check = |check: Value| {
        let body = json!({"checks": vec![check; 12], "reads": [{"key": "large/1"}]});
        post(cluster, "/v1/transactions", &body)
    };
    let passed: Value = parse(check(json!({"key": "large/0", "mod_version": versions[0]}))?)?;
    ensure!(passed["reads"][0]["value"] == json!(listed[1].value));
    let failed: Value = check(json!({"key": "large/0", "absent": true}))?.json()?;
    ensure!(failed["facts"]["actual_bytes"] == json!(LARGE_VALUE_LIMIT.to_string()), "{failed}");

    let begun: Value = parse(post(cluster, "/v1/transactions/begin", &json!({}))?)?;
    let path = format!("/v1/transactions/{}", begun["transaction"].as_str().context("no id")?);
    let url = format!("{}{path}/keys/large/0", cluster.gateway()?);
    cluster.http().put(url).body(large(9)).send()?.error_for_status()?;
    is_whole(&format!("{path}/keys/large/0"), 9)?;
    is_whole(&format!("{path}/keys/large/1"), 1)?;
    post(cluster, &format!("{path}/commit"), &json!({}))?.error_for_status()?;
    is_whole(&format!("/v1/keys/large/0?at={}", versions[0]), 0)?;

    // The record of an idempotency key holds the results as one value.
    put(cluster, "recorded", &vec![b'x'; 1 << 20])?;
    let (reads, mutations) =
        (json!([{"key": "recorded"}]), json!([{"clear": {"key": "recorded"}}]));
    let body = json!({"reads": reads, "mutations": mutations, "idempotency_id": "large"});
    let [first, second] =
        [(); 2].map(|()| parse::<Value>(post(cluster, "/v1/transactions", &body)?));
    let (first, second) = (first?, second?);
    ensure!(first == second && first["reads"][0]["value"].as_str().map(str::len) == Some(1 << 20));
    Ok(())
}

fn large_values_are_watched(cluster: &Cluster) -> Outcome {
    let before = put(cluster, "watched", &large(1))?;
    let event = std::thread::scope(|scope| {
        let watch = scope.spawn(|| get::<WatchEvent>(cluster, "/v1/keys/watched/watch"));
        // The watch reports the first change after it has begun.
        for seed in (2..=3).cycle().take_while(|_| !watch.is_finished()) {
            put(cluster, "watched", &large(seed))?;
        }
        watch.join().ok().context("the watch panicked")?
    })?;
    let value = event.value.context("no value")?;
    ensure!(event.changed && (2..=3).any(|seed| value.as_bytes() == large(seed)));
    ensure!(event.fields.create_version == Some(before), "{:?}", event.fields);

    let path = format!("/v1/keys?prefix=watched&watch&previous=true&after={before}");
    let polled = get::<RangeChanges>(cluster, &path)?.changes.swap_remove(0);
    ensure!(polled.value == Some(large(2).into()) && polled.previous == Some(large(1).into()));
    let request = cluster.http().get(format!("{}{path}", cluster.gateway()?));
    let stream = std::io::BufReader::new(request.header("Accept", "text/event-stream").send()?);
    let mut events = std::io::BufRead::lines(stream).map_while(Result::ok).filter_map(|line| {
        serde_json::from_str::<RangeChanges>(line.strip_prefix("data:")?).ok()?.changes.pop()
    });
    ensure!(events.next() == Some(polled), "the stream differs from the poll");
    Ok(())
}

fn large_values_pass_the_command_line(cluster: &Cluster) -> Outcome {
    let files = tempfile::tempdir()?;
    let path = |name: &str| files.path().join(name).to_string_lossy().into_owned();
    std::fs::write(path("value"), large(7))?;
    for _ in 0..2 {
        done(cluster, &["put", "cli/a", "--file", &path("value")], "")?;
    }
    let original = fields(cluster, "cli/a")?;
    ensure!(operate(cluster, &["list", "large/", "--count"])? == (true, "8\n".to_owned()));
    let length = format!(r#""value_bytes":{LARGE_VALUE_LIMIT},"mod_version""#);
    done(cluster, &["list", "cli/", "--keys-only", "--json"], &length)?;
    for name in ["all.jsonl", "all.csv"] {
        done(cluster, &["export", "cli/", "--with-fields", "--output", &path(name)], "")?;
        let created = original.create_version.context("no version")?.to_string();
        ensure!(std::fs::read_to_string(path(name))?.contains(&created), "{name} lacks the fields");
        done(cluster, &["import", &path(name), "--prefix", "cli/", "--into", name], "1 key")?;
        let imported = items(cluster, name)?.pop().context("nothing was imported")?;
        ensure!(imported.value.as_bytes() == large(7), "{name}");
        ensure!(imported.fields.change_count == Some(1), "{name}: {:?}", imported.fields);
    }
    Ok(())
}

#[test]
fn fields_of_old_keys_begin_at_the_first_start_and_survive_a_split_a_copy_and_a_crash() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (at, stored) = golden::unpack(&golden::of_level(12), directory.path())?;
    let cluster = Cluster::start(&at)?;
    let old = Version(stored.tags["overwritten"].trim_matches('"').parse()?);
    for key in ["leased", "owned"] {
        eventually("the lease of an old key", || {
            fields(&cluster, key)?.lease_hash.map(drop).context("it has none")
        })?;
    }
    ensure!(fields(&cluster, "overwritten")? == life(old, old, 1));
    let changed = put(&cluster, "overwritten", &large(0))?;
    ensure!(fields(&cluster, "overwritten")? == life(old, changed, 2));
    let expected = items(&cluster, "")?;

    done(&cluster, &["shards", "pause"], "paused")?;
    done(&cluster, &["shards", "split", "p"], "ordered")?;
    let shard = eventually("the split", || {
        let listing: Shards = cluster.get_json("/v1/shards")?;
        ensure!(listing.splits.is_empty(), "{listing:?}");
        let shard = listing.shards.into_iter().find(|it| it.to == Some("p".into()));
        shard.context("no shard ends there")
    })?;
    let added = Added::start(&at, "node-4", &[])?;
    let order = ["shards", "move", &shard.shard.to_string(), "--from", "node-1", "--to", "node-4"];
    eventually("the order", || done(&cluster, &order, ""))?;
    eventually("the copy", || {
        let listing: Shards = cluster.get_json("/v1/shards")?;
        let moved = listing.shards.iter().find(|it| it.shard == shard.shard).context("no shard")?;
        ensure!(moved.nodes.iter().any(|node| node.as_str() == "node-4"), "{moved:?}");
        Ok(())
    })?;
    // The replicas' checksums cover the fields.
    done(&cluster, &["check"], "")?;
    drop(added);
    cluster.kill_all()?;

    let cluster = Cluster::start(&at)?;
    let _added = Added::start(&at, "node-4", &[])?;
    ensure_same(&items(&cluster, "")?, &expected)?;
    let changed = put(&cluster, "overwritten", b"after the crash")?;
    ensure!(fields(&cluster, "overwritten")? == life(old, changed, 3));
    Ok(())
}
