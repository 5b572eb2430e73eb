//! A short history of request rates, for `plinth status` and the status page.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use plinth_api::diagnosis::{TRAFFIC, Traffic, TrafficQuery, TrafficSample};
use plinth_api::{Target, coordinator};
use plinth_service::Context;
use plinth_telemetry::{LATENCY_SECONDS, Metrics, Series};
use plinth_types::ServiceKind;
use tokio::time::{Instant, sleep};

use super::coordinators::{ASK, Coordinators};

const INTERVAL_MS: u64 = 2_000;
/// Five minutes.
const SAMPLES: usize = 150;

/// This gateway's samples, newest first.
pub(crate) struct TrafficHistory {
    context: Context,
    samples: Arc<Mutex<VecDeque<TrafficSample>>>,
}

impl TrafficHistory {
    /// Starts sampling the gateway's request metrics.
    pub(crate) fn start(context: Context) -> TrafficHistory {
        let samples = Arc::<Mutex<VecDeque<TrafficSample>>>::default();
        let (metrics, history) = (context.metrics().clone(), Arc::clone(&samples));
        drop(context.scope().spawn("sampling traffic", async move {
            let (mut before, mut at) = (Totals::default(), Instant::now());
            loop {
                sleep(Duration::from_millis(INTERVAL_MS)).await;
                let totals = Totals::of(&metrics);
                let mut history = history.lock().unwrap_or_else(PoisonError::into_inner);
                history.push_front(totals.since(&before, at.elapsed()));
                history.truncate(SAMPLES);
                (before, at) = (totals, Instant::now());
            }
        }));
        TrafficHistory { context, samples }
    }

    pub(crate) fn local(&self) -> Traffic {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        Traffic {
            gateways: 1,
            interval_ms: INTERVAL_MS,
            samples: samples.iter().copied().collect(),
        }
    }

    /// Adds up the traffic of all gateways that respond.
    pub(crate) async fn cluster(&self, coordinators: &Coordinators) -> Traffic {
        let nodes = coordinators.ask(&coordinator::NODES).await.map(|response| response.body.nodes);
        let others: Vec<Target> = (nodes.iter().flatten())
            .flat_map(|node| &node.workers)
            .filter(|worker| worker.name.kind == ServiceKind::Gateway)
            .filter_map(|worker| worker.pid.as_ref())
            .filter(|pid| *pid != self.context.pid())
            .map(Target::from)
            .collect();
        let (peers, endpoint, query) =
            (self.context.peers(), TRAFFIC, TrafficQuery { local: true });
        let calls = others.iter().map(|other| peers.call(other, &endpoint, &query, None, ASK));
        join_all(calls).await.into_iter().flatten().fold(self.local(), merge)
    }
}

/// Aligns samples by age, which needs no common clock and is exact to one interval.
fn merge(mut sum: Traffic, other: Traffic) -> Traffic {
    sum.gateways += other.gateways;
    sum.samples.resize(sum.samples.len().max(other.samples.len()), TrafficSample::default());
    for (sum, other) in sum.samples.iter_mut().zip(other.samples) {
        sum.reads += other.reads;
        sum.writes += other.writes;
        sum.conflicts += other.conflicts;
        sum.errors += other.errors;
        sum.write_p99_ms = sum.write_p99_ms.max(other.write_p99_ms);
    }
    sum
}

/// Requests for keys and transactions since the gateway started.
#[derive(Default)]
struct Totals {
    reads: u64,
    writes: u64,
    conflicts: u64,
    errors: u64,
    /// Writes that took at most each of [`LATENCY_SECONDS`], and all timed writes.
    writes_within: [u64; LATENCY_SECONDS.len() + 1],
}

