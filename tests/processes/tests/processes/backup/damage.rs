//! The golden backup, intact and damaged.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::{fails_with, offline, plinth, run, start, state, text};
use crate::Outcome;

/// Returns the last object of a kind in the backup's only timeline.
fn last(backup: &Path, kind: &str) -> anyhow::Result<PathBuf> {
    let objects = run(Command::new("find").arg(backup).args([
        "-type",
        "f",
        "-path",
        &format!("*/{kind}/*"),
    ]))?;
    objects.lines().max().map(PathBuf::from).context("no such object")
}

#[test]
fn the_golden_backup_is_restored_and_damage_to_it_is_named() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/backup-1.tar.gz");
    run(Command::new("tar").arg("-xzf").arg(golden).arg("-C").arg(directory.path()))?;
    let expected: Value = serde_json::from_slice(&std::fs::read(path("expected.json"))?)?;
    let (url, key, other_key) =
        (format!("file://{}", text(&path("backup"))?), path("key"), path("other-key"));
    let from = ["--one-process", "--from", &url, "--key-file", text(&key)?];
    let verify = || offline(&["backup", "verify", &url, "--key-file", text(&key)?]);
    let name = |object: &Path| {
        Ok::<_, anyhow::Error>(text(object.strip_prefix(path("backup"))?)?.to_owned())
    };

    std::fs::write(&other_key, "f".repeat(64))?;
    fails_with(
        start(&path("new"), 1, &["--from", &url, "--key-file", text(&other_key)?]),
        "the key is wrong",
    )?;
    fails_with(start(&path("new"), 1, &["--from", &url]), "it is encrypted")?;
    for kind in ["log", "manifest", "snapshot"] {
        let object = last(&path("backup"), kind)?;
        let content = std::fs::read(&object)?;
        std::fs::write(&object, &content[..content.len() - 1])?;
        fails_with(verify(), &format!("{} is damaged", name(&object)?))?;
        if kind != "snapshot" {
            fails_with(start(&path("new"), 1, &from), &name(&object)?)?;
        }
        std::fs::write(&object, content)?;
    }
    for object in [
        last(&path("backup"), "log")?.with_file_name("000000000001"),
        last(&path("backup"), "manifest")?,
        last(&path("backup"), "snapshot")?,
    ] {
        std::fs::rename(&object, path("away"))?;
        fails_with(verify(), &format!("{} is missing", name(&object)?))?;
        fails_with(start(&path("new"), 1, &from), &format!("{} is missing", name(&object)?))?;
        std::fs::rename(path("away"), &object)?;
    }
    ensure!(!path("new").exists(), "a refused restore has created a cluster");

    // An altered page is found only by the running restore, which resumes once the page is repaired.
    let page = last(&path("backup"), "snapshot")?;
    let content = std::fs::read(&page)?;
    std::fs::write(&page, content.iter().rev().copied().collect::<Vec<u8>>())?;
    fails_with(start(&path("new"), 1, &from), &format!("{} is damaged", name(&page)?))?;
    plinth_test_processes::cluster::gone(&path("new"))?;
    std::fs::write(&page, content)?;
    verify()?;
    let cluster = start(&path("new"), 1, &from)?;
    ensure!(json!(state(&cluster)?.1) == expected["rows"], "{}", json!(state(&cluster)?.1));
    let token = expected["token"].as_str().context("no token")?;
    let get = |path: &str| {
        cluster
            .http()
            .get(format!("{}{path}", cluster.gateway()?))
            .bearer_auth(token)
            .send()?
            .error_for_status()
            .context("a read")
    };
    get("/v1/keys/fruit/apple")?;
    let lease =
        get(&format!("/v1/leases/{}", expected["lease"].as_str().context("no lease")?))?.text()?;
    ensure!(lease.contains("fruit/leased"), "{lease}");
    ensure!(plinth(&cluster, &["config", "--json"])?.contains("45000"));
    cluster.stop()?;
    fails_with(start(&path("new"), 1, &[&from[..], &["--at", "1"]].concat()), "never overwritten")
}
