//! The throughput of a cluster whose nodes each have one processor of a stated speed.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures::future::try_join_all;
use plinth_api::coordinator::RECOVERIES;
use plinth_runtime::Scope;
use plinth_simulation::{MessageCost, Options, Processor, Simulation};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{CALM, PATIENCE, Size, prefix, shape};
use crate::cluster::{COORDINATOR_PORT, Cluster};
use crate::user::{Fate, Gateway, User};
use crate::workloads::LAYOUT;

/// What a node pays to send or receive. It is about ten times the real cost, so that few users saturate a cluster.
/// Heartbeats are as frequent as in a real cluster, and at this cost they alone would saturate the leading coordinator.
const COST: MessageCost = MessageCost {
    per_message: Duration::from_micros(100),
    per_byte: Duration::from_nanos(200),
    free_port: COORDINATOR_PORT,
};
const USERS_PER_NODE: usize = 96;
const WARM_UP: Duration = Duration::from_millis(700);
const VALUE: &[u8] = &[b'v'; 100];

/// How long a cluster is saturated.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Load {
    /// Simulated seconds of writes.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub write_seconds: u64,
    /// Simulated seconds of reads, which follow the writes.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(0..=3_600))]
    pub read_seconds: u64,
}

/// The result of one kind of request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rate {
    /// Successful requests per second.
    pub per_second: u64,
    /// The share of the time for which the busiest node's processor worked, in percent.
    pub busiest: u32,
    /// The same for the median node.
    pub median: u32,
}

/// The rates of single-key requests with uniformly random keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Throughput {
    /// The number of logs that the cluster had.
    pub logs: usize,
    /// The number of its commit proxies.
    pub commit_proxies: usize,
    /// `GET /v1/keys/{key}`.
    pub reads: Rate,
    /// `PUT /v1/keys/{key}`.
    pub writes: Rate,
}

/// Saturates a cluster with writes and then with reads, through all its gateways.
///
/// # Errors
/// The cluster does not start, a request fails, or the load causes a recovery.
pub fn throughput(size: &Size, load: Load) -> anyhow::Result<Throughput> {
    let latency = Duration::ZERO..=Duration::from_millis(2);
    let duration = PATIENCE + Duration::from_secs(load.write_seconds + load.read_seconds);
    let world = Simulation::new(1, Options { duration, latency, ..Options::default() });
    let mut sim = world.sim();
    let mut cluster = Cluster::new(&world, &shape(size))?;
    let nodes = cluster.nodes().iter();
    let processors: Vec<_> = nodes.map(|it| world.limit_processor(it.id.as_str(), COST)).collect();
    cluster.power_on(&mut sim);
    let addresses: Vec<String> = cluster.nodes().iter().map(|node| node.gateway()).collect();
    let (runtime, shards) = (world.runtime("user"), u64::from(size.shards));
    let (done, result) = watch::channel(None);
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let user = User::new(runtime.clone(), scope);
        let gateways: Vec<Gateway> = addresses.iter().map(|it| user.gateway(it)).collect();
        try_join_all(gateways.iter().map(|gateway| gateway.ready(PATIENCE))).await?;
        sleep(CALM).await;
        let layout = gateways[0].ask(&LAYOUT).await?.recorded.config.layout;
        processors.iter().for_each(Processor::start);
        let key = || {
            let number = runtime.random_u64();
            format!("{}{}", prefix((number % shards) as u32), (number >> 32) % 20)
        };
        let put = async |gateway: &Gateway| {
            let fate = gateway.put(&key(), VALUE).await;
            ensure!(matches!(fate, Fate::Committed(_)), "a write is {fate:?}");
            Ok(())
        };
        let get = async |gateway: &Gateway| gateway.get(&key()).await.map(drop);
        let writes = saturate(&gateways, &processors, load.write_seconds, put).await?;
        let reads = saturate(&gateways, &processors, load.read_seconds, get).await?;
        let epoch = gateways[0].ready(PATIENCE).await?.epoch;
        if epoch != layout.epoch {
            let recoveries = gateways[0].ask(&RECOVERIES).await?.recoveries;
            let causes: Vec<_> = recoveries.iter().map(|it| (it.epoch, &it.cause)).collect();
            return Err(format!("the load ended epoch {}: {causes:?}", layout.epoch).into());
        }
        let (logs, commit_proxies) = (layout.logs.len(), layout.commit_proxies.len());
        done.send_replace(Some(Throughput { logs, commit_proxies, reads, writes }));
        Ok(())
    });
    sim.run().map_err(|error| anyhow!("{error}"))?;
    let result = result.borrow().clone();
    result.context("it ended without a result")
}

async fn saturate(
    gateways: &[Gateway],
    processors: &[Processor],
    seconds: u64,
    request: impl AsyncFn(&Gateway) -> anyhow::Result<()>,
) -> anyhow::Result<Rate> {
    if seconds == 0 {
        return Ok(Rate::default());
    }
    let measured = Duration::from_secs(seconds);
    let (end, count) = (Instant::now() + WARM_UP + measured, Cell::new(0));
    let user = async |gateway| {
        while Instant::now() < end {
            request(gateway).await?;
            count.set(count.get() + 1);
        }
        anyhow::Ok(())
    };
    let users = gateways.iter().cycle().take(gateways.len() * USERS_PER_NODE).map(&user);
    let meter = async {
        sleep(WARM_UP).await;
        let (first, before): (u64, Vec<_>) =
            (count.get(), processors.iter().map(Processor::used).collect());
        sleep(measured).await;
        let used =
            processors.iter().zip(before).map(|(it, before)| it.used().saturating_sub(before));
        let mut shares: Vec<u32> =
            used.map(|it| (100.0 * it.div_duration_f64(measured)) as u32).collect();
        shares.sort_unstable();
        let per_second = (count.get() - first) / seconds;
        Ok(Rate {
            per_second,
            busiest: shares[shares.len() - 1].min(100),
            median: shares[shares.len() / 2].min(100),
        })
    };
    Ok(futures::try_join!(try_join_all(users), meter)?.1)
}
