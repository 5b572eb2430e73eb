//! What a storage shows at `/metrics`.

use plinth_telemetry::{Counter, CounterVec, Gauge, MetricError, Metrics};

use crate::stream::Stream;

/// The metrics; `None` if they could not be registered, which is logged and otherwise ignored.
pub(crate) struct Meters(Option<Registered>);

struct Registered {
    reads: CounterVec,
    window_bytes: Gauge,
    lag_versions: Gauge,
    damaged: Gauge,
    history_bytes: Gauge,
    converting: Gauge,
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
            converting: metrics.gauge(
                "storage_converting_rows",
                "1 while rows are being converted to format level 9, else 0",
            )?,
            damaged: metrics.gauge(
                "storage_config_damaged",
                "1 while the kept configuration can't be read, else 0",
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

    pub(crate) fn show_damage(&self, is_damaged: bool) {
        if let Some(metrics) = &self.0 {
            metrics.damaged.set(i64::from(is_damaged));
        }
    }

    pub(crate) fn show_conversion(&self, is_converting: bool) {
        if let Some(metrics) = &self.0 {
            metrics.converting.set(i64::from(is_converting));
        }
    }

    pub(crate) fn show<'a>(&self, streams: impl Iterator<Item = &'a Stream> + Clone) {
        let Some(metrics) = &self.0 else { return };
        let bytes: usize = streams.clone().map(Stream::window_bytes).sum();
        let lags = streams
            .clone()
            .map(|stream| stream.version().0.saturating_sub(stream.durable().version.0));
        let history: u64 = streams.clone().map(|stream| stream.archive().bytes()).sum();
        metrics.history_bytes.set(i64::try_from(history).unwrap_or(i64::MAX));
        metrics.window_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        metrics
            .lag_versions
            .set(lags.max().map_or(0, |lag| i64::try_from(lag).unwrap_or(i64::MAX)));
    }
}
