//! The fields of the results file that the manual uses. `tools/bench` writes them, with a list of the runs of each measurement.

use std::collections::BTreeMap;

use anyhow::{anyhow, ensure};
use serde::Deserialize;

use super::samples::Samples;

/// Fewer runs show no spread.
const MIN_RUNS: u32 = 3;

#[derive(Deserialize)]
pub(super) struct Results {
    pub(super) build: Build,
    pub(super) etcd_version: String,
    pub(super) machine: Machine,
    pub(super) settings: Settings,
    pub(super) headline: Vec<Load>,
    pub(super) kubernetes: Systems<Kubernetes>,
    pub(super) patterns: Patterns,
    pub(super) failures: Failures,
    pub(super) starts: Starts,
    pub(super) idle: Idle,
    pub(super) capacity: Capacity,
    pub(super) imperfect: Imperfect,
}

impl Results {
    /// Refuses an incomplete run, which could leave out the loads where Plinth loses.
    pub(super) fn parse(text: &str) -> anyhow::Result<Results> {
        let remedy = "run `make bench` with etcd and all default parts";
        let results: Results = serde_json::from_str(text)
            .map_err(|error| anyhow!("cannot use the benchmark's results: {error}; {remedy}"))?;
        ensure!(results.patterns.is_complete, "the results lack some patterns; {remedy}");

        let Settings { runs, kills, .. } = results.settings;
        ensure!(runs.min(kills) >= MIN_RUNS, "the manual needs {MIN_RUNS} runs of each figure");
        ensure!(results.imperfect.has_default_lengths, "the faults were cut short; {remedy}");
        Ok(results)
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
    #[serde(rename = "plinth-per-node")]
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

/// Divides Plinth's median by etcd's.
fn ratio<T>(plinth: &[T], etcd: &[T], figure: impl Fn(&T) -> f64) -> f64 {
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
    pub(super) updates_per_second: f64,
    /// The median and the 99th percentile.
    pub(super) update_ms: [f64; 2],
    pub(super) event_ms: [f64; 2],
    pub(super) list_ms: f64,
}

impl Systems<Kubernetes> {
    /// Returns the rate of Plinth's default deployment, divided by etcd's.
    pub(super) fn ratio(&self) -> f64 {
        ratio(&self.per_service, &self.etcd, |run| run.updates_per_second)
    }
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
