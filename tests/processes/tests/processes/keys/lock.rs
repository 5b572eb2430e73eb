//! `plinth lock` around shell scripts.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use plinth_test_processes::{Cluster, eventually, executable, has_ended, python, signal};
use rustix::process::Signal;

use super::{fails, printed, run};
use crate::Outcome;

/// Runs until its standard input is closed, and prints its own process id.
const WAITS: &str = "echo $$; exec cat";
/// Prints the process id of a grandchild of `plinth lock` that only SIGKILL stops.
const STUBBORN: &str = "sh -c 'trap \"\" TERM; echo $$; exec sleep 120' & wait";

/// A `plinth lock` whose script has started.
struct Holder {
    plinth: Child,
    /// The process id that the script has printed.
    worker: u32,
}

impl Holder {
    fn start(url: &str, flags: &[&str], script: &str) -> anyhow::Result<Holder> {
        let mut command = Command::new(executable()?);
        command.args(["--url", url, "lock"]).args(flags).args(["--", "sh", "-c", script]);
        let mut plinth = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(plinth.stdout.as_mut().context("no output")?).read_line(&mut line)?;
        Ok(Holder { plinth, worker: line.trim().parse().context("the script has not started")? })
    }

    /// Waits for `plinth lock` to exit with this status, having left no worker behind.
    fn exits_with(&mut self, expected: i32) -> Outcome {
        // `Child::wait` would close the script's standard input.
        let status = eventually("the exit", || self.plinth.try_wait()?.context("it still runs"))?;
        ensure!(status.code() == Some(expected), "{status}");
        ensure!(has_ended(self.worker), "the command has outlasted its lock");
        Ok(())
    }
}

#[test]
fn a_lock_guards_its_command() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    holders_take_turns(&cluster)?;
    the_status_and_signals_pass_through(&cluster)?;
    the_python_client_shares_the_lock(&cluster)?;
    a_lock_without_a_ticket_must_be_asked_for(&cluster)?;
    a_lost_lock_stops_the_command(&cluster)?;
    cluster.stop()
}

fn holders_take_turns(cluster: &Cluster) -> Outcome {
    let scratch = tempfile::tempdir()?;
    // A second holder would fail to create the directory.
    let script =
        "cd $0 && mkdir held && echo $PLINTH_LOCK_TOKEN >> tokens && sleep 0.1 && rmdir held";
    let line = ["lock", "turns", "sh", "-c", script, scratch.path().to_str().context("no text")?];
    std::thread::scope(|scope| {
        let holders = [(); 4].map(|()| scope.spawn(|| printed(cluster, &line)));
        holders.into_iter().try_for_each(|holder| holder.join().unwrap().map(drop))
    })?;
    let tokens = std::fs::read_to_string(scratch.path().join("tokens"))?;
    let tokens: Vec<u64> = tokens.lines().map(str::parse).collect::<Result<_, _>>()?;
    ensure!(tokens.len() == 4 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    Ok(())
}

fn the_status_and_signals_pass_through(cluster: &Cluster) -> Outcome {
    let url = cluster.gateway()?;
    let done = run(cluster, &["lock", "job", "sh", "-c", "cat; exit 7"], b"input")?;
    ensure!(done.status.code() == Some(7) && done.stdout == b"input", "{done:?}");
    fails(cluster, &["lock", "job", "--timeout=0", "/nowhere"], 127, "cannot run /nowhere")?;

    let arguments = ["THP_enabled", "/proc/self/status"];
    let direct = Command::new("grep").args(arguments).output()?;
    let locked = run(cluster, &[&["lock", "job", "grep"], &arguments[..]].concat(), b"")?;
    ensure!(direct.status.success() && locked.stdout == direct.stdout, "{direct:?}, {locked:?}");

    let script = "trap 'exit 9' TERM; sleep 120 & echo $!; wait";
    let mut holder = Holder::start(url, &["job", "--timeout=0"], script)?;
    fails(cluster, &["lock", "job", "--timeout=0", "echo"], 75, "the lock job is taken")?;
    signal(holder.plinth.id(), Signal::TERM)?;
    holder.exits_with(9)?;

    let mut holder = Holder::start(url, &["job", "--timeout=0"], WAITS)?;
    signal(holder.plinth.id(), Signal::KILL)?;
    eventually("the death of the command", || {
        ensure!(has_ended(holder.worker));
        Ok(())
    })?;
    holder.plinth.wait()?;
    Ok(())
}

fn a_lock_without_a_ticket_must_be_asked_for(cluster: &Cluster) -> Outcome {
    printed(cluster, &["put", "folder/state", "1"])?;
    for name in ["folder", "\x02tuple"] {
        fails(cluster, &["lock", name, "echo"], 7, "PLINTH_LOCK_TICKETS=0")?;
        printed(cluster, &["lock", "--tickets=0", name, "true"])?;
    }
    printed(cluster, &["delete", "folder/state"]).map(drop)
}

/// Each side finds the lock taken while the other holds it.
fn the_python_client_shares_the_lock(cluster: &Cluster) -> Outcome {
    let program = r#"
import os, subprocess, sys, plinth
db = plinth.Database(os.environ["PLINTH_URL"])
assert db.get(os.environ["PLINTH_LOCK_KEY"]) == os.environ["PLINTH_LOCK_OWNER"].encode()
try:
    db.lock("outer", timeout=0)
    sys.exit("acquired a lock that is taken")
except plinth.LockTimeoutError:
    pass
with db.lock("inner") as lock:
    assert lock.token > int(os.environ["PLINTH_LOCK_TOKEN"])
    assert subprocess.call([sys.argv[1], "lock", "inner", "--timeout=0", "true"]) == 75
"#;
    let output = Command::new(executable()?)
        .args(["lock", "outer", "--"])
        .arg(python()?)
        .args(["-B", "-c", program])
        .arg(executable()?)
        .env("PLINTH_URL", cluster.gateway()?)
        .env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../../clients/python/src"))
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn a_lost_lock_stops_the_command(cluster: &Cluster) -> Outcome {
    let (frozen, other) = (cluster.ready.gateways[1].as_str(), cluster.gateway()?);
    let gateway = cluster.process(|row| row.url == frozen)?.os_pid;
    let mut survivor = Holder::start(&format!("{frozen},{other}"), &["kept", "--ttl=5s"], WAITS)?;
    let mut displaced = Holder::start(other, &["deleted", "--ttl=5s"], STUBBORN)?;
    let mut cut_off = Holder::start(frozen, &["expired", "--ttl=5s"], STUBBORN)?;
    signal(gateway, Signal::STOP)?;
    cluster.put(other, "deleted", "another holder")?;
    // The next holder must find the worker of the previous one gone.
    let is_gone = format!("! grep -qs sleep /proc/{}/cmdline", cut_off.worker);
    let successor = printed(cluster, &["lock", "expired", "sh", "-c", &is_gone]);
    signal(gateway, Signal::CONT)?;
    successor?;
    cut_off.exits_with(76)?;
    displaced.exits_with(76)?;
    ensure!(cluster.get(other, "deleted")?.as_deref() == Some("another holder"));
    // This one has outlasted its TTL by renewing at the other gateway.
    drop(survivor.plinth.stdin.take());
    survivor.exits_with(0)?;
    ensure!(cluster.get(other, "kept")?.is_none());
    Ok(())
}
