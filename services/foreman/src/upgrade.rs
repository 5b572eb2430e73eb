//! Refuses a rolling upgrade that this release does not support, before any worker opens its data.
//!
//! A restart of the whole cluster needs no check: the data of every release opens. It differs from a rolling upgrade in that
//! no other node still runs the old release.

use futures::future::select_ok;
use plinth_api::coordinator::{BOOTSTRAP, NODES};
use plinth_api::foreman::NodeReport;
use plinth_api::{CallError, Nothing, Target};
use plinth_service::Context;
use plinth_system_config::{FORMAT_LEVEL, PREVIOUS_RELEASE_LEVEL, SERVED_LEVEL};
use plinth_types::NodeId;

use crate::config::REPORT_LIMIT;

/// Why this node must not run beside the others.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnsupportedUpgrade {
    #[error(
        "{0} runs a release before 0.5.0, from which there is no rolling upgrade: upgrade to 0.5.0 first, or stop all nodes, \
         including the workers that outlive a killed foreman, and then start them with this release"
    )]
    OldRelease(NodeId),
    #[error(
        "the cluster serves at format level {0}, and a rolling upgrade needs level {SERVED_LEVEL}: start this node with \
         0.5.0 again and run `plinth config raise` with that release, on a standby before its primary. Or stop all nodes, \
         including the workers that outlive a killed foreman, and then start them with this release. Either raises the level \
         for good"
    )]
    OldLevel(u32),
    #[error(
        "the cluster has legacy_versionstamps=1, so this node would refuse a versionstamp without an offset: start it with 0.5.0 again, make every \
         client send \"offset\": 0 with a versionstamp that replaces the first ten bytes, and then run \
         `plinth config set legacy_versionstamps=0` with 0.5.0"
    )]
    LegacyVersionstamps,
}

/// Asks the coordinators about the running nodes. Passes if none responds, as when the whole cluster starts.
pub(crate) async fn check(
    context: &Context,
    coordinators: &[Target],
) -> Result<(), UnsupportedUpgrade> {
    if coordinators.is_empty() {
        return Ok(());
    }
    let peers = context.peers();
    let asked = coordinators.iter().map(|coordinator| {
        Box::pin(async move {
            let listed = peers.call(coordinator, &NODES, &Nothing {}, None, REPORT_LIMIT).await?;
            Ok::<_, CallError>((coordinator, listed.nodes))
        })
    });
    let Ok(((coordinator, reports), _)) = select_ok(asked).await else { return Ok(()) };

    let own = &context.service().node;
    let mut others: Vec<&NodeReport> = reports.iter().collect();
    others.retain(|report| report.node != *own && !report.stopping);

    // Only the first node of an upgrade is refused. Otherwise one forgotten node would keep all others from restarting.
    if others.is_empty() || others.iter().any(|report| report.format_level >= Some(FORMAT_LEVEL)) {
        return Ok(());
    }
    if let Some(old) =
        others.iter().find(|report| report.runs_release_below(PREVIOUS_RELEASE_LEVEL))
    {
        return Err(UnsupportedUpgrade::OldRelease(old.node.clone()));
    }

    // This is the coordinator's own copy, which needs no quorum. One may be missing for as long as this node is down.
    let state = peers.call(coordinator, &BOOTSTRAP, &Nothing {}, None, REPORT_LIMIT).await;
    let Ok(state) = state else { return Ok(()) };
    let Some(recorded) = state.configuration else { return Ok(()) };
    if recorded.config.format_level < SERVED_LEVEL {
        return Err(UnsupportedUpgrade::OldLevel(recorded.config.format_level));
    }
    if recorded.config.parameters.legacy_versionstamps != 0 {
        return Err(UnsupportedUpgrade::LegacyVersionstamps);
    }
    Ok(())
}
