//! The phases of the large trial on one cluster.

mod backup;
mod growth;
mod large_values;

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use plinth_load::{Amount, Import, Load, Mix, Operation, Order, Pace, Protocol, Report, drive};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::Cluster;
use super::repairs::{self, REBUILD_TIMEOUT, START_TIMEOUT, check_stability, ensure_healthy};
use super::results::Results;
use super::{LargeArgs, Phase};
use crate::Bench;
use crate::figure::Figure;
use crate::fill::fill;
use crate::status::{StatusClient, wait_for};

/// The rate of the reader that accompanies an import.
const READS_PER_SECOND: f64 = 200.0;
const REQUESTS_DURING_REBUILD: Pace = Pace::Open(1_000.0);
/// The number of values that are verified after a phase.
const SAMPLE: u64 = 10_000;
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Trial<'a> {
    bench: &'a Bench,
    args: &'a LargeArgs,
    cluster: &'a Cluster,
    status: StatusClient,
    import: Arc<Import>,
    results: &'a mut Results,
    figures: Vec<Figure>,
}

impl<'a> Trial<'a> {
    pub(super) fn new(
        bench: &'a Bench,
        args: &'a LargeArgs,
        cluster: &'a Cluster,
        order: Order,
        results: &'a mut Results,
    ) -> anyhow::Result<Trial<'a>> {
        let status = StatusClient::new(&cluster.nodes[0].url)?;
        let import = Arc::new(Import::new(args.large_keys, order));
        Ok(Trial { bench, args, cluster, status, import, results, figures: Vec::new() })
    }

    /// Imports the keys and runs the phases. Fails only if the import does, since everything else needs its data.
    pub(super) async fn run(mut self, phases: &[Phase]) -> anyhow::Result<()> {
        self.cluster.start()?;
        wait_for("the cluster to start", START_TIMEOUT, async || {
            ensure_healthy(self.cluster).await
        })
        .await?;
        // The reader needs a key before the import proper begins.
        let puts = self.load(Operation::Put);
        plinth_load::import_until(&self.bench.world, &puts, &self.import, 1).await?;

        let (keys, measures_rates) = (self.args.large_keys, phases.contains(&Phase::Rates));
        let (backs_up, mut backups) = (phases.contains(&Phase::Backup), Vec::new());
        for count in (measures_rates || backs_up).then_some(keys / 10).into_iter().chain([keys]) {
            let import_rate = self.import_until(count).await?;
            if measures_rates {
                let outcome = self.rates().await;
                self.results.completed("rates", outcome);
            }
            if backs_up {
                let outcome = self.back_up(import_rate).await;
                backups.extend(self.results.completed("backup", outcome));
            }
        }
        self.verify("import").await;
        if phases.contains(&Phase::Restart) {
            let outcome = self.restart().await;
            self.results.completed("restart", outcome);
            self.verify("restart").await;
        }
        if phases.contains(&Phase::Rebuild) {
            let outcome = self.rebuild().await;
            self.results.completed("rebuild", outcome);
            self.verify("rebuild").await;
        }
        if phases.contains(&Phase::Grow) {
            let outcome = self.grow().await;
            self.results.completed("growth", outcome);
        }
        for backup in &backups {
            let outcome = self.restore(backup).await;
            self.results.completed("restore", outcome);
        }
        // Last, because it replaces imported values.
        if phases.contains(&Phase::Values) {
            let outcome = self.read_large_values().await;
            self.results.completed("large values", outcome);
        }
        Ok(())
    }

    /// A load on the first node, over the keys imported so far. It verifies every value that it reads.
    fn load(&self, operation: Operation) -> Load {
        Load {
            keys: self.import.written().max(1),
            import: Some(Arc::clone(&self.import)),
            verify: true,
            draw_seed: self.bench.world.random_u64(),
            server_processes: self.cluster.processes(),
            ..Load::new(
                Protocol::Plinth,
                vec![self.cluster.nodes[0].url.clone()],
                Mix::only(operation),
            )
        }
    }

    /// Returns the keys imported per second.
    async fn import_until(&mut self, count: u64) -> anyhow::Result<f64> {
        let (started, since_unix_ms) = (Instant::now(), self.bench.world.unix_ms());
        let first = self.import.written();
        let reads = Load { pace: Pace::Open(READS_PER_SECOND), ..self.load(Operation::Get) };
        let mut reader = plinth_load::start(&self.bench.world, reads)?;
        let mut outcome = fill(self.bench, &self.import, &self.load(Operation::Put), count).await;
        let (seconds, name) = (started.elapsed().as_secs_f64(), format!("import to {count}"));
        let rate = (self.import.written() - first) as f64 / seconds;
        // Keep reading until the storages have applied the import: reads are most at risk just before then.
        if outcome.is_ok() {
            outcome = self.status.wait_after_writes().await;
        }
        let applied = started.elapsed().as_secs_f64();
        self.results.note(&name, format!("{seconds:.1} s, {rate:.0} keys/s"));

        // Wait for the reads that are already due, or the slowest would be missing from the percentile.
        let due = (applied * READS_PER_SECOND) as u64;
        let mut reads = reader.report();
        while reads.failed == 0 && reads.succeeded < due {
            sleep(Duration::from_millis(100)).await;
            reads = reader.report();
        }
        let met = reads.failed == 0 && p99_ms(&reads) < 1_000.0;
        self.results.check(
            &format!("{name}, reads"),
            summary(&reads),
            "none failed, p99 < 1 s",
            met,
        );
        let stability = check_stability(self.cluster, self.results, &name, since_unix_ms).await;
        self.results.completed("listing recoveries", stability);
        outcome.map(|()| rate)
    }

    async fn rates(&mut self) -> anyhow::Result<()> {
        for operation in [Operation::Get, Operation::Put] {
            let name = operation.as_str();
            let figure = Figure::measure(self.bench, name, self.load(operation)).await?;
            let lag = figure.lag.map(|lag| lag.to_string()).unwrap_or_default();
            let result = format!("{}, lag {lag}, failed {:?}", figure.rate(), figure.errors);
            let row = format!("{name}/s at {} keys", figure.keys);
            self.results.check(&row, result, "none failed, steady lag", figure.is_valid());
            if let Some(tenth) = self.figures.iter().find(|earlier| earlier.operation == name) {
                let ratio = figure.per_second / tenth.per_second;
                let row = format!("{name}/s, all keys / a tenth");
                self.results.check(&row, format!("{ratio:.2}"), "at least 0.5", ratio >= 0.5);
            }
            self.figures.push(figure);
        }
        Ok(())
    }

    /// Reads a random sample through all gateways.
    async fn verify(&mut self, after: &str) {
        self.verify_first(self.import.written(), after).await;
    }

    async fn verify_first(&mut self, keys: u64, after: &str) {
        let urls = self.cluster.nodes.iter().map(|node| node.url.clone()).collect();
        let import = Some(Arc::new(self.import.after(keys)));
        let load = Load {
            urls,
            keys,
            import,
            amount: Amount::Requests(SAMPLE),
            ..self.load(Operation::Get)
        };
        let outcome =
            async { Ok(timeout(SAMPLE_TIMEOUT, drive(&self.bench.world, load)).await??) }.await;
        let name = format!("values after the {after}");
        if let Some(report) = self.results.completed(&name, outcome) {
            self.results.check(&name, summary(&report), "all correct", report.succeeded == SAMPLE);
        }
    }

    async fn restart(&mut self) -> anyhow::Result<()> {
        self.cluster.kill().await?;
        let started = Instant::now();
        self.cluster.start()?;
        for operation in [Operation::Put, Operation::Get] {
            let probe =
                Load { connections: 1, amount: Amount::Requests(1), ..self.load(operation) };
            while drive(&self.bench.world, probe.clone()).await?.succeeded == 0 {
                ensure!(started.elapsed() < START_TIMEOUT, "no {} succeeded", operation.as_str());
                sleep(Duration::from_millis(10)).await;
            }
        }
        let seconds = started.elapsed().as_secs_f64();
        let name = "restart after kill -9, to a write and a read";
        self.results.check(name, format!("{seconds:.2} s"), "within 3 s", seconds <= 3.0);
        wait_for("all nodes", START_TIMEOUT, async || ensure_healthy(self.cluster).await).await
    }

    async fn rebuild(&mut self) -> anyhow::Result<()> {
        let mix = Mix { get: 1, put: 1, ..Mix::default() };
        let load = Load { mix, pace: REQUESTS_DURING_REBUILD, ..self.load(Operation::Get) };
        let mut driving = plinth_load::start(&self.bench.world, load)?;
        let started = Instant::now();
        let outcome = repairs::replace(self.cluster, &self.cluster.nodes[2]).await;
        let report = driving.report();
        let is_correct = ["wrong_value", "key_not_found"]
            .iter()
            .all(|code| !report.errors().contains_key(*code));
        let met = is_correct && report.succeeded > 0;
        self.results.check("requests during the rebuild", summary(&report), "no wrong result", met);
        outcome?;
        let seconds = format!("{:.0} s", started.elapsed().as_secs_f64());
        self.results.check("rebuild of a wiped node", seconds, "completes", true);
        Ok(())
    }
}

/// The highest p99 of any operation; infinite if no request succeeded.
fn p99_ms(report: &Report) -> f64 {
    let latencies = report.operations.values().filter_map(|operation| operation.latency.as_ref());
    latencies.map(|latency| latency.p99_ms).reduce(f64::max).unwrap_or(f64::INFINITY)
}

fn summary(report: &Report) -> String {
    let failed =
        if report.failed == 0 { "none".to_owned() } else { format!("{:?}", report.errors()) };
    format!("{} succeeded, {failed} failed, p99 {:.0} ms", report.succeeded, p99_ms(report))
}
