//! The light load that must succeed while faults last.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use http::Method;
use plinth_api::gateway::RangeChanges;
use plinth_types::{NodeId, Version};
use tokio::time::{Instant, sleep};

use crate::scene::Scene;
use crate::user::{Fate, Gateway};

/// The longest time for which a sufficient node's gateway may fail.
const OUTAGE: Duration = Duration::from_secs(15);
/// A gateway works once it has passed every round for this long.
const STEADY: Duration = Duration::from_secs(3);
/// No round may fail later than this after a fault.
const SETTLING: Duration = Duration::from_secs(30);
/// A round that takes longer has failed.
const PROMPT: Duration = Duration::from_secs(3);
/// The TTL of one second, and how late a lease may expire while the cluster is steady.
const EXPIRY: Duration = Duration::from_secs(1 + 10);
/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(400);
/// The head start of a watch.
const HEAD_START: Duration = Duration::from_millis(50);

/// The size of a bulk value.
pub(crate) const VALUE_BYTES: usize = 8 << 10;
/// The time between two bulk writes while faults last, which makes 128 KiB/s.
pub(crate) const BULK_INTERVAL: Duration = Duration::from_millis(64);

/// The service that a sufficient node's gateway has failed to give.
pub(crate) struct Stall {
    /// The name under which it is reported.
    check: &'static str,
    error: anyhow::Error,
}

impl Stall {
    /// Reports it, which ends the run.
    pub(crate) fn report(&self, scene: &Scene) {
        scene.findings.report(&format!("liveness: {}", self.check), format!("{:#}", self.error));
    }

    fn at(self, node: &NodeId) -> Stall {
        let context = format!("{node}'s gateway has failed for {OUTAGE:?}");
        Stall { error: self.error.context(context), ..self }
    }
}

fn stall(check: &'static str) -> impl Fn(anyhow::Error) -> Stall {
    move |error| Stall { check, error }
}

fn gateways<'a>(scene: &'a Scene, nodes: &[NodeId]) -> Vec<&'a (NodeId, Gateway)> {
    scene.gateways.iter().filter(|(node, _)| nodes.contains(node)).collect()
}

/// Waits until commits, strict reads, watches and expiry work steadily through the gateways of all these nodes.
/// Returns the longest time for which one of them completed no round.
pub(crate) async fn serve(scene: &Scene, nodes: &[NodeId]) -> Result<Duration, Stall> {
    let probes = gateways(scene, nodes).into_iter().map(|(node, it)| settle(scene, node, it));
    let outages = try_join_all(probes).await?;
    scene.runtime.mark("liveness.served");
    Ok(outages.into_iter().max().unwrap_or_default())
}

async fn settle(scene: &Scene, node: &NodeId, gateway: &Gateway) -> Result<Duration, Stall> {
    let began = Instant::now();
    let mut passed_at = began;
    let mut steady_since = began;
    let mut longest = Duration::ZERO;
    let mut lease = Lease { key: format!("lasting-lease/{node}"), granted_at: None };

    loop {
        let round_began = Instant::now();
        let outcome = match round(scene, node, gateway).await {
            Ok(()) if round_began.elapsed() > PROMPT => {
                let error = anyhow!("a round takes {:?}", round_began.elapsed());
                Err(Stall { check: "commits", error })
            }
            Ok(()) => lease.has_expired(gateway).await,
            Err(stall) => Err(stall),
        };

        match outcome {
            Err(stall) if passed_at.elapsed() > OUTAGE => return Err(stall.at(node)),
            Err(stall) if began.elapsed() > SETTLING => {
                let context = format!("{node}'s gateway is still interrupted after {SETTLING:?}");
                return Err(Stall { error: stall.error.context(context), ..stall });
            }
            Err(stall) => {
                tracing::info!("LIVENESS {node}, {}: {:#}", stall.check, stall.error);
                steady_since = Instant::now();
            }
            Ok(has_expired) => {
                longest = longest.max(passed_at.elapsed());
                passed_at = Instant::now();
                if has_expired && steady_since.elapsed() >= STEADY {
                    return Ok(longest);
                }
                let granted_at = lease.granted_at.unwrap_or(passed_at);
                if !has_expired && steady_since.max(granted_at).elapsed() > EXPIRY {
                    let error = anyhow!("{} has a TTL of 1 s, and lasts {EXPIRY:?}", lease.key);
                    return Err(Stall { check: "expiry", error });
                }
            }
        }

        sleep(PAUSE).await;
    }
}

