//! The flags and commands that scripts rely on. These checks share the clusters of the tests in `keys`.

use std::fs::File;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use plinth_system_config::Parameters;
use plinth_test_processes::{Cluster, executable};
use serde_json::{Value, json};

use super::{fails, printed, run};
use crate::Outcome;

const UNMET: &str = "the condition does not hold";

/// Writes a key, and returns the version of the commit.
fn put(cluster: &Cluster, key: &str, value: &str) -> anyhow::Result<String> {
    let written: Value = serde_json::from_str(&printed(cluster, &["--json", "put", key, value])?)?;
    Ok(written["version"].as_str().context("no version")?.to_owned())
}

pub(super) fn conditions_guard_writes(cluster: &Cluster) -> Outcome {
    printed(cluster, &["put", "owner", "ada", "--if-absent"])?;
    fails(cluster, &["put", "owner", "bert", "--if-absent"], 4, UNMET)?;
    fails(cluster, &["put", "owner", "bert", "--if-value", "carl"], 4, "ada")?;
    fails(cluster, &["delete", "owner", "--if-value", "carl"], 4, UNMET)?;
    printed(cluster, &["put", "owner", "bert", "--if-value", "ada"])?;
    let version = put(cluster, "owner", "carl")?;
    printed(cluster, &["put", "owner", "dora", "--if-version", &version])?;
    fails(cluster, &["delete", "owner", "--if-version", &version], 4, UNMET)?;
    fails(cluster, &["delete", "owner", "--prefix", "--if-value", "x"], 2, "cannot be used")?;
    printed(cluster, &["delete", "owner", "--if-value", "dora"])?;
    fails(cluster, &["get", "owner"], 3, "there is no key")
}

pub(super) fn ranges_are_listed(cluster: &Cluster) -> Outcome {
    for key in ["a", "b/1", "b/2", "c"] {
        cluster.put(cluster.gateway()?, key, "")?;
    }
    for (flags, keys) in [
        (&["--from", "b/1", "--to", "c"][..], "b/1\nb/2\n"),
        (&["--from", "b/2", "--reverse"], "c\nb/2\n"),
        (&["b/", "--from", "a", "--to", "b/2"], "b/1\n"),
        (&["b/", "--from", "c"], ""),
    ] {
        let listed = printed(cluster, &[&["list", "--keys-only"], flags].concat())?;
        ensure!(listed == keys, "{flags:?}: {listed}");
    }
    ensure!(printed(cluster, &["list", "--to", "c", "--count"])? == "3\n");
    ensure!(printed(cluster, &["list", "b/", "--to", "a", "--count"])? == "0\n");
    fails(cluster, &["list", "--from", "c", "--to", "a"], 2, "--from c is after --to a")
}

pub(super) fn leases_own_keys(cluster: &Cluster) -> Outcome {
    let granted = printed(cluster, &["lease", "grant", "1h"])?;
    let lease = granted.trim_end();
    printed(cluster, &["put", "leased", "ada", "--lease", lease])?;
    // With these, the lease has more than one page of keys.
    let set = |n| json!({"set": {"key": format!("leased/{n}"), "value": "", "lease": lease}});
    let transaction = json!({"mutations": (0..1_000).map(set).collect::<Vec<_>>()}).to_string();
    ensure!(run(cluster, &["transaction", "-"], transaction.as_bytes())?.status.success());
    let renewed: Value =
        serde_json::from_str(&printed(cluster, &["lease", "renew", lease, "--json"])?)?;
    let version = renewed["version"].as_str().context("no version")?;
    let shown = printed(cluster, &["lease", "show", lease])?;
    ensure!(
        shown.starts_with(&format!("ttl\t3600s\nrenewed\t{version}\nkey\tleased\n")),
        "{shown}"
    );
    ensure!(shown.lines().count() == 1_003 && shown.ends_with("key\tleased/999\n"), "{shown}");
    printed(cluster, &["lease", "revoke", lease])?;
    ensure!(printed(cluster, &["list", "leased", "--count"])? == "0\n");
    fails(cluster, &["lease", "renew", lease, "--keep-alive"], 3, "there is no lease")
}

