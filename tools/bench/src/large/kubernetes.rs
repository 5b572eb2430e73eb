//! The large trial's phase `kubernetes`: the API servers' mix at a fixed rate, on a small cluster and then on a large one.

use std::time::Duration;

use anyhow::{Context as _, bail};
use plinth_load::Pace;
use tokio::time::{Instant, sleep, sleep_until};

use super::LargeArgs;
use super::cluster::{Cluster, Server, disk_mib};
use super::repairs::{self, START_TIMEOUT};
use super::results::Results;
use crate::Bench;
use crate::kubernetes::{Mix, POD_BYTES, Size, Window};
use crate::status::{StatusClient, wait_for};

/// Plinth's default history, which is twice the API server's default interval between compactions.
const DEFAULT_RETENTION: Duration = Duration::from_secs(600);
/// The small cluster gets the mix for this part of the large one's time.
const SMALL_TIME_DIVISOR: u32 = 6;
/// The number of times that the disks are measured in each third of the mix.
const DISK_SAMPLES: u32 = 20;
/// The mix continues for this long after a repair, so that its window includes the node's return.
const AFTER_REPAIR: Duration = Duration::from_secs(5);

pub(super) struct Trial<'a> {
    pub(super) bench: &'a Bench,
    pub(super) args: &'a LargeArgs,
    pub(super) cluster: &'a Cluster,
    pub(super) results: &'a mut Results,
}

