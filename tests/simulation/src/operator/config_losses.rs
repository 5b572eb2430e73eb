//! Losses of the configuration's copies. They destroy no commit, so the users' workloads are checked as
//! usual. A founding that the operator confirms begins an era, and so ends the history.

use anyhow::{Context as _, bail, ensure};
use plinth_api::coordinator::RecoveryPlan;
use plinth_api::shards::{self, Boundaries};
use plinth_system_config::BootstrapSource;
use plinth_types::ServiceRef;
use tokio::time::sleep;

use super::{RETRY, Shift, persist};
use crate::nemesis::Directive;
use crate::workloads;

/// Loses two of the config team's three storages, and continues with the third.
pub(super) async fn lose_config_team(shift: &Shift<'_>) -> anyhow::Result<()> {
    shift.pause(1_000, 3_000).await;
    let layout = persist("find a settled layout", async || {
        let layout = shift.layout().await?.recorded.config.layout;
        let teams = &layout.storage_teams;
        let is_settled = teams.iter().all(|it| it.joining.is_empty() && it.members.len() == 3);
        ensure!(is_settled, "the teams are {teams:?}");
        Ok(layout)
    })
    .await?;
    let mut lost = layout.config_team().to_vec();
    let survivor = [lost.swap_remove(shift.scene.below(lost.len()))];
    let lost: Vec<ServiceRef> = lost.into_iter().map(|member| member.service).collect();
    shift.note(format!("{} and {} lose their directories", lost[0], lost[1]));
    shift.order(Directive::Lose(lost));
    // The epoch continues until something else fails.
    shift.pause(0, 1_000).await;
    shift.order(Directive::Kill(vec![layout.director.clone()]));

    let keeps_all_else = |plan: &RecoveryPlan| {
        let next = plan.recorded.as_ref().map(|recorded| &recorded.config.layout);
        plan.losses.is_empty() && next.is_some_and(|next| next.config_team() == survivor)
    };
    persist("recover the config team", async || {
        if shift.layout().await.is_ok_and(|now| now.recorded.config.epoch > layout.epoch) {
            return Ok(());
        }
        shift.recover(keeps_all_else).await?;
        shift.scene.runtime.mark("operator.recovered_config_team");
        bail!("no epoch follows the recovery")
    })
    .await?;
    shift.finish();
    Ok(())
}

/// Loses the configuration everywhere but in the logs, often during the recovery that a split begins.
pub(super) async fn lose_config(shift: &Shift<'_>) -> anyhow::Result<()> {
    shift.pause(1_000, 4_000).await;
    let split = Boundaries { keys: vec!["model/keys/a0".into()] };
    persist("split", async || workloads::order_shards(shift.scene, &shards::SPLIT, &split).await)
        .await?;
    shift.pause(0, 400).await;
    shift.note("all nodes lose power, and only the logs keep the configuration");
    shift.order(Directive::LoseConfig);
    sleep(RETRY).await;
    persist("serve again", async || shift.layout().await).await?;
    shift.finish();
    Ok(())
}

/// Founds the coordinators' group again if the configuration is lost and the logs cannot prove that theirs is the newest,
/// because a recovery had locked them. With every log present, it is the newest that any commit depends on.
pub(super) async fn stay_on_call(shift: &Shift<'_>) -> anyhow::Result<()> {
    let scene = shift.scene;
    while !scene.history.record().lost_config {
        if !scene.is_working() {
            return Ok(());
        }
        sleep(RETRY).await;
    }
    let is_complete = |plan: &RecoveryPlan| {
        let is_silent =
            |risk: &String| risk.contains("not responded") || risk.contains("not answered");
        plan.source == BootstrapSource::Storage && !plan.risks.iter().any(is_silent)
    };
    persist("found the group again", async || {
        if shift.layout().await.is_ok() {
            return Ok(());
        }
        shift.recover(is_complete).await?;
        scene.runtime.mark("operator.founded");
        shift.layout().await.map(drop).context("after the recovery")
    })
    .await
}
