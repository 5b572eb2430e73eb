//! The large trial's backups and restores.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::backup::{BackupStatus, ContinuousStatus};
use plinth_load::Operation;
use tokio::time::{Instant, sleep};

use super::{REBUILD_TIMEOUT, Trial};
use crate::figure::Figure;
use crate::status::wait_for;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// A finished backup.
pub(super) struct Backup {
    url: String,
    keys: u64,
    /// The keys per second of the import before it.
    import_rate: f64,
}

impl Trial<'_> {
    async fn backup_status(&self) -> anyhow::Result<ContinuousStatus> {
        self.status.get::<BackupStatus>("/v1/backup").await?.continuous.context("the backup is off")
    }

    /// Runs `work`, and returns its result with the largest node's peak memory and the backup's greatest delay.
    async fn sampling<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, u64, u64)> {
        let (mib, behind_ms) = (Cell::new(0), Cell::new(0));
        let sample = async || -> Infallible {
            loop {
                mib.update(|peak| peak.max(self.cluster.node_mib()));
                let behind = self.backup_status().await.map_or(0, |status| status.behind_ms);
                behind_ms.update(|peak| peak.max(behind));
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => Ok((result?, mib.get(), behind_ms.get())),
            never = sample() => match never {},
        }
    }

    /// Measures PUT without a backup, with one, and without one again.
    pub(super) async fn back_up(&mut self, import_rate: f64) -> anyhow::Result<Backup> {
        let keys = self.import.written();
        let url = format!(
            "file://{}/backup-{keys}",
            std::path::absolute(&self.cluster.directory)?.display()
        );
        let puts = async || Figure::measure(self.bench, "put", self.load(Operation::Put)).await;
        let before = puts().await?;
        let started = Instant::now();
        self.cluster.administer(&["backup", "start", &url]).await?;
        let snapshot = wait_for("the first snapshot", REBUILD_TIMEOUT, async || {
            let status = self.backup_status().await?;
            status
                .latest
                .map(drop)
                .with_context(|| format!("{:?} rows, {:?}", status.snapshot_rows, status.error))
        });
        let ((), mib, _) = self.sampling(snapshot).await?;
        let (seconds, megabytes) = (
            started.elapsed().as_secs_f64(),
            self.backup_status().await?.uploaded_bytes / 1_000_000,
        );
        let (with, _, behind_ms) = self.sampling(puts()).await?;
        self.cluster.administer(&["backup", "stop"]).await?;
        let after = puts().await?;

        let result = format!("{seconds:.1} s, {megabytes} MB, largest node {mib} MiB");
        self.results.note(&format!("first snapshot of {keys} keys"), result);
        let ratio = 2.0 * with.per_second / (before.per_second + after.per_second);
        let [before, during, after] = [before, with.clone(), after].map(|figure| figure.per_second);
        let result = format!("{ratio:.2}: {during:.0}/s, between {before:.0}/s and {after:.0}/s");
        let met = ratio >= 0.85 && with.is_valid();
        self.results.check(
            &format!("put/s with / without backup at {keys} keys"),
            result,
            "at least 0.85",
            met,
        );
        let name = format!("age of the restorable point at {keys} keys");
        self.results.check(
            &name,
            format!("up to {behind_ms} ms"),
            "at most 5 s",
            behind_ms <= 5_000,
        );
        Ok(Backup { url, keys, import_rate })
    }

    /// Replaces the cluster by one that restores a backup. The time includes its start.
    pub(super) async fn restore(
        &mut self,
        Backup { url, keys, import_rate }: &Backup,
    ) -> anyhow::Result<()> {
        self.cluster.replace(url).await?;
        let started = Instant::now();
        self.cluster.start()?;
        let restoring = wait_for("the restore", REBUILD_TIMEOUT, async || {
            let status = self.status.status().await?;
            ensure!(status.ready, "{}", status.problems.join("; "));
            Ok(())
        });
        let ((), mib, _) = self.sampling(restoring).await?;
        let seconds = started.elapsed().as_secs_f64();
        let rate = *keys as f64 / seconds;
        let result = format!("{seconds:.1} s, {rate:.0} keys/s, largest node {mib} MiB");
        self.results.check(
            &format!("restore of {keys} keys"),
            result,
            "as fast as the import",
            rate >= *import_rate,
        );
        self.verify_first(*keys, &format!("restore of {keys} keys")).await;
        Ok(())
    }
}
