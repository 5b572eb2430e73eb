//! The large trial's phase `kubernetes`: the API servers' mix at a fixed rate, on a small cluster and then on a large one.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use plinth_load::Pace;
use serde::Serialize;
use tokio::time::{Instant, sleep, sleep_until};

use super::LargeArgs;
use super::api_server::ApiServer;
use super::cluster::{Cluster, Server, disk_mib};
use super::repairs::{self, START_TIMEOUT};
use super::results::Results;
use crate::Bench;
use crate::kubernetes::{Mix, POD_BYTES, Size, Window};
use crate::status::{StatusClient, wait_for};
use crate::table::median;

/// Plinth's default history, which is twice the API server's default interval between compactions.
const DEFAULT_RETENTION: Duration = Duration::from_secs(600);
/// The small cluster gets the mix for this part of the large one's time.
const SMALL_TIME_DIVISOR: u32 = 6;
/// Plinth begins to move values when its garbage is half of the live ones, which the mix needs over an hour for. So the
/// filling leaves a little more than that. etcd reuses free pages at once, and needs no such start.
const AGING_PERCENT: u64 = 60;
/// The undisturbed mix is measured in thirds, each of which is one sample of the manual's figures.
const THIRDS: u32 = 3;
/// The number of times that the disks are measured in each third.
const DISK_SAMPLES: u32 = 20;
/// The mix continues for this long after a repair, so that its window includes the node's return.
const AFTER_REPAIR: Duration = Duration::from_secs(5);

/// One system's figures for the manual. Those of a step that was not reached are absent.
#[derive(Default, Serialize)]
pub(super) struct Figures {
    small_pods: u64,
    pods: u64,
    pod_bytes: usize,
    fixed_rate: u64,
    release: crate::kubernetes::Release,
    memory_mib: u64,
    /// The planned time of the undisturbed mix on the large cluster.
    seconds: u64,
    /// The thirds of the undisturbed mix on each cluster.
    small: Vec<Window>,
    large: Vec<Window>,
    fill_seconds: Option<f64>,
    /// An average node's disk in each third of the undisturbed mix on the large cluster.
    disk_mib: Vec<f64>,
    /// Plinth's recoveries in that time.
    recoveries: Option<usize>,
    steps: BTreeMap<Step, Outcome>,
    /// The highest anonymous memory of any node.
    peak_memory_mib: Option<u64>,
    oom_kills: u64,
}

impl Figures {
    pub(super) fn record_memory(&mut self, cluster: &Cluster, limit_mib: u64) {
        let peaks = cluster.nodes.iter().filter_map(|node| node.peak_anonymous_bytes.get());
        self.memory_mib = limit_mib;
        self.peak_memory_mib = peaks.max().map(|bytes| bytes >> 20);
        self.oom_kills = cluster.nodes.iter().filter_map(|node| node.cgroup.oom_kills()).sum();
    }
}

/// Something that happens to the large cluster while the mix continues.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Step {
    ApiServerStart,
    Defragmentation,
    Restart,
    Replacement,
}

impl Step {
    fn name(self) -> &'static str {
        match self {
            Step::ApiServerStart => "start of kube-apiserver",
            Step::Defragmentation => "defragmentation",
            Step::Restart => "restart of a node",
            Step::Replacement => "replacement of a node",
        }
    }
}

#[derive(Default, Serialize)]
struct Outcome {
    /// `None` if the step did not complete.
    seconds: Option<f64>,
    /// The mix during the step.
    window: Option<Window>,
    /// `None` if there is no real API server.
    api_server_serves: Option<bool>,
}

pub(super) struct Trial<'a> {
    pub(super) bench: &'a Bench,
    pub(super) args: &'a LargeArgs,
    pub(super) cluster: &'a Cluster,
    pub(super) results: &'a mut Results,
    pub(super) figures: &'a mut Figures,
}

