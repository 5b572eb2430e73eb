//! The large trial's growth from three nodes to six, and the departure of two.

use std::time::Duration;

use anyhow::ensure;
use plinth_api::shards::Shards;
use plinth_load::{Load, Mix, Operation, Pace};
use tokio::time::{Instant, sleep};

use super::{REBUILD_TIMEOUT, Trial, p99_ms, summary};
use crate::large::cluster::{Node, disk_mib};
use crate::status::wait_for;

const REQUESTS: Pace = Pace::Open(500.0);
const BASELINE: Duration = Duration::from_secs(40);
/// How long the old nodes may take to reclaim the space of shards that have left.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(180);

impl Trial<'_> {
    pub(super) async fn grow(&mut self) -> anyhow::Result<()> {
        let (cluster, status) = (self.cluster, self.status.clone());
        let baseline = self
            .under_load("three nodes", async {
                sleep(BASELINE).await;
                Ok(())
            })
            .await?;
        let before = storage_mib(&cluster.nodes).await?;

        cluster.added.iter().try_for_each(Node::start)?;
        let settled = async |goal, is_reached: &dyn Fn(&Shards) -> bool| {
            wait_for(goal, REBUILD_TIMEOUT, async || {
                let listing: Shards = status.get("/v1/shards").await?;
                let is_still =
                    listing.shards.iter().all(|it| it.moves.is_empty() && it.state == "healthy");
                ensure!(
                    is_still && is_reached(&listing),
                    "shares of the data: {:.2?}",
                    shares(&listing)
                );
                Ok(())
            })
            .await
        };
        let is_even = |it: &Shards| {
            it.nodes.len() == 6 && shares(it).iter().all(|share| (0.4..=0.6).contains(share))
        };
        let moving =
            self.under_load("growth to six nodes", settled("the balance", &is_even)).await?;
        let ratio = moving / baseline;
        self.results.check(
            "p99 during / before the growth",
            format!("{ratio:.2}"),
            "at most 2",
            ratio <= 2.0,
        );
        let listing: Shards = status.get("/v1/shards").await?;
        self.results.note(
            "each node's share",
            format!("{:.2?} of {} shards", shares(&listing), listing.shards.len()),
        );

        let has_shrunk = wait_for("the disks to shrink", RECLAIM_TIMEOUT, async || {
            let now = storage_mib(&cluster.nodes).await?;
            ensure!(
                now.iter().zip(&before).all(|(now, before)| now * 4 < before * 3),
                "{now:?} MiB"
            );
            Ok(())
        });
        let met = has_shrunk.await.is_ok();
        let result = format!("{before:?} to {:?} MiB", storage_mib(&cluster.nodes).await?);
        self.results.check("the old nodes' storages", result, "shrink by a quarter or more", met);

        let is_off = |name: &'static str| {
            move |it: &Shards| {
                it.shards.iter().flat_map(|shard| &shard.nodes).all(|node| node.as_str() != name)
            }
        };
        let (drained, lost) = (&cluster.added[0], &cluster.nodes[2]);
        let drain = async {
            cluster.administer(&["nodes", "drain", drained.name]).await?;
            settled("the drain", &is_off(drained.name)).await
        };
        self.under_load("drain of a node", drain).await?;
        self.verify("drain").await;
        let lose = async {
            lost.kill().await?;
            settled("the repair", &is_off(lost.name)).await
        };
        self.under_load("loss of a node", lose).await.map(drop)
    }

    /// Runs a step while keys are read and written, and returns their p99 in milliseconds.
    async fn under_load(
        &mut self,
        name: &str,
        step: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<f64> {
        let mix = Mix { get: 1, put: 1, ..Mix::default() };
        let load = Load { mix, pace: REQUESTS, ..self.load(Operation::Get) };
        let (mut driving, started) = (plinth_load::start(&self.bench.world, load)?, Instant::now());
        let outcome = step.await;
        let report = driving.report();
        let result = format!("{:.0} s, {}", started.elapsed().as_secs_f64(), summary(&report));
        self.results.check(name, result, "none failed", report.failed == 0);
        outcome.map(|()| p99_ms(&report))
    }
}

/// Returns the part of all data of which each node has a copy.
fn shares(listing: &Shards) -> Vec<f64> {
    let total: u64 = listing.shards.iter().filter_map(|shard| shard.bytes).sum();
    listing.nodes.iter().map(|node| node.bytes as f64 / total.max(1) as f64).collect()
}

async fn storage_mib(nodes: &[Node]) -> anyhow::Result<Vec<u64>> {
    let mut sizes = Vec::new();
    for node in nodes {
        sizes.push(disk_mib(&node.directory.join("storage-1")).await?);
    }
    Ok(sizes)
}
