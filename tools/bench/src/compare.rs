//! The same load on every system, and the ratios.
//!
//! One system runs at a time. With millions of keys an idle system still compacts or collects garbage, which would take
//! CPU time from the one being measured.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use plinth_load::{Amount, Import, Load, Mix, Operation, Order, Protocol, drive};
use serde_json::{Value, json};

use crate::figure::{self, Figure};
use crate::fill::fill;
use crate::status::StatusClient;
use crate::system::System;
use crate::table::Table;
use crate::{Bench, Part, processes};

const SYSTEMS: [Protocol; 4] =
    [Protocol::Plinth, Protocol::EtcdGrpc, Protocol::RustClient, Protocol::Zookeeper];
/// How long ZooKeeper is loaded before a figure, so that the JVM compiles its hot paths.
const JAVA_WARM_UP: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// The systems for `sizes` and `compare`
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

/// Measured in this order: etcd's reads get slower after writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Case {
    Get,
    Range,
    CompareAndPut,
    Update,
    Put,
    LargePut,
}

impl Case {
    /// Its name, operation and value size.
    fn definition(self) -> (&'static str, Operation, usize) {
        match self {
            Case::Get => ("get", Operation::Get, 100),
            Case::Range => ("range of 100 keys", Operation::Range, 100),
            Case::CompareAndPut => ("compare-and-put", Operation::Transaction, 100),
            Case::Update => ("update of 10 keys", Operation::Update, 100),
            Case::Put => ("put", Operation::Put, 100),
            Case::LargePut => ("put of 10 kB", Operation::Put, 10_000),
        }
    }
}

/// Cases with their numbers of clients.
type Cases = BTreeSet<(Case, usize)>;

/// The cases of one system by number of keys. Parts that overlap share a cluster and its figures.
fn plan(bench: &Bench, args: &CompareArgs, parts: &[Part], kind: Protocol) -> BTreeMap<u64, Cases> {
    let mut plan = BTreeMap::<u64, Cases>::new();
    let mut add = |keys, cases: &[Case], clients: &[usize]| {
        for case in cases {
            plan.entry(keys).or_default().extend(clients.iter().map(|count| (*case, *count)));
        }
    };
    let (extent, single_key) = (bench.extent, [Case::Get, Case::CompareAndPut, Case::Put]);
    let is_primary = matches!(kind, Protocol::Plinth | Protocol::EtcdGrpc);
    if is_primary && parts.contains(&Part::Sizes) {
        let default = [5_000, 200_000, extent.headline_keys];
        for keys in if args.sizes.is_empty() { &default[..] } else { &args.sizes } {
            add(*keys, &[Case::Get, Case::Put], &[64]);
        }
    }
    if parts.contains(&Part::Compare) {
        add(extent.keys, &single_key, &[1, 16, 64, 256]);
        add(extent.keys, &[Case::LargePut], &[64]);
        if kind != Protocol::Zookeeper {
            add(extent.keys, &[Case::Range, Case::Update], &[64]);
        }
    }
    plan
}

/// Runs whichever of `sizes` and `compare` are among the parts.
pub(crate) async fn run(
    bench: &Bench,
    args: &CompareArgs,
    parts: &[Part],
) -> anyhow::Result<Value> {
    let file = bench.output.join(figure::COMPARISON);
    let mut figures = if args.keep { figure::read(&file)? } else { Vec::new() };
    let mut clusters = Vec::new();
    for kind in SYSTEMS {
        let is_missing = (kind == Protocol::EtcdGrpc && bench.etcd.is_none())
            || (kind == Protocol::Zookeeper && bench.zookeeper.is_none());
        if !is_missing && args.systems.iter().any(|name| name == kind.as_str()) {
            let plan = plan(bench, args, parts, kind).into_iter();
            clusters.extend(plan.map(|(keys, cases)| (keys, kind, cases)));
        }
    }
    // The largest size comes first, and figures that are compared are measured close together.
    clusters.sort_by_key(|(keys, ..)| std::cmp::Reverse(*keys));
    for (keys, kind, cases) in clusters {
        let measured = measure(bench, kind, keys, cases, &mut figures).await;
        measured.with_context(|| format!("{} with {keys} keys", kind.as_str()))?;
    }
    println!("## The same load\n\n{}", show(&figures));
    if args.keep {
        println!("Figures that this run did not measure are from an earlier one.\n");
    }
    Ok(json!({ "figures": figures }))
}

/// Fills a new cluster and measures the cases on it. Saves the figures after each case.
async fn measure(
    bench: &Bench,
    kind: Protocol,
    keys: u64,
    cases: Cases,
    figures: &mut Vec<Figure>,
) -> anyhow::Result<()> {
    let directory = bench.fresh(&format!("compare-{}", kind.as_str()))?;
    let mut system = System::start(bench, kind, &directory)?;
    system.settled().await?;
    let filling = load(kind, &system, keys, Case::Put).await?;
    fill(bench, &Import::new(keys, Order::Sorted), &filling, keys).await?;
    for (index, (case, connections)) in cases.into_iter().enumerate() {
        // These cases read, and follow writes.
        if index == 0 || case == Case::Update {
            if let System::Plinth(plinth) = &system {
                StatusClient::new(&plinth.urls()[0])?.wait_after_writes().await?;
            }
            system.stop().await?;
            system = System::start(bench, kind, &directory)?;
            system.settled().await?;
            let resident = processes::resident(&system.processes()?) >> 20;
            eprintln!("bench: {}: restarted, {resident} MiB resident", kind.as_str());
        }
        let load = load(kind, &system, keys, case).await?;
        if kind == Protocol::Zookeeper {
            let amount = Amount::Time(JAVA_WARM_UP);
            drive(&bench.world, Load { amount, value_size: 100, ..load.clone() }).await?;
        }
        let (name, ..) = case.definition();
        figures.retain(|old| old.system != kind.as_str() || old.row() != (keys, name, connections));
        for _ in 0..bench.extent.runs {
            figures.push(Figure::measure(bench, name, Load { connections, ..load.clone() }).await?);
        }
        figure::write(&bench.output.join(figure::COMPARISON), figures)?;
    }
    system.kill().await?;
    Ok(std::fs::remove_dir_all(directory)?)
}

async fn load(kind: Protocol, system: &System, keys: u64, case: Case) -> anyhow::Result<Load> {
    let (_, operation, value_size) = case.definition();
    Ok(Load {
        keys,
        value_size,
        secret: match system {
            System::Plinth(plinth) => Some(plinth.secret()?),
            System::Etcd(_) | System::Zookeeper(_) => None,
        },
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
        "Rust client",
        "ZooKeeper",
    ]);
    let cell = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    for row in figures.iter().map(Figure::row).collect::<BTreeSet<_>>() {
        let [plinth, etcd, rust_client, zookeeper] = SYSTEMS.map(|kind| {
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
            cell(rust_client.map(Figure::rate)),
            cell(zookeeper.map(Figure::rate)),
        ]);
    }
    format!("{table}\n{}", figure::legend(figures))
}
