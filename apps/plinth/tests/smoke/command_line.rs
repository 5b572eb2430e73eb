//! The behaviour of commands that needs a real cluster.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use plinth_test_launcher::cluster::{Cluster, up};
use plinth_test_launcher::{Process, client, eventually, free_port};
use rustix::process::Signal;

use crate::Outcome;

/// Returns true if the test has a network namespace of its own.
fn is_isolated() -> bool {
    let Ok(output) = Command::new("ip").args(["-o", "address"]).output() else { return false };
    String::from_utf8_lossy(&output.stdout).lines().all(|line| line.starts_with("1: lo "))
}

/// Returns a command that runs in `directory`, without variables.
pub(crate) fn plinth(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_plinth"));
    command.args(line.split(' ')).current_dir(directory).env_clear();

    // Outside a namespace, port 4000 may belong to the developer's own cluster.
    if !is_isolated()
        && let Ok(url) = std::fs::read_to_string(directory.join("plinth-data/url"))
    {
        command.env("PLINTH_URL", url.trim());
    }
    command
}

pub(crate) fn printed(directory: &Path, line: &str) -> anyhow::Result<String> {
    let output = plinth(directory, line).output()?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Starts one node in a default directory, but not at the default port.
pub(crate) fn start(directory: &Path, flags: &[&str]) -> anyhow::Result<Cluster> {
    let data = directory.join("plinth-data");
    let mut command = up(&data, 1)?;
    command.args(["--no-jaeger", "--gateway-port", &free_port()?.to_string()]).args(flags);
    Cluster::run(command, &data)
}

#[test]
fn commands_share_their_habits() -> Outcome {
    let directory = tempfile::tempdir()?;
    let here = directory.path();
    let cluster = start(here, &[])?;

    tuples_form_folders_in_json(here)?;
    the_local_port_is_found(here, &cluster)?;
    parameters_take_units(here)?;
    exit_statuses_differ(here)?;
    a_lease_is_read_at_a_named_version(here, &cluster)?;
    a_lock_without_a_ticket_must_be_asked_for(here)?;
    a_load_keeps_to_its_cluster_and_spares_existing_keys(here)?;
    a_watch_prints_every_value(here, &cluster)?;
    cluster.stop()
}

/// Needs an empty cluster, and leaves it so.
fn tuples_form_folders_in_json(here: &Path) -> Outcome {
    // The tuple `("job", 7)`, which has no slash.
    let key = r"\x02job\x00\x15\x07";
    printed(here, &format!("put -e {key} value"))?;

    eventually("the tuple's folder is listed", || {
        let usage: serde_json::Value = serde_json::from_str(&printed(here, "du --json")?)?;
        ensure!(usage["folders"][0]["keys"] == 1, "{usage}");
        Ok(())
    })?;
    printed(here, &format!("delete -e {key}")).map(drop)
}

fn the_local_port_is_found(here: &Path, cluster: &Cluster) -> Outcome {
    printed(here, "put found yes")?;
    ensure!(cluster.get(cluster.gateway()?, "found")?.as_deref() == Some("yes"));
    ensure!(printed(here, "health")?.starts_with(cluster.gateway()?));

    // A gateway that is down is passed over.
    if is_isolated() {
        let urls = format!("http://127.0.0.1:{}\n{}\n", free_port()?, cluster.gateway()?);
        std::fs::write(here.join("plinth-data/url"), urls)?;
        ensure!(printed(here, "get found")? == "yes");
    }

    // A named URL is never replaced, wherever it stands.
    let nobody = format!("127.0.0.1:{}", free_port()?);
    for line in ["--url % config get logs", "config --url % get logs", "config get logs --url %"] {
        let output = plinth(here, &line.replace('%', &nobody)).output()?;
        ensure!(String::from_utf8(output.stderr)?.contains(&nobody), "{line}");
    }
    ensure!(!plinth(here, "get found").env("PLINTH_URL", &nobody).output()?.status.success());

    // Beside another cluster at the default port, the command needs to be told which one is meant.
    if is_isolated() {
        let data = here.join("other");
        let mut command = up(&data, 1)?;
        command.args(["--no-jaeger", "--one-process", "--gateway-port", "4000"]);
        let other = Cluster::run(command, &data)?;
        ensure!(plinth(here, "list").output()?.status.code() == Some(2));
        let named = plinth(here, "get found").env("PLINTH_DATA_DIR", "plinth-data").output()?;
        ensure!(named.stdout == b"yes", "{named:?}");
        other.stop()?;
    }
    Ok(())
}

fn a_lease_is_read_at_a_named_version(here: &Path, cluster: &Cluster) -> Outcome {
    let get = |path: &str| -> anyhow::Result<serde_json::Value> {
        let response = cluster.http().get(format!("{}{path}", cluster.gateway()?)).send()?;
        Ok(serde_json::from_str(&response.text()?)?)
    };
    let granted = printed(here, "lease grant 1h")?;
    let lease = granted.trim();

    printed(here, &format!("put leased/a 1 --lease {lease}"))?;
    let read = get("/v1/read_version")?;
    let version = read["version"].as_str().context("no version")?;
    printed(here, &format!("put leased/b 1 --lease {lease}"))?;

    let page = get(&format!("/v1/leases/{lease}?at={version}"))?;
    ensure!(page["keys"] == serde_json::json!(["leased/a"]), "{page}");
    printed(here, &format!("lease revoke {lease} --yes"))?;
    Ok(())
}

fn parameters_take_units(here: &Path) -> Outcome {
    printed(here, "config set storage_lost_ms=1.5m shard_bytes=2GiB automatic_logs=false")?;
    for (name, value) in
        [("storage_lost_ms", "90000"), ("shard_bytes", "2147483648"), ("automatic_logs", "0")]
    {
        ensure!(printed(here, &format!("config get {name}"))?.trim() == value, "{name}");
    }

    for wrong in ["storage_lost_ms=2GiB", "shard_bytes=45s", "logs=true", "history_ms=0.5"] {
        let output = plinth(here, &format!("config set {wrong}")).output()?;
        ensure!(output.status.code() == Some(2), "{wrong}: {output:?}");
    }
    Ok(())
}

fn exit_statuses_differ(here: &Path) -> Outcome {
    let unreachable = format!("get found --url 127.0.0.1:{}", free_port()?);
    for (line, expected) in [
        ("get absent", 3),
        ("delete absent", 3),
        ("put found no --if-absent", 4),
        (unreachable.as_str(), 5),
        (r"put -e \xff/system/a 1", 7),
    ] {
        let output = plinth(here, line).output()?;
        ensure!(output.status.code() == Some(expected), "{line}: {output:?}");
    }
    Ok(())
}

fn a_lock_without_a_ticket_must_be_asked_for(here: &Path) -> Outcome {
    printed(here, "put job/draft 1")?;
    let refused = plinth(here, "lock job /bin/echo").output()?;
    let has_hint = String::from_utf8_lossy(&refused.stderr).contains("PLINTH_LOCK_TICKETS=0");
    ensure!(
        refused.status.code() == Some(7) && refused.stdout.is_empty() && has_hint,
        "{refused:?}"
    );

    let output = plinth(here, "lock job /bin/echo").env("PLINTH_LOCK_TICKETS", "0").output()?;
    ensure!(output.status.success() && output.stdout == b"\n", "{output:?}");
    Ok(())
}

fn a_load_keeps_to_its_cluster_and_spares_existing_keys(here: &Path) -> Outcome {
    let own = printed(here, "config get cluster_id")?;
    let other = "1".repeat(32);
    let status = |line: &str, id: &str| {
        anyhow::Ok(plinth(here, line).env("PLINTH_CLUSTER_ID", id.trim()).output()?.status.code())
    };
    ensure!(status("health", &own)? == Some(0) && status("health", &other)? == Some(1));

    for target in ["plinth", "rust-client"] {
        let fill = format!("bench --fill-only --keys 2 --target {target}");
        ensure!(status(&fill, &other)? == Some(7), "{target}");

        printed(here, "put bench/0000000001 mine")?;
        ensure!(status(&fill, &own)? == Some(4), "{target}");
        ensure!(printed(here, "get bench/0000000001")? == "mine");

        printed(here, "delete --prefix bench/")?;
        ensure!(status(&fill, &own)? == Some(0), "{target}");
        printed(here, "delete --prefix bench/")?;
    }
    Ok(())
}

fn a_watch_prints_every_value(here: &Path, cluster: &Cluster) -> Outcome {
    let put = |value: u32| cluster.put(cluster.gateway()?, "watched", &value.to_string());
    put(0)?;
    let mut watch = plinth(here, "watch watched --count 201").stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(watch.stdout.take().context("no output")?).lines();
    ensure!(lines.next().context("no first value")?? == "0");

    // The first write repeats the value, which is no change.
    for value in 0..=200 {
        put(value)?;
    }

    // Further values follow, so that a watch that has skipped some ends too.
    let seen = std::thread::scope(|scope| {
        let reader = scope.spawn(|| lines.collect::<Result<Vec<String>, _>>());
        for value in 201.. {
            if reader.is_finished() {
                break;
            }
            put(value)?;
        }
        anyhow::Ok(reader.join().map_err(|_| anyhow::anyhow!("the reader has panicked"))??)
    })?;
    ensure!(seen == Vec::from_iter((1..=200).map(|it| it.to_string())), "{seen:?}");
    ensure!(watch.wait()?.success());
    Ok(())
}

/// Starts a node as the package's unit does, whose default cluster file does not exist.
fn join(here: &Path, flags: &[&str]) -> anyhow::Result<Process> {
    std::fs::write(here.join("secret"), "the-secret-of-this-test")?;
    let mut command = plinth(here, "node --node a --bind 127.0.0.81 --one-process --parent-pipe");
    command.args(["--data-dir", "node", "--secret-file", "secret", "--state-reads", "anyone"]);
    command.env("PLINTH_JOIN", "127.0.0.81").env("PLINTH_CLUSTER_FILE", here.join("cluster.json"));
    Process::spawn(command.args(flags).stdin(Stdio::piped()))
}

/// Runs a command at the node of [`join`] until it succeeds.
fn at_node(here: &Path, line: &str) -> anyhow::Result<String> {
    eventually(line, || printed(here, &format!("{line} --url 127.0.0.81:4000")))
}

#[test]
fn a_prepared_node_restores_a_backup_only_once() -> Outcome {
    let directory = tempfile::tempdir()?;
    let here = directory.path();
    let backup = format!("file://{}/backup", here.display());
    let original = start(here, &["--one-process"])?;
    printed(here, "put old state")?;
    printed(here, &format!("backup create {backup}"))?;
    original.stop()?;

    let of_node = format!("init --data-dir plinth-data/node-1 --from {backup}");
    ensure!(printed(here, &of_node).is_err(), "a directory with data was prepared");

    let prepare = format!("init --data-dir node --from {backup}");
    printed(here, &prepare)?;
    let mut node = join(here, &[])?;
    ensure!(at_node(here, "get old")? == "state");
    ensure!(!at_node(here, "status")?.contains("requires no credentials"));
    node.stop_with(Signal::TERM)?;

    let refusal = printed(here, &prepare).err().context("a cluster was prepared again")?;
    ensure!(refusal.to_string().contains("never overwritten"), "{refusal}");

    // The node loses its disk, and is prepared for an empty cluster.
    std::fs::remove_dir_all(here.join("node"))?;
    printed(here, "init --data-dir node")?;
    let mut node = join(here, &[])?;
    ensure!(at_node(here, "list")?.is_empty());
    node.stop_with(Signal::TERM)?;

    // A cluster file that exists may be meant.
    std::fs::write(here.join("cluster.json"), "{}")?;
    let mut node = join(here, &[])?;
    let status = eventually("the refusal", || node.exit_status().context("it runs"))?;
    ensure!(status.code() == Some(2), "{status}");
    Ok(())
}

#[test]
fn a_gateway_beyond_loopback_is_open_only_on_request() -> Outcome {
    let directory = tempfile::tempdir()?;
    let here = directory.path();
    std::fs::write(here.join("token"), "the-administrator-of-this-test")?;

    printed(here, "init --data-dir node")?;

    // Only a network namespace of its own keeps other machines from the port. Elsewhere, test that loopback is not reported.
    let is_isolated = is_isolated();
    let bind = if is_isolated { "0.0.0.0:4000" } else { "127.0.0.81:4000" };
    let mut node =
        join(here, &["--gateway-bind", bind, "--admin-token-file", "token", "--insecure"])?;

    let warns = || {
        let status = at_node(here, "status --admin-token-file token")?;
        anyhow::Ok(status.contains(&format!("this gateway listens on {bind}")))
    };
    at_node(here, "put a 1 --admin-token-file token")?;
    ensure!(!warns()?);
    if is_isolated {
        let refusal = printed(here, "get a --url 127.0.0.81:4000").err().context("it is open")?;
        ensure!(refusal.to_string().contains("plinth users disable"), "{refusal}");
    }

    at_node(here, "users disable --yes --admin-token-file token")?;
    ensure!(at_node(here, "get a")? == "1");
    ensure!(warns()? == is_isolated);

    // A web page must not reach the open gateway by pointing its own name at it.
    for (host, status) in [("page.example", 401), ("localhost", 200)] {
        let request = client()?.get("http://127.0.0.81:4000/v1/keys/a").header("host", host);
        let response = request.header("origin", format!("http://{host}")).send()?;
        ensure!(response.status() == status, "{host}: {response:?}");
    }

    at_node(here, "users add app --read --admin-token-file token")?;
    eventually("the end of the warning", || {
        ensure!(!warns()?);
        Ok(())
    })?;
    node.stop_with(Signal::TERM)?;
    Ok(())
}
