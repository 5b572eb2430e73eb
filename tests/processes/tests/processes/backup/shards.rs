//! Shard boundaries in backups.

use anyhow::ensure;
use plinth_api::shards::Shards;
use plinth_test_processes::{Cluster, eventually};
use serde_json::Value;

use super::{plinth, start, state, text};
use crate::Outcome;

fn has_boundaries(cluster: &Cluster) -> Outcome {
    let Shards { shards, service_shard, .. } = cluster.get_json("/v1/shards")?;
    let starts: Vec<&[u8]> = shards.iter().map(|shard| shard.from.as_bytes()).collect();
    ensure!(starts == [&b""[..], b"m", b"t\xfe"] && service_shard.is_some(), "{starts:?}");
    Ok(())
}

fn pinned(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    Ok(serde_json::from_str(&plinth(cluster, &["config", "get", "sharding.pinned", "--json"])?)?)
}

#[test]
fn a_restored_cluster_keeps_manual_shard_boundaries() -> Outcome {
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", text(&directory.path().join("backup"))?);
    let original = start(&directory.path().join("original"), 1, &["--one-process"])?;
    for key in ["a", "n", "z"] {
        plinth(&original, &["put", key, "1", "--ttl", "1h"])?;
    }
    plinth(&original, &["shards", "split", "-e", "m", r"t\xfe"])?;
    eventually("the split", || has_boundaries(&original))?;
    let ((_, rows), boundaries) = (state(&original)?, pinned(&original)?);
    plinth(&original, &["backup", "create", &url])?;
    original.stop()?;

    for nodes in [1, 3] {
        let restored = start(
            &directory.path().join(nodes.to_string()),
            nodes,
            &["--one-process", "--from", &url],
        )?;
        has_boundaries(&restored)?;
        ensure!(state(&restored)?.1 == rows && pinned(&restored)? == boundaries);
        restored.until_healthy()?;
        restored.stop()?;
    }
    Ok(())
}
