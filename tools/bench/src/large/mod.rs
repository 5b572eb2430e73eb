//! `make test-large`: imports more data than fits in memory, then measures, restarts and rebuilds the cluster.

mod cgroup;
mod cluster;
mod results;
mod trial;

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use plinth_load::Order;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use self::cluster::{Cluster, NEEDS_CGROUPS};
use self::results::Results;
use self::trial::Trial;
use crate::Bench;

#[derive(Debug, Args)]
pub(crate) struct LargeArgs {
    /// The number of keys for `large`
    #[arg(long, default_value_t = 20_000_000, value_parser = clap::value_parser!(u64).range(100..))]
    large_keys: u64,
    /// The memory limit of each node in `large`, page cache included
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(1..1 << 30))]
    memory_mib: u64,
    /// The phases of `large`. The others use the cluster of the first import, by default a sorted one
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "sorted,random,rates,restart,rebuild,backup,values"
    )]
    phases: Vec<Phase>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Phase {
    /// Import in key order
    Sorted,
    /// Import in random order
    Random,
    /// Measure GET and PUT at a tenth of the keys and at all keys
    Rates,
    /// Kill all nodes and start them again
    Restart,
    /// Wipe a node under load
    Rebuild,
    /// Back up at a tenth of the keys and at all keys, and finally restore both backups
    Backup,
    /// Add three nodes under load, then drain one and lose another. Not together with `backup`
    Grow,
    /// Read values of 1.5 MiB with 4,096 clients
    Values,
}

/// Returns the results and the number of missed targets.
pub(crate) async fn run(bench: &Bench, args: &LargeArgs) -> anyhow::Result<(Value, usize)> {
    let parent = cgroup::Parent::prepare().context(NEEDS_CGROUPS)?;
    let import = |phase: &Phase| match phase {
        Phase::Sorted => Some(("sorted", Order::Sorted)),
        Phase::Random => Some(("random", Order::Random)),
        _ => None,
    };
    let mut imports: Vec<_> = args.phases.iter().filter_map(import).collect();
    if imports.is_empty() {
        imports.extend(import(&Phase::Sorted));
    }
    // Catch these signals, or the cgroups would be left behind.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (mut results, mut phases) = (Results::default(), args.phases.as_slice());
    for (name, order) in imports {
        let directory = bench.fresh(&format!("large-{name}"))?;
        let cluster = Cluster::create(bench, directory, &parent, args.memory_mib)?;
        let missed_before = results.missed();
        results.order = name;
        let trial = Trial::new(bench, args, &cluster, order, &mut results)?;
        let outcome = tokio::select! {
            outcome = trial.run(std::mem::take(&mut phases)) => Some(outcome),
            never = cluster.sample_memory() => match never {},
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
        };
        cluster.kill().await?;
        record_memory(&cluster, &mut results);
        let Some(outcome) = outcome else { bail!("interrupted") };
        results.completed("import", outcome);
        if results.missed() == missed_before {
            std::fs::remove_dir_all(&cluster.directory)?;
        } else {
            eprintln!("bench: data and logs are kept in {}", cluster.directory.display());
        }
    }
    println!(
        "## {} keys, {} MiB per node\n\n{}",
        args.large_keys,
        args.memory_mib,
        results.table()
    );
    Ok((json!(results.rows), results.missed()))
}

fn record_memory(cluster: &Cluster, results: &mut Results) {
    let show = |number: Option<u64>| number.map_or("?".to_owned(), |number| number.to_string());
    for node in &cluster.nodes {
        let [anonymous, total] = [node.peak_anonymous_bytes.get(), node.cgroup.peak_bytes()]
            .map(|peak| show(peak.map(|bytes| bytes >> 20)));
        let kills = node.cgroup.oom_kills();
        let result = format!("{anonymous} MiB, {total} with page cache, {} OOM kills", show(kills));
        results.check(
            &format!("peak memory of {}", node.name),
            result,
            "no OOM kill",
            kills == Some(0),
        );
    }
}
