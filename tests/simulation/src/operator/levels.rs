//! Raises the format level in random steps, up to the newest, and then usually switches to the majority commit.

use std::time::Duration;

use anyhow::ensure;
use http::HeaderValue;
use plinth_api::config::{LevelRaised, PatchState, RAISE_LEVEL, RaiseLevel};
use plinth_api::{Client, Target};
use plinth_runtime::Scope;
use plinth_system_config::{FORMAT_LEVEL, Feature, Parameters, Stamp, UNIQUE_VERSIONS_LEVEL, keys};
use tokio::time::sleep;

use super::{CALL, Shift, persist};
use crate::history::{Change, ChangeFate};
use crate::scene::Stage;
use crate::workloads;

/// How long an epoch may continue after a step that ends it, if the response to that step was lost.
const LAST_COMMITS: Duration = Duration::from_secs(3);

pub(super) async fn raise(shift: &Shift<'_>, first: u32) -> anyhow::Result<()> {
    let scene = shift.scene;
    let founded = persist("read the layout", async || shift.layout().await).await?.recorded.config;
    ensure!(founded.format_level == first, "founded at level {}", founded.format_level);
    if founded.has_legacy_versionstamps() {
        // The first step turns the old level's behaviour into a parameter.
        let parameters = Parameters { legacy_versionstamps: 1, ..founded.parameters };
        let fate = ChangeFate::Unknown(Stamp::default(), parameters);
        scene.history.record().changes.push(Change { ended: 0, fate });
    }
    let (mut level, mut durable) = (first, first);
    while level < FORMAT_LEVEL {
        shift.pause(500, 2_000).await;
        let step = 1 + scene.below((FORMAT_LEVEL - level) as usize) as u32;
        let next = if scene.below(3) == 0 { FORMAT_LEVEL } else { level + step };
        let raised = persist("raise the level", async || raise_to(shift, next).await).await?;
        shift.note(format!("raised the format level to {next}"));
        scene.runtime.mark("operator.raised");
        if raised.state == PatchState::Durable {
            durable = next;
        }
        if level < UNIQUE_VERSIONS_LEVEL && next >= UNIQUE_VERSIONS_LEVEL {
            prepare_model(shift, &raised).await?;
            shift.release();
        }
        level = next;
    }

    if scene.below(4) > 0 {
        persist("switch to the majority", async || switch_to_majority(shift).await).await?;
    }
    shift.finish();
    scene.until(Stage::Healed).await;
    let last = persist("read the layout", async || shift.layout().await).await?.recorded.config;
    ensure!(last.format_level >= durable, "level {durable} went back to {}", last.format_level);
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

/// Sets `majority_commit`. Succeeds once a layout shows it, or if the coordinators have lost the level that allows it.
async fn switch_to_majority(shift: &Shift<'_>) -> anyhow::Result<()> {
    let config = shift.layout().await?.recorded.config;
    if config.parameters.majority_commit != 0 || !config.supports(Feature::MajorityCommit) {
        return Ok(());
    }

    shift.note("set majority_commit");
    let change = [("majority_commit".to_owned(), 1)].into();
    workloads::change_parameters(shift.scene, &shift.scene.any_gateway(), &config, change).await;
    anyhow::bail!("majority_commit is not set")
}

/// Waits until each commit has its own version, and gives versionstamps today's meaning. The model needs both.
async fn prepare_model(shift: &Shift<'_>, raised: &LevelRaised) -> anyhow::Result<()> {
    let begins_epoch = raised.state == PatchState::Durable;
    if !begins_epoch {
        sleep(LAST_COMMITS).await;
    }
    persist("serve with unique versions", async || {
        let config = shift.layout().await?.recorded.config;
        ensure!(!begins_epoch || config.epoch > raised.epoch, "epoch {} continues", raised.epoch);
        if config.has_legacy_versionstamps() {
            let change = [("legacy_versionstamps".to_owned(), 0)].into();
            workloads::change_parameters(shift.scene, &shift.scene.any_gateway(), &config, change)
                .await;
            anyhow::bail!("legacy_versionstamps is set");
        }

        // The response may have been lost, and the layout shows a change before it is stored and acknowledged.
        let (scope, _guard) = Scope::new();
        let row = keys::parameter("legacy_versionstamps");
        let stored = shift.scene.database(&scope).get(&row, CALL).await?.value;
        ensure!(stored.is_some_and(|it| it.as_bytes() == b"0"), "the change is not stored yet");
        Ok(())
    })
    .await
}
