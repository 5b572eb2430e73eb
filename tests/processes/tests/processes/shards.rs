//! Shards split, move and fail in a cluster of real processes.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use plinth_api::shards::{Shard, Shards};
use plinth_test_processes::added::{done, operate, refused};
use plinth_test_processes::{Added, Cluster, eventually, golden, stores};
use serde_json::{Value, json};

use crate::Outcome;
use crate::nodes::write_on;

const KEYS: usize = 3_000;

fn key(number: usize) -> String {
    format!("key/{number:04}")
}

fn value(number: usize) -> String {
    format!("{number:04}").repeat(250)
}

fn load(cluster: &Cluster) -> Outcome {
    for first in (0..KEYS).step_by(500) {
        let sets =
            (first..first + 500).map(|it| json!({"set": {"key": key(it), "value": value(it)}}));
        let body = json!({"mutations": Vec::from_iter(sets)});
        let url = format!("{}/v1/transactions", cluster.gateway()?);
        eventually("a commit", || {
            Ok(cluster.http().post(&url).json(&body).send()?.error_for_status()?)
        })?;
    }
    Ok(())
}

/// Exports the keys, which reads all shards in order at one version.
fn has_all_keys(cluster: &Cluster) -> Outcome {
    let (is_done, dump) = operate(cluster, &["export", "key/"])?;
    let rows = dump.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let rows: Vec<Value> = rows.filter(|row| row["key"].is_string()).collect();
    ensure!(is_done && rows.len() == KEYS, "{} keys: {:?}", rows.len(), dump.lines().last());
    for (number, row) in rows.iter().enumerate() {
        ensure!(row["key"] == key(number) && row["value"] == value(number), "{row}");
    }
    Ok(())
}

/// Waits until no order is pending and the listing is as wanted.
fn settled(cluster: &Cluster, is_wanted: impl Fn(&Shards) -> bool) -> anyhow::Result<Shards> {
    eventually("the shards to settle", || {
        let listing: Shards = cluster.get_json("/v1/shards")?;
        let is_still = |shard: &Shard| shard.moves.is_empty() && shard.state == "healthy";
        let is_idle = listing.splits.is_empty() && listing.merges.is_empty();
        ensure!(
            is_idle && listing.shards.iter().all(is_still) && is_wanted(&listing),
            "{listing:?}"
        );
        Ok(listing)
    })
}

fn add(cluster: &Cluster, numbers: impl Iterator<Item = u32>) -> anyhow::Result<Vec<Added>> {
    numbers.map(|it| Added::start(cluster.directory(), &format!("node-{it}"), &[])).collect()
}

fn start_move(cluster: &Cluster, shard: &Shard, from: &str, to: &str) -> Outcome {
    let shard = shard.shard.to_string();
    eventually("the order", || {
        done(cluster, &["shards", "move", &shard, "--from", from, "--to", to], "")
    })
}

#[test]
fn a_cluster_of_an_earlier_release_spreads_out() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (at, expected) = golden::unpack(&golden::of_level(7), directory.path())?;
    let cluster = Cluster::start(&at)?;
    load(&cluster)?;
    let _added = add(&cluster, 4..=4)?;
    eventually("the parameter", || done(&cluster, &["config", "set", "shard_bytes=65536"], ""))?;

    let stop = AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_on(&cluster, &stop));
        let is_even = |listing: &Shards| {
            let mean = listing.nodes.iter().map(|it| it.bytes).sum::<u64>() / 4;
            listing.nodes.len() == 4
                && listing.nodes.iter().all(|it| it.bytes.abs_diff(mean) < mean / 5)
        };
        let balanced = settled(&cluster, is_even);
        stop.store(true, Ordering::Relaxed);
        balanced.and(writer.join().ok().context("the writer panicked")?)
    })?;
    has_all_keys(&cluster)?;
    let written =
        written.0.into_iter().rev().take(100).map(|key| (key, Some("written".to_owned())));
    for (key, value) in expected.values.into_iter().chain(written) {
        ensure!(cluster.get(cluster.gateway()?, &key)? == value, "{key}");
    }
    for (key, tag) in &expected.tags {
        ensure!(golden::tag(&cluster, key)? == *tag, "the version of {key} has changed");
    }
    Ok(())
}

