//! Waiting until a cluster is ready, and what is then told.

use std::time::Duration;

use anyhow::{anyhow, bail};
use plinth_api::backup::{BackupStatus, JobStatus};
use plinth_api::coordinator::{PROCESSES, ProcessRow, Processes, RECOVERIES, Recoveries};
use plinth_api::gateway::ClusterStatus;
use plinth_api::standby::StandbyStatus;
use plinth_runtime::Runtime;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::gateways::{first, get};
use super::progress::{Report, Voice, log_location};
use super::standby;
use crate::output::{note, progress_line};

/// Between two looks at the gateways.
const LOOK: Duration = Duration::from_millis(20);
/// How long one answer may take.
const ANSWER: Duration = Duration::from_secs(2);
/// How long the other gateways are waited for once one serves.
const OTHERS: Duration = Duration::from_secs(5);
/// After this time without progress it is said where to look.
const PATIENCE: Duration = Duration::from_secs(10);

/// A ready cluster.
#[derive(Clone, Debug)]
pub(crate) struct Ready {
    processes: Vec<ProcessRow>,
    gateways: Vec<String>,
    etcd: Vec<String>,
    recovery_trace: Option<String>,
    standby: Option<StandbyStatus>,
}

impl Ready {
    /// The report of a cluster that took so long.
    #[must_use]
    pub(crate) fn report(self, took: Duration, jaeger: Option<String>) -> Report {
        Report {
            ready_ms: u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            gateways: self.gateways,
            etcd: self.etcd,
            jaeger,
            recovery_trace: self.recovery_trace,
            standby: self.standby,
            processes: self.processes,
        }
    }
}

/// Waits until the cluster serves: a primary accepts commits, and a standby has loaded a state of its primary.
///
/// # Errors
/// It takes longer than `limit`; the message says what was waited for last.
pub(crate) async fn wait(
    cluster: &Cluster,
    limit: Duration,
    voice: &Voice,
) -> anyhow::Result<Ready> {
    let client = cluster.client(ANSWER)?;
    let started_ms = Runtime::real().unix_ms();
    let mut ready = until_started(cluster, &client, started_ms, limit, voice).await?;

    if let Some(status) = ready.standby.take() {
        let loaded =
            standby::until_loaded(cluster, &client, status, started_ms, limit, voice).await;
        voice.redraw("");
        ready.standby = loaded?;
    }
    Ok(ready)
}

/// Waits until a gateway says that commits are accepted and the others have started, telling each step on the
/// way. One that does not start holds nobody up.
async fn until_started(
    cluster: &Cluster,
    client: &reqwest::Client,
    started_ms: u64,
    limit: Duration,
    voice: &Voice,
) -> anyhow::Result<Ready> {
    let gateways = cluster.gateways();
    let mut deadline = Instant::now() + limit;
    let mut told = String::new();
    let mut since = Instant::now();
    let mut hinted = false;
    let mut serving = None;
    loop {
        let seen: Option<ClusterStatus> = first(client, &gateways, "/v1/status").await;
        if cluster.file.from.is_some() && seen.as_ref().is_some_and(is_restoring) {
            let restored = follow_restore(client, &gateways, started_ms, limit, voice).await;
            voice.redraw("");
            if restored? {
                (deadline, since) = (Instant::now() + limit, Instant::now());
            }
        }
        let waits_for = match &seen {
            Some(status) if is_started(status) => match processes(client, &gateways).await {
                Ok(processes) => {
                    let serving = *serving.get_or_insert_with(Instant::now);
                    // By their addresses: where the coordinators refuse these nodes, they list others.
                    let listed = processes.iter().filter(|row| gateways.contains(&row.url)).count();
                    if listed >= gateways.len() || listed > 0 && serving.elapsed() > OTHERS {
                        if !status.ready {
                            status.problems.iter().for_each(|it| note!("plinth: warning: {it}"));
                        }
                        let recovery_trace = recovery_trace(client, &gateways).await;
                        return Ok(Ready {
                            processes,
                            gateways,
                            etcd: cluster.etcd_urls(),
                            recovery_trace,
                            standby: status.standby.clone(),
                        });
                    }
                    "waiting for the other gateways".to_owned()
                }
                Err(error) => format!("{error:#}"),
            },
            Some(status) => describe(status),
            None => "waiting for the processes to start".to_owned(),
        };
        if waits_for != told {
            voice.progress(&waits_for);
            told = waits_for;
            since = Instant::now();
            hinted = false;
        }
        if since.elapsed() > PATIENCE && !hinted {
            hinted = true;
            voice.progress(&format!(
                "no progress for {} s; the logs are {}",
                PATIENCE.as_secs(),
                log_location(cluster)
            ));
        }
        if Instant::now() >= deadline {
            return Err(anyhow!(
                "the cluster is not ready after {} s: {told}; the logs are {}",
                limit.as_secs(),
                log_location(cluster)
            ));
        }
        sleep(LOOK).await;
    }
}

