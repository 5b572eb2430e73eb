//! `plinth drill`, and the commands that find a cluster's directory by themselves.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::Recoveries;
use plinth_api::events::ClusterEvents;
use plinth_test_processes::cluster::{Cluster, free_port, gone, up};
use plinth_test_processes::{added, eventually, executable, has_ended};
use serde_json::Value;

use crate::Outcome;

/// Runs a command in a directory, without what the environment says of clusters.
fn run_in(directory: &Path, line: &[&str]) -> anyhow::Result<Output> {
    let mut command = Command::new(executable()?);
    for name in ["PLINTH_DATA_DIR", "PLINTH_ADMIN_TOKEN_FILE", "PLINTH_URL"] {
        command.env_remove(name);
    }
    Ok(command.args(line).current_dir(directory).stdin(Stdio::null()).output()?)
}

fn done(output: &Output) -> anyhow::Result<String> {
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout.clone())?)
}

#[test]
fn a_part_of_a_cluster_fails_and_commits_go_on() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let path = directory.path().to_str().context("a path that is no text")?;
    let drill = |line: &[&str]| -> anyhow::Result<Value> {
        let line = [&["drill"], line, &["--json", "--data-dir", path]].concat();
        let done: Value = serde_json::from_str(&done(&run_in(directory.path(), &line)?)?)?;
        ensure!(done["next_commit_ms"].is_u64() && done["longest_wait_ms"].is_u64(), "{done}");
        Ok(done)
    };
    let epoch = cluster.epoch()?;
    let killed = drill(&["kill"])?;
    ensure!(killed["processes"][0]["service"] == "sequencer-1", "{killed}");
    let pid = u32::try_from(killed["processes"][0]["os_pid"].as_u64().context("no pid")?)?;
    eventually("the end of the sequencer", || has_ended(pid).then_some(()).context("it lives"))?;
    let epoch = cluster.ready_above(epoch)?;

    let frozen = drill(&["freeze", "resolver", "--seconds", "3"])?;
    ensure!(frozen["processes"].as_array().is_some_and(|all| all.len() == 1), "{frozen}");
    cluster.ready_above(epoch)?;

    let cut = drill(&["power-cut", "node-2"])?;
    let cut = cut["processes"].as_array().context("no processes")?;
    ensure!(cut.len() > 3 && cut.iter().all(|row| row["node"] == "node-2"), "{cut:?}");
    eventually("node-2 is back", || {
        cluster.process(|row| row.node.as_str() == "node-2" && row.service == "gateway-1")
    })?;
    cluster.put(cluster.gateway()?, "still", "served")?;

    let none = run_in(directory.path(), &["drill", "kill", "nonsense", "--data-dir", path])?;
    let said = String::from_utf8_lossy(&none.stderr);
    ensure!(none.status.code() == Some(1) && said.contains("sequencer"), "{none:?}");
    cluster.stop()
}

#[test]
fn the_history_survives_a_wipe_and_names_it_as_the_cause() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let path = directory.path().to_str().context("a path that is no text")?;
    added::done(&cluster, &["config", "set", "storage_lost_ms=45000"], "durable")?;
    done(&run_in(directory.path(), &["drill", "wipe", "--data-dir", path])?)?;

    let request = cluster.http().get(format!("{}/v1/events", cluster.gateway()?));
    let ClusterEvents { events, .. } =
        cluster.as_service(request)?.send()?.error_for_status()?.json()?;
    let find = |text: &str| {
        let event = events.iter().find(|event| event.message.contains(text));
        event.with_context(|| format!("no event says {text:?}: {events:#?}"))
    };
    let change = find("storage_lost_ms from 30000 to 45000")?;
    ensure!(change.author.as_deref() == Some("administrator at 127.0.0.1"), "{change:?}");
    let wipe = find("the coordinators' group was lost, and was founded again from storage")?;
    ensure!(find("cold start")?.id < change.id && change.id < wipe.id, "{events:#?}");

    let Recoveries { recoveries } = cluster.get_json("/v1/recoveries")?;
    ensure!(recoveries.iter().any(|it| it.cause == wipe.message), "{recoveries:#?}");
    cluster.stop()
}

#[test]
fn the_printed_commands_work_in_a_directory_with_a_quote_in_its_name() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (data, port) = ("ada's data", free_port()?.to_string());
    let flags =
        ["--detach", "--nodes=1", "--no-jaeger", "--data-dir", data, "--gateway-port", &port];
    let printed = done(&run_in(directory.path(), &[&["up"], &flags[..]].concat())?)?;
    let commands = printed.lines().filter_map(|line| line.find("curl ").map(|at| &line[at..]));
    let outputs: Vec<_> = commands
        .map(|line| {
            Command::new("sh").args(["-c", &format!("{line} --fail --noproxy '*'")]).output()
        })
        .collect();
    done(&run_in(directory.path(), &["down", "--data-dir", data])?)?;
    ensure!(outputs.len() == 3, "{printed}");
    outputs.into_iter().try_for_each(|output| done(&output?).map(drop))
}

#[test]
fn the_directory_of_a_cluster_is_found() -> Outcome {
    let directory = tempfile::tempdir()?;
    let data = directory.path().join("data");
    let cluster = Cluster::start_with(&data, &["--no-jaeger"])?;
    let url = cluster.gateway()?.to_owned();
    // A change needs the token, which lies in data/.
    let set = ["config", "set", "rejoin_grace_ms=300", "--url", &url];
    done(&run_in(directory.path(), &set)?)?;
    let elsewhere = tempfile::tempdir()?;
    let refused = run_in(elsewhere.path(), &set)?;
    let said = String::from_utf8_lossy(&refused.stderr);
    ensure!(refused.status.code() == Some(7) && said.contains("--admin-token-file"), "{said}");

    let again = up(&data, 3)?.output()?;
    let said = String::from_utf8_lossy(&again.stderr);
    ensure!(again.status.code() == Some(2), "{again:?}");
    for words in ["runs in", "already", &url, "plinth down"] {
        ensure!(said.contains(words), "no {words:?} in {said}");
    }

    let down = done(&run_in(directory.path(), &["down"])?)?;
    ensure!(down.contains("the cluster in data has stopped"), "{down}");
    gone(&data)?;
    let down = done(&run_in(elsewhere.path(), &["down"])?)?;
    ensure!(down.contains("no cluster runs in plinth-data"), "{down}");
    Ok(())
}
