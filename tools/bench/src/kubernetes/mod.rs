//! The sustained load of Kubernetes' API servers, which the large trial uses too.
//!
//! [`api_servers`] defines the requests, and [`mix`] paces them. This module compares the systems: each gets the mix at saturation
//! and at a fixed rate, alone and beside full lists, and at a low rate. All tasks of the mix run on one thread, in a `LocalSet`.

mod api_servers;
mod contents;
mod ledger;
mod link;
mod mix;
mod report;
mod resource;
mod tally;
mod watch;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_load::Pace;
use serde_json::{Value, json};
use tokio::time::sleep;

pub(crate) use self::api_servers::POD_BYTES;
pub(crate) use self::mix::{Mix, Size};
use self::report::{Measurement, Run};
pub(crate) use self::resource::Release;
pub(crate) use self::tally::Window;
use crate::Bench;
use crate::contender::{Contender, status};
use crate::figure::Lag;
use crate::status::{StatusClient, wait_for};
use crate::system::System;

/// Large enough that only its age ends Plinth's history, as in etcd.
const HISTORY_BYTES: u64 = 1 << 40;
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);
/// A system that completes less than this part of a fixed rate has not kept up.
const MIN_SHARE_OF_RATE: f64 = 0.9;
/// The requests per second of an everyday cluster. They rarely overlap, so none shares its costs with another.
const LOW_RATE: f64 = 200.0;

/// Measures new clusters in turn, and returns each system's runs.
pub(crate) async fn run(bench: &Bench) -> anyhow::Result<Value> {
    let mut runs: Vec<(Contender, Run)> = Vec::new();
    for _ in 0..bench.extent.runs {
        for contender in Contender::available(bench) {
            let name = contender.name();
            eprintln!("bench: measuring {name}");
            let directory = bench.fresh(&format!("kubernetes-{name}"))?;
            let mut system = contender.start(bench, &directory).await.context(name)?;
            runs.push((contender, measure(bench, &mut system).await.context(name)?));
            system.kill().await?;
            std::fs::remove_dir_all(directory)?;
        }
    }

    let extent = bench.extent;
    println!(
        "## Kubernetes\n\nMedians of {} runs, with history for {} s. The fixed rate is {} requests/s, and the low rate {LOW_RATE}.\n\n{}",
        extent.runs,
        extent.retention.as_secs(),
        extent.mix_rate,
        report::show(&runs),
    );

    let mut results = json!({
        "retention_seconds": extent.retention.as_secs(),
        "fixed_rate": extent.mix_rate,
        "low_rate": LOW_RATE,
        "release": extent.mix_release,
        "clients": mix::CLIENTS,
        "nodes": extent.mix_size.nodes,
        "pods": extent.mix_size.pods,
    });
    for contender in Contender::available(bench) {
        results[contender.name()] = json!(report::runs_of(&runs, contender));
    }
    Ok(results)
}

async fn measure(bench: &Bench, system: &mut System) -> anyhow::Result<Run> {
    let retention = bench.extent.retention;
    if let System::Plinth(plinth) = system {
        plinth.configure("history_ms", retention.as_secs() * 1_000).await?;
        plinth.configure("history_bytes", HISTORY_BYTES).await?;
    }

    let mix = Mix::start(bench, system.grpc_urls(), bench.extent.mix_size, retention).await?;
    let session = Session { mix, retention, servers: system.processes()?, status: status(system)? };
    let [saturated, saturated_with_lists] = session.measure(Pace::Closed).await?;
    let [fixed, fixed_with_lists] =
        session.measure(Pace::Open(bench.extent.mix_rate as f64)).await?;
    let low = session.measure_alone(Pace::Open(LOW_RATE)).await?;
    Ok(Run { saturated, saturated_with_lists, fixed, fixed_with_lists, low })
}

/// The mix on one running system.
struct Session {
    mix: Mix,
    retention: Duration,
    servers: Vec<u32>,
    /// Only Plinth has one.
    status: Option<StatusClient>,
}

impl Session {
    /// Returns the figures of one pace, alone and beside lists.
    async fn measure(&self, pace: Pace) -> anyhow::Result<[Measurement; 2]> {
        let alone = self.measure_alone(pace).await?;
        let mut beside_lists = self.window(pace, self.mix.beside_lists(self.watch_lag())).await?;
        beside_lists.is_valid &= beside_lists.window.list_ms.is_some();
        Ok([alone, beside_lists])
    }

    /// Warms the system up at a pace, and returns its figures without lists.
    async fn measure_alone(&self, pace: Pace) -> anyhow::Result<Measurement> {
        // Afterwards, the history that expires was written at this pace. Plinth's can expire an eighth late.
        let warm_up = async {
            sleep(self.retention * 5 / 4).await;
            self.wait_for_expiry().await
        };
        let (window, expiry) = self.mix.during(pace, &self.servers, warm_up).await;
        eprintln!("bench: {pace:?}, warm-up: {window}");
        ensure!(window.wrong.is_empty(), "the warm-up had wrong results: {:?}", window.wrong);
        expiry?;

        self.window(pace, self.watch_lag()).await
    }

    async fn window(
        &self,
        pace: Pace,
        step: impl Future<Output = Option<Lag>>,
    ) -> anyhow::Result<Measurement> {
        let (window, lag) = self.mix.during(pace, &self.servers, step).await;
        eprintln!("bench: {pace:?}: {window}");
        ensure!(window.wrong.is_empty(), "there were wrong results: {:?}", window.wrong);

        let keeps_rate = match pace {
            Pace::Closed => window.per_second > 0.0,
            Pace::Open(rate) => window.per_second >= rate * MIN_SHARE_OF_RATE,
        };
        let is_valid = keeps_rate
            && window.errors.is_empty()
            && window.compactions > 0
            && lag.is_none_or(Lag::is_steady);
        Ok(Measurement { window, lag, is_valid })
    }

    /// Waits for the length of a window, which has two compactions, and returns the lag of Plinth's storages.
    async fn watch_lag(&self) -> Option<Lag> {
        let end = sleep(self.retention);
        let Some(status) = &self.status else {
            end.await;
            return None;
        };
        let start_ms = Lag::read(status).await;
        end.await;
        Some(Lag { start_ms, end_ms: Lag::read(status).await })
    }

    /// Waits until Plinth has dropped history. Compact only hides it from etcd's API, so this asks by HTTP.
    async fn wait_for_expiry(&self) -> anyhow::Result<()> {
        let Some(status) = &self.status else { return Ok(()) };
        wait_for("history to expire", EXPIRY_TIMEOUT, async || {
            status.ensure_expired(self.mix.filled_revision).await
        })
        .await
    }
}