/// Commits a key and reads it, and then commits it again under a watch of the key and a watch of its range.
async fn round(scene: &Scene, node: &NodeId, gateway: &Gateway) -> Result<(), Stall> {
    let key = format!("lasting/{node}");
    let first = commit(scene, gateway, &key).await.map_err(stall("commits"))?;

    // The history's checks judge the value.
    let read = scene.history.get(gateway, &key).await;
    let seen = read.context("a strict read fails").map_err(stall("reads"))?;

    let write = async {
        sleep(HEAD_START).await;
        commit(scene, gateway, &key).await
    };
    let watch_key = async {
        let event = gateway.watch(&key, seen.as_ref(), PROMPT).await?;
        ensure!(event.value.map(|value| value.0) != seen, "a key's watch reports no change");
        Ok(())
    };
    let (written, of_key, of_range) =
        tokio::join!(biased; write, watch_key, watch_range(gateway, &key, first));
    written.map_err(stall("commits"))?;
    of_key.and(of_range).map_err(stall("watches"))
}

async fn commit(scene: &Scene, gateway: &Gateway, key: &str) -> anyhow::Result<Version> {
    let value = format!("lasting {}", scene.history.moment());
    committed(scene.history.put(gateway, key, value).await)
}

fn committed(fate: Fate) -> anyhow::Result<Version> {
    match fate {
        Fate::Committed(version) => Ok(version),
        Fate::NotCommitted(why) | Fate::Unknown(why) => Err(anyhow!("a put fails: {why}")),
    }
}

/// Waits for a change below `prefix` after a version.
async fn watch_range(gateway: &Gateway, prefix: &str, mut after: Version) -> anyhow::Result<()> {
    let deadline = Instant::now() + PROMPT;
    while Instant::now() < deadline {
        let path = format!("/v1/keys?prefix={prefix}&watch&after={after}&wait=1000ms");
        let response = gateway.request(Method::GET, &path, Bytes::new()).await?;
        ensure!(response.status().is_success(), "a range's watch fails: {:?}", response.body());

        let RangeChanges { changes, version } = serde_json::from_slice(response.body())?;
        if !changes.is_empty() {
            return Ok(());
        }
        after = version;
    }
    Err(anyhow!("a range's watch reports no change"))
}

/// A key with the shortest TTL.
struct Lease {
    key: String,
    granted_at: Option<Instant>,
}

impl Lease {
    /// Writes the key on the first call, and looks for it on later ones.
    async fn has_expired(&mut self, gateway: &Gateway) -> Result<bool, Stall> {
        if self.granted_at.is_some() {
            let (_, value) = gateway.get(&self.key).await.map_err(stall("reads"))?;
            return Ok(value.is_none());
        }

        let fate = gateway.put(&format!("{}?ttl=1s", self.key), "leased").await;
        committed(fate).map_err(stall("commits"))?;
        self.granted_at = Some(Instant::now());
        Ok(false)
    }
}

/// Writes `bytes` through the gateways of these nodes, a value each `interval`. Every call overwrites the same keys.
pub(crate) async fn write_bulk(
    scene: &Scene,
    nodes: &[NodeId],
    bytes: usize,
    interval: Duration,
) -> Result<(), Stall> {
    let gateways = gateways(scene, nodes);
    let numbers = 0..bytes / VALUE_BYTES;
    for (number, (node, gateway)) in numbers.zip(gateways.into_iter().cycle()) {
        let began = Instant::now();
        let key = format!("bulk/{number:04}");
        let value = format!("{:08}", scene.history.moment()).repeat(VALUE_BYTES / 8);

        while let Err(error) = committed(gateway.put(&key, value.clone()).await) {
            if began.elapsed() > OUTAGE {
                return Err(Stall { check: "commits", error }.at(node));
            }
            sleep(PAUSE).await;
        }
        sleep(interval.saturating_sub(began.elapsed())).await;
    }
    Ok(())
}