/// A cluster with an unfinished import is not ready, but must keep running so that the import can be repeated.
fn is_started(status: &ClusterStatus) -> bool {
    let is_importing = status.findings.iter().any(|it| it.kind == "import_unfinished");
    status.ready || is_importing && status.coordinator.as_ref().is_some_and(|it| it.ready)
}

fn is_restoring(status: &ClusterStatus) -> bool {
    !status.ready
        && status
            .findings
            .iter()
            .any(|it| matches!(it.kind.as_str(), "restoring" | "restore_failing"))
}

/// Shows the restore of the whole cluster until it ends, however long that takes. Returns false if none is in progress.
async fn follow_restore(
    client: &reqwest::Client,
    gateways: &[String],
    started_ms: u64,
    limit: Duration,
    voice: &Voice,
) -> anyhow::Result<bool> {
    let (mut last, mut advanced) = (None::<JobStatus>, Instant::now());
    loop {
        let job = first::<BackupStatus>(client, gateways, "/v1/backup")
            .await
            .map(|it| (it.restore, it.origin));
        match job {
            Some((Some(job), None)) if job.state == "running" => {
                if last
                    .as_ref()
                    .is_none_or(|last| (last.rows, last.percent) != (job.rows, job.percent))
                {
                    advanced = Instant::now();
                    voice.redraw(&progress_line(
                        job.percent,
                        &format!("{} rows restored", job.rows),
                    ));
                }
                last = Some(job);
            }
            Some(_) => return Ok(last.is_some()),
            None => {}
        }
        // An error from before this start may have been repaired.
        let error =
            last.as_ref().and_then(|job| job.error.as_ref()).filter(|it| it.unix_ms >= started_ms);
        if error.is_some_and(|it| it.needs_operator) || advanced.elapsed() > limit {
            let cause = error
                .map_or(format!("no progress for {} s", limit.as_secs()), |it| it.message.clone());
            bail!(
                "the restore is incomplete: {cause}; repair the cause and repeat this command to resume"
            );
        }
        sleep(10 * LOOK).await;
    }
}

async fn recovery_trace(client: &reqwest::Client, gateways: &[String]) -> Option<String> {
    let all: Recoveries = get(client, gateways.first()?, RECOVERIES.path).await.ok()?;
    all.recoveries.into_iter().next()?.trace_id
}

async fn processes(
    client: &reqwest::Client,
    gateways: &[String],
) -> anyhow::Result<Vec<ProcessRow>> {
    let mut last = anyhow!("there is no gateway");
    for gateway in gateways {
        match get::<Processes>(client, gateway, PROCESSES.path).await {
            Ok(answer) => return Ok(answer.processes),
            Err(error) => last = error,
        }
    }
    Err(last.context("the cluster is ready, and its processes can't be listed"))
}

fn describe(status: &ClusterStatus) -> String {
    let mut text = format!("epoch {}: {}", status.epoch, status.phase);
    let obstacles = status.findings.iter().filter(|finding| finding.kind != "recovering");
    let causes: Vec<&str> = obstacles.map(|finding| finding.cause.as_str()).collect();
    if !causes.is_empty() {
        text.push_str(" (");
        text.push_str(&causes.join("; "));
        text.push(')');
    }
    text
}
