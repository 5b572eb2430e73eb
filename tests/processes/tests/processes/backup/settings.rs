//! What must not get lost between backups: retention, encryption, and the revocation of tokens.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use plinth_test_processes::{Cluster, eventually};
use serde_json::Value;

use super::{fails_with, offline, plinth, run, start, text};
use crate::Outcome;

fn url(directory: &Path, name: &str) -> String {
    format!("file://{}/{name}", directory.display())
}

fn says(cluster: &Cluster, args: &[&str], expected: &str) -> Outcome {
    let said = plinth(cluster, args)?;
    ensure!(said.contains(expected), "{expected:?} is not in {said:?}");
    Ok(())
}

#[test]
fn omitted_settings_keep_their_last_values() -> Outcome {
    let directory = tempfile::tempdir()?;
    let [main, yearly, plain, moved] =
        ["main", "yearly", "plain", "moved"].map(|name| url(directory.path(), name));
    let key = directory.path().join("key");
    std::fs::write(&key, "k".repeat(32))?;
    let cluster = start(&directory.path().join("cluster"), 1, &["--one-process"])?;
    plinth(&cluster, &["backup", "start", &main, "--retention=90d", "--key-file", text(&key)?])?;
    plinth(&cluster, &["backup", "stop"])?;

    says(&cluster, &["backup", "create", &yearly], ", encrypted")?;
    offline(&["backup", "verify", &yearly, "--key-file", text(&key)?])?;
    // Without the key, the commands ask the cluster, as a REST client does.
    says(&cluster, &["backup", "verify", &yearly], "is intact")?;
    says(&cluster, &["backup", "list", &yearly], "one-off")?;
    says(&cluster, &["backup", "create", &plain, "--no-encryption"], "not encrypted")?;
    offline(&["backup", "verify", &plain])?;
    fails_with(plinth(&cluster, &["backup", "create", &plain]), "--no-encryption")?;

    says(&cluster, &["backup", "start", &main], ", encrypted, kept for 90d")?;
    says(&cluster, &["backup", "start", &moved, "--retention=1d"], ", encrypted, kept for 1d")?;
    says(&cluster, &["backup", "start", &main], "kept for 90d")?;

    // A key that was replaced in its file must not get into a backup with the earlier key.
    plinth(&cluster, &["backup", "stop"])?;
    std::fs::write(&key, "n".repeat(32))?;
    add_user(&cluster, "ada")?;
    eventually("the warning", || says(&cluster, &["backup", "status"], "yearly would bring back"))?;
    cluster.stop()?;
    std::fs::write(&key, "k".repeat(32))?;
    offline(&["backup", "verify", &yearly, "--key-file", text(&key)?]).map(drop)
}

fn add_user(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    let added = plinth(cluster, &["users", "add", name, "--read", "--json"])?;
    Ok(serde_json::from_str::<Value>(&added)?["token"].as_str().context("no token")?.to_owned())
}

/// Returns which of the tokens may read.
fn valid(cluster: &Cluster, tokens: &[&String]) -> anyhow::Result<Vec<bool>> {
    let keys = format!("{}/v1/keys?prefix=", cluster.gateway()?);
    let is_valid = |token: &&String| {
        eventually("a decision", || {
            let status = cluster.http().get(&keys).bearer_auth(token).send()?.status();
            ensure!(status == 200 || status == 401, "{status}");
            Ok(status == 200)
        })
    };
    tokens.iter().map(is_valid).collect()
}

#[test]
fn a_revoked_token_stays_revoked_through_one_off_backups_and_restores() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (path, backup) =
        (|name: &str| directory.path().join(name), url(directory.path(), "backup"));
    let from = ["--one-process", "--from", &backup];
    let first = start(&path("first"), 1, &["--one-process"])?;
    let [ada, bob, eve] =
        [add_user(&first, "ada")?, add_user(&first, "bob")?, add_user(&first, "eve")?];
    plinth(&first, &["backup", "create", &backup, "--no-encryption"])?;

    // A backup that is out of reach is reported, and is told later.
    std::fs::rename(path("backup"), path("away"))?;
    plinth(&first, &["users", "remove", "eve"])?;
    let is_reported =
        || Ok::<_, anyhow::Error>(plinth(&first, &["backup", "status"])?.contains("earlier users"));
    eventually("the warning", || is_reported()?.then_some(()).context("none"))?;
    std::fs::rename(path("away"), path("backup"))?;
    eventually("the retry", || (!is_reported()?).then_some(()).context("still reported"))?;
    first.kill_all()?;

    // The successor makes no backup at all.
    let second = start(&path("second"), 1, &from)?;
    ensure!(valid(&second, &[&ada, &bob, &eve])? == [true, true, false]);
    let guest = add_user(&second, "guest")?;
    plinth(&second, &["users", "remove", "bob"])?;
    second.kill_all()?;

    let third = start(&path("third"), 1, &from)?;
    ensure!(valid(&third, &[&ada, &bob, &eve, &guest])? == [true, false, false, false]);
    third.stop()
}

#[test]
fn a_cluster_that_was_never_open_is_not_restored_open() -> Outcome {
    let directory = tempfile::tempdir()?;
    let backup = url(directory.path(), "backup");
    let first = start(&directory.path().join("first"), 1, &["--one-process"])?;
    add_user(&first, "ada")?;
    plinth(&first, &["backup", "create", &backup, "--no-encryption"])?;

    // The backup's parameters stay as they are, but it learns that no user is left.
    plinth(&first, &["config", "set", "require_credentials=1"])?;
    plinth(&first, &["users", "remove", "ada"])?;
    let notices = directory.path().join("backup/users");
    eventually("the notice", || {
        let names = run(Command::new("find").arg(&notices).args(["-type", "f"]))?;
        ensure!(!names.is_empty());
        Ok(())
    })?;
    first.kill_all()?;

    let second = start(&directory.path().join("second"), 1, &["--one-process", "--from", &backup])?;
    says(&second, &["users"], "there are no users: keys need")?;
    let read = second.http().get(format!("{}/v1/keys?prefix=", second.gateway()?)).send()?;
    ensure!(read.status() == 401, "{read:?}");
    second.stop()
}

#[test]
fn the_golden_notice_revokes_a_token_and_damage_to_it_is_named() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/backup-1-notice.tar.gz");
    run(Command::new("tar").arg("-xzf").arg(golden).arg("-C").arg(directory.path()))?;
    let (backup, key) = (url(directory.path(), "backup"), path("key"));
    let from = ["--one-process", "--from", &backup, "--key-file", text(&key)?];

    let notice = run(Command::new("find").arg(path("backup/users")).args(["-type", "f"]))?;
    let (notice, content) = (notice.trim(), std::fs::read(notice.trim())?);
    std::fs::write(notice, &content[1..])?;
    fails_with(offline(&["backup", "verify", &backup, "--key-file", text(&key)?]), notice)?;
    fails_with(start(&path("new"), 1, &from), notice)?;
    ensure!(!path("new").exists(), "a refused restore has created a cluster");
    std::fs::write(notice, content)?;

    let cluster = start(&path("new"), 1, &from)?;
    let [kept, revoked] =
        ["kept-token", "revoked-token"].map(|name| std::fs::read_to_string(path(name)));
    ensure!(valid(&cluster, &[&kept?, &revoked?])? == [true, false]);
    // The original's settings apply when the new cluster backs up.
    says(
        &cluster,
        &["backup", "start", &url(directory.path(), "next")],
        ", encrypted, kept for 90d",
    )?;
    says(&cluster, &["backup", "status"], "every 5s")?;
    cluster.stop()
}
