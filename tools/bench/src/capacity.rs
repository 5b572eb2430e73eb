//! Stores more large values than fit into the nodes' memory, in random order over gRPC.

use anyhow::Context as _;
use plinth_load::{Import, Load, Mix, Operation, Order, Protocol};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::fill::fill;
use crate::plinth::{Deployment, Plinth};
use crate::status::StatusClient;
use crate::{Bench, processes};

const VALUE_BYTES: usize = 100_000;

pub(crate) async fn run(bench: &Bench) -> anyhow::Result<Value> {
    println!("## Capacity\n");
    let mut runs = Vec::new();
    for _ in 0..bench.extent.runs {
        runs.push(measure(bench).await?);
    }
    Ok(json!({ "gigabytes": bench.extent.gigabytes, "value_bytes": VALUE_BYTES, "runs": runs }))
}

async fn measure(bench: &Bench) -> anyhow::Result<Value> {
    // With a process per node, the kernel records each node's peak memory.
    let directory = bench.fresh("capacity")?;
    let mut plinth =
        Plinth::start_with_etcd_port(&bench.plinth, &directory, Deployment::ProcessPerNode)?;
    plinth.settled().await?;
    let servers = processes::tree(plinth.root())?;
    let epoch = plinth.recoveries().await?.first().map(|recovery| recovery.epoch);

    let gigabytes = bench.extent.gigabytes;
    let keys = gigabytes * 1_000_000_000 / VALUE_BYTES as u64;
    let url = plinth.etcd_urls().first().context("no etcd port")?.to_owned();
    let load = Load {
        keys,
        connections: 16,
        value_size: VALUE_BYTES,
        ..Load::new(Protocol::EtcdGrpc, vec![url], Mix::only(Operation::Put))
    };

    // The time includes the storages' backlog, because commits are acknowledged before they are applied.
    let (import, started) = (Import::new(keys, Order::Random), Instant::now());
    fill(bench, &import, &load, keys).await?;
    StatusClient::new(&plinth.urls()[0])?.wait_after_writes().await?;
    let rate = gigabytes as f64 * 1e3 / started.elapsed().as_secs_f64();

    let mut peak_mib: u64 = 0;
    for process in servers {
        let peak = processes::peak_resident(process).context("a node has ended under the load")?;
        peak_mib = peak_mib.max(peak >> 20);
    }
    let recoveries = plinth.recoveries().await?.iter().filter(|it| Some(it.epoch) > epoch).count();
    let retries: u64 = import.retries().values().sum();

    plinth.stop().await?;
    std::fs::remove_dir_all(directory)?;
    println!(
        "{gigabytes} GB at {rate:.1} MB/s, with at most {peak_mib} MiB per node, \
         {recoveries} recoveries and {retries} retries.\n"
    );
    Ok(json!({
        "megabytes_per_second": rate, "peak_memory_mib": peak_mib,
        "recoveries": recoveries, "retries": retries,
    }))
}
