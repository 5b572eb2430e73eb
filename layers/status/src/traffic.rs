//! The history of request rates, for `plinth status` and the console.
//!
//! Each gateway samples its own requests, and keeps a copy of the others' samples. The cluster's history therefore keeps the
//! requests of a gateway that has died, up to the time of the last copy.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use plinth_api::diagnosis::{TRAFFIC, Traffic, TrafficQuery, TrafficSample};
use plinth_api::foreman::NodeReport;
use plinth_api::{Target, coordinator};
use plinth_service::Context;
use plinth_telemetry::{LATENCY_SECONDS, Metrics, Series};
use plinth_types::{Pid, ServiceKind};
use tokio::time::{Instant, sleep};

use super::activity::workers;
use super::coordinators::{ASK, Coordinators};

const INTERVAL_MS: u64 = 2_000;
/// Five minutes.
const SAMPLES: usize = 150;
pub(super) const HOUR_INTERVAL_MS: u64 = 10_000;
pub(super) const HOUR_SAMPLES: usize = 360;

/// This gateway's samples of the last five minutes, and of the last hour.
pub struct TrafficHistory {
    context: Context,
    windows: Arc<Mutex<[Window; 2]>>,
    /// The other gateways' last responses for the same two periods. A gateway that restarts is another process.
    copies: Mutex<[Copies; 2]>,
}

/// Each process's last response, with the time at which it arrived.
#[derive(Default)]
struct Copies(BTreeMap<Pid, (Instant, Traffic)>);

impl Copies {
    /// Keeps a response, and forgets those that are older than any chart.
    fn insert(&mut self, gateway: Pid, traffic: Traffic, now: Instant) {
        let hour = Duration::from_millis(HOUR_INTERVAL_MS * HOUR_SAMPLES as u64);
        self.0.retain(|_, (received, _)| now - *received < hour);
        self.0.insert(gateway, (now, traffic));
    }

    /// Adds the copies to a history. Samples are aligned by age, which needs no common clock and is exact to one interval.
    fn add_to(&self, sum: &mut Traffic, capacity: usize, now: Instant) {
        for (received, other) in self.0.values() {
            let age = ((now - *received).as_millis() as u64 / sum.interval_ms) as usize;
            if age >= capacity {
                continue;
            }

            let length = (age + other.samples.len()).min(capacity).max(sum.samples.len());
            sum.samples.resize(length, TrafficSample::default());
            for (sum, other) in sum.samples.iter_mut().skip(age).zip(&other.samples) {
                sum.reads += other.reads;
                sum.writes += other.writes;
                sum.conflicts += other.conflicts;
                sum.errors += other.errors;
                sum.write_p99_ms = sum.write_p99_ms.max(other.write_p99_ms);
                sum.gateways += 1;
            }
        }
    }
}

/// The samples of one length.
struct Window {
    interval_ms: u64,
    capacity: usize,
    /// Newest first.
    samples: VecDeque<TrafficSample>,
    /// The time and the totals at which the sample in progress began.
    began: (Instant, Totals),
}

impl Window {
    fn new(interval_ms: u64, capacity: usize) -> Window {
        let began = (Instant::now(), Totals::default());
        Window { interval_ms, capacity, samples: VecDeque::new(), began }
    }

    /// Ends the sample in progress if it is long enough. Called every [`INTERVAL_MS`].
    fn advance(&mut self, now: Instant, totals: &Totals) {
        let elapsed = now - self.began.0;
        let intervals = (elapsed.as_millis() as u64 + INTERVAL_MS / 2) / self.interval_ms;
        if intervals == 0 {
            return;
        }

        // A gateway that was frozen repeats the mean, so that the older samples keep their ages.
        let sample = totals.since(&self.began.1, elapsed);
        let repeats =
            (elapsed.as_millis() as u64 / self.interval_ms).clamp(1, self.capacity as u64);
        (0..repeats).for_each(|_| self.samples.push_front(sample));
        self.samples.truncate(self.capacity);
        self.began = (now, totals.clone());
    }
}

impl TrafficHistory {
    /// Starts sampling the gateway's request metrics.
    pub(crate) fn start(context: Context) -> TrafficHistory {
        let windows = Arc::new(Mutex::new([
            Window::new(INTERVAL_MS, SAMPLES),
            Window::new(HOUR_INTERVAL_MS, HOUR_SAMPLES),
        ]));
        let (metrics, shared) = (context.metrics().clone(), Arc::clone(&windows));
        drop(context.scope().spawn("sampling traffic", async move {
            loop {
                sleep(Duration::from_millis(INTERVAL_MS)).await;
                let (now, totals) = (Instant::now(), Totals::of(&metrics));
                let mut windows = shared.lock();
                windows.iter_mut().for_each(|window| window.advance(now, &totals));
            }
        }));
        TrafficHistory { context, windows, copies: Mutex::default() }
    }

    /// Returns this gateway's own samples, with its number of open `watches`.
    pub fn local(&self, hour: bool, watches: u64) -> Traffic {
        let windows = self.windows.lock();
        let Window { interval_ms, samples, .. } = &windows[usize::from(hour)];
        Traffic {
            gateways: 1,
            watches,
            interval_ms: *interval_ms,
            samples: samples.iter().copied().collect(),
        }
    }

