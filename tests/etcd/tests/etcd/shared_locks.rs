//! `plinth lock` and `etcdctl lock` exclude each other.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use plinth_test_etcd::{Plinth, Program, etcdctl};
use plinth_test_processes::{eventually, python};

use crate::Outcome;

/// Appends its name to a file, and holds the lock until `go` exists. A second holder fails to create `held`.
const SCRIPT: &str = "cd $0 && mkdir held && echo $1 >> order && \
                      while [ -d held ] && [ ! -e go ]; do sleep 0.05; done && sleep 0.3 && rmdir held";

fn contend(program: &Program, directory: &Path, name: &str) -> std::io::Result<Child> {
    let directory = directory.display().to_string();
    program
        .command(&["lock", "job", "--ttl=600", "--", "sh", "-c", SCRIPT, &directory, name])
        .spawn()
}

fn until_queued(etcdctl: &Program, count: usize) -> Outcome {
    eventually("the length of the queue", || {
        let keys = etcdctl.run(&["get", "--prefix", "--keys-only", "job/"])?;
        ensure!(keys.split_whitespace().count() == count, "{keys}");
        Ok(())
    })
}

#[test]
fn both_kinds_of_lock_share_one_queue() -> Outcome {
    let plinth = Plinth::dev()?;
    let (cli, etcdctl) = (&plinth.cli, &etcdctl(&plinth.url())?);

    for programs in [[cli, etcdctl, cli], [etcdctl, cli, etcdctl]] {
        let (directory, mut contenders) = (tempfile::tempdir()?, Vec::new());
        for (index, program) in programs.into_iter().enumerate() {
            contenders.push(contend(program, directory.path(), &index.to_string())?);
            until_queued(etcdctl, index + 1)?;
        }

        // Waiters that give up or are interrupted leave the queue long before their TTL.
        cli.fails(&["lock", "job", "--ttl=600", "--timeout=0", "--", "true"], "is taken")?;
        let mut interrupted = contend(cli, directory.path(), "interrupted")?;
        until_queued(etcdctl, 4)?;
        Command::new("sh").args(["-c", &format!("kill {}", interrupted.id())]).status()?;
        let status = eventually("the exit", || interrupted.try_wait()?.context("it still runs"))?;
        assert_eq!(status.code(), None);
        until_queued(etcdctl, 3)?;

        std::fs::write(directory.path().join("go"), "")?;
        for mut contender in contenders {
            assert!(contender.wait()?.success());
        }
        assert_eq!(std::fs::read_to_string(directory.path().join("order"))?, "0\n1\n2\n");
        assert_eq!(etcdctl.run(&["get", "--prefix", "job"])?, "");
    }

    // A holder without a ticket has only the lock's own key.
    cli.run(&["put", "job", "owner", "--ttl", "600s"])?;
    cli.fails(&["lock", "job", "--timeout=0", "--", "true"], "is taken").map(drop)
}

/// Tries to take the lock `job` from Python, and prints the class of the error.
const TRY: &str = r#"
import sys, plinth
try:
    plinth.Database(sys.argv[1]).lock("job", timeout=0)
except plinth.PlinthError as error:
    print(type(error).__name__)
"#;

#[test]
fn data_below_the_name_lets_no_client_pass_a_waiter_of_etcd() -> Outcome {
    let plinth = Plinth::dev()?;
    let (cli, etcdctl) = (&plinth.cli, &etcdctl(&plinth.url())?);
    let is_refused = || -> Outcome {
        cli.fails(&["lock", "job", "--timeout=0", "--", "true"], "does not exclude")?;

        let output = Command::new(python()?)
            .args(["-B", "-c", TRY, plinth.cluster.gateway()?])
            .env(
                "PYTHONPATH",
                Path::new(env!("CARGO_MANIFEST_DIR")).join("../../clients/python/src"),
            )
            .output()?;
        ensure!(output.stdout.trim_ascii() == b"RefusedError", "{output:?}");
        Ok(())
    };

    cli.run(&["put", "job/state", "1"])?;
    is_refused()?;
    assert_eq!(etcdctl.run(&["get", "job"])?, "");

    // The waiter gets the lock as soon as the data is deleted, whoever else would hold it.
    let mut waiter = etcdctl.command(&["lock", "job", "--", "true"]).spawn()?;
    until_queued(etcdctl, 2)?;
    is_refused()?;
    cli.run(&["delete", "job/state"])?;
    assert!(waiter.wait()?.success());
    Ok(())
}

#[test]
fn a_candidate_of_the_http_api_leads_etcds_election() -> Outcome {
    let plinth = Plinth::dev()?;
    let mut holder =
        plinth.cli.command(&["lock", "job", "--", "cat"]).stdin(Stdio::piped()).spawn()?;
    until_queued(&etcdctl(&plinth.url())?, 1)?;

    let url = format!("{}/v3/election/leader", plinth.url());
    let leader = Command::new("curl").args(["-fsS", &url, "-d", r#"{"name":"am9i"}"#]).output()?;
    // This is `job/plinth-lock` in base64.
    ensure!(String::from_utf8_lossy(&leader.stdout).contains("am9iL3BsaW50aC1sb2Nr"), "{leader:?}");

    drop(holder.stdin.take());
    assert!(holder.wait()?.success());
    Ok(())
}
