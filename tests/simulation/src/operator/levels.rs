//! Checks the format level at which a cluster first serves, raises it in random steps up to the newest, and then usually
//! switches to the majority commit.

use std::collections::BTreeSet;

use anyhow::ensure;
use http::HeaderValue;
use plinth_api::config::{LevelRaised, PatchState, RAISE_LEVEL, RaiseLevel};
use plinth_api::shards::{self, Boundaries};
use plinth_api::{Client, Target};
use plinth_system_config::{FORMAT_LEVEL, Parameters, SERVED_LEVEL, Stamp};

use super::{CALL, Shift, interruptions, persist, recorded_keys};
use crate::history::{Change, ChangeFate};
use crate::recording::Recording;
use crate::scene::Stage;
use crate::workloads;

/// Below this level, a versionstamp without an offset replaced the first ten bytes.
const APPENDED_VERSIONSTAMPS_LEVEL: u32 = 5;

/// Below this level, a cluster had no standbys, and its first recovery forbids them.
const STANDBYS_LEVEL: u32 = 22;

/// Follows a recorded cluster through its first recovery, raises its level, and checks its keys before and after that.
pub(super) async fn migrate(shift: &Shift<'_>, recording: &Recording) -> anyhow::Result<()> {
    let scene = shift.scene;

    // The first recovery changes no other parameter.
    let forbid_standbys = u32::from(recording.format_level < STANDBYS_LEVEL);
    let legacy_versionstamps = u32::from(recording.format_level < APPENDED_VERSIONSTAMPS_LEVEL);
    let parameters =
        Parameters { forbid_standbys, legacy_versionstamps, ..recording.parameters.clone() };
    let fate = ChangeFate::Unknown(Stamp::default(), parameters.clone());
    scene.history.record().changes.push(Change { ended: 0, fate });

    if scene.below(4) > 0 {
        interruptions::interrupt_recovery(shift).await;
    }
    let served = persist("serve", async || shift.layout().await).await?.recorded.config;
    ensure!(served.parameters == parameters, "the first epoch has {:?}", served.parameters);

    // The workloads choose their splits only among their own keys.
    let key = recording.keys[scene.below(recording.keys.len())].key.clone();
    let _ = workloads::order_shards(scene, &shards::SPLIT, &Boundaries { keys: vec![key] }).await;
    recorded_keys::check(scene, &recording.keys).await?;

    raise(shift).await?;
    recorded_keys::await_leases(scene, &recording.keys).await?;
    recorded_keys::check(scene, &recording.keys).await
}

/// Raises the level of a cluster that must serve at [`SERVED_LEVEL`] until then. Returns once the cluster has healed.
pub(super) async fn raise(shift: &Shift<'_>) -> anyhow::Result<()> {
    let (scene, first) = (shift.scene, SERVED_LEVEL);
    shift.pause(0, 3_000).await;
    let served = persist("read the layout", async || shift.layout().await).await?.recorded.config;
    ensure!(served.format_level == first, "the cluster serves at level {}", served.format_level);

    let mut ordered = BTreeSet::from([first]);
    let (mut level, mut durable) = (first, first);
    while level < FORMAT_LEVEL {
        shift.pause(500, 2_000).await;
        check_kept_levels(shift, &ordered)?;

        let step = 1 + scene.below((FORMAT_LEVEL - level) as usize) as u32;
        level = if scene.below(3) == 0 { FORMAT_LEVEL } else { level + step };
        ordered.insert(level);
        let raised = persist("raise the level", async || raise_to(shift, level).await).await?;
        shift.note(format!("raised the format level to {level}"));
        scene.runtime.mark("operator.raised");
        if raised.state == PatchState::Durable {
            durable = level;
        }
    }

    if scene.below(4) > 0 {
        persist("switch to the majority", async || switch_to_majority(shift).await).await?;
    }
    shift.finish();
    scene.until(Stage::Healed).await;
    let last = persist("read the layout", async || shift.layout().await).await?.recorded.config;
    ensure!(last.format_level >= durable, "level {durable} went back to {}", last.format_level);
    check_kept_levels(shift, &ordered)
}

/// Checks that every epoch of the run has had only these levels. The logs keep an epoch's configuration before it accepts
/// commits, so they also show the epochs that were too short for a user to see.
fn check_kept_levels(shift: &Shift<'_>, allowed: &BTreeSet<u32>) -> anyhow::Result<()> {
    let kept = shift.scene.history.record().log_disks.format_levels();
    ensure!(kept.is_subset(allowed), "epochs have had the levels {kept:?}, not only {allowed:?}");
    Ok(())
}

/// Raises the level, and checks that an epoch serves with it.
async fn raise_to(shift: &Shift<'_>, level: u32) -> anyhow::Result<LevelRaised> {
    let target = Target::address(shift.scene.any_gateway().address());
    let (any, order) = (HeaderValue::from_static("*"), RaiseLevel { level, without: [].into() });
    let peers = Client::new(shift.scene.peers.clone());
    let raised =
        peers.conditional(&target, &RAISE_LEVEL, RAISE_LEVEL.path, &any, &order, CALL).await?.body;
    if raised.state != PatchState::Durable {
        // The coordinators alone may have it, and may yet lose their disks.
        ensure!(
            shift.layout().await?.recorded.config.format_level >= level,
            "it is not stored yet"
        );
    }
    Ok(raised)
}

/// Sets `majority_commit`. Succeeds once a layout shows it.
async fn switch_to_majority(shift: &Shift<'_>) -> anyhow::Result<()> {
    let config = shift.layout().await?.recorded.config;
    if config.parameters.majority_commit != 0 {
        return Ok(());
    }

    shift.note("set majority_commit");
    let change = [("majority_commit".to_owned(), 1)].into();
    workloads::change_parameters(shift.scene, &shift.scene.any_gateway(), &config, change).await;
    anyhow::bail!("majority_commit is not set")
}
