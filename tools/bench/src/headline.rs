//! Plinth beside etcd on etcd's own protocol, with one generator and in alternating runs.
//!
//! Each system is filled once, and every run begins with that data. The systems take turns: one is started, measured and
//! stopped before the next one starts, so a slow minute of the machine cannot favour the same system in all runs.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use plinth_load::{CpuMeter, Import, Load, Mix, Operation, Order, Protocol};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::Bench;
use crate::figure::{self, Figure};
use crate::fill::fill;
use crate::kubernetes::{self, MixResult};
use crate::plinth::{Deployment, Plinth};
use crate::status::StatusClient;
use crate::system::System;
use crate::table::Table;

/// The data size at which the goals apply.
pub(crate) const KEYS: u64 = 2_000_000;
/// The runs of each figure, unless the command line says otherwise.
pub(crate) const RUNS: u64 = 3;
/// A system is idle once it has used less than an eighth of a processor for this long.
const IDLE_SAMPLE: Duration = Duration::from_secs(3);
const IDLE_LIMIT: Duration = Duration::from_secs(60);

/// An operation's name, its numbers of clients, and the ratios to etcd that Plinth should reach with the first of them.
type Case = (&'static str, Operation, &'static [usize], [f64; 3]);

/// Reads come first, because etcd's reads get slower after writes.
const CASES: [Case; 4] = [
    ("get", Operation::Get, &[1, 64, 512, 4_096], [1.3, 2.5, 2.5]),
    ("range of 100 keys", Operation::Range, &[1, 64, 512], [1.2, 1.5, 1.5]),
    ("compare-and-put", Operation::Transaction, &[1, 64, 512], [1.2, 2.0, 2.0]),
    ("put", Operation::Put, &[1, 64, 512, 4_096], [1.3, 2.0, 2.0]),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Contender {
    Etcd,
    Plinth(Deployment),
}

const CONTENDERS: [Contender; 3] = [
    Contender::Etcd,
    Contender::Plinth(Deployment::ProcessPerNode),
    Contender::Plinth(Deployment::ProcessPerService),
];

impl Contender {
    fn name(self) -> &'static str {
        match self {
            Contender::Etcd => "etcd",
            Contender::Plinth(Deployment::ProcessPerNode) => "plinth-per-node",
            Contender::Plinth(Deployment::ProcessPerService) => "plinth-per-service",
        }
    }

    async fn start(self, bench: &Bench, directory: &Path) -> anyhow::Result<System> {
        let mut system = match self {
            Contender::Etcd => System::start(bench, Protocol::EtcdGrpc, directory)?,
            Contender::Plinth(deployment) => {
                System::Plinth(Plinth::start_with_etcd_port(&bench.plinth, directory, deployment)?)
            }
        };
        system.settled().await?;
        Ok(system)
    }
}

/// The loads to measure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loads {
    All,
    /// Only the one like that of Kubernetes.
    Mix,
}

pub(crate) async fn run(bench: &Bench, runs: u64, loads: Loads) -> anyhow::Result<Value> {
    let mut clusters: Vec<(Contender, PathBuf)> = Vec::new();
    for contender in CONTENDERS {
        if contender != Contender::Etcd || bench.etcd.is_some() {
            let directory = bench.fresh(&format!("headline-{}", contender.name()))?;
            prepare(bench, contender, &directory).await.context(contender.name())?;
            copy(&directory, &filled(&directory))?;
            clusters.push((contender, directory));
        }
    }
    let (mut figures, mut mixes) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        for (contender, directory) in &clusters {
            if loads == Loads::All {
                copy(&filled(directory), directory)?;
                let measured = measure(bench, *contender, directory).await;
                figures.extend(measured.context(contender.name())?);
            }
            // The writes above would otherwise slow etcd's lists.
            copy(&filled(directory), directory)?;
            let mix = measure_mix(bench, *contender, directory).await.context(contender.name())?;
            mixes.push((contender.name(), mix));
        }
    }
    for (_, directory) in clusters {
        std::fs::remove_dir_all(filled(&directory))?;
        std::fs::remove_dir_all(directory)?;
    }
    if loads == Loads::All {
        println!("## Beside etcd, over gRPC\n\nMedians of {runs} runs.\n\n{}", show(&figures));
    }
    println!("### Like Kubernetes\n\nThe run with the median rate.\n\n{}", show_mixes(&mixes));
    Ok(json!({ "figures": figures, "kubernetes": mixes }))
}

