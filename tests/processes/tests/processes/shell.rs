//! `plinth shell` and what other shells are told, as scripts use them.

use std::io::Write as _;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_test_processes::cluster::Cluster;
use plinth_test_processes::executable;

use crate::Outcome;

/// The cluster keeps an interactive transaction for 5 s.
const LONGER: Duration = Duration::from_secs(6);

fn shell(cluster: &Cluster) -> anyhow::Result<Child> {
    let mut command = Command::new(executable()?);
    command.args(["shell", "--url", cluster.gateway()?]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(command.spawn()?)
}

fn say(shell: &mut Child, lines: &str) -> Outcome {
    let input = shell.stdin.as_mut().context("no standard input")?;
    Ok(input.write_all(lines.as_bytes())?)
}

fn carried_out(cluster: &Cluster, lines: &str) -> anyhow::Result<Output> {
    let mut shell = shell(cluster)?;
    say(&mut shell, lines)?;
    Ok(shell.wait_with_output()?)
}

#[test]
fn a_transaction_stays_open_until_it_is_committed() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let gateway = cluster.gateway()?;
    let lines = "begin\nget a\nset a 'one two'\nget a\nadd n 3\ncommit\ngetrange a b\n";
    let output = carried_out(&cluster, lines)?;
    let said = String::from_utf8(output.stdout.clone())?;
    let said: Vec<&str> = said.lines().collect();
    ensure!(output.status.success() && said.len() == 4, "{output:?}");
    ensure!(said[..2] == ["\"a\" has no value", "\"a\" is \"one two\""], "{output:?}");
    ensure!(said[2].starts_with("committed at") && said[3] == said[1], "{output:?}");

    // Without a commit nothing has happened, and a line that fails ends a script.
    ensure!(carried_out(&cluster, "begin\nset b 1\n")?.status.code() == Some(1));
    let failed = carried_out(&cluster, "nonsense\nset b 1\n")?;
    ensure!(failed.status.code() == Some(1), "{failed:?}");
    let text = carried_out(&cluster, "begin\nset b 1\nadd a 1\ncommit\n")?;
    ensure!(String::from_utf8(text.stderr)?.contains("a is not a counter"));
    ensure!(cluster.get(gateway, "b")?.is_none());
    cluster.stop()
}

#[test]
fn a_transaction_outlives_the_clusters_unless_its_reads_were_changed() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let gateway = cluster.gateway()?;
    let (mut kept, mut overtaken) = (shell(&cluster)?, shell(&cluster)?);
    say(&mut kept, "begin\nget a\nset b 1\n")?;
    say(&mut overtaken, "begin\nget c\nset d 1\n")?;
    // What is tested is that time passes.
    std::thread::park_timeout(LONGER);
    cluster.put(gateway, "c", "changed")?;
    say(&mut kept, "commit\n")?;
    say(&mut overtaken, "commit\n")?;
    let (kept, overtaken) = (kept.wait_with_output()?, overtaken.wait_with_output()?);
    ensure!(kept.status.success(), "{kept:?}");
    ensure!(cluster.get(gateway, "b")?.as_deref() == Some("1"));
    let said = String::from_utf8_lossy(&overtaken.stderr).into_owned();
    ensure!(overtaken.status.code() == Some(4) && said.contains("changed by others"), "{said}");
    ensure!(cluster.get(gateway, "d")?.is_none());
    cluster.stop()
}

#[test]
fn completions_and_the_manual_name_every_command() -> Outcome {
    let run = |line: &[&str]| -> anyhow::Result<String> {
        let output = Command::new(executable()?).args(line).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    for shell in ["bash", "zsh", "fish"] {
        let script = run(&["completions", shell])?;
        ensure!(["put", "drill", "keys-only"].iter().all(|word| script.contains(word)), "{shell}");
    }
    let page = run(&["man"])?;
    ensure!(page.contains("PLINTH PUT") && page.contains("keys\\-only"), "{page}");
    Ok(())
}
