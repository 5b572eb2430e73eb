//! Plinth beside etcd on etcd's own protocol, with one generator and in alternating runs.
//!
//! Each system is filled once, and every run begins with that data. The systems take turns: one is started, measured and
//! stopped before the next one starts, so a slow minute of the machine cannot favour the same system in all runs.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use clap::Args;
use plinth_load::{Import, Load, Mix, Operation, Order, Protocol};
use serde_json::{Value, json};

use crate::Bench;
use crate::contender::{CONTENDERS, Contender, grpc_url, status, stop, wait_until_idle};
use crate::figure::{self, Figure};
use crate::fill::fill;
use crate::system::System;
use crate::table::Table;

/// The data size at which the goals apply.
pub(crate) const KEYS: u64 = 2_000_000;

/// An operation's name, its numbers of clients, and the ratios to etcd that Plinth should reach with the first of them.
type Case = (&'static str, Operation, &'static [usize], [f64; 3]);

/// Reads come first, because etcd's reads get slower after writes.
const CASES: [Case; 4] = [
    ("get", Operation::Get, &[1, 64, 512, 4_096], [1.3, 2.5, 2.5]),
    ("range of 100 keys", Operation::Range, &[1, 64, 512], [1.2, 1.5, 1.5]),
    ("compare-and-put", Operation::Transaction, &[1, 64, 512], [1.2, 2.0, 2.0]),
    ("put", Operation::Put, &[1, 64, 512, 4_096], [1.3, 2.0, 2.0]),
];

/// Limits the loads that are measured.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The operations of `headline` [default: all]
    #[arg(long, value_delimiter = ',', env = "BENCH_OPERATIONS", value_parser = CASES.map(|(name, ..)| first_word(name)))]
    operations: Vec<String>,
    /// The numbers of clients of `headline`, of 1, 64, 512 and 4096 [default: all]
    #[arg(long, value_delimiter = ',', env = "BENCH_CLIENTS")]
    clients: Vec<usize>,
}

/// An operation with its name, and a number of clients.
type Selected = (&'static str, Operation, usize);

impl Selection {
    /// Returns the selected loads, in the order of [`CASES`].
    fn loads(&self) -> anyhow::Result<Vec<Selected>> {
        let mut loads: Vec<Selected> = Vec::new();
        for (name, operation, client_counts, _) in CASES {
            let word = first_word(name).to_owned();
            if self.operations.is_empty() || self.operations.contains(&word) {
                loads.extend(client_counts.iter().map(|&clients| (name, operation, clients)));
            }
        }

        for wanted in &self.clients {
            let exists = loads.iter().any(|(.., clients)| clients == wanted);
            ensure!(exists, "no selected operation is measured with {wanted} clients");
        }
        loads.retain(|(.., clients)| self.clients.is_empty() || self.clients.contains(clients));
        Ok(loads)
    }
}

fn first_word(name: &str) -> &str {
    name.split(' ').next().unwrap_or(name)
}

pub(crate) async fn run(bench: &Bench, selection: &Selection) -> anyhow::Result<Value> {
    let loads = selection.loads()?;
    let mut clusters: Vec<(Contender, PathBuf)> = Vec::new();
    for contender in Contender::available(bench) {
        let directory = bench.fresh(&format!("headline-{}", contender.name()))?;
        prepare(bench, contender, &directory).await.context(contender.name())?;
        // An interrupted run may have left its data there.
        std::fs::remove_dir_all(filled(&directory)).ok();
        std::fs::rename(&directory, filled(&directory))?;
        clusters.push((contender, directory));
    }

    let (runs, mut figures) = (bench.extent.runs, Vec::new());
    for _ in 0..runs {
        for (contender, directory) in &clusters {
            copy(&filled(directory), directory)?;
            let run = measure(bench, *contender, directory, &loads).await;
            figures.extend(run.context(contender.name())?);
        }
    }

    for (_, directory) in clusters {
        std::fs::remove_dir_all(filled(&directory))?;
        std::fs::remove_dir_all(directory)?;
    }
    println!("## Beside etcd, over gRPC\n\nMedians of {runs} runs.\n\n{}", show(&figures));
    Ok(summarize(&figures, &loads))
}

/// Returns the runs of one load, in the order of [`CONTENDERS`].
fn runs_of<'a>(figures: &'a [Figure], operation: &str, clients: usize) -> [Vec<&'a Figure>; 3] {
    CONTENDERS.map(|contender| {
        let own = figures.iter().filter(|it| it.system == contender.name());
        own.filter(|it| it.operation == operation && it.connections == clients).collect()
    })
}

/// Returns a row of the results file for each load, with each system's runs.
fn summarize(figures: &[Figure], loads: &[Selected]) -> Value {
    let mut rows = Vec::new();
    for &(name, _, clients) in loads {
        let mut systems = json!({});
        for (contender, runs) in CONTENDERS.into_iter().zip(runs_of(figures, name, clients)) {
            let runs = runs.into_iter().map(|run| {
                json!({
                    "per_second": run.per_second,
                    "p99_ms": run.p99_ms,
                    "cpu_us": run.server_cpu_us,
                    "is_valid": run.is_valid(),
                })
            });
            systems[contender.name()] = runs.collect();
        }
        rows.push(json!({ "operation": name, "clients": clients, "systems": systems }));
    }
    Value::Array(rows)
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
    ensure!(status.success(), "cannot copy {}", from.display());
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
    loads: &[Selected],
) -> anyhow::Result<Vec<Figure>> {
    let mut system = contender.start(bench, directory).await?;
    let (status, mut figures) = (status(&system)?, Vec::new());
    wait_until_idle(&system).await?;
    eprintln!("bench: measuring {}", contender.name());
    for &(name, operation, connections) in loads {
        let load = Load { connections, ..load(bench, &system, operation).await? };
        let figure = Figure::measure_with_lag(bench, name, load, status.as_ref()).await?;
        figures.push(Figure { system: contender.name().to_owned(), ..figure });
    }
    system.stop().await?;
    Ok(figures)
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
            let runs = runs_of(figures, name, clients);
            if runs.iter().all(Vec::is_empty) {
                continue;
            }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_keeps_reads_before_writes_and_refuses_unknown_clients() {
        let select = |operations: &[&str], clients: &[usize]| {
            let operations = operations.iter().map(ToString::to_string).collect();
            let loads = Selection { operations, clients: clients.to_vec() }.loads().ok()?;
            Some(loads.into_iter().map(|(name, _, clients)| (name, clients)).collect::<Vec<_>>())
        };
        assert_eq!(select(&[], &[]).map(|loads| loads.len()), Some(14));
        assert_eq!(select(&[], &[4_096]), Some(vec![("get", 4_096), ("put", 4_096)]));
        assert_eq!(
            select(&["put", "range"], &[64]),
            Some(vec![("range of 100 keys", 64), ("put", 64)])
        );
        assert_eq!(select(&["range"], &[64, 4_096]), None);
    }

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