#[test]
fn the_shard_map_and_a_move_survive_the_loss_of_every_coordinator() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    load(&cluster)?;
    done(&cluster, &["shards", "pause"], "paused")?;
    done(&cluster, &["shards", "split", &key(1_000), &key(2_000)], "ordered")?;
    let before = settled(&cluster, |it| it.shards.len() == 3)?;
    let added = add(&cluster, 4..=4)?;
    done(&cluster, &["config", "set", "move_bytes_per_second=1024"], "")?;
    start_move(&cluster, &before.shards[1], "node-1", "node-4")?;
    eventually("the copy to begin", || done(&cluster, &["shards"], "copying"))?;
    drop(added);
    cluster.kill_all()?;
    for node in ["node-1", "node-2", "node-3"] {
        std::fs::remove_dir_all(stores::directory(directory.path(), "coordinator-1", node))?;
    }

    let cluster = Cluster::start(directory.path())?;
    let _added = add(&cluster, 4..=4)?;
    ensure!(cluster.source()? == "storage");
    has_all_keys(&cluster)?;
    done(&cluster, &["config", "set", "move_bytes_per_second=33554432"], "")?;
    let has_moved = |it: &Shards| it.shards[1].nodes.iter().any(|node| node.as_str() == "node-4");
    let after = settled(&cluster, has_moved)?;
    ensure!(
        after.paused
            && after.shards.iter().map(|it| it.shard).eq(before.shards.iter().map(|it| it.shard))
    );

    // The merge first moves the middle shard back.
    done(&cluster, &["shards", "merge", &key(1_000), &key(2_000)], "ordered")?;
    settled(&cluster, |it| it.shards.len() == 1)?;
    has_all_keys(&cluster)
}

#[test]
fn a_lost_shard_leaves_the_others_serving_and_is_restored_from_a_backup() -> Outcome {
    let (directory, backup) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let cluster = Cluster::start(directory.path())?;
    let gateway = cluster.gateway()?;
    load(&cluster)?;
    done(&cluster, &["shards", "pause"], "paused")?;
    done(&cluster, &["shards", "split", &key(1_000), &key(2_000)], "ordered")?;
    let lost = settled(&cluster, |it| it.shards.len() == 3)?.shards[1].clone();
    let added = add(&cluster, 4..=6)?;
    // The last move waits for a fifth of this.
    done(&cluster, &["config", "set", "history_ms=10000"], "")?;
    for (from, to) in [("node-1", "node-4"), ("node-2", "node-5"), ("node-3", "node-6")] {
        start_move(&cluster, &lost, from, to)?;
        settled(&cluster, |it| it.shards[1].nodes.iter().all(|node| node.as_str() != from))?;
    }
    done(&cluster, &["backup", "start", &format!("file://{}", backup.path().display())], "")?;
    eventually("a restorable point", || {
        ensure!(!cluster.get_json::<Value>("/v1/backup")?["continuous"]["latest"].is_null());
        Ok(())
    })?;
    let number = lost.shard.to_string();
    refused(&cluster, &["shards", "abandon", &number, "--yes"], "")?;

    drop(added);
    eventually("the finding", || {
        let findings = cluster.status()?.findings;
        let finding = findings.iter().find(|it| it.kind == "shard_unavailable").context("none")?;
        ensure!(
            finding.cause.contains(&key(1_000)) && finding.cause.contains(&key(2_000)),
            "{finding:?}"
        );
        Ok(())
    })?;
    for number in [0, 2_999] {
        eventually("a write", || cluster.put(gateway, &key(number), &value(number)))?;
        ensure!(cluster.get(gateway, &key(number))? == Some(value(number)));
    }
    ensure!(cluster.get(gateway, &key(1_500)).is_err());

    refused(&cluster, &["shards", "abandon", &number], "--yes")?;
    let advice = eventually("the abandonment", || {
        let (is_done, said) = operate(&cluster, &["shards", "abandon", &number, "--yes"])?;
        ensure!(is_done, "{said}");
        Ok(said)
    })?;
    settled(&cluster, |it| it.shards[1].shard != lost.shard)?;
    ensure!(cluster.get(gateway, &key(1_500))?.is_none());
    let command = advice.lines().last().context("a command")?.split_whitespace().skip(1);
    done(&cluster, &Vec::from_iter(command.map(|it| it.trim_matches('\''))), "")?;
    has_all_keys(&cluster)
}
