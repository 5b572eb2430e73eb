//! The fields of the results files that the manual uses. `tools/bench` writes them, with a list of the runs of each measurement.

use std::collections::BTreeMap;
use std::ops::Deref;

use anyhow::{anyhow, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::format::label;
use super::samples::Samples;

/// Fewer runs show no spread.
const MIN_RUNS: u32 = 3;
const REMEDY: &str = "run that part of `make bench` in full, with etcd";

/// The contents of the results files, by their names.
pub(super) type Files = BTreeMap<String, Value>;

pub(super) struct Results {
    pub(super) headline: Part<Vec<Load>>,
    pub(super) kubernetes: Part<Kubernetes>,
    pub(super) tenants: Part<Tenants>,
    pub(super) patterns: Part<Patterns>,
    pub(super) failures: Part<Failures>,
    pub(super) starts: Part<Starts>,
    pub(super) idle: Part<Idle>,
    pub(super) capacity: Part<Capacity>,
    pub(super) imperfect: Part<Imperfect>,
    /// The halves of the large trial's phase `kubernetes`, which may be measured in separate runs.
    pub(super) large_etcd: Part<Large>,
    pub(super) large_plinth: Part<Large>,
}

impl Results {
    /// Takes each part from the last file that has it. Refuses patterns and faults that were cut short, which could
    /// leave out the loads where Plinth loses.
    pub(super) fn select(files: &Files) -> anyhow::Result<Results> {
        let runs = |settings: &Settings| settings.runs;
        let kills = |settings: &Settings| settings.kills;
        let mut results = Results {
            headline: Part::repeated(files, "headline", runs)?,
            kubernetes: Part::repeated(files, "kubernetes", runs)?,
            tenants: Part::repeated(files, "tenants", runs)?,
            patterns: Part::repeated(files, "patterns", runs)?,
            failures: Part::repeated(files, "failures", kills)?,
            starts: Part::repeated(files, "starts", kills)?,
            idle: Part::repeated(files, "idle", runs)?,
            capacity: Part::repeated(files, "capacity", runs)?,
            imperfect: Part::repeated(files, "imperfect", runs)?,
            large_etcd: Part::last(files, "large/kubernetes/etcd")?,
            large_plinth: Part::last(files, "large/kubernetes/plinth")?,
        };
        // This part mounts its own disks.
        results.imperfect.run.machine.is_in_memory = true;

        ensure!(results.patterns.is_complete, "the results lack some patterns; {REMEDY}");
        ensure!(results.imperfect.has_default_lengths, "the faults were cut short; {REMEDY}");
        ensure!(results.tenants.is_complete(), "the tenants' trial did not finish; {REMEDY}");
        let has_samples = [&results.large_etcd, &results.large_plinth]
            .iter()
            .all(|half| half.small.len().min(half.large.len()) >= MIN_RUNS as usize);
        ensure!(has_samples, "the large trial ended during its load; run `make test-large` again");
        let has_ratios = results.headline.iter().all(|load| !load.ratio().is_nan());
        ensure!(has_ratios, "the part headline lacks etcd, or a process per service; {REMEDY}");
        Ok(results)
    }
}

/// The figures of one part of the benchmark, and the run that measured them.
pub(super) struct Part<T> {
    pub(super) run: Run,
    figures: T,
}

impl<T: DeserializeOwned> Part<T> {
    fn last(files: &Files, name: &str) -> anyhow::Result<Part<T>> {
        for (file, results) in files.iter().rev() {
            let Some(figures) = results.pointer(&format!("/{name}")) else { continue };
            let unusable = |error| anyhow!("cannot use {name} of {file}: {error}; {REMEDY}");
            return Ok(Part {
                run: Run::deserialize(results).map_err(unusable)?,
                figures: T::deserialize(figures).map_err(unusable)?,
            });
        }
        bail!("no results file has {name}; {REMEDY}")
    }

    fn repeated(files: &Files, name: &str, count: fn(&Settings) -> u32) -> anyhow::Result<Part<T>> {
        let part = Part::last(files, name)?;
        ensure!(
            count(&part.run.settings) >= MIN_RUNS,
            "the manual needs {MIN_RUNS} runs of {name}"
        );
        Ok(part)
    }
}

impl<T> Deref for Part<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.figures
    }
}

