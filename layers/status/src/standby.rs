//! Turns the role of a standby or its primary into findings. No I/O.

use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::standby::{ClusterRole, StandbyState, StandbyStatus};
use plinth_backup::format_point;

use super::backups::BEHIND_MS;

pub(super) fn findings(role: &ClusterRole) -> Vec<Finding> {
    role.standby.as_ref().map_or_else(|| of_primary(role), of_standby)
}

fn of_primary(role: &ClusterRole) -> Vec<Finding> {
    let mut findings = Vec::new();
    let effect = "both clusters may accept writes, and neither gets the other's";
    if let Some(cluster) = role.unfenced {
        let cause = format!("the old primary {cluster} has not confirmed that it has stepped down");
        let action = "if it runs, let it reach the bucket, or run `plinth demote --fence` there; if it is gone for good, run `plinth backup detach --old-primary` here";
        findings
            .push(Finding::new(FindingKind::PrimaryUnfenced, cause).effect(effect).action(action));
    }
    if let Some(cluster) = role.rival {
        let cause = format!(
            "this restored cluster backs up to the URL of the primary {cluster}, which its standbys still follow"
        );
        let action = "if this is a copy, back up to another URL; if that primary is gone for good, run `plinth backup detach --old-primary` here";
        findings
            .push(Finding::new(FindingKind::PrimaryUnfenced, cause).effect(effect).action(action));
    }
    if role.is_standby_silent {
        let finding = Finding::new(FindingKind::StandbySilent, "no standby has followed for a minute")
            .effect("a forced promotion may lose more than the last seconds")
            .action("run `plinth status` at the standby; if it is gone for good, run `plinth backup detach` here");
        findings.push(finding);
    }
    findings
}

fn of_standby(status: &StandbyStatus) -> Vec<Finding> {
    let warning = |cause: &String| {
        Finding::new(FindingKind::StandbyDiffers, cause)
            .effect("the standby keeps following its primary")
            .action("repair the cause before you promote it")
    };
    state(status).into_iter().chain(status.warnings.iter().map(warning)).collect()
}

fn state(status: &StandbyStatus) -> Option<Finding> {
    let (url, seconds, percent) =
        (&status.url, status.behind_ms / 1_000, status.percent.unwrap_or(0));
    let loss = match status.point {
        Some(point) => {
            format!("a forced promotion may lose every commit after {}", format_point(point))
        }
        None => "it cannot be promoted yet".to_owned(),
    };
    let paused = "writes pause from when the primary steps down until its successor opens";
    let wait = "follow it with `plinth status`";

    Some(match (status.state, &status.error) {
        (StandbyState::Replaced, _) => {
            let cause =
                format!("another primary has taken over {url}, or this one was fenced by hand");
            Finding::new(FindingKind::PrimaryReplaced, cause)
                .effect(
                    "this cluster refuses writes, and keeps commits that the new primary may lack",
                )
                .action(
                    "save them with `plinth export --changed-after`, list the deleted keys as the manual's page on standbys shows, and then run `plinth demote`",
                )
        }
        (_, Some(error)) => {
            let cause = format!("the standby cannot use {url}: {}", error.message);
            let action = "repair the cause, and the standby continues by itself";
            Finding::new(FindingKind::StandbyFailing, cause).effect(loss).action(action)
        }
        (StandbyState::Promoting, None) if !status.is_forced => {
            let cause = "the standby is taking over from its primary";
            let action = "if this lasts, start the primary's backup in case it is off, or end the wait with `plinth promote --cancel` or `--force`";
            Finding::new(FindingKind::Switching, cause).effect(paused).action(action)
        }
        (StandbyState::Promoting, None) => {
            let cause = "the standby is being promoted by force";
            Finding::new(FindingKind::Switching, cause).effect(loss).action(wait)
        }
        (StandbyState::Demoting, None) => {
            let cause = "this cluster is stepping down for its standby";
            Finding::new(FindingKind::Switching, cause).effect(paused).action(wait)
        }
        (StandbyState::Reloading, None) if percent == 0 && status.behind_ms >= BEHIND_MS => {
            let cause = format!(
                "the standby is {seconds} s behind, and its primary has no newer snapshot in {url}"
            );
            let action = "run `plinth status` at the primary; if that cluster is lost, run `plinth promote --force` here";
            Finding::new(FindingKind::StandbyBehind, cause).effect(loss).action(action)
        }
        (StandbyState::Loading | StandbyState::Reloading, None) => {
            let cause = match percent {
                0 => format!(
                    "the standby is waiting for a snapshot in {url}, or has just begun to load it"
                ),
                _ => format!("the standby has loaded {percent}% of a snapshot from {url}"),
            };
            Finding::new(FindingKind::StandbyLoading, cause).effect(loss).action(wait)
        }
        (StandbyState::Following, None) if status.behind_ms >= BEHIND_MS => {
            let cause = format!("the standby is {seconds} s behind");
            let action =
                "run `plinth status` at the primary, which may be down or unable to upload";
            Finding::new(FindingKind::StandbyBehind, cause).effect(loss).action(action)
        }
        (StandbyState::Following, None) => return None,
    })
}
