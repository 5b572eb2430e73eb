//! Waits until a standby whose services run also has data to serve.

use std::time::Duration;

use anyhow::bail;
use plinth_api::standby::{ClusterRole, StandbyState, StandbyStatus};
use plinth_types::Version;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::gateways::first;
use super::progress::Voice;
use crate::output::progress_line;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a standby that has data may go without progress, before it is reported as it is.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Shows a standby's progress until it can be read and promoted, however long that takes. Returns its state then, or `None`
/// if it has been promoted meanwhile.
///
/// # Errors
/// The standby has no data, and its load needs an operator or has been failing for `limit`.
pub(super) async fn until_loaded(
    cluster: &Cluster,
    client: &reqwest::Client,
    mut standby: StandbyStatus,
    started_ms: u64,
    limit: Duration,
    voice: &Voice,
) -> anyhow::Result<Option<StandbyStatus>> {
    let gateways = cluster.gateways();
    let planned =
        cluster.file.from.as_ref().and_then(|it| Some(it.fence.whole_restore()?.point.version));
    let (mut advanced, mut healthy) = (Instant::now(), Instant::now());
    loop {
        let role = first::<ClusterRole>(client, &gateways, "/v1/standby").await;
        let has_responded = role.is_some();
        if let Some(role) = role {
            let Some(current) = role.standby else { return Ok(None) };
            if version(&current) != version(&standby) {
                advanced = Instant::now();
            }
            standby = current;
        }

        // An error from before this start may have been repaired.
        let error = standby.error.as_ref().filter(|it| it.unix_ms >= started_ms);
        if has_responded && error.is_none() {
            healthy = Instant::now();
        }

        // A standby with data must start while its bucket is down, since that is when it is needed.
        if standby.point.is_some() || standby.state == StandbyState::Demoting {
            if is_settled(&standby, planned) || advanced.elapsed() > SETTLE_TIMEOUT {
                return Ok(Some(standby));
            }
        } else if error.is_some_and(|it| it.needs_operator) || healthy.elapsed() > limit {
            let cause = error.map_or("no gateway reports its state", |it| it.message.as_str());
            bail!(
                "the standby has not loaded: {cause}; repair the cause and repeat this command to resume"
            );
        } else {
            voice.redraw(&progress_line(standby.percent, "loading the primary's snapshot"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn version(standby: &StandbyStatus) -> Option<Version> {
    standby.point.map(|it| it.version)
}

/// Returns false while a new standby applies the log up to the `planned` version, and while a former primary has yet to
/// find out whether it was replaced by force.
fn is_settled(standby: &StandbyStatus, planned: Option<Version>) -> bool {
    match standby.state {
        StandbyState::Demoting => false,
        StandbyState::Following => version(standby) >= planned,
        _ => true,
    }
}