impl Trial<'_> {
    /// Returns the figures with which the large cluster is compared.
    pub(super) async fn run_small(mut self) -> anyhow::Result<Window> {
        let mix = self.start(self.bench.extent.mix_size).await?;
        let time = Duration::from_secs(self.args.large_seconds) / SMALL_TIME_DIVISOR;
        Ok(self.undisturbed(&mix, sleep(time)).await?.0)
    }

    pub(super) async fn run_large(mut self, small: Option<Window>) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let mix =
            self.start(Size { pods: self.args.large_pods, ..self.bench.extent.mix_size }).await?;

        let time = Duration::from_secs(self.args.large_seconds);
        let (window, disks) = self.undisturbed(&mix, sample_disks(cluster, time)).await?;
        self.check_disks(&disks?, &window);
        if let Some(small) = small {
            self.compare("updates", window.update_p99_ms, small.update_p99_ms);
            self.compare("events", window.event_p99_ms, small.event_p99_ms);
        }

        // An API server does not return to a node that it has left, so each step takes a node that still has one.
        self.repair(&mix, "restart of a node", repairs::restart(cluster, &cluster.nodes[2]))
            .await?;
        self.repair(&mix, "replacement of a node", repairs::replace(cluster, &cluster.nodes[1]))
            .await?;
        if cluster.server == Server::Etcd {
            self.repair(&mix, "defragmentation", repairs::defragment(cluster)).await?;
        }
        self.results
            .note("a node's disk at the end", format!("{} MiB", mean_disk_mib(cluster).await?));
        Ok(())
    }

    async fn start(&mut self, size: Size) -> anyhow::Result<Mix> {
        let cluster = self.cluster;
        let wait_until_healthy = || {
            wait_for("the cluster", START_TIMEOUT, async || repairs::ensure_healthy(cluster).await)
        };
        cluster.start()?;
        wait_until_healthy().await?;

        // The history must be full after the first third of the mix.
        let retention = DEFAULT_RETENTION.min(Duration::from_secs(self.args.large_seconds / 3));
        if cluster.server == Server::Plinth && retention != DEFAULT_RETENTION {
            let setting = format!("history_ms={}", retention.as_millis());
            cluster.administer(&["config", "set", &setting]).await?;
            wait_until_healthy().await?;
        }

        let urls: Vec<String> = cluster.nodes.iter().map(|node| node.etcd_url.clone()).collect();
        eprintln!("bench: etcd's API is at {}", urls.join(","));
        let started = Instant::now();
        let mix = Mix::start(self.bench, &urls, size, retention).await?;
        if cluster.server == Server::Plinth {
            StatusClient::new(&cluster.nodes[0].url)?.wait_after_writes().await?;
        }

        let gigabytes = size.pods as f64 * POD_BYTES as f64 / 1e9;
        let result = format!("{:.0} s", started.elapsed().as_secs_f64());
        self.results.note(&format!("creating {} pods, {gigabytes:.2} GB", size.pods), result);
        Ok(mix)
    }

    /// Runs the mix on a cluster without faults, until `step` ends.
    async fn undisturbed<T>(
        &mut self,
        mix: &Mix,
        step: impl Future<Output = T>,
    ) -> anyhow::Result<(Window, T)> {
        let since_unix_ms = self.bench.world.unix_ms();
        let (window, result) = mix.during(self.pace(), &self.cluster.processes(), step).await;
        let met = window.errors.is_empty() && window.wrong.is_empty();
        self.results.check("the mix", window.to_string(), "none failed or wrong", met);

        if self.cluster.server == Server::Plinth {
            repairs::check_stability(self.cluster, self.results, "the mix", since_unix_ms).await?;
        }
        Ok((window, result))
    }

    async fn repair(
        &mut self,
        mix: &Mix,
        name: &str,
        step: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        let timed = async {
            tokio::select! {
                outcome = step => outcome?,
                // Nothing restarts such a node, so the step would wait until its timeout.
                node = self.cluster.until_out_of_memory() => bail!("{node} has run out of memory"),
            }
            let time = started.elapsed();
            sleep(AFTER_REPAIR).await;
            anyhow::Ok(time)
        };
        let (window, time) = mix.during(self.pace(), &self.cluster.processes(), timed).await;

        let met = window.wrong.is_empty() && window.per_second > 0.0;
        let row = format!("the mix during the {name}");
        self.results.check(&row, window.to_string(), "no wrong result", met);
        let seconds = time.with_context(|| name.to_owned())?.as_secs_f64();
        self.results.check(name, format!("{seconds:.0} s"), "completes", true);
        Ok(())
    }

    /// Compares the last third of the mix with the second, because history grows during the first.
    fn check_disks(&mut self, thirds_mib: &[f64; 3], window: &Window) {
        let [first, second, last] = thirds_mib;
        // Beside gigabytes of objects, even a disk that reclaims nothing grows by only a few per cent. So the measure is
        // the values that were written meanwhile, of which such a disk keeps about half after compression.
        let written_mib = window.value_bytes as f64 / 3.0 / f64::from(1 << 20);
        self.results.check(
            "a node's disk in each third of the mix",
            format!(
                "{first:.0}, {second:.0}, {last:.0} MiB; {written_mib:.0} MiB of values in each"
            ),
            "grows by at most a quarter of the values",
            last - second <= written_mib / 4.0,
        );
    }

    fn compare(&mut self, name: &str, large_ms: Option<f64>, small_ms: Option<f64>) {
        let ratio = large_ms.zip(small_ms).map_or(f64::NAN, |(large, small)| large / small);
        let row = format!("p99 of {name}, large / small");
        self.results.check(&row, format!("{ratio:.2}"), "at most 2", ratio <= 2.0);
    }

    fn pace(&self) -> Pace {
        Pace::Open(self.bench.extent.mix_rate as f64)
    }
}

/// Returns the space that an average node takes in each third of a time. Compactions make single samples vary widely.
async fn sample_disks(cluster: &Cluster, time: Duration) -> anyhow::Result<[f64; 3]> {
    let mut next = Instant::now();
    let mut thirds_mib = [0.0; 3];
    for mean in &mut thirds_mib {
        for _ in 0..DISK_SAMPLES {
            next += time / 3 / DISK_SAMPLES;
            sleep_until(next).await;
            *mean += mean_disk_mib(cluster).await? as f64 / f64::from(DISK_SAMPLES);
        }
    }
    Ok(thirds_mib)
}

async fn mean_disk_mib(cluster: &Cluster) -> anyhow::Result<u64> {
    let mut total = 0;
    for node in &cluster.nodes {
        total += disk_mib(&node.directory).await?;
    }
    Ok(total / cluster.nodes.len() as u64)
}
