//! Watches of ranges and leases, while processes are killed and epochs end.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::gateway::RangeChanges;
use plinth_test_processes::cluster::has_kind;
use plinth_test_processes::{Cluster, eventually, signal};
use reqwest::StatusCode;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Outcome;

/// The changes after a version, by long poll; asked again while the cluster can't answer.
fn changes(cluster: &Cluster, after: &str) -> anyhow::Result<RangeChanges> {
    let path = format!("/v1/keys?prefix=jobs/&watch&previous=true&wait=1s&after={after}");
    eventually("an answer to a watch", || cluster.get_json(&path))
}

#[test]
fn every_change_is_told_once_and_in_order_whatever_is_killed() -> Outcome {
    const WRITES: usize = 400;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let first: Value = cluster.get_json("/v1/read_version")?;
    let mut after = first["version"].as_str().context("no version")?.to_owned();
    let written = |number: usize| format!("{number}");
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| -> Outcome {
            for number in 0..WRITES {
                match number {
                    100 => cluster.begin_recovery("a watch goes on")?,
                    200 => {
                        let storage = cluster.process(|row| has_kind(row, "storage"))?;
                        signal(storage.os_pid, Signal::KILL)?;
                    }
                    300 => {
                        let log = cluster.process(|row| has_kind(row, "log"))?;
                        signal(log.os_pid, Signal::KILL)?;
                    }
                    _ => {}
                }
                let gateway = &cluster.ready.gateways[number % cluster.ready.gateways.len()];
                // One key, so that each change has the one before in it; and a name, so that it is written once.
                eventually("a write", || {
                    let request = cluster.http().put(format!("{gateway}/v1/keys/jobs%2F1"));
                    let request = request.header("idempotency-key", format!("write-{number}"));
                    Ok(request.body(written(number)).send()?.error_for_status()?)
                })?;
            }
            Ok(())
        });
        let mut told: Vec<(String, Option<String>)> = Vec::new();
        while told.last().is_none_or(|(last, _)| *last != written(WRITES - 1)) {
            let RangeChanges { changes, version } = changes(&cluster, &after)?;
            for change in changes {
                let text = |value: plinth_types::Value| value.to_string();
                let value = change.value.map(text).context("the key was never removed")?;
                told.push((value, change.previous.map(text)));
            }
            after = version.to_string();
        }
        writer.join().expect("the writer has panicked")?;
        let all: Vec<_> = (0..WRITES)
            .map(|number| (written(number), number.checked_sub(1).map(written)))
            .collect();
        let wrong = told.iter().zip(&all).find(|(told, written)| told != written);
        ensure!(told.len() == WRITES && wrong.is_none(), "{} told, {wrong:?}", told.len());
        Ok::<_, anyhow::Error>(())
    })?;
    // With all storages restarted, the changes come from their disks.
    for storage in cluster.of_kind("storage")? {
        signal(storage.os_pid, Signal::KILL)?;
    }
    let (mut after, mut resumed) = ("1".to_owned(), 0);
    while resumed < WRITES {
        let RangeChanges { changes, version } = changes(&cluster, &after)?;
        ensure!(
            !changes.is_empty() || version.to_string() != after,
            "only {resumed} changes are kept"
        );
        for change in changes {
            ensure!(
                change.value == Some(written(resumed).as_str().into()),
                "{resumed}: {change:?}"
            );
            resumed += 1;
        }
        after = version.to_string();
    }
    cluster.stop()
}

#[test]
fn keys_go_with_their_lease_and_never_before_its_time() -> Outcome {
    const TTL: Duration = Duration::from_secs(4);
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let gateway = cluster.gateway()?;
    let put = |key: &str, query: &str, value: &str| -> Outcome {
        let request = cluster.http().put(format!("{gateway}/v1/keys/{key}{query}"));
        request.body(value.to_owned()).send()?.error_for_status()?;
        Ok(())
    };
    let granted = cluster.http().post(format!("{gateway}/v1/leases")).json(&json!({ "ttl": "4s" }));
    let lease: Value = serde_json::from_str(&granted.send()?.text()?)?;
    let lease = lease["lease"].as_str().context("no lease")?.to_owned();
    let began = Instant::now();
    put("lock", "?ttl=4s", "ada")?;
    put("kept", "?ttl=4s", "ada")?;
    put("kept", "", "bert")?;
    for number in 0..20 {
        put(&format!("many/{number}"), &format!("?lease={lease}"), "x")?;
    }
    cluster.begin_recovery("leases go on")?;
    while began.elapsed() < TTL {
        let lock = eventually("a read", || cluster.get(gateway, "lock"))?;
        let took = began.elapsed();
        ensure!(lock.is_some() || took >= TTL, "gone after {took:?}");
        std::thread::park_timeout(Duration::from_millis(50));
    }
    eventually("the end of the leases", || {
        let many: Value = cluster.get_json("/v1/keys?prefix=many/")?;
        let left = many["items"].as_array().context("no items")?.len();
        ensure!(cluster.get(gateway, "lock")?.is_none() && left == 0, "{left} keys are left");
        Ok(())
    })?;
    let took = began.elapsed();
    ensure!(took < 8 * TTL, "they went after {took:?}");
    ensure!(cluster.get(gateway, "kept")?.as_deref() == Some("bert"), "it was written again");
    let renewed = cluster.http().put(format!("{gateway}/v1/leases/{lease}")).send()?;
    ensure!(renewed.status() == StatusCode::NOT_FOUND, "{}", renewed.status());
    cluster.stop()
}
