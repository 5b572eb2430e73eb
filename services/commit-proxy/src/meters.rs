//! What is counted.

use plinth_telemetry::{Counter, CounterVec, Gauge, MetricError, Metrics};

use crate::refusal::Refusal;

/// The proxy's metrics.
pub(crate) struct Meters {
    commits: CounterVec,
    batches: Counter,
    transactions: Counter,
    rate: Gauge,
    log_bytes: Gauge,
}

impl Meters {
    pub(crate) fn new(metrics: &Metrics) -> Result<Meters, MetricError> {
        Ok(Meters {
            commits: metrics.counter_vec(
                "commits_total",
                "Answered commits, by the code of the answer.",
                &["code"],
            )?,
            batches: metrics.counter("commit_batches_total", "Batches, empty ones included.")?,
            transactions: metrics
                .counter("commit_batch_transactions_total", "Transactions of all batches.")?,
            rate: metrics.gauge(
                "transactions_limit_per_second",
                "Commits admitted per second while storages hold them back; -1 otherwise.",
            )?,
            log_bytes: metrics.gauge(
                "commit_log_bytes_in_flight",
                "Bytes that the slowest log had not acknowledged when the last batch was pushed.",
            )?,
        })
    }

    pub(crate) fn rate(&self, per_second: Option<u64>) {
        let limit = per_second.map(|rate| i64::try_from(rate).unwrap_or(i64::MAX));
        self.rate.set(limit.unwrap_or(-1));
    }

    pub(crate) fn log_bytes_in_flight(&self, bytes: usize) {
        self.log_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    pub(crate) fn batch(&self, transactions: usize) {
        self.batches.inc();
        self.transactions.inc_by(transactions as u64);
    }

    /// Counts a response once for each member of its commit.
    pub(crate) fn answer(&self, refusal: Option<&Refusal>, members: u16) {
        let code = refusal.map_or("committed", |refusal| refusal.code().as_str());
        self.commits.with_label_values(&[code]).inc_by(members.into());
    }
}
