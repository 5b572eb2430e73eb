//! One throughput measurement.

use std::collections::BTreeMap;
use std::fmt;

use plinth_load::{Load, Protocol};
use serde::Serialize;
use tokio::time::sleep;

use crate::Bench;
use crate::status::{LAG_JITTER_MS, StatusClient};

/// Attempts at each reading of the storage lag.
const LAG_READINGS: usize = 8;

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Figure {
    pub(crate) system: String,
    pub(crate) keys: u64,
    pub(crate) operation: String,
    pub(crate) connections: usize,
    pub(crate) seconds: f64,
    pub(crate) per_second: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) server_cpu_us: Option<f64>,
    pub(crate) generator_cpu_us: Option<f64>,
    pub(crate) errors: BTreeMap<String, u64>,
    /// Plinth only: the other systems apply a write before they acknowledge it.
    pub(crate) lag: Option<Lag>,
}

/// Storage lag under load, or `None` if the cluster did not report it.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Lag {
    pub(crate) start_ms: Option<u64>,
    pub(crate) end_ms: Option<u64>,
}

impl Lag {
    /// Returns the current lag in milliseconds. A busy cluster may fail to report it, so this retries.
    pub(crate) async fn read(status: &StatusClient) -> Option<u64> {
        for _ in 0..LAG_READINGS {
            match status.lag_ms().await {
                Ok(lag_ms) => return Some(lag_ms),
                Err(error) => eprintln!("bench: cannot read the storage lag: {error:#}"),
            }
            sleep(std::time::Duration::from_millis(250)).await;
        }
        None
    }

    /// A rate at which the lag grows could not be sustained.
    pub(crate) fn is_steady(self) -> bool {
        self.start_ms.zip(self.end_ms).is_some_and(|(start, end)| end <= start + LAG_JITTER_MS)
    }
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [start, end] =
            [self.start_ms, self.end_ms].map(|ms| ms.map_or("?".to_owned(), |ms| ms.to_string()));
        write!(f, "{start} → {end} ms{}", if self.is_steady() { "" } else { " **not steady**" })
    }
}

impl Figure {
    /// Measures a load of one operation and prints the result.
    pub(crate) async fn measure(
        bench: &Bench,
        operation: &str,
        load: Load,
    ) -> anyhow::Result<Figure> {
        let is_plinth = matches!(load.protocol, Protocol::Plinth | Protocol::RustClient);
        let status = is_plinth.then(|| StatusClient::new(&load.urls[0])).transpose()?;
        Figure::measure_with_lag(bench, operation, load, status.as_ref()).await
    }

    /// Like [`Figure::measure`], but reads the storage lag from `status`, whatever the load's protocol is.
    pub(crate) async fn measure_with_lag(
        bench: &Bench,
        operation: &str,
        load: Load,
        status: Option<&StatusClient>,
    ) -> anyhow::Result<Figure> {
        if let Some(status) = status {
            status.wait_for_storages().await?;
        }
        // The load goes on while a reading is retried.
        let lag_ms = async || Lag::read(status?).await;
        // Replaying an earlier figure's keys would find them in the caches.
        let load = Load { draw_seed: bench.world.random_u64(), ..load };
        let mut driving = plinth_load::start(&bench.world, load)?;
        sleep(bench.extent.warm_up).await;
        let start_ms = lag_ms().await;
        driving.reset();
        sleep(bench.extent.measure).await;
        let report = driving.report();
        let end_ms = lag_ms().await;
        let latency = report.operations.values().find_map(|operation| operation.latency.as_ref());
        let figure = Figure {
            system: report.load.protocol.as_str().to_owned(),
            keys: report.load.keys,
            operation: operation.to_owned(),
            connections: report.load.connections,
            seconds: report.seconds,
            per_second: report.per_second,
            p50_ms: latency.map(|latency| latency.p50_ms),
            p99_ms: latency.map(|latency| latency.p99_ms),
            server_cpu_us: report.server_cpu_us,
            generator_cpu_us: report.generator_cpu_us,
            errors: report.errors(),
            lag: status.is_some().then_some(Lag { start_ms, end_ms }),
        };
        eprintln!("bench: {figure}");
        Ok(figure)
    }

    /// True if no request failed and the storages kept up.
    pub(crate) fn is_valid(&self) -> bool {
        self.per_second > 0.0 && self.errors.is_empty() && self.lag.is_none_or(Lag::is_steady)
    }

    /// Requests per second, with p50 and p99 in milliseconds.
    pub(crate) fn rate(&self) -> String {
        format!("{:.0} ({} / {})", self.per_second, number(self.p50_ms, 2), number(self.p99_ms, 2))
    }

    /// Microseconds of CPU time per request in the servers and in the generator.
    pub(crate) fn cpu(&self) -> String {
        format!("{} + {}", number(self.server_cpu_us, 0), number(self.generator_cpu_us, 0))
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Figure { system, keys, operation, connections, .. } = self;
        write!(f, "{system}, {keys} keys, {operation} × {connections}: ")?;
        write!(f, "{}, CPU {} µs", self.rate(), self.cpu())?;
        if let Some(lag) = self.lag {
            write!(f, ", lag {lag}")?;
        }
        if !self.errors.is_empty() {
            write!(f, ", **failed** {:?}", self.errors)?;
        }
        Ok(())
    }
}

fn number(value: Option<f64>, decimals: usize) -> String {
    value.map_or("–".to_owned(), |value| format!("{value:.decimals$}"))
}

/// Returns the text below a table of figures: its units, and the figures that are not valid.
pub(crate) fn legend(figures: &[Figure]) -> String {
    let invalid = figures.iter().filter(|figure| !figure.is_valid());
    format!(
        "Requests per second (p50 / p99 in ms) in a closed loop; etcd over gRPC. CPU time is \
         per request: all servers + the load generator.\n{}",
        invalid.map(|figure| format!("\n- Not valid: {figure}\n")).collect::<String>()
    )
}

/// The repetition with the median rate; the slower one of the middle two.
pub(crate) fn median<'a>(runs: impl Iterator<Item = &'a Figure>) -> Option<&'a Figure> {
    let mut runs: Vec<_> = runs.collect();
    runs.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
    runs.get(runs.len().saturating_sub(1) / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_or_unknown_lag_invalidates_a_figure() {
        for (end_ms, is_valid) in
            [(Some(0), true), (Some(300), true), (Some(900), false), (None, false)]
        {
            let lag = Some(Lag { start_ms: Some(100), end_ms });
            let figure = Figure { per_second: 1.0, lag, ..Figure::default() };
            assert_eq!(figure.is_valid(), is_valid, "{figure}");
        }
    }
}