impl Totals {
    fn of(metrics: &Metrics) -> Totals {
        fn label<'a>(series: &'a Series, name: &str) -> &'a str {
            series.labels.get(name).map_or("", String::as_str)
        }
        let is_data = |series: &&Series| {
            ["/v1/keys", "/v1/transactions", "/v3/kv/"]
                .iter()
                .any(|it| label(series, "route").starts_with(it))
        };
        // Transactions count as reads at first. Those that write have a metric of their own.
        let is_read = |series: &Series| {
            let route = label(series, "route");
            matches!(label(series, "method"), "GET" | "HEAD")
                || ["/v3/kv/range", "/v3/kv/txn", "/v1/transactions"]
                    .iter()
                    .any(|it| route.starts_with(it))
        };

        let mut totals = Totals::default();
        for series in metrics.series("http_requests_total").iter().filter(is_data) {
            *(if is_read(series) { &mut totals.reads } else { &mut totals.writes }) += series.count;
            match label(series, "status").parse().unwrap_or(0) {
                409 | 412 => totals.conflicts += series.count,
                429 | 500.. => totals.errors += series.count,
                _ => {}
            }
        }

        let transactions = metrics.series("gateway_transaction_write_seconds");
        for series in &transactions {
            totals.reads = totals.reads.saturating_sub(series.count);
            totals.writes += series.count;
        }

        let timed = metrics.series("http_request_seconds");
        for series in
            timed.iter().filter(is_data).filter(|series| !is_read(series)).chain(&transactions)
        {
            let counts = series.buckets.iter().chain([&series.count]);
            totals.writes_within.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        }
        totals
    }

    fn since(&self, before: &Totals, elapsed: Duration) -> TrafficSample {
        let rate = |now: u64, before| now.saturating_sub(before) as f64 / elapsed.as_secs_f64();
        let within = |at: usize| self.writes_within[at].saturating_sub(before.writes_within[at]);
        let (all, last) = (within(LATENCY_SECONDS.len()), LATENCY_SECONDS.len() - 1);
        let bucket = (0..last).find(|at| within(*at) * 100 >= all * 99).unwrap_or(last);
        TrafficSample {
            reads: rate(self.reads, before.reads),
            writes: rate(self.writes, before.writes),
            conflicts: rate(self.conflicts, before.conflicts),
            errors: rate(self.errors, before.errors),
            write_p99_ms: if all == 0 { 0.0 } else { LATENCY_SECONDS[bucket] * 1e3 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_requests_become_rates_that_add_up_across_gateways() {
        let metrics = Metrics::new(&"gateway-1@node-1".parse().unwrap()).unwrap();
        let labels = ["method", "route", "status"];
        let requests = metrics.counter_vec("http_requests_total", "-", &labels).unwrap();
        let seconds =
            metrics.histogram_vec("http_request_seconds", "-", &LATENCY_SECONDS, &labels[..2]);
        requests.with_label_values(&["GET", "/v1/keys", "200"]).inc_by(100);
        let before = Totals::of(&metrics);
        requests.with_label_values(&["GET", "/v1/keys", "200"]).inc_by(20);
        requests.with_label_values(&["GET", "/v1/status", "200"]).inc_by(900);
        requests.with_label_values(&["POST", "/v1/transactions", "409"]).inc_by(8);
        requests.with_label_values(&["PUT", "/v1/keys", "503"]).inc_by(2);
        seconds.unwrap().with_label_values(&["PUT", "/v1/keys"]).observe(0.004);
        let sample = Totals::of(&metrics).since(&before, Duration::from_secs(2));
        let expected = TrafficSample {
            reads: 14.0,
            writes: 1.0,
            conflicts: 4.0,
            errors: 1.0,
            write_p99_ms: 5.0,
        };
        assert_eq!(sample, expected);

        let traffic = |count| Traffic { gateways: 1, interval_ms: 1, samples: vec![sample; count] };
        let sum = merge(traffic(1), traffic(2));
        assert_eq!((sum.gateways, sum.samples[0].reads, sum.samples[1]), (2, 28.0, sample));
    }
}
