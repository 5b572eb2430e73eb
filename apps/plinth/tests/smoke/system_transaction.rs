//! Kills each component while a recovery waits for its system transaction.

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::Recoveries;
use plinth_test_launcher::cluster::{Cluster, MONITORED, reference};
use plinth_test_launcher::{eventually, signal};
use rustix::process::Signal;

use crate::Outcome;

/// Whichever part of the pipeline fails before the system transaction is through: the director exits
/// and says at which step and who, and the next epoch becomes ready with the data. The storages are
/// frozen meanwhile, so that the transaction waits for them and is under way for as long as it takes.
#[test]
fn the_system_transaction_fails_at_each_of_its_steps_in_turn() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    cluster.put(cluster.gateway()?, "kept", "value")?;
    for kind in MONITORED {
        let before = cluster.epoch()?;
        let storages = cluster.of_kind("storage")?;
        let frozen = storages.get(..2).context("too few storages")?;
        for storage in frozen {
            signal(storage.os_pid, Signal::STOP)?;
        }
        let outcome = (|| {
            cluster.begin_recovery("the storages are frozen")?;
            let failing = eventually("a system transaction that waits", || {
                let director = cluster.status()?.director.context("no director")?;
                let waits = director.phase == "system_transaction" && director.stalled.is_some();
                ensure!(director.epoch.0 > before && waits, "{director:?}");
                Ok(director.epoch.0)
            })?;
            let victim = if kind == "director" {
                let active = cluster.process(|row| row.role == "active")?;
                cluster.kill(active.os_pid)?;
                reference(&active)
            } else {
                let victim = cluster.serving_in(kind, failing)?;
                cluster.kill(victim.pid.os_pid)?;
                victim.service.to_string()
            };
            anyhow::Ok((failing, victim))
        })();
        for storage in frozen {
            signal(storage.os_pid, Signal::CONT)?;
        }
        let (failing, victim) = outcome.with_context(|| format!("{kind} killed"))?;
        cluster.ready_above(failing)?;
        let recoveries: Recoveries = cluster.get_json("/v1/recoveries")?;
        let of_failing = recoveries.recoveries.iter().any(|it| it.epoch.0 == failing);
        ensure!(!of_failing, "epoch {failing} has become ready: {recoveries:#?}");
        let told = recoveries.recoveries.iter().any(|recovery| {
            let cause = &recovery.cause;
            let is_step = kind == "director" || cause.contains("system_transaction");
            recovery.epoch.0 > failing && cause.contains(&victim) && is_step
        });
        ensure!(told, "no recovery names {victim} and the step: {recoveries:#?}");
        let kept = eventually("a read", || cluster.get(cluster.gateway()?, "kept"))?;
        ensure!(kept.as_deref() == Some("value"), "{kept:?}");
    }
    cluster.stop()
}
