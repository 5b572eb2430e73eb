//! Keys' fields and large values in backups.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use plinth_api::gateway::Item;
use plinth_types::LARGE_VALUE_LIMIT;

use super::{backed_up, backup_until, plinth, run, start, text};
use crate::Outcome;
use crate::fields::{ensure_same, fields, items, large, life, put};

#[test]
fn a_whole_restore_preserves_fields_and_a_prefix_restore_writes_again() -> Outcome {
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", text(&directory.path().join("backup"))?);
    let cluster = start(&directory.path().join("original"), 1, &["--one-process"])?;
    // Some keys are only in the snapshot, and the others only in the log.
    for part in ["snapshot", "log"] {
        put(&cluster, &format!("k/{part}/leased?ttl=1h"), b"1")?;
        put(&cluster, &format!("k/{part}/same"), b"1")?;
        put(&cluster, &format!("k/{part}/same"), b"1")?;
        for seed in 0..4 {
            put(&cluster, &format!("k/{part}/large/{}", seed % 3), &large(seed))?;
        }
        if part == "snapshot" {
            plinth(&cluster, &["backup", "start", &url])?;
            backup_until(&cluster, |it| it.latest.is_some())?;
        }
    }
    let at = backed_up(&cluster, "k/last", "1")?.to_string();
    let expected = items(&cluster, "k/")?;

    let before = fields(&cluster, "k/log/large/0")?.create_version.context("no version")?;
    for number in 0..3 {
        put(&cluster, &format!("k/log/large/{number}"), &large(9))?;
    }
    plinth(&cluster, &["restore", "--prefix", "k/", "--at", &at, "--overwrite"])?;
    let restored = items(&cluster, "k/")?;
    ensure!(restored.iter().map(|it| &it.value).eq(expected.iter().map(|it| &it.value)));
    let replaced = fields(&cluster, "k/log/large/0")?;
    ensure!((replaced.create_version, replaced.change_count) == (Some(before), Some(4)));
    ensure_same(&restored[restored.len() - 5..], &expected[expected.len() - 5..])?;
    cluster.stop()?;

    let from = ["--one-process", "--from", &url, "--at", &at];
    let cluster = start(&directory.path().join("new"), 1, &from)?;
    ensure_same(&items(&cluster, "k/")?, &expected)?;
    let changed = put(&cluster, "k/log/large/0", b"")?;
    ensure!(fields(&cluster, "k/log/large/0")? == life(before, changed, 3));
    cluster.stop()
}

#[test]
fn the_golden_backup_of_format_2_is_restored_with_its_fields() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/backup-2.tar.gz");
    run(Command::new("tar").arg("-xzf").arg(golden).arg("-C").arg(directory.path()))?;
    let expected: Vec<Item> = serde_json::from_slice(&std::fs::read(path("expected.json"))?)?;
    ensure!(expected.iter().any(|item| item.value.0.len() == LARGE_VALUE_LIMIT));
    let url = format!("file://{}", text(&path("backup"))?);
    let cluster = start(&path("new"), 1, &["--one-process", "--from", &url])?;
    ensure_same(&items(&cluster, "")?, &expected)?;
    cluster.stop()
}