/// The conditions of one results file.
#[derive(Deserialize)]
pub(super) struct Run {
    pub(super) build: Build,
    pub(super) etcd_version: String,
    pub(super) machine: Machine,
    pub(super) settings: Settings,
}

impl Run {
    /// Names the executable. A build between two releases still reports the earlier one's number.
    pub(super) fn executable(&self) -> String {
        if self.build.is_release {
            label(&self.build.version)
        } else {
            "a development build of Plinth".to_owned()
        }
    }

    /// Says where the run kept its data.
    pub(super) fn medium(&self) -> &'static str {
        if self.machine.is_in_memory { "disks in memory" } else { "data on disk" }
    }

    /// Returns the sentence that dates a block's figures.
    pub(super) fn origin(&self) -> String {
        format!(
            "Measured on {} with {}: {}, beside {}.",
            self.machine.date,
            self.medium(),
            self.executable(),
            self.etcd_version
        )
    }
}

#[derive(Deserialize)]
pub(super) struct Build {
    pub(super) version: String,
    /// True for the executable of `make release`.
    pub(super) is_release: bool,
    pub(super) description: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Machine {
    pub(super) date: String,
    pub(super) cores: u32,
    pub(super) processor: String,
    pub(super) memory_mib: f64,
    /// True if the clusters' directories were on a tmpfs.
    #[serde(default)]
    pub(super) is_in_memory: bool,
    pub(super) syncs_per_second: f64,
    pub(super) load_average: String,
}

#[derive(Deserialize)]
pub(super) struct Settings {
    pub(super) keys: u32,
    pub(super) seconds: f64,
    pub(super) warm_up_seconds: f64,
    pub(super) runs: u32,
    pub(super) kills: u32,
    pub(super) memory_gib: u32,
}

/// The runs of one measurement, on etcd and on both deployments of Plinth.
#[derive(Deserialize)]
pub(super) struct Systems<T> {
    pub(super) etcd: Vec<T>,
    #[serde(rename = "plinth-per-service")]
    pub(super) per_service: Vec<T>,
    /// Empty if this deployment was not measured.
    #[serde(rename = "plinth-per-node", default = "Vec::new")]
    pub(super) per_node: Vec<T>,
}

impl<T> Systems<T> {
    pub(super) fn named(&self) -> [(&'static str, &[T]); 3] {
        [
            ("etcd", &self.etcd),
            ("Plinth, a process per service", &self.per_service),
            ("Plinth, a process per node", &self.per_node),
        ]
    }
}

/// Divides Plinth's median by etcd's. Returns NaN if one is missing.
pub(super) fn ratio<T, V: Into<Option<f64>>>(
    plinth: &[T],
    etcd: &[T],
    figure: impl Fn(&T) -> V,
) -> f64 {
    Samples::of(plinth, &figure).median() / Samples::of(etcd, &figure).median()
}

#[derive(Deserialize)]
pub(super) struct Load {
    pub(super) operation: String,
    pub(super) clients: u32,
    pub(super) systems: Systems<Throughput>,
}

impl Load {
    /// Returns the rate of Plinth's default deployment, divided by etcd's.
    pub(super) fn ratio(&self) -> f64 {
        self.ratio_of(&self.systems.per_service)
    }

    pub(super) fn ratio_of(&self, plinth: &[Throughput]) -> f64 {
        ratio(plinth, &self.systems.etcd, |run| run.per_second)
    }

