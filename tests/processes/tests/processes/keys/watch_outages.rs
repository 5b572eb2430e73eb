//! `plinth watch` reports an outage, and continues at another gateway.

use std::io::{BufRead as _, BufReader, Read};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use plinth_test_processes::cluster::Cluster;
use plinth_test_processes::{executable, signal};
use rustix::process::Signal;

use crate::Outcome;

/// Starts a watch that prints two values.
fn watch(urls: &str) -> anyhow::Result<Child> {
    let mut command = Command::new(executable()?);
    command.args(["watch", "leader", "--count=2", "--url", urls]);
    Ok(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Reads one line, and nothing beyond it.
fn next_line(pipe: Option<&mut impl Read>) -> anyhow::Result<String> {
    let mut line = String::new();
    BufReader::with_capacity(1, pipe.context("no pipe")?).read_line(&mut line)?;
    Ok(line)
}

/// Runs `test` while processes are frozen.
fn while_frozen(os_pids: &[u32], test: impl FnOnce() -> Outcome) -> Outcome {
    os_pids.iter().try_for_each(|os_pid| signal(*os_pid, Signal::STOP))?;
    let result = test();
    os_pids.iter().try_for_each(|os_pid| signal(*os_pid, Signal::CONT))?;
    result
}

#[test]
fn a_watch_leaves_a_frozen_gateway() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let gateways = cluster.of_kind("gateway")?;
    let [first, second, ..] = &gateways[..] else { anyhow::bail!("too few gateways") };
    cluster.put(&second.url, "leader", "ada")?;
    let mut watch = watch(&format!("{},{}", first.url, second.url))?;
    ensure!(next_line(watch.stdout.as_mut())? == "ada\n");

    while_frozen(&[first.os_pid], || {
        cluster.put(&second.url, "leader", "bert")?;
        let output = watch.wait_with_output()?;
        let notes = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success() && output.stdout == b"bert\n", "{output:?}");
        ensure!(notes.contains("does not respond") && notes.contains("has resumed"), "{notes}");
        Ok(())
    })?;
    cluster.stop()
}

#[test]
fn a_watch_reports_that_its_keys_cannot_be_read() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let gateway = cluster.gateway()?;
    cluster.put(gateway, "leader", "ada")?;
    let mut watch = watch(gateway)?;
    ensure!(next_line(watch.stdout.as_mut())? == "ada\n");

    let storages: Vec<u32> = cluster.of_kind("storage")?.iter().map(|it| it.os_pid).collect();
    while_frozen(&storages, || {
        let note = next_line(watch.stderr.as_mut())?;
        ensure!(note.contains("cannot read the keys"), "{note}");
        Ok(())
    })?;

    cluster.until_healthy()?;
    cluster.put(gateway, "leader", "bert")?;
    let output = watch.wait_with_output()?;
    ensure!(output.status.success() && output.stdout == b"bert\n", "{output:?}");
    ensure!(String::from_utf8_lossy(&output.stderr).contains("has resumed"), "{output:?}");
    cluster.stop()
}
