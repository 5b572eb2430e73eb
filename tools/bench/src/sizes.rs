//! GET and PUT of the HTTP API beside etcd, at several data sizes.
//!
//! One system runs at a time. With millions of keys an idle system still compacts or collects garbage, which would take
//! CPU time from the one being measured.

use std::collections::BTreeSet;

use anyhow::Context as _;
use clap::Args;
use plinth_load::{Import, Load, Mix, Operation, Order, Protocol};
use serde_json::{Value, json};

use crate::figure::{self, Figure};
use crate::fill::fill;
use crate::status::StatusClient;
use crate::system::System;
use crate::table::Table;
use crate::{Bench, processes};

const SYSTEMS: [Protocol; 2] = [Protocol::Plinth, Protocol::EtcdGrpc];
/// Measured in this order: etcd's reads get slower after writes.
const OPERATIONS: [(&str, Operation); 2] = [("get", Operation::Get), ("put", Operation::Put)];
const CLIENTS: usize = 64;

#[derive(Debug, Args)]
pub(crate) struct SizesArgs {
    /// The systems for `sizes`
    #[arg(long, env = "BENCH_SYSTEMS", value_delimiter = ',',
          value_parser = SYSTEMS.map(Protocol::as_str), default_values = SYSTEMS.map(Protocol::as_str))]
    systems: Vec<String>,
    /// The numbers of keys for `sizes` [default: 5000, 200000 and that of `headline`]
    #[arg(long, env = "BENCH_SIZES", value_delimiter = ',', value_parser = crate::positive())]
    sizes: Vec<u64>,
    /// Keep the previous run's figures, except those that are measured again
    #[arg(long, env = "BENCH_KEEP", value_parser = clap::builder::FalseyValueParser::new())]
    keep: bool,
}

pub(crate) async fn run(bench: &Bench, args: &SizesArgs) -> anyhow::Result<Value> {
    let file = bench.output.join(figure::COMPARISON);
    let mut figures = if args.keep { figure::read(&file)? } else { Vec::new() };
    let mut sizes: BTreeSet<u64> = args.sizes.iter().copied().collect();
    if sizes.is_empty() {
        sizes.extend([5_000, 200_000, bench.extent.headline_keys]);
    }

    // The largest size comes first, and figures that are compared are measured close together.
    for keys in sizes.into_iter().rev() {
        for kind in SYSTEMS {
            let is_missing = kind == Protocol::EtcdGrpc && bench.etcd.is_none();
            if !is_missing && args.systems.iter().any(|name| name == kind.as_str()) {
                let measured = measure(bench, kind, keys, &mut figures).await;
                measured.with_context(|| format!("{} with {keys} keys", kind.as_str()))?;
            }
        }
    }

    println!("## The same load\n\n{}", show(&figures));
    if args.keep {
        println!("Figures that this run did not measure are from an earlier one.\n");
    }
    Ok(json!({ "figures": figures }))
}

/// Fills a new cluster and measures it. Saves the figures after each operation.
async fn measure(
    bench: &Bench,
    kind: Protocol,
    keys: u64,
    figures: &mut Vec<Figure>,
) -> anyhow::Result<()> {
    let directory = bench.fresh(&format!("sizes-{}", kind.as_str()))?;
    let mut system = System::start(bench, kind, &directory)?;
    system.settled().await?;
    let filling = load(kind, &system, keys, Operation::Put).await?;
    fill(bench, &Import::new(keys, Order::Sorted), &filling, keys).await?;

    // Restart, so that the reads do not pay for the writes before them.
    if let System::Plinth(plinth) = &system {
        StatusClient::new(&plinth.urls()[0])?.wait_after_writes().await?;
    }
    system.stop().await?;
    system = System::start(bench, kind, &directory)?;
    system.settled().await?;
    let resident = processes::resident(&system.processes()?) >> 20;
    eprintln!("bench: {}: restarted, {resident} MiB resident", kind.as_str());

    for (name, operation) in OPERATIONS {
        let load = Load { connections: CLIENTS, ..load(kind, &system, keys, operation).await? };
        figures.retain(|old| old.system != kind.as_str() || old.row() != (keys, name, CLIENTS));
        for _ in 0..bench.extent.runs {
            figures.push(Figure::measure(bench, name, load.clone()).await?);
        }
        figure::write(&bench.output.join(figure::COMPARISON), figures)?;
    }

    system.kill().await?;
    Ok(std::fs::remove_dir_all(directory)?)
}

async fn load(
    kind: Protocol,
    system: &System,
    keys: u64,
    operation: Operation,
) -> anyhow::Result<Load> {
    Ok(Load {
        keys,
        value_size: 100,
        server_processes: system.processes()?,
        ..Load::new(kind, vec![system.best_url().await?], Mix::only(operation))
    })
}

fn show(figures: &[Figure]) -> String {
    let mut table = Table::new([
        "keys",
        "operation",
        "clients",
        "etcd",
        "Plinth",
        "Plinth / etcd",
        "storage lag",
        "etcd, µs CPU",
        "Plinth, µs CPU",
    ]);
    let cell = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    for row in figures.iter().map(Figure::row).collect::<BTreeSet<_>>() {
        let [plinth, etcd] = SYSTEMS.map(|kind| {
            figure::median(
                figures.iter().filter(|it| it.system == kind.as_str() && it.row() == row),
            )
        });
        let ratio = plinth.zip(etcd).map(|(plinth, etcd)| plinth.per_second / etcd.per_second);
        table.row([
            row.0.to_string(),
            row.1.to_owned(),
            row.2.to_string(),
            cell(etcd.map(Figure::rate)),
            cell(plinth.map(Figure::rate)),
            cell(ratio.map(|ratio| format!("{ratio:.2}"))),
            cell(plinth.and_then(|plinth| plinth.lag).map(|lag| lag.to_string())),
            cell(etcd.map(Figure::cpu)),
            cell(plinth.map(Figure::cpu)),
        ]);
    }
    format!("{table}\n{}", figure::legend(figures))
}
