//! `make bench`: three nodes of Plinth and of etcd take turns on loopback, under the same load.
//!
//! Each [`Part`] prints Markdown tables and adds its figures to one results file, from which `cargo xtask docs` generates
//! `docs/reference/performance.md`. `tools/xtask/src/performance/results.rs` defines the fields that the manual needs.
//!
//! Absolute figures say something about the machine; the ratios are what is compared.

mod capacity;
mod contender;
mod costs;
mod etcd;
mod failures;
mod figure;
mod fill;
mod headline;
mod history;
mod http;
mod idle;
mod kubernetes;
mod large;
mod leases;
mod machine;
mod plinth;
mod processes;
mod starts;
mod status;
mod system;
mod table;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Parser, ValueEnum};
use plinth_runtime::Runtime;
use serde_json::{Value, json};

use crate::contender::{CONTENDERS, Contender};

/// Compares Plinth with etcd on this machine.
#[derive(Debug, Parser)]
struct Cli {
    /// The executable of Plinth
    #[arg(long, value_name = "FILE", env = "BENCH_PLINTH")]
    plinth: PathBuf,
    /// The executable of etcd; without it only Plinth is measured
    #[arg(long, value_name = "FILE", env = "BENCH_ETCD")]
    etcd: Option<PathBuf>,
    /// Record that the executable is the one that `make release` builds
    #[arg(long)]
    release_build: bool,
    /// How any other executable was built, for the results file
    #[arg(long, value_name = "TEXT", env = "BENCH_BUILD")]
    build: Option<String>,
    /// Where the clusters keep their data while they run: a directory on the disk to measure
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The results file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// A short run: less time, fewer keys, fewer repetitions
    #[arg(long, env = "BENCH_QUICK", value_parser = clap::builder::FalseyValueParser::new())]
    quick: bool,
    /// The parts to measure, separated by commas. If none is named, only the build and the machine are recorded
    #[arg(long, value_enum, value_delimiter = ',', env = "BENCH_PARTS")]
    parts: Vec<Part>,
    /// The systems for `headline`, `kubernetes`, `idle` and the large trial's phase `kubernetes`
    #[arg(long, value_enum, value_delimiter = ',', env = "BENCH_SYSTEMS", default_values_t = CONTENDERS)]
    systems: Vec<Contender>,
    #[command(flatten)]
    headline: headline::Selection,
    /// The number of keys for `headline` [default: 2000000]
    #[arg(long, env = "BENCH_KEYS", value_parser = positive())]
    keys: Option<u64>,
    /// How long each figure is measured [default: 20]
    #[arg(long, env = "BENCH_SECONDS", value_parser = positive())]
    seconds: Option<u64>,
    /// How often each figure is measured; the median is reported [default: 3]
    #[arg(long, env = "BENCH_RUNS", value_parser = positive())]
    runs: Option<u64>,
    /// How often each kind of process is killed, and each start is measured [default: 10]
    #[arg(long, env = "BENCH_KILLS")]
    kills: Option<NonZeroUsize>,
    /// The data for `capacity`, in GB [default: 10]
    #[arg(long, env = "BENCH_GIGABYTES", value_parser = positive())]
    gigabytes: Option<u64>,
    /// How long `kubernetes` keeps history, in seconds; a run takes 6.5 times as long [default: 60]
    #[arg(long, env = "BENCH_RETENTION", value_parser = clap::value_parser!(u64).range(4..=3_600))]
    retention: Option<u64>,
    /// The fixed rate of Kubernetes' requests, per second [default: 1000]
    #[arg(long, env = "BENCH_RATE", value_parser = positive())]
    rate: Option<u64>,
    /// The release of Kubernetes whose calls are sent
    #[arg(long, value_enum, env = "BENCH_KUBERNETES", default_value = "1.38")]
    kubernetes: kubernetes::Release,
    #[command(flatten)]
    large: large::LargeArgs,
}

fn positive() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(1..)
}

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Reads and writes beside etcd, both over gRPC, with 1 to 4,096 clients
    Headline,
    /// The sustained load of Kubernetes' API servers
    Kubernetes,
    /// Processor time and memory without requests
    Idle,
    /// Storing more large values than fit into memory
    Capacity,
    /// The HTTP API, with and without TLS and users
    Costs,
    /// Cold start, and `kill -9` of everything
    Starts,
    /// One process killed at a time
    Failures,
    /// Import and PUT with and without history
    History,
    /// The delay of a lock's expiry beside many other leases
    Leases,
    /// The trial of `make test-large`
    Large,
}

/// How much is measured.
#[derive(Clone, Copy, Debug)]
struct Extent {
    headline_keys: u64,
    /// The number of keys for `costs`.
    keys: u64,
    /// How long one figure is measured.
    measure: Duration,
    /// How long the load runs before.
    warm_up: Duration,
    /// How often a figure is measured; the median counts.
    runs: u64,
    /// How often each kind of process is killed, and each start is measured.
    kills: usize,
    /// The data for `capacity`.
    gigabytes: u64,
    /// How long both systems keep history in `kubernetes`. A measurement lasts as long.
    retention: Duration,
    /// The fixed rate of Kubernetes' requests, per second.
    mix_rate: u64,
    mix_size: kubernetes::Size,
    mix_release: kubernetes::Release,
}

