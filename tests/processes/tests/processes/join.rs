//! `plinth node --join` in the surroundings of a container.

use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use anyhow::ensure;
use plinth_api::coordinator::Processes;
use plinth_test_launcher::{Process, prepare};
use plinth_test_processes::{client, eventually, executable};
use rustix::process::Signal;

use crate::Outcome;

#[test]
fn a_node_founds_a_cluster_on_fixed_ports_and_logs_without_blocking() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (secret, log) = (directory.path().join("secret"), directory.path().join("output"));
    std::fs::write(&secret, "the-secret-of-this-test")?;
    let node = |host: &str| {
        let mut command = Command::new(executable()?);
        command.args(["node", "--parent-pipe", "--zone", "eu.1", "--join", host, "--bind", host]);
        command.args(["--set", "failure_timeout_ms=4321", "--secret-file"]).arg(&secret);
        command.arg("--data-dir").arg(directory.path().join("data"));
        command.stdin(Stdio::piped());
        anyhow::Ok(command)
    };
    let http = client()?;
    prepare(&executable()?, &directory.path().join("data"))?;

    // Standard error is full from the start, and nobody reads it.
    let (mut blocked, _reader) = UnixStream::pair()?;
    blocked.set_nonblocking(true)?;
    while blocked.write(&[0; 1024]).is_ok() {}
    blocked.set_nonblocking(false)?;
    let mut first =
        Process::spawn(node("127.0.0.71")?.args(["--node", "a"]).stderr(OwnedFd::from(blocked)))?;
    eventually("a write", || {
        Ok(http.put("http://127.0.0.71:4000/v1/keys/a").body("1").send()?.error_for_status()?)
    })?;
    let refused = http.get("http://127.0.0.71:4000/v1/keys/while-blocked").bearer_auth("wrong");
    ensure!(refused.send()?.status() == 401);
    ensure!(first.stop_with(Signal::TERM)?.success());
    let kept = std::fs::read_to_string(directory.path().join("data/gateway-1.log"))?;
    ensure!(kept.lines().any(|line| line.contains("plinth_audit")), "{kept}");

    // The node returns at another address, and keeps its name.
    let renamed = node("127.0.0.72")?.args(["--node", "b"]).output()?;
    ensure!(String::from_utf8_lossy(&renamed.stderr).contains("belongs to node a"), "{renamed:?}");
    let _second = Process::spawn(node("127.0.0.72")?.stderr(std::fs::File::create(&log)?))?;
    let get = |path: &str| http.get(format!("http://127.0.0.72:4000/v1/{path}"));
    ensure!(eventually("a read", || Ok(get("keys/a").send()?.error_for_status()?.text()?))? == "1");
    ensure!(get("config").send()?.text()?.contains("4321"));
    let Processes { processes, .. } = get("processes").send()?.json()?;
    ensure!(processes.len() > 5, "{processes:?}");
    for process in processes {
        let port = process.url.trim_start_matches("http://127.0.0.72:").parse::<u16>();
        ensure!(matches!(port, Ok(4000 | 4400 | 4500..=4599)), "{process:?}");
    }

    ensure!(get("keys/a").bearer_auth("wrong").send()?.status() == 401);
    eventually("the audit entry", || {
        let text = std::fs::read_to_string(&log)?;
        ensure!(
            text.lines()
                .any(|line| line.starts_with("gateway-1@a | ") && line.contains("plinth_audit")),
            "{text}"
        );
        Ok(())
    })
}
