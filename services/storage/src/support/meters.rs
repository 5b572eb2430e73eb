//! What a storage shows at `/metrics`.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use plinth_api::storage::HoldUsage;
use plinth_service::Context;
use plinth_store::EngineCounters;
use plinth_telemetry::{
    Counter, CounterVec, Gauge, Histogram, LATENCY_SECONDS, MetricError, Metrics,
};

use crate::format::large_values::ValueStore;
use crate::shard::stream::Stream;

/// The metrics; `None` if they could not be registered, which is logged and otherwise ignored.
pub(crate) struct Meters(Option<Registered>);

struct Registered {
    reads: CounterVec,
    window_bytes: Gauge,
    lag_versions: Gauge,
    damaged: Gauge,
    history_bytes: Gauge,
    held_bytes: Gauge,
    hold_limit: Gauge,
    file_garbage: Gauge,
    flush_seconds: Histogram,
}

impl Registered {
    fn new(metrics: &Metrics) -> Result<Registered, MetricError> {
        Ok(Registered {
            reads: metrics.counter_vec(
                "storage_reads_total",
                "Reads answered, by result",
                &["result"],
            )?,
            window_bytes: metrics
                .gauge("storage_window_bytes", "Bytes of versions held in memory")?,
            lag_versions: metrics.gauge(
                "storage_durable_lag_versions",
                "Versions by which the tag that lags most is ahead in memory of what is durable",
            )?,
            history_bytes: metrics
                .gauge("storage_history_bytes", "Bytes of history on disk, before compression")?,
            held_bytes: metrics.gauge(
                "storage_history_held_bytes",
                "Bytes of history that a backup, an export or a snapshot still needs",
            )?,
            hold_limit: metrics.gauge(
                "storage_history_hold_limit_bytes",
                "Bytes above which held history expires, or 0 while none is held",
            )?,
            file_garbage: metrics.gauge(
                "storage_file_garbage_bytes",
                "Bytes of value files that no current row needs, including those that the history keeps",
            )?,
            damaged: metrics.gauge(
                "storage_config_damaged",
                "1 while the kept configuration can't be read, else 0",
            )?,
            flush_seconds: metrics.histogram(
                "storage_flush_seconds",
                "Time to write a group of commits to the engine and sync it",
                &LATENCY_SECONDS,
            )?,
        })
    }
}

impl Meters {
    pub(crate) fn new(metrics: &Metrics) -> Meters {
        let registered = Registered::new(metrics).inspect_err(|error| {
            tracing::error!(%error, "metrics can't be shown");
        });
        Meters(registered.ok())
    }

    pub(crate) fn count_read(&self, ok: bool) {
        if let Some(metrics) = &self.0 {
            let result = if ok { "ok" } else { "refused" };
            Counter::inc(&metrics.reads.with_label_values(&[result]));
        }
    }

    pub(crate) fn time_flush(&self, took: Duration) {
        if let Some(metrics) = &self.0 {
            metrics.flush_seconds.observe(took.as_secs_f64());
        }
    }

    pub(crate) fn show_damage(&self, is_damaged: bool) {
        if let Some(metrics) = &self.0 {
            metrics.damaged.set(i64::from(is_damaged));
        }
    }

    pub(crate) fn show_file_garbage(&self, bytes: u64) {
        if let Some(metrics) = &self.0 {
            metrics.file_garbage.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        }
    }

    pub(crate) fn show_hold(&self, usage: HoldUsage) {
        if let Some(metrics) = &self.0 {
            metrics.held_bytes.set(i64::try_from(usage.held_bytes).unwrap_or(i64::MAX));
            metrics.hold_limit.set(i64::try_from(usage.limit_bytes).unwrap_or(i64::MAX));
        }
    }

    pub(crate) fn show<'a>(
        &self,
        streams: impl Iterator<Item = &'a Stream> + Clone,
        history_bytes: impl FnOnce() -> u64,
    ) {
        let Some(metrics) = &self.0 else { return };
        let bytes: usize = streams.clone().map(Stream::window_bytes).sum();
        let lags = streams
            .clone()
            .map(|stream| stream.version().0.saturating_sub(stream.durable().version.0));
        metrics.history_bytes.set(i64::try_from(history_bytes()).unwrap_or(i64::MAX));
        metrics.window_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        metrics
            .lag_versions
            .set(lags.max().map_or(0, |lag| i64::try_from(lag).unwrap_or(i64::MAX)));
    }
}

struct EngineMeters {
    stalled: Counter,
    written: CounterVec,
    pending_compaction: Gauge,
    garbage: Gauge,
}

impl EngineMeters {
    fn new(metrics: &Metrics) -> Result<EngineMeters, MetricError> {
        Ok(EngineMeters {
            stalled: metrics.counter(
                "storage_stalled_milliseconds_total",
                "Time for which writes have waited for the engine's flushes and compactions",
            )?,
            written: metrics.counter_vec(
                "storage_written_bytes_total",
                "Bytes that the engine has written, by source: log, flush, compaction or values",
                &["source"],
            )?,
            pending_compaction: metrics.gauge(
                "storage_pending_compaction_bytes",
                "Estimated bytes that compactions have yet to rewrite",
            )?,
            garbage: metrics.gauge(
                "storage_garbage_bytes",
                "Bytes of deleted values that are still in the table of values of earlier releases",
            )?,
        })
    }

    fn show(&self, engine: EngineCounters) {
        let raise = |it: &Counter, total: u64| it.inc_by(total.saturating_sub(it.get()));
        raise(&self.stalled, engine.stalled.as_millis() as u64);
        raise(&self.written.with_label_values(&["log"]), engine.log_bytes);
        raise(&self.written.with_label_values(&["flush"]), engine.flush_bytes);
        raise(&self.written.with_label_values(&["compaction"]), engine.compaction_bytes);
        raise(&self.written.with_label_values(&["values"]), engine.appended_bytes);

        let set = |it: &Gauge, bytes: u64| it.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        set(&self.pending_compaction, engine.pending_compaction_bytes);
        set(&self.garbage, engine.garbage_bytes);
    }
}

/// Reads the engine's figures before each scrape, and at no other time.
pub(crate) fn export_engine(context: &Context, store: &Arc<ValueStore>) {
    let meters = match EngineMeters::new(context.metrics()) {
        Ok(meters) => Mutex::new(meters),
        Err(error) => return tracing::error!(%error, "cannot export the engine's metrics"),
    };
    // The context keeps the callback, which must not keep the store open.
    let store = Arc::downgrade(store);
    context.before_metrics(move || {
        // Without the lock, concurrent scrapes could add the same increase twice.
        if let (Some(store), Some(meters)) = (store.upgrade(), meters.try_lock()) {
            meters.show(store.rows().counters());
        }
        std::future::ready(()).boxed()
    });
}