/// Returns where a system's data is kept as it was after filling.
fn filled(directory: &Path) -> PathBuf {
    directory.with_extension("filled")
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    if to.exists() {
        std::fs::remove_dir_all(to)?;
    }
    let status = Command::new("cp").arg("--archive").arg(from).arg(to).status()?;
    anyhow::ensure!(status.success(), "cannot copy {}", from.display());
    // The copy would otherwise reach the disk during a measurement.
    rustix::fs::syncfs(std::fs::File::open(to)?)?;
    Ok(())
}

async fn prepare(bench: &Bench, contender: Contender, directory: &Path) -> anyhow::Result<()> {
    let (system, keys) = (contender.start(bench, directory).await?, bench.extent.headline_keys);
    let load = load(bench, &system, Operation::Put).await?;
    fill(bench, &Import::new(keys, Order::Sorted), &load, keys).await?;
    stop(system).await
}

async fn measure(
    bench: &Bench,
    contender: Contender,
    directory: &Path,
) -> anyhow::Result<Vec<Figure>> {
    let system = contender.start(bench, directory).await?;
    let (status, mut figures) = (status(&system)?, Vec::new());
    wait_until_idle(&system).await?;
    eprintln!("bench: measuring {}", contender.name());
    for (name, operation, client_counts, _) in CASES {
        for &connections in client_counts {
            let load = Load { connections, ..load(bench, &system, operation).await? };
            let figure = Figure::measure_with_lag(bench, name, load, status.as_ref()).await?;
            figures.push(Figure { system: contender.name().to_owned(), ..figure });
        }
    }
    stop(system).await?;
    Ok(figures)
}

async fn measure_mix(
    bench: &Bench,
    contender: Contender,
    directory: &Path,
) -> anyhow::Result<MixResult> {
    let system = contender.start(bench, directory).await?;
    wait_until_idle(&system).await?;
    let mix = kubernetes::measure(bench, &grpc_url(&system).await?).await?;
    eprintln!("bench: {mix:.1?}");
    stop(system).await?;
    Ok(mix)
}

/// Waits for background work, such as warming caches after a start, which would otherwise count against the next figures.
async fn wait_until_idle(system: &System) -> anyhow::Result<()> {
    let (processes, started) = (system.processes()?, Instant::now());
    loop {
        let mut meter = CpuMeter::start(&processes);
        sleep(IDLE_SAMPLE).await;
        if meter.read().is_none_or(|used| used < IDLE_SAMPLE / 8) {
            eprintln!("bench: idle after {} s", started.elapsed().as_secs());
            return Ok(());
        }
        if started.elapsed() > IDLE_LIMIT {
            eprintln!("bench: still busy after {} s; measuring anyway", IDLE_LIMIT.as_secs());
            return Ok(());
        }
    }
}

/// Stops a system once it has applied its writes, so that its next run does not begin with that work.
async fn stop(mut system: System) -> anyhow::Result<()> {
    if let Some(status) = status(&system)? {
        status.wait_after_writes().await?;
    }
    system.stop().await
}

fn status(system: &System) -> anyhow::Result<Option<StatusClient>> {
    matches!(system, System::Plinth(_)).then(|| StatusClient::new(&system.urls()[0])).transpose()
}

async fn grpc_url(system: &System) -> anyhow::Result<String> {
    match system {
        System::Plinth(plinth) => Ok(plinth.etcd_url().context("no etcd port")?.to_owned()),
        System::Etcd(_) => system.best_url().await,
    }
}

async fn load(bench: &Bench, system: &System, operation: Operation) -> anyhow::Result<Load> {
    let url = grpc_url(system).await?;
    Ok(Load {
        keys: bench.extent.headline_keys,
        value_size: 100,
        server_processes: system.processes()?,
        ..Load::new(Protocol::EtcdGrpc, vec![url], Mix::only(operation))
    })
}

