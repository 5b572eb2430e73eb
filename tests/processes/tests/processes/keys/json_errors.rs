//! The errors that commands print with `--json`.

use std::io::Read as _;
use std::net::TcpListener;

use anyhow::{Context as _, ensure};
use plinth_test_processes::cluster::{Cluster, free_port};
use serde_json::Value;

use super::{fails, printed, run};
use crate::Outcome;

/// Runs a command that must fail with this status and class of error, and print no result.
fn error_of(cluster: &Cluster, line: &str, status: i32, class: &str) -> anyhow::Result<Value> {
    let words: Vec<_> = ["--json"].into_iter().chain(line.split(' ')).collect();
    let output = run(cluster, &words, b"get a\n")?;
    ensure!(output.status.code() == Some(status) && output.stdout.is_empty(), "{line}: {output:?}");

    let stderr = String::from_utf8(output.stderr)?;
    let last = stderr.lines().last().unwrap_or_default();
    let error: Value = serde_json::from_str(last).with_context(|| format!("{line}: {stderr}"))?;
    ensure!(error["error"] == class && error["message"].is_string(), "{line}: {error}");
    Ok(error)
}

#[test]
fn a_script_can_tell_failures_apart() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger", "--one-process"])?;
    printed(&cluster, &["put", "a", "1"])?;

    let error = error_of(&cluster, "put a 2 --if-absent", 4, "condition_failed")?;
    ensure!(error["problem"]["code"] == "check_failed", "{error}");
    for (line, status, class) in [
        ("add a 1", 4, "condition_failed"),
        ("lock a --timeout 0 -- true", 75, "condition_failed"),
        ("lock b -- /nonexistent", 127, "failed"),
        ("get absent", 3, "not_found"),
        ("delete absent", 3, "not_found"),
        ("config set logs=2", 7, "refused"),
        ("put a", 2, "usage"),
        ("get -e \\q", 2, "usage"),
        ("config get nonsense", 2, "usage"),
        ("nonsense", 2, "usage"),
        (&format!("up --detach --data-dir {}", directory.path().display()), 2, "usage"),
    ] {
        error_of(&cluster, line, status, class)?;
    }

    let closed = free_port()?;
    for command in [
        "get a",
        "put a 1",
        "list",
        "watch a",
        "export",
        "shell",
        "lease grant 30",
        "status",
        "config",
        "nodes",
        "members",
        "shards",
        "users",
        "backup",
        "recover",
        "slow",
        "top",
        "du",
        "events",
        "lease list",
    ] {
        error_of(&cluster, &format!("{command} --url 127.0.0.1:{closed}"), 5, "unavailable")?;
    }

    // The first address takes the write and drops the connection, so the second one's refusal is not the last word.
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let line =
        format!("put a 2 --if-absent --url {},{}", listener.local_addr()?, cluster.gateway()?);
    std::thread::spawn(move || listener.accept()?.0.read(&mut [0; 1_024]));
    error_of(&cluster, &line, 6, "unknown_outcome")?;

    // A key that looks like the flag selects nothing, and help is no error.
    fails(&cluster, &["get", "--", "--json"], 3, "error: there is no key --json")?;
    ensure!(printed(&cluster, &["get", "--json", "--help"])?.contains("Usage:"));
    cluster.stop()
}
