//! Finishes the continuous backup before a cluster on this machine stops.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::backup::{BackupFinished, BackupStopped};
use plinth_backup::{LAST_SEGMENT, format_point};

use super::cluster::Cluster;
use crate::files::token;
use crate::output::note;

/// How long the gateways may take to respond.
pub(crate) const LIMIT: Duration = LAST_SEGMENT.saturating_add(Duration::from_secs(1));

/// Returns the file in which the stopping process leaves its report for `plinth down`.
fn report_path(data_dir: &Path) -> PathBuf {
    data_dir.join("last-upload")
}

/// Waits until the backup has every acknowledged commit, and reports if it does not.
pub(crate) async fn finish_backup(cluster: &Cluster) {
    let report = match ask_gateways(cluster).await {
        Ok(reached) => match reached.and_then(|it| it.missing(format_point)) {
            Some(why) => format!(
                "warning: the backup is incomplete: {why}; start the cluster again, and see `plinth backup status`"
            ),
            None => return,
        },
        Err(error) => {
            format!("warning: if a backup is on, it may lack the last commits: {error:#}")
        }
    };
    note!("{report}");
    // The log has the report in any case.
    let _ = std::fs::write(report_path(&cluster.data_dir), report);
}

/// Returns and removes the report of the last stop, if there is one.
pub(crate) fn take_report(data_dir: &Path) -> Option<String> {
    let report = std::fs::read_to_string(report_path(data_dir)).ok()?;
    let _ = std::fs::remove_file(report_path(data_dir));
    Some(report)
}

/// Asks every gateway, since each must stop acknowledging writes. Returns the worst result, or `None` without a backup.
async fn ask_gateways(cluster: &Cluster) -> anyhow::Result<Option<BackupStopped>> {
    let client = cluster.client(LIMIT)?;
    let token = token::read(&cluster.token_path()).map_err(anyhow::Error::msg)?;
    let ask = async |base: String| {
        let request = client.post(format!("{base}/v1/backup/finish")).bearer_auth(&token);
        request.send().await?.error_for_status()?.json::<BackupFinished>().await
    };
    let mut responses: FuturesUnordered<_> = cluster.gateways().into_iter().map(ask).collect();
    let (mut results, mut failures) = (Vec::new(), Vec::new());
    while let Some(response) = responses.next().await {
        match response.map(|it| it.continuous) {
            Ok(Some(result)) => results.push(result),
            // A gateway that hangs must not delay the stop of a cluster without a backup.
            Ok(None) => return Ok(None),
            Err(error) => failures.push(error),
        }
    }
    let worst = results.into_iter().min_by_key(|it| it.complete);
    // A gateway that does not run acknowledges nothing, but one that has failed otherwise may.
    let is_doubtful = |error: &reqwest::Error| match &worst {
        Some(worst) => worst.complete && !error.is_connect(),
        None => true,
    };
    failures.into_iter().find(is_doubtful).map_or(Ok(worst), |error| Err(error.into()))
}
