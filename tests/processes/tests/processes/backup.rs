//! Backups and restores, through the command line.

mod damage;
mod disaster;
mod fields;
mod kills;
mod prefixes;
mod settings;
mod shards;
mod stops;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::backup::{BackupStatus, ContinuousStatus};
use plinth_client::{Database, KeyRange, PastRow, RangeOptions, Runtime, Secret, Version};
use plinth_test_processes::cluster::{self, free_port};
use plinth_test_processes::{Cluster, eventually, executable};

use crate::Outcome;

/// Runs a command, and returns its output or fails with its message.
fn run(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    let (stdout, stderr) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    ensure!(output.status.success(), "{stdout}{stderr}");
    Ok(stdout)
}

/// Runs a command that needs no cluster.
pub(crate) fn offline(args: &[&str]) -> anyhow::Result<String> {
    run(Command::new(executable()?).args(args))
}

/// Runs a command as the administrator.
pub(crate) fn plinth(cluster: &Cluster, args: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(executable()?);
    command.args(args).args(["--url", &cluster.ready.gateways.join(","), "--admin-token-file"]);
    run(command.arg(cluster.directory().join("admin-token")))
}

pub(crate) fn fails_with<T>(result: anyhow::Result<T>, expected: &str) -> Outcome {
    let message = format!(
        "{:#}",
        result.err().with_context(|| format!("it did not fail with {expected:?}"))?
    );
    ensure!(message.contains(expected), "{expected:?} is not in {message:?}");
    Ok(())
}

pub(crate) fn start(directory: &Path, nodes: u32, flags: &[&str]) -> anyhow::Result<Cluster> {
    let mut command = cluster::up(directory, nodes)?;
    command.args(["--no-jaeger", "--gateway-port", &free_port()?.to_string()]).args(flags);
    Cluster::run(command, directory)
}

pub(crate) fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

/// Waits until the continuous backup's status satisfies a condition.
fn backup_until(
    cluster: &Cluster,
    holds: impl Fn(&ContinuousStatus) -> bool,
) -> anyhow::Result<ContinuousStatus> {
    eventually("the backup's status", || {
        let status =
            cluster.get_json::<BackupStatus>("/v1/backup")?.continuous.context("it is off")?;
        ensure!(holds(&status), "{status:?}");
        Ok(status)
    })
}

/// Writes a key, and returns its version once that is restorable.
pub(crate) fn backed_up(cluster: &Cluster, key: &str, value: &str) -> anyhow::Result<Version> {
    backup_until(cluster, |it| it.latest.is_some())?;
    let written: serde_json::Value =
        serde_json::from_str(&plinth(cluster, &["put", key, value, "--json"])?)?;
    let version: Version = serde_json::from_value(written["version"].clone())?;
    backup_until(cluster, |it| it.latest.is_some_and(|latest| latest.version >= version))?;
    Ok(version)
}

/// Returns the latest version, and all users' keys at it with the versions that wrote them.
fn state(cluster: &Cluster) -> anyhow::Result<(Version, Vec<PastRow>)> {
    let (within, secret) =
        (Duration::from_secs(20), Secret::from_file(&cluster.directory().join("secret"))?);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let database =
            Database::connect(&Runtime::real(), &cluster.ready.gateways, Some(secret), within)
                .await?;
        let (version, mut rows, mut rest) =
            (database.read_version(within).await?, Vec::new(), Some(KeyRange::user_keys()));
        while let Some(range) = &rest {
            let page =
                database.range_as_of(range, version, RangeOptions::default(), within).await?;
            rows.extend(page.rows);
            rest = page.rest;
        }
        Ok((version, rows))
    })
}