    /// Returns true if both rates of the ratio are valid.
    pub(super) fn is_valid(&self) -> bool {
        self.systems.per_service.iter().chain(&self.systems.etcd).all(|run| run.is_valid)
    }
}

#[derive(Deserialize)]
pub(super) struct Throughput {
    pub(super) per_second: f64,
    /// `None` if no request succeeded.
    pub(super) p99_ms: Option<f64>,
    /// `None` if no request ended.
    pub(super) cpu_us: Option<f64>,
    /// True if no request failed and the storages kept up.
    pub(super) is_valid: bool,
}

#[derive(Deserialize)]
pub(super) struct Kubernetes {
    pub(super) retention_seconds: u32,
    pub(super) fixed_rate: u32,
    /// The release of Kubernetes whose calls were sent.
    #[serde(default = "first_release")]
    pub(super) release: String,
    /// The requests in flight at saturation.
    pub(super) clients: u32,
    pub(super) nodes: u32,
    pub(super) pods: u32,
    #[serde(flatten)]
    pub(super) systems: Systems<Paces>,
}

/// Returns the release of Kubernetes in results that name none.
fn first_release() -> String {
    "1.34".to_owned()
}

impl Kubernetes {
    /// Returns the highest rate of Plinth's default deployment, divided by etcd's.
    pub(super) fn ratio(&self) -> f64 {
        ratio(&self.systems.per_service, &self.systems.etcd, |run| run.saturated.window.per_second)
    }

