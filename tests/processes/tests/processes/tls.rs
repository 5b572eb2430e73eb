//! Clusters whose every connection is encrypted.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_runtime::Runtime;
use plinth_test_processes::{Cluster, client, client_trusting, eventually};
use plinth_tls::{Authority, Issued, Trust};

use crate::Outcome;

/// Longer than a process takes to look at its files again.
const LOOKED: Duration = Duration::from_millis(1_200);

fn nodes(cluster: &Cluster) -> Vec<PathBuf> {
    (1..=3).map(|number| cluster.directory().join(format!("tls/node-{number}"))).collect()
}

#[test]
fn a_cluster_with_certificates_serves_recovers_and_keeps_them() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--tls"])?;
    let gateway = cluster.gateway()?.to_owned();
    ensure!(gateway.starts_with("https://"), "{gateway}");
    let rows = cluster.processes()?;
    ensure!(rows.iter().all(|row| row.url.starts_with("https://")), "{rows:?}");
    cluster.put(&gateway, "a", "1")?;

    let plain = client()?.get(gateway.replace("https", "http")).send()?;
    ensure!(plain.status() == 400 && plain.text()?.contains("https://"));
    // Storages talk to services alone, who have certificates.
    let storage = cluster.process(|row| row.service == "storage-1")?;
    ensure!(cluster.http().get(format!("{}/v1/info", storage.url)).send().is_err());

    let log = cluster.process(|row| row.service == "log-1")?;
    let epoch = cluster.epoch()?;
    cluster.kill(log.os_pid)?;
    cluster.ready_above(epoch)?;
    ensure!(cluster.get(&gateway, "a")?.as_deref() == Some("1"));

    cluster.stop()?;
    let cluster = Cluster::start(directory.path())?;
    let gateway = cluster.gateway()?;
    ensure!(gateway.starts_with("https://"), "it has certificates: {gateway}");
    ensure!(cluster.get(gateway, "a")?.as_deref() == Some("1"));
    cluster.stop()
}

/// Writes until told to stop, and counts what fails.
fn write(cluster: &Cluster, trusted: &[u8], goes_on: &AtomicBool, done: &AtomicUsize) -> Outcome {
    let http = client_trusting(Trust::Authorities(trusted))?;
    let mut number = 0;
    while goes_on.load(Ordering::Relaxed) {
        number += 1;
        let gateway = &cluster.ready.gateways[number % cluster.ready.gateways.len()];
        let answer = http.put(format!("{gateway}/v1/keys/k{}", number % 50)).body("v").send();
        let answer = answer.with_context(|| format!("write {number}"))?;
        let status = answer.status();
        ensure!(status.is_success(), "write {number}: {status}: {}", answer.text()?);
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

fn replace(path: &Path, text: &str) -> Outcome {
    let aside = path.with_extension("new");
    std::fs::write(&aside, text)?;
    Ok(std::fs::rename(aside, path)?)
}

/// The steps of docs/operate/security.md, one node after the other.
#[test]
fn certificates_and_secrets_are_replaced_without_a_failed_request() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--tls"])?;
    let old = std::fs::read_to_string(directory.path().join("tls/ca.pem"))?;
    let authority = Authority::new("new", &Runtime::real())?;
    let new = authority.certificate()?.certificate;
    let both = format!("{old}{new}");
    let secret = directory.path().join("secret");
    let old_secret = std::fs::read_to_string(&secret)?;
    let new_secret = "the-new-secret-of-this-cluster\n";

    let (goes_on, done) = (AtomicBool::new(true), AtomicUsize::new(0));
    let change = || -> Outcome {
        let pause = || std::thread::park_timeout(LOOKED);
        for node in nodes(&cluster) {
            replace(&node.join("ca.pem"), &both)?;
            pause();
        }
        for node in nodes(&cluster) {
            let names = ["localhost", "127.0.0.1"].map(str::to_owned);
            let Issued { certificate, key } = authority.issue("node", &names)?;
            replace(&node.join("key.pem"), &key)?;
            replace(&node.join("cert.pem"), &certificate)?;
            pause();
        }
        for node in nodes(&cluster) {
            replace(&node.join("ca.pem"), &new)?;
            pause();
        }
        for secrets in [format!("{old_secret}{new_secret}"), format!("{new_secret}{old_secret}")] {
            replace(&secret, &secrets)?;
            pause();
        }
        replace(&secret, new_secret)?;
        pause();
        Ok(())
    };
    let (changed, written) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(&cluster, both.as_bytes(), &goes_on, &done));
        let changed = change();
        goes_on.store(false, Ordering::Relaxed);
        (changed, writer.join().expect("the writer did not panic"))
    });
    changed?;
    written?;
    ensure!(done.load(Ordering::Relaxed) > 100, "{done:?}");

    // New connections are made with the new ones alone.
    let http = client_trusting(Trust::Authorities(new.as_bytes()))?;
    let gateway = cluster.gateway()?;
    eventually("a recovery with the new secret", || {
        let storage = cluster.ready.processes.iter().find(|row| row.service == "sequencer-1");
        cluster.kill(storage.context("a sequencer")?.os_pid).ok();
        let answer = http.get(format!("{gateway}/v1/keys/k1")).send()?;
        ensure!(answer.status().is_success(), "{}", answer.text()?);
        Ok(())
    })?;
    ensure!(client_trusting(Trust::Authorities(old.as_bytes()))?.get(gateway).send().is_err());
    Ok(())
}