/// Returns true if every run was valid, and Plinth's median run had `goal` times etcd's rate and no higher p99.
/// Returns `None` if a system was not measured.
fn meets_goal(plinth: &[&Figure], etcd: &[&Figure], goal: f64) -> Option<bool> {
    let is_valid = plinth.iter().chain(etcd).all(|run| run.is_valid());
    let (plinth, etcd) =
        (figure::median(plinth.iter().copied())?, figure::median(etcd.iter().copied())?);
    Some(is_valid && plinth.per_second >= goal * etcd.per_second && plinth.p99_ms <= etcd.p99_ms)
}

fn show(figures: &[Figure]) -> String {
    let mut table = Table::new([
        "operation",
        "clients",
        "etcd",
        "Plinth, a process per node",
        "ratio",
        "goal",
        "Plinth, a process per service",
        "ratio",
        "µs CPU: etcd, per node, per service",
    ]);
    let cell = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    for (name, _, client_counts, goals) in CASES {
        for (index, &clients) in client_counts.iter().enumerate() {
            let runs = CONTENDERS.map(|contender| {
                let in_cell = |it: &&Figure| {
                    it.system == contender.name()
                        && it.operation == name
                        && it.connections == clients
                };
                figures.iter().filter(in_cell).collect::<Vec<_>>()
            });
            let medians = runs.each_ref().map(|runs| figure::median(runs.iter().copied()));
            let [etcd, per_node, per_service] = medians;
            let ratio = |plinth: Option<&Figure>| Some(plinth?.per_second / etcd?.per_second);
            let verdict = goals.get(index).and_then(|&goal| {
                let is_met = meets_goal(&runs[1], &runs[0], goal)?;
                Some(format!("{goal}: {}", if is_met { "met" } else { "**missed**" }))
            });
            table.row([
                name.to_owned(),
                clients.to_string(),
                cell(etcd.map(Figure::rate)),
                cell(per_node.map(Figure::rate)),
                cell(ratio(per_node).map(|ratio| format!("{ratio:.2}"))),
                cell(verdict),
                cell(per_service.map(Figure::rate)),
                cell(ratio(per_service).map(|ratio| format!("{ratio:.2}"))),
                medians.map(|median| cell(median.map(Figure::cpu))).join(", "),
            ]);
        }
    }
    format!("{table}\n{}", figure::legend(figures))
}

fn show_mixes(mixes: &[(&str, MixResult)]) -> Table {
    let mut table = Table::new([
        "system",
        "updates/s",
        "update, ms: p50, p99",
        "event, ms: p50, p99",
        "list, ms",
    ]);
    let pair = |[median, p99]: [f64; 2]| format!("{median:.1}, {p99:.1}");
    for name in CONTENDERS.map(Contender::name) {
        let mut runs: Vec<_> =
            mixes.iter().filter(|(of, _)| *of == name).map(|(_, mix)| mix).collect();
        runs.sort_by(|a, b| a.updates_per_second.total_cmp(&b.updates_per_second));
        if let Some(mix) = runs.get(runs.len().saturating_sub(1) / 2) {
            let (rate, list) =
                (format!("{:.0}", mix.updates_per_second), format!("{:.0}", mix.list_ms));
            table.row([name.to_owned(), rate, pair(mix.update_ms), pair(mix.event_ms), list]);
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_needs_the_rate_the_p99_and_only_valid_runs() {
        let run =
            |per_second, p99_ms| Figure { per_second, p99_ms: Some(p99_ms), ..Figure::default() };
        let (etcd, fast) = (run(100.0, 5.0), run(200.0, 5.0));
        let failed = Figure { errors: [("timeout".to_owned(), 1)].into(), ..run(10.0, 5.0) };
        assert_eq!(meets_goal(&[&fast], &[&etcd], 2.0), Some(true));
        assert_eq!(meets_goal(&[&run(199.0, 5.0)], &[&etcd], 2.0), Some(false));
        assert_eq!(meets_goal(&[&run(200.0, 5.1)], &[&etcd], 2.0), Some(false));
        assert_eq!(meets_goal(&[&fast, &failed, &fast], &[&etcd], 2.0), Some(false));
        assert_eq!(meets_goal(&[&fast], &[], 2.0), None);
    }
}
