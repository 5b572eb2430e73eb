//! `make test-large`: imports more data than fits in memory, then measures, restarts and rebuilds the cluster.
//!
//! The phase `kubernetes` has its own clusters, and is the only one that also runs on etcd.

mod api_server;
mod cgroup;
mod cluster;
mod kubernetes;
mod repairs;
mod results;
mod trial;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow, ensure};
use clap::{Args, ValueEnum};
use plinth_load::Order;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use self::cluster::{Cluster, NEEDS_CGROUPS, Server};
use self::kubernetes::Figures;
use self::results::Results;
use self::trial::Trial;
use crate::Bench;
use crate::contender::Contender;

#[derive(Debug, Args)]
pub(crate) struct LargeArgs {
    /// The number of keys for `large`
    #[arg(long, default_value_t = 20_000_000, value_parser = clap::value_parser!(u64).range(100..))]
    large_keys: u64,
    /// The memory limit of each node in `large`, page cache included
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(1..1 << 30))]
    memory_mib: u64,
    /// The phases of `large`. Most use the cluster of the first import, by default a sorted one
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "sorted,random,rates,restart,rebuild,backup,values"
    )]
    phases: Vec<Phase>,
    /// The number of pods of 10 kB in the phase `kubernetes`
    #[arg(long, env = "BENCH_LARGE_PODS", default_value_t = 1_200_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    large_pods: u64,
    /// How long that phase runs the mix on those pods before its repairs
    #[arg(long, env = "BENCH_LARGE_SECONDS", default_value_t = 1_800, value_parser = clap::value_parser!(u64).range(12..=86_400))]
    large_seconds: u64,
    /// A directory with kube-apiserver, which that phase then starts on the large cluster
    #[arg(long, env = "KUBE_BIN", value_name = "DIR")]
    kube_bin: Option<PathBuf>,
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
    /// Run the load of Kubernetes on a small and a large cluster, and restart and replace a node under it
    Kubernetes,
}

/// The use of one cluster in the trial.
#[derive(Clone, Copy)]
enum Purpose {
    Import(Order),
    SmallKubernetes,
    LargeKubernetes,
}

/// Returns the name, the server and the purpose of each cluster that the phases need, in order.
fn plan(phases: &[Phase], systems: &[Contender]) -> Vec<(&'static str, Server, Purpose)> {
    let import = |phase: &Phase| match phase {
        Phase::Sorted => Some(("sorted", Server::Plinth, Purpose::Import(Order::Sorted))),
        Phase::Random => Some(("random", Server::Plinth, Purpose::Import(Order::Random))),
        _ => None,
    };
    let mut clusters: Vec<_> = phases.iter().filter_map(import).collect();
    if clusters.is_empty() && phases.iter().any(|phase| *phase != Phase::Kubernetes) {
        clusters.extend(import(&Phase::Sorted));
    }

    if phases.contains(&Phase::Kubernetes) {
        // etcd comes first, because it needs the most disk space, and Plinth's data is kept after a miss.
        if systems.contains(&Contender::Etcd) {
            clusters.push(("small-etcd", Server::Etcd, Purpose::SmallKubernetes));
            clusters.push(("large-etcd", Server::Etcd, Purpose::LargeKubernetes));
        }
        if systems.iter().any(|system| *system != Contender::Etcd) {
            clusters.push(("small-plinth", Server::Plinth, Purpose::SmallKubernetes));
            clusters.push(("large-plinth", Server::Plinth, Purpose::LargeKubernetes));
        }
    }
    clusters
}

/// Returns the results and the number of missed targets.
pub(crate) async fn run(bench: &Bench, args: &LargeArgs) -> anyhow::Result<(Value, usize)> {
    if let Some(programs) = &args.kube_bin {
        let executable = programs.join("kube-apiserver");
        ensure!(executable.is_file(), "{} does not exist; correct KUBE_BIN", executable.display());
    }
    let clusters = plan(&args.phases, &Contender::available(bench));
    ensure!(!clusters.is_empty(), "only etcd is selected, and there is no executable of it");

    let parent = cgroup::Parent::prepare().context(NEEDS_CGROUPS)?;
    // Catch these signals, or the cgroups would be left behind.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (mut results, mut phases) = (Results::default(), args.phases.as_slice());
    let mut kubernetes = BTreeMap::<Server, Figures>::new();
    for (name, server, purpose) in clusters {
        let directory = bench.fresh(&format!("large-{name}"))?;
        let cluster = match server {
            Server::Plinth => Cluster::create(bench, directory, &parent, args.memory_mib)?,
            Server::Etcd => Cluster::create_etcd(bench, directory, &parent, args.memory_mib)?,
        };
        let missed_before = results.missed();
        results.cluster = name;
        results.is_reference = server == Server::Etcd;

        let trial = async {
            let cluster = &cluster;
            let results = &mut results;
            match purpose {
                Purpose::Import(order) => {
                    let trial = Trial::new(bench, args, cluster, order, results)?;
                    trial.run(std::mem::take(&mut phases)).await
                }
                Purpose::SmallKubernetes => {
                    let figures = kubernetes.entry(server).or_default();
                    kubernetes::Trial { bench, args, cluster, results, figures }.run_small().await
                }
                Purpose::LargeKubernetes => {
                    let figures = kubernetes.entry(server).or_default();
                    kubernetes::Trial { bench, args, cluster, results, figures }.run_large().await
                }
            }
        };
        let outcome = tokio::select! {
            outcome = trial => Some(outcome),
            never = cluster.sample_memory() => match never {},
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
        };
        cluster.kill().await?;
        record_memory(&cluster, &mut results);
        if let Purpose::LargeKubernetes = purpose {
            kubernetes.entry(server).or_default().record_memory(&cluster, args.memory_mib);
        }

        // The figures so far have taken long, so an interruption keeps them.
        let Some(outcome) = outcome else {
            results.is_reference = false;
            results.completed::<()>("the trial", Err(anyhow!("interrupted")));
            eprintln!("bench: data and logs are kept in {}", cluster.directory.display());
            break;
        };
        results.completed("the trial", outcome);
        if results.missed() == missed_before {
            std::fs::remove_dir_all(&cluster.directory)?;
        } else {
            eprintln!("bench: data and logs are kept in {}", cluster.directory.display());
        }
    }

    let has_import = args.phases.iter().any(|phase| *phase != Phase::Kubernetes);
    let keys = if has_import { format!("{} keys, ", args.large_keys) } else { String::new() };
    println!("## {keys}{} MiB per node\n\n{}", args.memory_mib, results.table());
    Ok((json!({ "rows": results.rows, "kubernetes": kubernetes }), results.missed()))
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