    /// Returns true if both rates of the ratio are valid.
    pub(super) fn is_valid(&self) -> bool {
        self.systems.per_service.iter().chain(&self.systems.etcd).all(|run| run.saturated.is_valid)
    }
}

/// The measurements of Kubernetes' load on one cluster.
#[derive(Deserialize)]
pub(super) struct Paces {
    pub(super) saturated: Measurement,
    pub(super) saturated_with_lists: Measurement,
    pub(super) fixed: Measurement,
    pub(super) fixed_with_lists: Measurement,
}

#[derive(Deserialize)]
pub(super) struct Measurement {
    #[serde(flatten)]
    pub(super) window: Window,
    pub(super) is_valid: bool,
}

/// One stretch of Kubernetes' load. A figure that could not be measured is `None`.
#[derive(Deserialize)]
pub(super) struct Window {
    pub(super) seconds: f64,
    pub(super) per_second: f64,
    pub(super) cpu_us: Option<f64>,
    pub(super) written_per_byte: Option<f64>,
    pub(super) update_p99_ms: Option<f64>,
    pub(super) event_p99_ms: Option<f64>,
    pub(super) list_ms: Option<f64>,
    pub(super) longest_pause_ms: f64,
    /// Failed requests and interrupted watches, by cause.
    pub(super) errors: BTreeMap<String, u32>,
    pub(super) wrong: BTreeMap<String, u32>,
}

/// One system in the large trial's phase `kubernetes`. The figures of a step that was not reached are absent.
#[derive(Deserialize)]
pub(super) struct Large {
    pub(super) small_pods: u32,
    pub(super) pods: u32,
    pub(super) pod_bytes: u32,
    pub(super) fixed_rate: u32,
    #[serde(default = "first_release")]
    pub(super) release: String,
    pub(super) memory_mib: u32,
    /// The planned time of the undisturbed load on the large cluster.
    pub(super) seconds: u32,
    /// The thirds of the undisturbed load on each cluster.
    pub(super) small: Vec<Window>,
    pub(super) large: Vec<Window>,
    pub(super) fill_seconds: Option<f64>,
    /// A node's disk in each window of `large`.
    pub(super) disk_mib: Vec<f64>,
    pub(super) recoveries: Option<u32>,
    pub(super) steps: BTreeMap<String, LargeStep>,
    pub(super) peak_memory_mib: Option<f64>,
    pub(super) oom_kills: u32,
}

#[derive(Deserialize)]
pub(super) struct LargeStep {
    /// `None` if the step did not complete.
    pub(super) seconds: Option<f64>,
    pub(super) window: Option<Window>,
    /// `None` if there was no real API server.
    pub(super) api_server_serves: Option<bool>,
}

#[derive(Deserialize)]
pub(super) struct Tenants {
    pub(super) imitated_tenants: u32,
    pub(super) seconds: f64,
    pub(super) systems: TenantSystems,
}

impl Tenants {
    /// Returns true if both systems have enough runs, each of which has reached the last phase without a failed one.
    fn is_complete(&self) -> bool {
        let is_whole = |run: &TenantRun| {
            run.contains_key("deletion") && run.values().all(|phase| phase.failure.is_none())
        };
        [&self.systems.etcd, &self.systems.plinth]
            .into_iter()
            .all(|runs| runs.len() >= MIN_RUNS as usize && runs.iter().all(is_whole))
    }
}

#[derive(Deserialize)]
pub(super) struct TenantSystems {
    pub(super) etcd: Vec<TenantRun>,
    pub(super) plinth: Vec<TenantRun>,
}

/// The phases by their names. etcd skips some.
pub(super) type TenantRun = BTreeMap<String, TenantPhase>;

/// The experience of the well-behaved tenants during one misbehaviour.
#[derive(Deserialize)]
pub(super) struct TenantPhase {
    pub(super) updates: Latency,
    pub(super) events: Latency,
    pub(super) generator: Generator,
    pub(super) errors: BTreeMap<String, u32>,
    pub(super) lost_watches: BTreeMap<String, u32>,
    /// The reason why the phase did not run as planned.
    failure: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Generator {
    /// How late the imitated tenants' timer fired.
    pub(super) lateness: Latency,
}

#[derive(Deserialize)]
pub(super) struct Latency {
    /// `None` if there was no sample.
    pub(super) p99_ms: Option<f64>,
}

#[derive(Deserialize)]
pub(super) struct Patterns {
    pub(super) seconds: f64,
    pub(super) is_quick: bool,
    is_complete: bool,
    pub(super) groups: Vec<Pattern>,
}

#[derive(Deserialize)]
pub(super) struct Pattern {
    pub(super) description: String,
    /// The system on which an error ended the pattern.
    pub(super) stopped_on: Option<String>,
    pub(super) rows: Vec<Case>,
}

#[derive(Deserialize)]
pub(super) struct Case {
    /// An `N` in the name stands for the size.
    pub(super) name: String,
    pub(super) size: u32,
    pub(super) etcd: Vec<Cost>,
    pub(super) plinth: Vec<Cost>,
}

impl Case {
    pub(super) fn ratio(&self) -> f64 {
        ratio(&self.plinth, &self.etcd, |run| run.cost_us)
    }
}

#[derive(Deserialize)]
pub(super) struct Cost {
    pub(super) cost_us: f64,
    pub(super) is_valid: bool,
}

#[derive(Deserialize)]
pub(super) struct Failures {
    pub(super) commits_per_second: f64,
    pub(super) kinds: Vec<Failure>,
}

#[derive(Deserialize)]
pub(super) struct Failure {
    /// The system and the process, such as `etcd: leader`.
    pub(super) killed: String,
    pub(super) median_ms: f64,
    pub(super) all_ms: Vec<f64>,
    pub(super) failed_commits: BTreeMap<String, u32>,
}

#[derive(Deserialize)]
pub(super) struct Starts {
    pub(super) starts: Vec<Start>,
}

#[derive(Deserialize)]
pub(super) struct Start {
    pub(super) system: String,
    pub(super) from: String,
    pub(super) all_ms: Vec<f64>,
}

#[derive(Deserialize)]
pub(super) struct Idle {
    pub(super) seconds: f64,
    pub(super) systems: Systems<Usage>,
}

#[derive(Deserialize)]
pub(super) struct Usage {
    pub(super) cpu_ms_per_second: f64,
    pub(super) memory_mib: f64,
}

#[derive(Deserialize)]
pub(super) struct Capacity {
    pub(super) gigabytes: u32,
    pub(super) value_bytes: u32,
    pub(super) runs: Vec<Fill>,
}

#[derive(Deserialize)]
pub(super) struct Fill {
    pub(super) megabytes_per_second: f64,
    pub(super) peak_memory_mib: f64,
    pub(super) recoveries: u32,
    pub(super) retries: u32,
}

#[derive(Deserialize)]
pub(super) struct Imperfect {
    has_default_lengths: bool,
    /// A trial that stopped lacks its figures, which fails the whole file.
    pub(super) rows: Vec<Trial>,
}

/// One run of one fault on one system. Times are in seconds.
#[derive(Deserialize)]
pub(super) struct Trial {
    pub(super) name: String,
    pub(super) description: String,
    pub(super) system: String,
    pub(super) pause: f64,
    pub(super) put_p50: f64,
    pub(super) failed: u32,
    /// Present if the trial measures only the cluster's start.
    pub(super) first_commit: Option<f64>,
    /// The share of the capacity that completes in time, under overload.
    pub(super) goodput: Option<f64>,
    pub(super) violations: Vec<String>,
}