impl Extent {
    const FULL: Extent = Extent {
        headline_keys: headline::KEYS,
        keys: 200_000,
        measure: Duration::from_secs(20),
        warm_up: Duration::from_secs(2),
        runs: 3,
        kills: 10,
        gigabytes: 10,
        retention: Duration::from_secs(60),
        mix_rate: 1_000,
        mix_size: kubernetes::Size { nodes: 5_000, pods: 10_000, aging_percent: 0 },
        mix_release: kubernetes::Release::V1_38,
    };
    const QUICK: Extent = Extent {
        headline_keys: 200_000,
        keys: 5_000,
        measure: Duration::from_secs(2),
        warm_up: Duration::from_millis(500),
        runs: 1,
        kills: 3,
        gigabytes: 1,
        retention: Duration::from_secs(6),
        mix_rate: 200,
        mix_size: kubernetes::Size { nodes: 600, pods: 1_000, aging_percent: 0 },
        mix_release: kubernetes::Release::V1_38,
    };

    /// Returns the preset that the command line selects, with its overrides.
    fn of(cli: &Cli) -> Extent {
        let preset = if cli.quick { Extent::QUICK } else { Extent::FULL };
        let measure = cli.seconds.map_or(preset.measure, Duration::from_secs);
        Extent {
            headline_keys: cli.keys.unwrap_or(preset.headline_keys),
            measure,
            warm_up: preset.warm_up.min(measure / 4),
            kills: cli.kills.map_or(preset.kills, NonZeroUsize::get),
            gigabytes: cli.gigabytes.unwrap_or(preset.gigabytes),
            runs: cli.runs.unwrap_or(preset.runs),
            retention: cli.retention.map_or(preset.retention, Duration::from_secs),
            mix_rate: cli.rate.unwrap_or(preset.mix_rate),
            mix_release: cli.kubernetes,
            ..preset
        }
    }
}

/// What every part needs.
struct Bench {
    world: Runtime,
    plinth: PathBuf,
    etcd: Option<PathBuf>,
    systems: Vec<Contender>,
    data_dir: PathBuf,
    extent: Extent,
}

impl Bench {
    /// An empty directory for a cluster.
    fn fresh(&self, name: &str) -> anyhow::Result<PathBuf> {
        let directory = self.data_dir.join(name);
        if directory.exists() {
            std::fs::remove_dir_all(&directory)
                .with_context(|| format!("{} can't be emptied", directory.display()))?;
        }
        std::fs::create_dir_all(&directory)?;
        Ok(directory)
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("bench: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = tokio::task::LocalSet::new().block_on(&runtime, run(cli));
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    let extent = Extent::of(&cli);
    let bench = Bench {
        world: Runtime::real(),
        plinth: cli.plinth,
        etcd: cli.etcd,
        systems: cli.systems,
        data_dir: cli.data_dir,
        extent,
    };

    let mut results = json!({
        "build": {
            "version": machine::plinth_version(&bench.plinth)?,
            "is_release": cli.release_build,
            "description": cli.build,
        },
        "etcd_version": bench.etcd.as_deref().map(machine::etcd_version),
        "machine": machine::describe(&bench)?,
        "settings": {
            "keys": bench.extent.headline_keys,
            "seconds": extent.measure.as_secs_f64(),
            "warm_up_seconds": bench.extent.warm_up.as_secs_f64(),
            "runs": bench.extent.runs,
            "kills": bench.extent.kills,
            "memory_gib": plinth::MEMORY_GIB,
        },
    });
    println!("# Benchmark\n\n```json\n{results:#}\n```\n");
    save(cli.json.as_deref(), &results)?;

    let mut missed = 0;
    let mut failed: Vec<&str> = Vec::new();
    for part in &cli.parts {
        let (name, figures) = match part {
            Part::Headline => ("headline", headline::run(&bench, &cli.headline).await),
            Part::Kubernetes => ("kubernetes", kubernetes::run(&bench).await),
            Part::Idle => ("idle", idle::run(&bench).await),
            Part::Capacity => ("capacity", capacity::run(&bench).await),
            Part::Large => {
                let (figures, count) = large::run(&bench, &cli.large).await?;
                missed += count;
                ("large", Ok(figures))
            }
            Part::Costs => ("costs", costs::run(&bench).await),
            Part::History => ("history", history::run(&bench).await),
            Part::Leases => ("leases", leases::run(&bench).await),
            Part::Starts => ("starts", starts::run(&bench).await),
            Part::Failures => ("failures", failures::run(&bench).await),
        };

        // Each part has its own clusters, so the others can still be measured after a failure.
        match figures {
            Ok(figures) => results[name] = figures,
            Err(error) => {
                eprintln!("bench: {name} failed: {error:#}");
                failed.push(name);
            }
        }

        // Save after each part, so that a later failure does not lose its figures.
        save(cli.json.as_deref(), &results)?;
    }
    println!("Load average at the end: {}.", machine::load_average());
    anyhow::ensure!(failed.is_empty(), "these parts failed: {}", failed.join(", "));
    anyhow::ensure!(missed == 0, "the large trial missed {missed} of its targets");
    std::fs::remove_dir_all(&bench.data_dir).ok();
    Ok(())
}

fn save(file: Option<&Path>, results: &Value) -> anyhow::Result<()> {
    let Some(file) = file else { return Ok(()) };
    std::fs::write(file, serde_json::to_vec_pretty(results)?)
        .with_context(|| format!("{} can't be written", file.display()))
}
