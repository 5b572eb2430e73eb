//! A cluster loses every machine, and comes back from an S3 server that misbehaves.

use std::path::Path;

use anyhow::{Context as _, ensure};
use plinth_client::{PastRow, Runtime, Version};
use plinth_test_processes::s3::{ACCESS_KEY, BUCKET, Fault, S3, SECRET_KEY};
use plinth_test_processes::users::while_they_work;
use plinth_test_processes::{Cluster, eventually, rounds};
use serde_json::Value;

use super::{backed_up, backup_until, fails_with, offline, plinth, start, state, text};
use crate::Outcome;

fn write_credentials(path: &Path, secret: &str) -> Outcome {
    Ok(std::fs::write(
        path,
        format!("[default]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {secret}\n"),
    )?)
}

/// Records states while transactions run, processes are killed and the bucket fails.
fn work(cluster: &Cluster, s3: &S3) -> anyhow::Result<Vec<(Version, Vec<PastRow>)>> {
    let faults = [
        Fault::Unavailable,
        Fault::None,
        Fault::LoseResponse,
        Fault::None,
        Fault::Stall,
        Fault::None,
    ];
    let mut states = Vec::new();
    s3.inject(&faults);
    while_they_work(cluster.ready.gateways.clone(), |journal| {
        for victim in ["gateway", "log", "storage", "commit-proxy"] {
            for _ in 0..5 {
                let before = journal.acknowledged();
                eventually("commits", || {
                    (journal.acknowledged() > before + 30).then_some(()).context("too few")
                })?;
                states.push(state(cluster)?);
            }
            let writer = backup_until(cluster, |_| true)?.gateway.context("no writer")?;
            let row = cluster.process(|row| {
                row.service.starts_with(victim)
                    && (victim != "gateway" || writer.ends_with(row.node.as_str()))
            })?;
            cluster.kill(row.os_pid)?;
        }
        eventually("every fault", || {
            (s3.requests() >= faults.len()).then_some(()).context("too few requests")
        })
    })?;
    s3.inject(&[]);
    Ok(states)
}

/// Commits go on, status names the error, and new credentials are used without a restart.
fn expire_credentials(cluster: &Cluster, s3: &S3, credentials: &Path) -> Outcome {
    let fails_with = |code: &str| {
        backup_until(cluster, |it| {
            it.error.as_ref().is_some_and(|error| error.message.contains(code))
        })
    };
    s3.inject(&[Fault::Expired]);
    plinth(cluster, &["put", "during", "the outage"])?;
    fails_with("ExpiredToken")?;
    eventually("a finding", || {
        cluster
            .status()?
            .findings
            .into_iter()
            .find(|it| it.kind == "backup_failing")
            .context("none")
    })?;
    write_credentials(credentials, "wrong")?;
    s3.inject(&[]);
    fails_with("SignatureDoesNotMatch")?;
    write_credentials(credentials, SECRET_KEY)?;
    cluster.until_healthy()
}

fn put_once(cluster: &Cluster, token: &str) -> anyhow::Result<Value> {
    let request =
        cluster.http().put(format!("{}/v1/keys/once", cluster.gateway()?)).bearer_auth(token);
    Ok(request.header("Idempotency-Key", "k").body("1").send()?.error_for_status()?.json()?)
}

fn add_user(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    let added: Value =
        serde_json::from_str(&plinth(cluster, &["users", "add", name, "--write", "--json"])?)?;
    Ok(added["token"].as_str().context("no token")?.to_owned())
}

/// `PLINTH_TEST_ROUNDS=20` restores all recorded states.
#[test]
fn a_cluster_that_loses_every_machine_comes_back_from_s3() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let (s3, url) = (S3::start(&path("s3"))?, format!("s3://{BUCKET}/prod"));
    let (credentials, key) = (path("credentials"), path("key"));
    write_credentials(&credentials, SECRET_KEY)?;
    std::fs::write(&key, "0123456789abcdef".repeat(4))?;
    let access = [
        &url,
        "--endpoint",
        &s3.endpoint,
        "--credentials-file",
        text(&credentials)?,
        "--key-file",
        text(&key)?,
    ];
    let with_access = |args: &[&'static str]| [args, &access[..]].concat();

    let cluster = start(&path("original"), 3, &[])?;
    plinth(&cluster, &["config", "set", "storage_lost_ms=45000"])?;
    plinth(&cluster, &with_access(&["backup", "start"]))?;
    let timeline = backup_until(&cluster, |it| it.latest.is_some())?.timeline;
    ensure!(!plinth(&cluster, &["config", "--json"])?.contains(SECRET_KEY));
    let mut states = work(&cluster, &s3)?;
    expire_credentials(&cluster, &s3, &credentials)?;
    let (ada, bob) = (add_user(&cluster, "ada")?, add_user(&cluster, "bob")?);
    let first = eventually("ada's write", || put_once(&cluster, &ada))?;
    plinth(&cluster, &["users", "remove", "bob"])?;
    plinth(&cluster, &["put", "lock", "held", "--ttl", "8s"])?;
    let last = backed_up(&cluster, "last", "write")?;
    let (_, expected) = state(&cluster)?;
    ensure!(backup_until(&cluster, |_| true)?.timeline == timeline, "the timeline was interrupted");
    cluster.kill_all()?;
    std::fs::remove_dir_all(path("original"))?;

    ensure!(offline(&with_access(&["backup", "verify"]))?.contains("is intact"));
    s3.inject(&[Fault::None, Fault::Unavailable, Fault::None, Fault::LoseResponse, Fault::None]);
    let cluster = start(&path("new"), 3, &with_access(&["--from"]))?;
    s3.inject(&[]);
    let (version, rows) = state(&cluster)?;
    ensure!(rows == expected && version > last, "the restored rows differ");
    ensure!(cluster.source()? == "backup");
    ensure!(plinth(&cluster, &["config", "--json"])?.contains("45000"));
    ensure!(
        cluster.get_json::<Value>("/v1/backup")?["continuous"].is_null(),
        "a rehearsal must not write to the backup"
    );
    ensure!(put_once(&cluster, &ada)?["version"] == first["version"], "the write was repeated");
    fails_with(put_once(&cluster, &bob), "401")?;
    fails_with(
        plinth(&cluster, &["get", "last", "--at", &last.to_string()]),
        "before this cluster was restored",
    )?;
    ensure!(plinth(&cluster, &["get", "lock"])?.trim() == "held");
    eventually("the lock's expiry", || {
        plinth(&cluster, &["get", "lock"]).err().context("it is held")
    })?;
    cluster.stop()?;

    for round in 0..rounds()?.min(20) {
        let (version, expected) =
            states.swap_remove(Runtime::real().random_u64() as usize % states.len());
        let at = version.to_string();
        let flags = [&with_access(&["--one-process", "--from"])[..], &["--at", &at]].concat();
        let cluster = start(&path(&format!("point-{round}")), 1, &flags)?;
        ensure!(state(&cluster)?.1 == expected, "the state at version {version} differs");
        // Users are the newest ones, even at an older point.
        put_once(&cluster, &ada)?;
        cluster.stop()?;
    }
    Ok(())
}
