//! Restores of a prefix into a running cluster, and the ends of timelines.

use std::process::Command;

use anyhow::{Context as _, ensure};
use plinth_api::backup::Timelines;
use plinth_test_processes::{Cluster, eventually};

use super::{backed_up, backup_until, fails_with, offline, plinth, run, start, text};
use crate::Outcome;

fn listed(cluster: &Cluster, prefix: &str) -> anyhow::Result<String> {
    Ok(plinth(cluster, &["list", prefix])?.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[test]
fn a_prefix_is_restored_to_a_time_and_never_served_in_part() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (backup, away) = (directory.path().join("backup"), directory.path().join("away"));
    let (cluster, url) =
        (start(&directory.path().join("cluster"), 1, &[])?, format!("file://{}", text(&backup)?));
    let anonymous = cluster.http().delete(format!("{}/v1/backup", cluster.gateway()?)).send()?;
    ensure!(anonymous.status() == 401, "{anonymous:?}");
    plinth(&cluster, &["put", "orders/1", "old"])?;
    plinth(&cluster, &["put", "orders/lock", "held", "--ttl", "1h"])?;
    plinth(&cluster, &["backup", "start", &url])?;
    backed_up(&cluster, "orders/2", "new")?;
    let time = run(Command::new("date").args(["--utc", "+%F %T.%3NZ"]))?;
    plinth(&cluster, &["delete", "--prefix", "orders/"])?;
    backed_up(&cluster, "orders/3", "later")?;

    let restore =
        |flags: &[&str]| plinth(&cluster, &[&["restore", "--prefix", "orders/"], flags].concat());
    let at = ["--at", time.trim()];
    fails_with(restore(&["--at", "2001-01-01 00:00Z", "--into", "r/"]), "is outside the backup")?;
    fails_with(restore(&at), "the target already has keys")?;
    let plan = restore(&[&at[..], &["--overwrite", "--dry-run"]].concat())?;
    ensure!(plan.contains("leave 2 keys; 0 replaced, 1 deleted, 1 left out"), "{plan}");
    ensure!(listed(&cluster, "orders/")? == "orders/3 later");
    restore(&[&at[..], &["--into", "r/"]].concat())?;
    ensure!(listed(&cluster, "r/")? == "r/1 old r/2 new");
    restore(&[&at[..], &["--overwrite"]].concat())?;
    ensure!(listed(&cluster, "orders/")? == "orders/1 old orders/2 new");

    // The bucket goes away between the plan and the first read.
    restore(&["--into", "s/", "--no-wait"])?;
    std::fs::rename(&backup, &away)?;
    eventually("the failure", || {
        cluster
            .status()?
            .findings
            .into_iter()
            .find(|it| it.kind == "restore_failing")
            .context("none")
    })?;
    for (path, status) in [("/s/1", 503), ("?prefix=", 503), ("/r/1", 200)] {
        let response =
            cluster.http().get(format!("{}/v1/keys{path}", cluster.gateway()?)).send()?;
        ensure!(response.status() == status, "{response:?}");
    }
    fails_with(cluster.put(cluster.gateway()?, "s/1", "mine"), "503")?;
    plinth(&cluster, &["restore", "--cancel"])?;
    ensure!(listed(&cluster, "s/")?.is_empty());
    std::fs::rename(&away, &backup)?;
    eventually("the end of the finding", || {
        let findings = cluster.status()?.findings;
        ensure!(findings.iter().all(|it| !it.kind.starts_with("restor")), "{findings:?}");
        Ok(())
    })?;

    plinth(&cluster, &["put", "orders/4", "just before the stop"])?;
    backup_until(&cluster, |it| it.error.is_none())?;
    plinth(&cluster, &["backup", "stop"])?;
    restore(&[&url, "--into", "t/"])?;
    ensure!(listed(&cluster, "t/4")? == "t/4 just before the stop");
    cluster.stop()
}

#[test]
fn a_rollback_or_a_gap_in_history_begins_a_new_timeline() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let url = format!("file://{}", text(&path("backup"))?);
    let interrupted_by = |cluster: &Cluster, cause: &str| {
        backup_until(cluster, |it| {
            it.latest.is_some()
                && it.interruption.as_ref().is_some_and(|why| why.message.contains(cause))
        })
    };
    let cluster = start(&path("cluster"), 1, &[])?;
    plinth(&cluster, &["backup", "start", &url])?;
    backed_up(&cluster, "key", "before the copy")?;
    cluster.stop()?;
    run(Command::new("cp").arg("-a").args([path("cluster"), path("copy")]))?;
    let cluster = start(&path("cluster"), 1, &[])?;
    backed_up(&cluster, "key", "only in the original")?;
    cluster.stop()?;

    let cluster = start(&path("copy"), 1, &[])?;
    interrupted_by(&cluster, "another copy of this cluster")?;
    plinth(&cluster, &["config", "set", "history_ms=0"])?;
    backed_up(&cluster, "key", "only in the copy")?;
    std::fs::rename(path("backup"), path("away"))?;
    plinth(&cluster, &["put", "key", "not uploaded"])?;
    backup_until(&cluster, |it| it.error.is_some())?;
    plinth(&cluster, &["put", "key", "neither"])?;
    cluster.stop()?;
    std::fs::rename(path("away"), path("backup"))?;
    let cluster = start(&path("copy"), 1, &[])?;
    interrupted_by(&cluster, "no longer had the changes")?;
    cluster.stop()?;

    let Timelines { timelines } =
        serde_json::from_str(&offline(&["backup", "list", &url, "--json"])?)?;
    ensure!(
        timelines.len() == 3 && offline(&["backup", "list", &url])?.contains("gap: "),
        "{timelines:?}"
    );
    for (timeline, expected) in
        timelines.iter().zip(["only in the original", "only in the copy", "neither"])
    {
        let cluster = start(
            &path(&timeline.id),
            1,
            &["--one-process", "--from", &url, "--timeline", &timeline.id],
        )?;
        ensure!(cluster.get(cluster.gateway()?, "key")?.as_deref() == Some(expected));
        cluster.stop()?;
    }
    Ok(())
}

