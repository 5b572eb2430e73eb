//! `make bench`: three nodes of Plinth and of etcd on loopback, taking turns in one
//! run, under the same load, and what comes of it as Markdown tables.
//!
//! - [`headline`]: Plinth beside etcd, both over gRPC.
//! - [`sizes`]: throughput, latency and processor time by data size.
//! - [`costs`]: what TLS, users or another build cost.
//! - [`starts`]: from empty directories, and from `kill -9` of everything, to the first commit.
//! - [`failures`]: the longest gap in acknowledged commits when one process is killed.
//! - [`large`]: `make test-large`, with more data than memory.
//! - [`chart`]: throughput against data size.
//!
//! Absolute figures say something about the machine; the ratios are what is compared.

mod chart;
mod costs;
mod etcd;
mod failures;
mod figure;
mod fill;
mod headline;
mod history;
mod http;
mod kubernetes;
mod large;
mod leases;
mod machine;
mod plinth;
mod processes;
mod sizes;
mod starts;
mod status;
mod system;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Parser, ValueEnum};
use plinth_runtime::Runtime;

use crate::headline::Loads;

/// Compares Plinth with etcd on this machine.
#[derive(Debug, Parser)]
struct Cli {
    /// The executable of Plinth
    #[arg(long, value_name = "FILE", env = "BENCH_PLINTH")]
    plinth: PathBuf,
    /// The executable of etcd; without it only Plinth is measured
    #[arg(long, value_name = "FILE", env = "BENCH_ETCD")]
    etcd: Option<PathBuf>,
    #[arg(long, value_name = "JARS")]
    /// Another executable of Plinth, such as an earlier release's, for `costs`
    #[arg(long, value_name = "FILE", env = "BENCH_BEFORE")]
    before: Option<PathBuf>,
    /// Where the clusters keep their data while they run: a directory on the disk to measure
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Where the figures are written as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// The directory for the chart and the figures that it is drawn from
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    output: PathBuf,
    /// A short run: less time, fewer keys, fewer repetitions
    #[arg(long, env = "BENCH_QUICK", value_parser = clap::builder::FalseyValueParser::new())]
    quick: bool,
    /// What to measure, separated by commas
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        env = "BENCH_PARTS",
        default_value = "headline,sizes,costs,starts,failures,history,leases"
    )]
    parts: Vec<Part>,
    /// The number of keys for `headline` [default: 2000000]
    #[arg(long, env = "BENCH_KEYS", value_parser = positive())]
    keys: Option<u64>,
    /// How long each figure is measured [default: 20]
    #[arg(long, env = "BENCH_SECONDS", value_parser = positive())]
    seconds: Option<u64>,
    /// How often each figure is measured; the median is reported [default: 3 for `headline`, otherwise 1]
    #[arg(long, env = "BENCH_RUNS", value_parser = positive())]
    runs: Option<u64>,
    #[command(flatten)]
    sizes: sizes::SizesArgs,
    #[command(flatten)]
    large: large::LargeArgs,
}

fn positive() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(1..)
}

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Reads and writes beside etcd, both over gRPC, with 1 to 4,096 clients, and a load like that of Kubernetes
    Headline,
    /// Only the load like that of Kubernetes
    Kubernetes,
    /// GET and PUT of the HTTP API beside etcd at several data sizes
    Sizes,
    /// TLS, users, another build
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
    /// Only redraw the chart from saved figures
    Chart,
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
    /// How often a start is measured.
    starts: usize,
    /// How often each kind of process is killed.
    kills: usize,
}

impl Extent {
    const FULL: Extent = Extent {
        headline_keys: headline::KEYS,
        keys: 200_000,
        measure: Duration::from_secs(20),
        warm_up: Duration::from_secs(2),
        runs: 1,
        starts: 10,
        kills: 20,
    };
    const QUICK: Extent = Extent {
        headline_keys: 200_000,
        keys: 5_000,
        measure: Duration::from_secs(2),
        warm_up: Duration::from_millis(500),
        runs: 1,
        starts: 3,
        kills: 3,
    };
}

/// What every part needs.
struct Bench {
    world: Runtime,
    plinth: PathBuf,
    etcd: Option<PathBuf>,
    before: Option<PathBuf>,
    data_dir: PathBuf,
    output: PathBuf,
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
    let result = runtime.block_on(run(cli));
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
    let preset = if cli.quick { Extent::QUICK } else { Extent::FULL };
    std::fs::create_dir_all(&cli.output)?;
    let bench = Bench {
        world: Runtime::real(),
        plinth: cli.plinth,
        etcd: cli.etcd,
        before: cli.before,
        data_dir: cli.data_dir,
        output: cli.output,
        extent: Extent {
            headline_keys: cli.keys.unwrap_or(preset.headline_keys),
            measure: cli.seconds.map_or(preset.measure, Duration::from_secs),
            runs: cli.runs.unwrap_or(preset.runs),
            ..preset
        },
    };
    let machine = machine::describe(&bench)?;
    println!("{machine}");
    let mut found = serde_json::Map::new();
    found.insert("machine".to_owned(), machine.lines().skip(2).collect());
    let mut missed = 0;
    let runs = cli.runs.unwrap_or(if cli.quick { 1 } else { headline::RUNS });
    for part in &cli.parts {
        let (name, figures) = match part {
            Part::Headline => ("headline", headline::run(&bench, runs, Loads::All).await?),
            Part::Kubernetes => ("kubernetes", headline::run(&bench, runs, Loads::Mix).await?),
            Part::Sizes => ("sizes", sizes::run(&bench, &cli.sizes).await?),
            Part::Chart => continue,
            Part::Large => {
                let (results, count) = large::run(&bench, &cli.large).await?;
                missed += count;
                ("large", results)
            }
            Part::Costs => ("costs", costs::run(&bench).await?),
            Part::History => ("history", history::run(&bench).await?),
            Part::Leases => ("leases", leases::run(&bench).await?),
            Part::Starts => ("starts", starts::run(&bench).await?),
            Part::Failures => ("failures", failures::run(&bench).await?),
        };
        found.insert(name.to_owned(), figures);
        // After each part: an hour is not lost by the last minute.
        if let Some(file) = &cli.json {
            std::fs::write(file, serde_json::to_vec_pretty(&found)?)
                .with_context(|| format!("{} can't be written", file.display()))?;
        }
    }
    println!("Load average at the end: {}.", machine::load_average());
    chart::write(&bench.output)?;
    anyhow::ensure!(missed == 0, "the large trial missed {missed} of its targets");
    std::fs::remove_dir_all(&bench.data_dir).ok();
    Ok(())
}