/// The values exceed what the record of an idempotency key can hold.
pub(super) fn large_values_are_read(cluster: &Cluster) -> Outcome {
    let value = "x".repeat(800_000);
    cluster.put(cluster.gateway()?, "large/a", &value)?;
    cluster.put(cluster.gateway()?, "large/b", &value)?;
    let reads = json!([{"key": "large/a"}, {"key": "large/b"}]);
    let add = json!([{"add": {"key": "readers", "operand": 1}}]);
    for transaction in [json!({"reads": reads}), json!({"reads": reads, "mutations": add})] {
        let done = run(cluster, &["transaction", "-"], transaction.to_string().as_bytes())?;
        ensure!(done.status.success(), "{transaction}: {done:?}");
        let response: Value = serde_json::from_slice(&done.stdout)?;
        ensure!(response["reads"][0]["value"] == value && response["reads"][1]["value"] == value);
    }
    ensure!(printed(cluster, &["get", "readers", "--number"])? == "1\n");
    let listed = run(cluster, &["shell"], b"list large/\n")?;
    let expected = format!("\"large/a\" is \"{value}\"\n\"large/b\" is \"{value}\"\n");
    ensure!(listed.stdout == expected.as_bytes(), "{}", String::from_utf8_lossy(&listed.stderr));
    Ok(())
}

pub(super) fn watches_start_in_the_past(cluster: &Cluster) -> Outcome {
    let after = put(cluster, "job", "0")?;
    put(cluster, "job", "1")?;
    put(cluster, "job/other", "2")?;
    printed(cluster, &["delete", "job"])?;
    put(cluster, "job", "3")?;
    let values = printed(cluster, &["watch", "job", "--after", &after, "--count", "2"])?;
    ensure!(values == "1\n3\n", "{values}");
    let changes = printed(cluster, &["watch", "--prefix", "job", "--after", &after, "--count=3"])?;
    ensure!(changes == "job\t1\njob/other\t2\njob\n", "{changes}");
    fails(cluster, &["watch", "job", "--after", "999999999999999999"], 7, "410")
}

pub(super) fn the_configuration_is_read(cluster: &Cluster) -> Outcome {
    plinth_test_processes::added::operate(cluster, &["config", "set", "storage_lost_ms=45000"])?;
    let (all, table) = (printed(cluster, &["config"])?, printed(cluster, &["config", "get"])?);
    for parameter in Parameters::default().all() {
        ensure!(table.contains(&format!(" {} ", parameter.name)), "{table}");
    }
    let row = all.lines().find(|row| row.contains("parameters.storage_lost_ms "));
    ensure!(row.and_then(|row| row.split_whitespace().last()) == Some("45000"), "{all}");
    ensure!(printed(cluster, &["config", "get", "storage_lost_ms"])? == "45000\n");
    ensure!(printed(cluster, &["config", "get", "history_ms"])? == "600000\n");
    ensure!(printed(cluster, &["config", "get", "policies.spread"])? == "zone\n");
    fails(cluster, &["config", "get", "replicas"], 2, "has no replicas")?;
    ensure!(printed(cluster, &["nodes", "list"])?.contains("node-3"));
    ensure!(printed(cluster, &["members", "list"])?.contains("coordinator-1@node-1"));
    let token = cluster.directory().join("admin-token");
    let token = token.to_str().context("a path that is no text")?;
    let users = printed(cluster, &["--admin-token-file", token, "users", "list"])?;
    ensure!(users.starts_with("there are no users"), "{users}");
    Ok(())
}

pub(super) fn lost_output_is_no_panic(cluster: &Cluster) -> Outcome {
    let full = || File::options().write(true).open("/dev/full");
    let plinth = |line: &[&str]| -> anyhow::Result<Command> {
        let mut command = Command::new(executable()?);
        command.args(line).env("PLINTH_URL", cluster.gateway()?).stdin(Stdio::null());
        Ok(command)
    };
    let nowhere = cluster.directory().join("nowhere");
    let down = ["down", "--data-dir", nowhere.to_str().context("a path that is no text")?];
    for line in [&["status"][..], &["get", "hello"], &["version"], &down] {
        let output = plinth(line)?.stdout(full()?).output()?;
        let message = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(1), "{line:?}: {output:?}");
        ensure!(message.matches("can't write to standard output").count() == 1, "{message}");
        let (reader, closed) = std::io::pipe()?;
        drop(reader);
        let output = plinth(line)?.stdout(closed).output()?;
        ensure!(output.status.success() && output.stderr.is_empty(), "{line:?}: {output:?}");
    }
    ensure!(plinth(&["get", "missing"])?.stderr(full()?).status()?.code() == Some(3));
    Ok(())
}
