//! Reads a Plinth cluster's state through one of its gateways.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::gateway::ClusterStatus;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

/// Storages write in periodic batches, so the lag of one that keeps up varies by about this much.
pub(crate) const LAG_JITTER_MS: u64 = 500;
/// The director samples the storages once a second, and needs two samples to see a new backlog.
const LAG_REPORT_DELAY: Duration = Duration::from_secs(2);
const STORAGES: usize = 3;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct StatusClient {
    client: reqwest::Client,
    url: String,
}

impl StatusClient {
    pub(crate) fn new(url: &str) -> anyhow::Result<StatusClient> {
        let client = crate::http::client(Duration::from_secs(5))?;
        Ok(StatusClient { client, url: url.to_owned() })
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        // The gateway closes idle connections after 30 s, which is also how long a figure takes.
        let request = self.client.get(format!("{}{path}", self.url)).header("connection", "close");
        let response = request.send().await?;
        Ok(response.error_for_status()?.json().await?)
    }

    pub(crate) async fn status(&self) -> anyhow::Result<ClusterStatus> {
        self.get("/v1/status").await
    }

    /// The largest lag of any storage. Fails if one does not report, because it may be the one that lags.
    pub(crate) async fn lag_ms(&self) -> anyhow::Result<u64> {
        let rate = self.status().await?.director.and_then(|director| director.rate);
        let storages = rate.context("the cluster does not accept commits")?.storages;
        ensure!(storages.len() >= STORAGES, "{} of {STORAGES} storages report", storages.len());
        Ok(storages.iter().map(|storage| storage.lag_ms).max().unwrap_or_default())
    }

    /// Fails unless a version has left the history.
    pub(crate) async fn ensure_expired(&self, version: i64) -> anyhow::Result<()> {
        let request = self.client.get(format!("{}/v1/keys/any?at={version}", self.url));
        let status = request.header("connection", "close").send().await?.status();
        ensure!(
            status == reqwest::StatusCode::GONE,
            "a read at version {version} returns {status}"
        );
        Ok(())
    }

    /// Waits until the storages have applied writes that have only just ended.
    pub(crate) async fn wait_after_writes(&self) -> anyhow::Result<()> {
        sleep(LAG_REPORT_DELAY).await;
        self.wait_for_storages().await
    }

    pub(crate) async fn wait_for_storages(&self) -> anyhow::Result<()> {
        wait_for("the storages to catch up", CATCH_UP_TIMEOUT, async || {
            let lag = self.lag_ms().await?;
            ensure!(lag <= LAG_JITTER_MS, "the lag is {lag} ms");
            Ok(())
        })
        .await
    }
}

/// Polls until `check` succeeds, and prints its error now and then as progress.
pub(crate) async fn wait_for(
    goal: &str,
    limit: Duration,
    check: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (started, mut printed) = (Instant::now(), Instant::now());
    while let Err(error) = check().await {
        ensure!(started.elapsed() < limit, "waited {} s for {goal}: {error:#}", limit.as_secs());
        if printed.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("bench: waiting for {goal}: {error:#}");
            printed = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
