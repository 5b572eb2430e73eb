//! `plinth up --from` is killed at random moments, together with its cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use plinth_client::Runtime;
use plinth_test_processes::cluster::{Starting, free_port, up};
use plinth_test_processes::{Cluster, eventually, rounds};
use serde_json::json;

use super::{plinth, start, state, text};
use crate::Outcome;

const KEYS: usize = 3_000;
const KEYS_PER_COMMIT: usize = 500;

fn key(number: usize) -> String {
    format!("key/{number:04}")
}

fn load(cluster: &Cluster) -> Outcome {
    let (url, value) = (format!("{}/v1/transactions", cluster.gateway()?), "v".repeat(1_000));
    for first in (0..KEYS).step_by(KEYS_PER_COMMIT) {
        let numbers = first..first + KEYS_PER_COMMIT;
        let sets = numbers.map(|it| json!({"set": {"key": key(it), "value": value}}));
        let body = json!({"mutations": Vec::from_iter(sets)});
        eventually("a commit", || {
            Ok(cluster.http().post(&url).json(&body).send()?.error_for_status()?)
        })?;
    }
    Ok(())
}

/// Starts `plinth up`, and kills everything within about half a second after the gateway's first response to a read.
/// Fails if a key of the backup is reported as missing until then.
fn start_and_kill(directory: &Path, flags: &[&str]) -> Outcome {
    let port = free_port()?.to_string();
    let mut command = up(directory, 1)?;
    command.args(["--no-jaeger", "--gateway-port", &port]).args(flags);
    let starting = Starting::run(command, directory)?;
    let url = |number: usize| format!("http://127.0.0.1:{port}/v1/keys/{}", key(number));

    let reads = 1 + Runtime::real().random_u64() % 50;
    println!("the kill follows {reads} reads");
    for number in [KEYS - 1, 0].into_iter().cycle().take(usize::try_from(reads)?) {
        let response = eventually("a response", || Ok(starting.http().get(url(number)).send()?))?;
        ensure!(response.status().as_u16() != 404, "the cluster serves without {}", key(number));
        std::thread::park_timeout(Duration::from_millis(10));
    }
    starting.kill_all()
}

#[test]
fn a_killed_up_from_a_backup_continues_and_is_never_served_in_part() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let url = format!("file://{}", text(&path("backup"))?);
    let original = start(&path("original"), 1, &["--one-process"])?;
    load(&original)?;
    plinth(&original, &["backup", "create", &url])?;
    let (_, expected) = state(&original)?;
    original.stop()?;

    let from = ["--one-process", "--from", &url];
    for round in 0..rounds()? {
        let restored = path(&format!("restored-{round}"));
        start_and_kill(&restored, &from)?;
        // The cluster file has the restore, so a start without the flag is fenced too.
        start_and_kill(&restored, &["--one-process"])?;

        let cluster = start(&restored, 1, &from)?;
        ensure!(state(&cluster)?.1 == expected, "the restored rows differ");
        cluster.stop()?;
    }
    Ok(())
}
