//! Single records of value files are damaged on every replica, while clients use their keys.
//!
//! Each key is damaged on one node only, so every value keeps two good copies. Half of the keys are
//! overwritten with values of the same length, which leaves their damage in the history. The others
//! are only read. No replica is then whole, so none can be rebuilt, and only repairs can heal them.

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use plinth_api::check::{CheckStatus, STATUS};
use plinth_api::diagnosis::FindingKind;

use super::values::label;
use super::{Shift, persist};
use crate::nemesis::Directive;

const KEYS: usize = 24;
/// The first this many keys are overwritten.
const BUSY_KEYS: usize = KEYS / 2;
/// How often the records are damaged. A wave may meet the repairs of the previous one.
const WAVES: usize = 3;
/// How often each key is used after a wave.
const ROUNDS: usize = 6;

/// Damages the values in waves, and then requires a healthy cluster.
pub(super) async fn damage_values(shift: &Shift<'_>) -> anyhow::Result<()> {
    let keys: Vec<String> = (0..KEYS).map(|number| format!("damaged/{number:02}")).collect();
    shift.settle().await?;
    try_join_all(keys.iter().map(|key| shift.write_value("load a value", key, 0))).await?;
    // Every storage must have flushed the values.
    shift.pause(2_000, 500).await;

    for wave in 0..WAVES {
        shift.note("damages a value of each key");
        for (key, (node, _)) in keys.iter().zip(shift.scene.gateways.iter().cycle()) {
            shift.order(Directive::FlipValues(node.clone(), label(key)));
        }
        if wave == 0 {
            // A restart drops the intact copies that the storages have in memory.
            shift.order(Directive::Kill(shift.first_storages()));
            shift.resume_faults();
        }

        let clients = keys.iter().enumerate();
        try_join_all(clients.map(|(number, key)| use_key(shift, key, number < BUSY_KEYS, wave)))
            .await?;
    }

    shift.settle().await?;
    await_health(shift).await?;
    for (number, key) in keys.iter().enumerate() {
        let overwrites = if number < BUSY_KEYS { WAVES * ROUNDS } else { 0 };
        shift.check_value(key, Some(overwrites)).await?;
    }

    let marks = shift.operator.world.faults().marks();
    ensure!(marks.contains_key("storage.repairs_value"), "no value was repaired");
    shift.finish();
    Ok(())
}

/// Reads a key in each round of a wave, and then overwrites it if it is busy.
async fn use_key(shift: &Shift<'_>, key: &str, is_busy: bool, wave: usize) -> anyhow::Result<()> {
    for round in wave * ROUNDS..(wave + 1) * ROUNDS {
        shift.pause(0, 1_000).await;
        shift.check_value(key, Some(if is_busy { round } else { 0 })).await?;
        if is_busy {
            shift.write_value("overwrite a damaged value", key, round + 1).await?;
        }
    }
    Ok(())
}

/// Waits until a new pass has read and compared all replicas without a failure, and status agrees.
async fn await_health(shift: &Shift<'_>) -> anyhow::Result<()> {
    let scene = shift.scene;
    let ask = async || scene.any_gateway().through(&scene.peers).ask(&STATUS).await;
    let before: CheckStatus = persist("ask for the replica check", &ask).await?;
    let earlier = before.running.or(before.last).map_or(0, |pass| pass.started_unix_ms);

    persist("find every replica intact", async || {
        let check = ask().await?;
        let pass = check.last.filter(|pass| pass.started_unix_ms > earlier);
        let pass = pass.context("no new pass has finished")?;
        ensure!(check.damaged.is_empty(), "damage remains: {:?}", check.damaged);
        ensure!(pass.damaged.is_empty() && pass.skipped.is_empty(), "the pass failed: {pass:?}");
        ensure!(pass.verified.len() == scene.gateways.len(), "a replica is missing: {pass:?}");

        // A node that has failed repeatedly is reported for minutes, whatever its disk holds.
        let status = scene.any_gateway().status().await?;
        let has_only_relapses = !status.findings.is_empty()
            && status.findings.iter().all(|finding| finding.is(FindingKind::NodeImpaired));
        ensure!(status.health == "ready" || has_only_relapses, "{:?}", status.problems);
        Ok(())
    })
    .await
}