    /// Adds up the traffic of all gateways. One that does not respond contributes its last copy.
    pub async fn cluster(
        &self,
        coordinators: &Coordinators,
        hour: bool,
        own_watches: u64,
    ) -> Traffic {
        let nodes = coordinators.ask(&coordinator::NODES).await.map(|response| response.body.nodes);
        let others = self.others(&nodes.unwrap_or_default());
        let responses = join_all(others.iter().map(|other| self.copy(other, hour))).await;

        let mut sum = self.local(hour, own_watches);
        for watches in responses.into_iter().flatten() {
            sum.gateways += 1;
            sum.watches += watches;
        }
        let copies = self.copies.lock();
        let capacity = if hour { HOUR_SAMPLES } else { SAMPLES };
        copies[usize::from(hour)].add_to(&mut sum, capacity, Instant::now());
        sum
    }

    /// Copies the samples of the gateway whose turn it is in this `round`, so that they are known although no console is open.
    /// Asking all gateways in each round would cost the square of their number.
    pub(super) async fn copy_in_turn(&self, nodes: &[NodeReport], round: usize) {
        let others = self.others(nodes);
        // Each gateway begins with its successor, so that they do not all ask the same one.
        let successor = others.iter().filter(|other| *other < self.context.pid()).count();
        if let Some(turn) = (successor + round).checked_rem(others.len()) {
            join(self.copy(&others[turn], false), self.copy(&others[turn], true)).await;
        }
    }

    fn others(&self, nodes: &[NodeReport]) -> Vec<Pid> {
        let running = workers(nodes, ServiceKind::Gateway).into_iter().filter_map(|(_, pid)| pid);
        running.filter(|pid| pid != self.context.pid()).collect()
    }

    /// Copies a gateway's samples. Returns its number of open watches, if it responds.
    async fn copy(&self, gateway: &Pid, hour: bool) -> Option<u64> {
        let target = Target::from(gateway);
        let query = TrafficQuery { local: true, hour };
        let traffic = self.context.peers().call(&target, &TRAFFIC, &query, None, ASK).await.ok()?;

        let watches = traffic.watches;
        let mut copies = self.copies.lock();
        copies[usize::from(hour)].insert(gateway.clone(), traffic, Instant::now());
        Some(watches)
    }
}

/// Requests for keys and transactions since the gateway started.
#[derive(Clone, Default)]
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

        // A write with an idempotency key fails with the status of a conflict during an outage.
        for series in metrics.series("http_unknown_commits_total").iter().filter(is_data) {
            totals.conflicts = totals.conflicts.saturating_sub(series.count);
            totals.errors += series.count;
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
            gateways: 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_keeps_its_newest_samples_at_their_ages() {
        let mut window = Window::new(HOUR_INTERVAL_MS, 4);
        let start = window.began.0;
        let mut advance = |seconds, reads| {
            let totals = Totals { reads, ..Totals::default() };
            window.advance(start + Duration::from_secs(seconds), &totals);
            Vec::from_iter(window.samples.iter().map(|sample| sample.reads))
        };

        assert!(advance(8, 80).is_empty());
        assert_eq!(advance(10, 100), [10.0]);
        assert_eq!(advance(20, 300), [20.0, 10.0]);
        assert_eq!(advance(50, 330), [1.0, 1.0, 1.0, 20.0]);
    }

    #[test]
    fn data_requests_become_rates() {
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
            gateways: 1,
        };
        assert_eq!(sample, expected);
    }

    #[test]
    fn a_commit_with_an_unknown_result_is_an_error_and_no_conflict() {
        let metrics = Metrics::new(&"gateway-1@node-1".parse().unwrap()).unwrap();
        let labels = ["method", "route", "status"];
        let requests = metrics.counter_vec("http_requests_total", "-", &labels).unwrap();
        let unknown = metrics.counter_vec("http_unknown_commits_total", "-", &labels[..2]).unwrap();
        requests.with_label_values(&["PUT", "/v1/keys", "409"]).inc_by(8);
        unknown.with_label_values(&["PUT", "/v1/keys"]).inc_by(5);
        unknown.with_label_values(&["PATCH", "/v1/config"]).inc();

        let totals = Totals::of(&metrics);
        assert_eq!((totals.writes, totals.conflicts, totals.errors), (8, 3, 5));
    }

    #[test]
    fn the_requests_of_a_silent_gateway_keep_their_place_in_the_history() {
        let traffic = |reads, count| Traffic {
            interval_ms: 1_000,
            samples: vec![TrafficSample { reads, gateways: 1, ..TrafficSample::default() }; count],
            ..Traffic::default()
        };
        let pid = serde_json::json!({"node": "b", "os_pid": 1, "incarnation": "00000000000000ff", "address": "b:1"});
        let start = Instant::now();
        let mut copies = Copies::default();
        copies.insert(serde_json::from_value(pid).unwrap(), traffic(10.0, 3), start);
        let after = |seconds| {
            let mut sum = traffic(1.0, 3);
            copies.add_to(&mut sum, 4, start + Duration::from_secs(seconds));
            Vec::from_iter(sum.samples.iter().map(|sample| (sample.reads, sample.gateways)))
        };

        assert_eq!(after(0), [(11.0, 2); 3]);
        assert_eq!(after(2), [(1.0, 1), (1.0, 1), (11.0, 2), (10.0, 1)]);
        assert_eq!(after(4), [(1.0, 1); 3]);
    }
}
