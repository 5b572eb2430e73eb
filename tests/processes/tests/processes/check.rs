//! `plinth check`, the rebuilding of damaged replicas, and the size of the data in status.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use plinth_api::check::{CheckPass, Estimate, EstimateRequest};
use plinth_api::coordinator::Recoveries;
use plinth_storage::format::records::{TABLES, USER};
use plinth_storage::format::row;
use plinth_store::{Batch, Disk as _, Durability};
use plinth_store_rocksdb::RocksDisk;
use plinth_test_processes::cluster::{Cluster, coordinator_ports, up};
use plinth_test_processes::{eventually, executable, stores};
use plinth_types::{Epoch, KeyRange};
use serde_json::json;

use crate::Outcome;

/// More than one chunk of a check, and more than a storage counts for an estimate.
const KEYS: u64 = 20_000;

fn plinth(cluster: &Cluster, args: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(executable()?);
    command.args(args).args(["--url", cluster.gateway()?, "--admin-token-file"]);
    let output = command.arg(cluster.directory().join("admin-token")).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn import(cluster: &Cluster) -> Outcome {
    for batch in 0..KEYS / 1_000 {
        let set =
            |number| json!({"set": {"key": format!("{batch:02}/{number:03}"), "value": "good"}});
        let body = json!({"mutations": (0..1_000).map(set).collect::<Vec<_>>()});
        let url = format!("{}/v1/transactions", cluster.gateway()?);
        eventually("a commit", || {
            Ok(cluster.http().post(&url).json(&body).send()?.error_for_status()?)
        })?;
    }
    Ok(())
}

/// Changes a value behind the cluster's back, with valid block checksums.
fn overwrite(store: &Path) -> Outcome {
    tokio::runtime::Runtime::new()?.block_on(async {
        let store = RocksDisk::default().open(store, &TABLES).await?;
        ensure!(store.get(USER, b"00/500")?.is_some(), "the key is not durable");
        let mut batch = Batch::new();
        batch.put(USER, "00/500", row::encode(&plinth_types::Row::new("evil".into(), None)));
        Ok(store.write(batch, Durability::Synced).await?)
    })
}

fn three_replicas_agree(cluster: &Cluster) -> Outcome {
    eventually("a check of three replicas", || {
        let pass: CheckPass = serde_json::from_str(&plinth(cluster, &["check", "--json"])?)?;
        ensure!(pass.verified.len() == 3, "{pass:?}");
        ensure!((pass.checked.keys, pass.checked.bytes) == (KEYS, 10 * KEYS), "{pass:?}");
        Ok(())
    })
}

#[test]
fn overwritten_keys_do_not_inflate_the_estimated_size() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    for _ in 0..3 {
        import(&cluster)?;
    }
    // Status would show the next estimate only after 30 s, so ask a storage as the director does.
    let storage = cluster.process(|row| row.service == "storage-1")?;
    eventually("an estimate of the live keys", || {
        let ranges = vec![KeyRange::user_keys()];
        let body = EstimateRequest { epoch: Epoch(cluster.epoch()?), ranges };
        let request = cluster.http().post(format!("{}/v1/estimates", storage.url)).json(&body);
        let Estimate { size, counted } = cluster.as_service(request)?.send()?.json()?;
        ensure!((size.keys, size.bytes, counted) == (KEYS, 10 * KEYS, false), "{size:?}");
        Ok(())
    })?;
    cluster.kill_all()
}

#[test]
fn a_replica_with_a_wrong_value_is_found_and_rebuilt_without_a_spare_node() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    import(&cluster)?;
    three_replicas_agree(&cluster)?;
    let anonymous = cluster.http().get(format!("{}/v1/check", cluster.gateway()?)).send()?;
    ensure!(anonymous.status() == 401, "{anonymous:?}");
    cluster.stop()?;

    overwrite(&stores::store(directory.path(), "storage-1", "node-2"))?;
    let cluster = Cluster::start(directory.path())?;
    eventually("an estimate without version rows", || {
        let data = cluster.status()?.director.and_then(|it| it.data).context("no estimate")?;
        ensure!(
            data.keys.abs_diff(KEYS) < KEYS / 8 && data.bytes.abs_diff(10 * KEYS) < 2 * KEYS,
            "{data:?}"
        );
        Ok(())
    })?;
    let status = plinth(&cluster, &["status"])?;
    ensure!(status.contains(" keys, "), "{status}");
    eventually("the replica is dropped", || {
        // Fails unless the background pass has found the damage first.
        let _ = plinth(&cluster, &["check"]);
        let all: Recoveries = cluster.get_json("/v1/recoveries")?;
        let mut changes = all.recoveries.iter().flat_map(|recovery| &recovery.changes);
        ensure!(
            changes
                .any(|change| change.what.contains("storage-1@node-2 differs from the majority"))
        );
        Ok(())
    })?;
    three_replicas_agree(&cluster)?;
    ensure!(cluster.get(cluster.gateway()?, "00/500")?.as_deref() == Some("good"));
    cluster.until_healthy()?;
    cluster.stop()
}

