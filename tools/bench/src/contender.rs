//! The systems that are compared over gRPC: etcd, and both deployments of Plinth.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clap::ValueEnum;
use clap::builder::PossibleValue;
use plinth_load::{CpuMeter, Protocol};
use tokio::time::{Instant, sleep};

use crate::Bench;
use crate::plinth::{Deployment, Plinth};
use crate::status::StatusClient;
use crate::system::System;

/// A system is idle once it has used less than an eighth of a processor for this long.
const IDLE_SAMPLE: Duration = Duration::from_secs(3);
const IDLE_LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contender {
    Etcd,
    Plinth(Deployment),
}

pub(crate) const CONTENDERS: [Contender; 3] = [
    Contender::Etcd,
    Contender::Plinth(Deployment::ProcessPerNode),
    Contender::Plinth(Deployment::ProcessPerService),
];

impl ValueEnum for Contender {
    fn value_variants<'a>() -> &'a [Contender] {
        &CONTENDERS
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name()))
    }
}

impl Contender {
    /// Returns the selected contenders. etcd is among them only if there is an executable.
    pub(crate) fn available(bench: &Bench) -> Vec<Contender> {
        let selected = CONTENDERS.into_iter().filter(|contender| bench.systems.contains(contender));
        selected.filter(|contender| *contender != Contender::Etcd || bench.etcd.is_some()).collect()
    }

    /// Returns the key of this contender's figures in the results file.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Contender::Etcd => "etcd",
            Contender::Plinth(Deployment::ProcessPerNode) => "plinth-per-node",
            Contender::Plinth(Deployment::ProcessPerService) => "plinth-per-service",
        }
    }

    pub(crate) async fn start(self, bench: &Bench, directory: &Path) -> anyhow::Result<System> {
        let mut system = match self {
            Contender::Etcd => System::start(bench, Protocol::EtcdGrpc, directory)?,
            Contender::Plinth(deployment) => {
                System::Plinth(Plinth::start_with_etcd_port(&bench.plinth, directory, deployment)?)
            }
        };
        system.settled().await?;
        Ok(system)
    }
}

/// Waits for background work, such as warming caches after a start, which would otherwise count against the next figures.
pub(crate) async fn wait_until_idle(system: &System) -> anyhow::Result<()> {
    let (processes, started) = (system.processes()?, Instant::now());
    loop {
        let mut meter = CpuMeter::start(&processes);
        sleep(IDLE_SAMPLE).await;
        if meter.read().is_none_or(|used| used < IDLE_SAMPLE / 8) {
            eprintln!("bench: idle after {} s", started.elapsed().as_secs());
            return Ok(());
        }
        if started.elapsed() > IDLE_LIMIT {
            eprintln!("bench: still busy after {} s; measuring anyway", IDLE_LIMIT.as_secs());
            return Ok(());
        }
    }
}

/// Stops a system once it has applied its writes, so that its next run does not begin with that work.
pub(crate) async fn stop(mut system: System) -> anyhow::Result<()> {
    if let Some(status) = status(&system)? {
        status.wait_after_writes().await?;
    }
    system.stop().await
}

pub(crate) fn status(system: &System) -> anyhow::Result<Option<StatusClient>> {
    matches!(system, System::Plinth(_)).then(|| StatusClient::new(&system.urls()[0])).transpose()
}

pub(crate) async fn grpc_url(system: &System) -> anyhow::Result<String> {
    match system {
        System::Plinth(plinth) => {
            Ok(plinth.etcd_urls().first().context("no etcd port")?.to_owned())
        }
        System::Etcd(_) => system.best_url().await,
    }
}