impl Trial<'_> {
    /// Measures the cluster with which the large one is compared.
    pub(super) async fn run_small(mut self) -> anyhow::Result<()> {
        let extent = self.bench.extent;
        *self.figures = Figures {
            small_pods: extent.mix_size.pods,
            pods: self.args.large_pods,
            pod_bytes: POD_BYTES,
            fixed_rate: extent.mix_rate,
            release: extent.mix_release,
            seconds: self.args.large_seconds,
            ..Figures::default()
        };

        let (mix, _) = self.start(extent.mix_size).await?;
        let time = Duration::from_secs(self.args.large_seconds) / SMALL_TIME_DIVISOR;
        for _ in 0..THIRDS {
            let (window, ()) = self.undisturbed(&mix, sleep(time / THIRDS)).await?;
            self.figures.small.push(window);
        }
        // The manual's count is that of the large cluster.
        self.figures.recoveries = None;
        Ok(())
    }

    pub(super) async fn run_large(mut self) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let aging_percent = if cluster.server == Server::Plinth { AGING_PERCENT } else { 0 };
        let size = Size { pods: self.args.large_pods, aging_percent, ..self.bench.extent.mix_size };
        let (mix, fill_seconds) = self.start(size).await?;
        self.figures.fill_seconds = Some(fill_seconds);

        let time = Duration::from_secs(self.args.large_seconds);
        for _ in 0..THIRDS {
            let disks = sample_disks(cluster, time / THIRDS);
            let (window, disk_mib) = self.undisturbed(&mix, disks).await?;
            self.figures.disk_mib.push(disk_mib?);
            self.figures.large.push(window);
        }
        self.check_disks();
        self.compare("updates", |window| window.update_p99_ms);
        self.compare("events", |window| window.event_p99_ms);

        // The real API server starts only now, because the small cluster did not share its processors with one.
        let mut api_server = None;
        if let Some(programs) = &self.args.kube_bin {
            api_server = self.start_api_server(&mix, programs).await;
        }
        let repaired = self.repair_all(&mix, &mut api_server).await;
        if let Some(api_server) = api_server {
            api_server.stop().await?;
        }
        repaired?;

        self.results
            .note("a node's disk at the end", format!("{} MiB", mean_disk_mib(cluster).await?));
        Ok(())
    }

    async fn repair_all(
        &mut self,
        mix: &Mix,
        api_server: &mut Option<ApiServer>,
    ) -> anyhow::Result<()> {
        let cluster = self.cluster;
        // A repair that fails ends the trial. A member of etcd that has been away may never catch up, so this one comes first.
        if cluster.server == Server::Etcd {
            self.repair(mix, api_server, Step::Defragmentation, repairs::defragment(cluster))
                .await?;
        }

        // An imitated API server does not return to a node that it has left, so each step takes another node.
        let restart = repairs::restart(cluster, &cluster.nodes[2]);
        self.repair(mix, api_server, Step::Restart, restart).await?;
        let replacement = repairs::replace(cluster, &cluster.nodes[1]);
        self.repair(mix, api_server, Step::Replacement, replacement).await
    }

    /// Starts and fills the cluster. Returns its mix, and the seconds that the filling took.
    async fn start(&mut self, size: Size) -> anyhow::Result<(Mix, f64)> {
        let cluster = self.cluster;
        let wait_until_healthy = || {
            wait_for("the cluster", START_TIMEOUT, async || repairs::ensure_healthy(cluster).await)
        };
        cluster.start()?;
        wait_until_healthy().await?;

        // Plinth's history must be full after the first third of the mix, for the check of its disks. etcd has no such check,
        // and only needs the time for two compactions.
        let time = Duration::from_secs(self.args.large_seconds);
        let longest = if cluster.server == Server::Plinth { time / 3 } else { time * 2 / 3 };
        let retention = DEFAULT_RETENTION.min(longest);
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
        let seconds = started.elapsed().as_secs_f64();
        let result = format!("{seconds:.0} s");
        self.results.note(&format!("creating {} pods, {gigabytes:.2} GB", size.pods), result);
        Ok((mix, seconds))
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
            let check =
                repairs::check_stability(self.cluster, self.results, "the mix", since_unix_ms);
            *self.figures.recoveries.get_or_insert(0) += check.await?;
        }
        Ok((window, result))
    }

    /// Starts a real API server under the mix. Its failure is a missed target, and the trial continues without it.
    async fn start_api_server(&mut self, mix: &Mix, programs: &Path) -> Option<ApiServer> {
        let step = Step::ApiServerStart;
        let start = async {
            let (mut api_server, seconds) = ApiServer::start(programs, self.cluster).await?;
            let probe = api_server.probe().await;
            anyhow::Ok((api_server, seconds, probe))
        };
        let (window, started) = mix.during(self.pace(), &self.cluster.processes(), start).await;
        self.record_mix(step, window);

        let (api_server, seconds, probe) = self.results.completed(step.name(), started)?;
        self.record_completion(step, seconds, Some(probe));
        Some(api_server)
    }

    async fn repair(
        &mut self,
        mix: &Mix,
        api_server: &mut Option<ApiServer>,
        step: Step,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        // An interruption must leave the step in the figures, as one that did not complete.
        self.figures.steps.insert(step, Outcome::default());

        let started = Instant::now();
        let timed = async {
            tokio::select! {
                outcome = work => outcome?,
                // Nothing restarts such a node, so the step would wait until its timeout.
                node = self.cluster.until_out_of_memory() => bail!("{node} has run out of memory"),
            }
            let seconds = started.elapsed().as_secs_f64();

            sleep(AFTER_REPAIR).await;
            match api_server {
                Some(api_server) => Ok((seconds, Some(api_server.probe().await))),
                None => Ok((seconds, None)),
            }
        };
        let (window, repaired) = mix.during(self.pace(), &self.cluster.processes(), timed).await;
        self.record_mix(step, window);

        let (seconds, probe) = repaired.context(step.name())?;
        self.record_completion(step, seconds, probe);
        Ok(())
    }

    fn record_mix(&mut self, step: Step, window: Window) {
        let met = window.wrong.is_empty() && window.per_second > 0.0;
        let row = format!("the mix during the {}", step.name());
        self.results.check(&row, window.to_string(), "no wrong result", met);
        self.figures.steps.entry(step).or_default().window = Some(window);
    }

    /// Records the time of a step, and the probe of the real API server after it.
    fn record_completion(&mut self, step: Step, seconds: f64, probe: Option<anyhow::Result<f64>>) {
        let outcome = self.figures.steps.entry(step).or_default();
        outcome.seconds = Some(seconds);
        self.results.check(step.name(), format!("{seconds:.0} s"), "completes", true);

        let Some(probe) = probe else { return };
        outcome.api_server_serves = Some(probe.is_ok());
        let row = format!("objects through kube-apiserver after the {}", step.name());
        if let Some(seconds) = self.results.completed(&row, probe) {
            self.results.check(&row, format!("{seconds:.1} s"), "completes", true);
        }
    }

    /// Compares the last third of the mix with the second, because history grows during the first.
    fn check_disks(&mut self) {
        let (&[first, second, last], [.., window]) =
            (self.figures.disk_mib.as_slice(), self.figures.large.as_slice())
        else {
            unreachable!("each third has been measured");
        };
        // Beside gigabytes of objects, even a disk that reclaims nothing grows by only a few per cent. So the measure is
        // the values that were written meanwhile, all of which such a disk keeps.
        let written_mib = window.value_bytes as f64 / f64::from(1 << 20);
        self.results.check(
            "a node's disk in each third of the mix",
            format!(
                "{first:.0}, {second:.0}, {last:.0} MiB; {written_mib:.0} MiB of values in the last"
            ),
            "grows by at most a quarter of the values",
            last - second <= written_mib / 4.0,
        );
    }

    /// Compares the medians of a figure's samples on the two clusters.
    fn compare(&mut self, name: &str, figure: fn(&Window) -> Option<f64>) {
        let [large_ms, small_ms] = [&self.figures.large, &self.figures.small]
            .map(|thirds| median(&thirds.iter().filter_map(figure).collect::<Vec<_>>()));
        let ratio = large_ms.zip(small_ms).map_or(f64::NAN, |(large, small)| large / small);
        let row = format!("p99 of {name}, large / small");
        self.results.check(&row, format!("{ratio:.2}"), "at most 2", ratio <= 2.0);
    }

    fn pace(&self) -> Pace {
        Pace::Open(self.bench.extent.mix_rate as f64)
    }
}

/// Returns the mean space in MiB that an average node takes during a time. Compactions make single samples vary widely.
async fn sample_disks(cluster: &Cluster, time: Duration) -> anyhow::Result<f64> {
    let mut next = Instant::now();
    let mut total_mib = 0;
    for _ in 0..DISK_SAMPLES {
        next += time / DISK_SAMPLES;
        sleep_until(next).await;
        total_mib += mean_disk_mib(cluster).await?;
    }
    Ok(total_mib as f64 / f64::from(DISK_SAMPLES))
}

async fn mean_disk_mib(cluster: &Cluster) -> anyhow::Result<u64> {
    let mut total = 0;
    for node in &cluster.nodes {
        total += disk_mib(&node.directory).await?;
    }
    Ok(total / cluster.nodes.len() as u64)
}