/// Returns text that does not compress, so that it can be found in a file.
fn noise(bytes: usize) -> String {
    (0..bytes).map(|_| char::from(b'0' + rand::random::<u8>() % 64)).collect()
}

/// Returns a store's file with this extension that has the start of a value, its content, and the value's offset.
fn find(store: &Path, extension: &str, value: &str) -> anyhow::Result<(PathBuf, Vec<u8>, usize)> {
    let start = &value.as_bytes()[..32];
    for entry in std::fs::read_dir(store)? {
        let path = entry?.path();
        if path.extension().is_some_and(|it| it == extension) {
            let content = std::fs::read(&path)?;
            if let Some(offset) = content.windows(start.len()).position(|it| it == start) {
                return Ok((path, content, offset));
            }
        }
    }
    anyhow::bail!("no .{extension} file of {} has the value", store.display())
}

#[test]
fn a_flipped_bit_that_only_the_history_uses_is_found_and_repaired() -> Outcome {
    let directory = tempfile::tempdir()?;
    let store = |node| stores::store(directory.path(), "storage-1", node);
    let cluster = Cluster::start(directory.path())?;
    cluster.until_healthy()?;
    let put = |key: &str, value: &str| cluster.put(cluster.gateway()?, key, value);

    // The padding keeps the rows that a storage reads at its start out of the damaged block.
    let (small, large, last) = (noise(200), noise(10_000), noise(100));
    let pad = || (0..160).try_for_each(|_| put("padding", &noise(250)));
    pad()?;
    put("small", &small)?;
    put("large", &large)?;
    put("small", "new")?;
    put("large", "new")?;
    pad()?;
    put("last", &last)?;
    for node in ["node-2", "node-3"] {
        eventually("a durable write", || find(&store(node), "log", &last))?;
    }
    cluster.stop()?;

    for (node, extension, value) in [("node-2", "sst", &small), ("node-3", "data", &large)] {
        let (path, mut content, offset) = find(&store(node), extension, value)?;
        content[offset] ^= 1;
        std::fs::write(path, content)?;
    }

    let cluster = Cluster::start(directory.path())?;
    eventually("one replica is dropped, and the other has its value back", || {
        // Fails unless the background pass has found the damage first.
        let _ = plinth(&cluster, &["check"]);
        let all: Recoveries = cluster.get_json("/v1/recoveries")?;
        let phrase = "storage-1@node-2 cannot read part of its store";
        let mut changes = all.recoveries.iter().flat_map(|recovery| &recovery.changes);
        ensure!(changes.any(|change| change.what.contains(phrase)), "node-2 is not dropped");
        find(&store("node-3"), "data", &large)?;
        Ok(())
    })?;
    eventually("a check of three intact replicas", || {
        let pass: CheckPass = serde_json::from_str(&plinth(&cluster, &["check", "--json"])?)?;
        ensure!(pass.verified.len() == 3, "{pass:?}");
        Ok(())
    })?;
    ensure!(stores::store(directory.path(), "storage-2", "node-2").is_dir());
    cluster.until_healthy()?;
    cluster.stop()
}

#[test]
fn a_key_whose_only_copy_is_damaged_can_be_deleted_through_both_apis() -> Outcome {
    let directory = tempfile::tempdir()?;
    let store = stores::store(directory.path(), "storage-1", "node-1");
    let etcd_port = coordinator_ports(1)?[0];
    let start = || {
        let mut command = up(directory.path(), 1)?;
        command.args(["--etcd-port", &etcd_port.to_string()]);
        Cluster::run(command, directory.path())
    };

    let cluster = start()?;
    let values = [("one", noise(2_000)), ("two", noise(2_000)), ("last", noise(2_000))];
    for (key, value) in &values {
        cluster.put(cluster.gateway()?, key, value)?;
    }
    // A storage writes its values before the rows that refer to them, so wait for a further flush.
    eventually("a flush", || find(&store, "data", &values[2].1))?;
    let later = noise(2_000);
    cluster.put(cluster.gateway()?, "last", &later)?;
    eventually("another flush", || find(&store, "data", &later))?;
    cluster.stop()?;

    for (_, value) in &values[..2] {
        let (path, mut content, offset) = find(&store, "data", value)?;
        content[offset] ^= 1;
        std::fs::write(path, content)?;
    }

    let cluster = start()?;
    let gateway = cluster.gateway()?;
    ensure!(cluster.get(gateway, "one").is_err() && cluster.get(gateway, "two").is_err());

    plinth(&cluster, &["delete", "one"])?;
    let request = cluster.http().post(format!("http://127.0.0.1:{etcd_port}/v3/kv/deleterange"));
    let response = request.body(json!({"key": "dHdv"}).to_string()).send()?.text()?;
    ensure!(serde_json::from_str::<serde_json::Value>(&response)?["deleted"] == "1", "{response}");

    ensure!(cluster.get(gateway, "one")?.is_none() && cluster.get(gateway, "two")?.is_none());
    cluster.stop()
}
