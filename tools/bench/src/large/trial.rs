//! The phases of the large trial on one cluster.

mod backup;
mod growth;
mod large_values;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::Recoveries;
use plinth_load::{Amount, Import, Load, Mix, Operation, Order, Pace, Protocol, Report, drive};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::Cluster;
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
const START_TIMEOUT: Duration = Duration::from_secs(120);
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(120);
const REBUILD_TIMEOUT: Duration = Duration::from_secs(3_600);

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
        wait_for("the cluster to start", START_TIMEOUT, async || self.ensure_healthy().await)
            .await?;
        // The reader needs a key before the import proper begins.
        self.import.write_until(&self.bench.world, &self.load(Operation::Put), 1).await?;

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
        let stability = self.check_stability(&name, since_unix_ms).await;
        self.results.completed("listing recoveries", stability);
        outcome.map(|()| rate)
    }

    async fn check_stability(&mut self, name: &str, since_unix_ms: u64) -> anyhow::Result<()> {
        let Recoveries { recoveries } = self.status.get("/v1/recoveries").await?;
        let new = recoveries.iter().filter(|recovery| recovery.started_unix_ms >= since_unix_ms);
        let causes: Vec<_> = new.map(|recovery| &recovery.cause).collect();
        let changes = recoveries.iter().flat_map(|recovery| &recovery.changes);
        let changes = changes.filter(|it| it.unix_ms >= since_unix_ms).map(|it| &it.what).collect();
        for (kind, events) in [("recoveries", causes), ("storage replacements", changes)] {
            let result = events
                .first()
                .map_or("0".to_owned(), |event| format!("{}, such as: {event}", events.len()));
            self.results.check(&format!("{name}, {kind}"), result, "none", events.is_empty());
        }
        Ok(())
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
        wait_for("all nodes", START_TIMEOUT, async || self.ensure_healthy().await).await
    }

    async fn rebuild(&mut self) -> anyhow::Result<()> {
        let node = &self.cluster.nodes[2];
        let lost = self.stores_on(node.name).await?;
        ensure!(!lost.is_empty(), "{} has no copy to lose", node.name);
        let mix = Mix { get: 1, put: 1, ..Mix::default() };
        let load = Load { mix, pace: REQUESTS_DURING_REBUILD, ..self.load(Operation::Get) };
        let mut driving = plinth_load::start(&self.bench.world, load)?;
        node.kill().await?;
        // Deleting gigabytes on this thread would stall the load.
        tokio::fs::remove_dir_all(&node.directory).await?;
        node.start()?;
        let started = Instant::now();
        let outcome = wait_for("the rebuild", REBUILD_TIMEOUT, async || {
            self.ensure_healthy().await?;
            // The cluster also looks healthy until it has noticed the loss.
            let stores = self.stores_on(node.name).await?;
            let new = stores.iter().filter(|store| !lost.contains(store)).count();
            ensure!(new >= lost.len(), "{} has {new} of {} new copies", node.name, lost.len());
            Ok(())
        })
        .await;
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

    /// The store id of each full team member on a node.
    async fn stores_on(&self, node: &str) -> anyhow::Result<Vec<Value>> {
        let config: Value = self.status.get("/v1/config").await?;
        let teams = config["layout"]["storage_teams"].as_array().context("no storage teams")?;
        let members = teams.iter().filter_map(|team| team["members"].as_array()).flatten();
        let on_node = members.filter(|member| member["service"].to_string().contains(node));
        Ok(on_node.map(|member| member["store"].clone()).collect())
    }

    async fn ensure_healthy(&self) -> anyhow::Result<()> {
        for node in &self.cluster.nodes {
            let status = StatusClient::new(&node.url)?.status().await?;
            let copies = status.director.map(|director| director.copies).unwrap_or_default();
            let copied: u64 = copies.iter().map(|copy| copy.keys).sum();
            ensure!(copies.is_empty(), "{copied} keys copied");
            ensure!(status.health == "ready", "{}: {}", status.health, status.problems.join("; "));
        }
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
