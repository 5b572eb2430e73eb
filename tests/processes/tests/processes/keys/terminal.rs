//! What commands print to a terminal, and how they find the credentials of a local cluster.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use plinth_test_processes::cluster::{Cluster, free_port, up};
use plinth_test_processes::{eventually, executable, python};

use crate::Outcome;

/// Recolours a terminal, forges a line, and reverses the text after it.
const CONTROLS: &str = "a\x1b[31m\nforged\u{9b}\u{202e}z";

/// Runs its arguments on a pseudo-terminal, and prints what that receives.
const ON_TERMINAL: &str =
    "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))";

fn start(directory: &Path) -> anyhow::Result<Cluster> {
    let mut command = up(directory, 1)?;
    command.args(["--one-process", "--no-jaeger", "--gateway-port", &free_port()?.to_string()]);
    Cluster::run(command, directory)
}

/// Returns the standard output of a command that must succeed. It is given no credentials, only the cluster's directory.
fn output(cluster: &Cluster, mut command: Command, line: &[&str]) -> anyhow::Result<String> {
    command.args(line).env("PLINTH_URL", cluster.gateway()?);
    let output = command.env("PLINTH_DATA_DIR", cluster.directory()).output()?;
    ensure!(output.status.success(), "{line:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn piped(cluster: &Cluster, line: &[&str]) -> anyhow::Result<String> {
    output(cluster, Command::new(executable()?), line)
}

fn on_terminal(cluster: &Cluster, line: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(python()?);
    // Tables would wrap in a narrow terminal.
    let widened = ["sh", "-c", r#"stty cols 500 rows 50 && exec "$0" "$@""#];
    command.args(["-c", ON_TERMINAL]).args(widened).arg(executable()?);
    Ok(output(cluster, command, line)?.replace("\r\n", "\n"))
}

#[test]
fn a_terminal_gets_no_control_character_and_a_pipe_the_exact_bytes() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = start(directory.path())?;
    piped(&cluster, &["put", CONTROLS, CONTROLS])?;
    // An export encodes the first key in base64, but not this one.
    piped(&cluster, &["put", "b", "forged\u{202e}"])?;
    let epoch = cluster.epoch()?;
    cluster.begin_recovery(CONTROLS)?;
    cluster.ready_above(epoch)?;

    for line in [
        &["list"][..],
        &["list", "--json"],
        &["get", CONTROLS],
        &["watch", CONTROLS, "--count=1"],
        &["export"],
        &["status"],
        &["events"],
        &["events", "--json"],
    ] {
        let shown = on_terminal(&cluster, line)?;
        ensure!(shown.contains("forged"), "{line:?}: {shown:?}");
        ensure!(
            !shown.contains(['\u{9b}', '\u{202e}']) && !shown.contains("\x1b[31m"),
            "{line:?}: {shown:?}"
        );
        // Only a value that is printed alone keeps its lines.
        ensure!(shown.contains("\nforged") == (line[0] == "get"), "{line:?}: {shown:?}");
    }

    ensure!(piped(&cluster, &["list", "a"])? == format!("{CONTROLS}\t{CONTROLS}\n"));
    ensure!(piped(&cluster, &["get", CONTROLS])? == CONTROLS);
    cluster.stop()
}

#[test]
fn every_command_finds_the_token_of_a_local_cluster() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = start(directory.path())?;
    let file = directory.path().join("export.jsonl").display().to_string();
    piped(&cluster, &["put", "a", "1"])?;

    // A request without a token is first unauthorized, and then forbidden.
    for (user, status) in [("alice", 401), ("anonymous", 403)] {
        piped(&cluster, &["users", "add", user, "--read=public/"])?;
        eventually("the refusal", || {
            let response =
                cluster.http().get(format!("{}/v1/keys/a", cluster.gateway()?)).send()?;
            ensure!(response.status() == status, "{response:?}");
            Ok(())
        })?;

        for line in [
            &["put", "a", "1"][..],
            &["get", "a"],
            &["list"],
            &["watch", "a", "--count=1"],
            &["lock", "job", "true"],
            &["du"],
            &["export", "a", "--output", &file],
            &["import", &file],
            &["bench", "--fill-only", "--keys=1", "--overwrite"],
        ] {
            piped(&cluster, line)?;
        }
    }
    cluster.stop()
}