#[test]
fn a_backup_that_cannot_be_restored_says_so_and_repairs_itself() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let (url, key) = (format!("file://{}", text(&path("backup"))?), path("key"));
    std::fs::write(&key, "a".repeat(64))?;
    let cluster = start(&path("cluster"), 1, &["--one-process"])?;
    let begin = ["backup", "start", &url, "--key-file", text(&key)?];
    plinth(&cluster, &begin)?;
    backed_up(&cluster, "a/1", "one")?;
    let first = backup_until(&cluster, |_| true)?.timeline;

    // Changing the retention keeps the key and the timeline.
    let changed = plinth(&cluster, &["backup", "start", &url, "--retention", "1d"])?;
    ensure!(changed.contains(", encrypted"), "{changed}");
    backed_up(&cluster, "a/2", "two")?;
    ensure!(backup_until(&cluster, |_| true)?.timeline == first);

    let mistyped = ["restore", "--prefix", "typo/", "--into", "a/", "--overwrite"];
    fails_with(plinth(&cluster, &mistyped), "the target is unchanged")?;
    ensure!(cluster.get(cluster.gateway()?, "a/1")?.as_deref() == Some("one"));

    // A verification that finds damage begins a new timeline, and so does the loss of all objects.
    let timeline = path("backup").join(first.as_ref().context("no timeline")?);
    std::fs::write(timeline.join("log/000000000001"), "damaged")?;
    fails_with(plinth(&cluster, &["backup", "verify"]), "is damaged")?;
    let second = backup_until(&cluster, |it| it.latest.is_some() && it.timeline != first)?.timeline;
    for timeline in std::fs::read_dir(path("backup"))? {
        std::fs::remove_dir_all(timeline?.path())?;
    }
    backup_until(&cluster, |it| it.latest.is_some() && it.timeline != second)?;
    plinth(&cluster, &["restore", "--prefix", "a/", "--into", "b/"])?;
    ensure!(cluster.get(cluster.gateway()?, "b/2")?.as_deref() == Some("two"));

    std::fs::rename(path("backup"), path("away"))?;
    plinth(&cluster, &["put", "a/3", "not uploaded"])?;
    fails_with(plinth(&cluster, &["backup", "stop"]), "were not uploaded")?;
    std::fs::rename(path("away"), path("backup"))?;
    fails_with(plinth(&cluster, &["backup", "start", &url, "--no-encryption"]), "it is encrypted")?;
    plinth(&cluster, &begin)?;
    cluster.stop()
}
