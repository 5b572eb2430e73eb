//! Exports the numbers of connections, watches and leases. They are counted only when the metrics are scraped.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_client::{Database, Lease};
use plinth_service::SharedShell;
use plinth_telemetry::{GaugeVec, MetricError};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::gateway::Gateway;

/// How long a scrape waits for the count of leases. A slower count completes in the background, for the next scrape.
const WAIT: Duration = Duration::from_millis(500);
/// The pause after a count, as a multiple of the time that it took. Anyone may scrape, and there may be millions of leases.
const PAUSE_FACTOR: u32 = 100;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(120);

/// Updates its metrics before each scrape, until it is dropped.
pub(crate) struct UsageMetrics {
    gateway: Arc<Gateway>,
    database: Database,
    shell: SharedShell,
    count_etcd_connections: Option<Box<dyn Fn() -> usize + Send + Sync>>,
    connections: GaugeVec,
    connections_limit: GaugeVec,
    watches: GaugeVec,
    watches_limit: GaugeVec,
    /// Has no labels. Unlike a plain gauge, it can be absent while the number is unknown.
    leases: GaugeVec,
    /// The earliest time for the next count of leases. Locked during a count.
    next_count: Mutex<Instant>,
}

impl UsageMetrics {
    pub(crate) fn export(
        gateway: &Arc<Gateway>,
        database: Database,
        shell: SharedShell,
        count_etcd_connections: Option<Box<dyn Fn() -> usize + Send + Sync>>,
    ) -> Result<Arc<UsageMetrics>, MetricError> {
        let metrics = gateway.context.metrics();
        let usage = Arc::new(UsageMetrics {
            gateway: Arc::clone(gateway),
            database,
            shell,
            count_etcd_connections,
            connections: metrics.gauge_vec(
                "gateway_connections",
                "Open connections to this gateway, by API: http or etcd",
                &["api"],
            )?,
            connections_limit: metrics.gauge_vec(
                "gateway_connections_limit",
                "The maximum number of connections to this gateway",
                &["api"],
            )?,
            watches: metrics.gauge_vec(
                "gateway_watches",
                "Open watches at this gateway, by API: http or etcd",
                &["api"],
            )?,
            watches_limit: metrics.gauge_vec(
                "gateway_watches_limit",
                "The maximum number of watches at this gateway",
                &["api"],
            )?,
            leases: metrics.gauge_vec(
                "cluster_leases",
                "Leases in the whole cluster, including those of keys with a TTL",
                &[],
            )?,
            next_count: Mutex::new(Instant::now()),
        });

        // The context keeps the callback, so a strong reference would form a cycle.
        let weak = Arc::downgrade(&usage);
        gateway.context.before_metrics(move || {
            let usage = weak.upgrade();
            async move {
                let Some(usage) = usage else { return };
                usage.update_ports();

                let scope = usage.gateway.context.scope().clone();
                let _ = timeout(WAIT, scope.spawn("counting leases", usage.update_leases())).await;
            }
            .boxed()
        });
        Ok(usage)
    }

    fn update_ports(&self) {
        let set = |gauges: &GaugeVec, api: &str, value: usize| {
            gauges.with_label_values(&[api]).set(i64::try_from(value).unwrap_or(i64::MAX));
        };
        let config = &self.gateway.config;
        let (http_watches, etcd_watches) = self.gateway.engine.open_watches();

        set(&self.connections, "http", self.shell.connections());
        set(&self.connections_limit, "http", config.connections);
        set(&self.watches, "http", http_watches);
        set(&self.watches_limit, "http", config.watches);

        if let Some(count_connections) = &self.count_etcd_connections {
            set(&self.connections, "etcd", count_connections());
            set(&self.connections_limit, "etcd", config.etcd.connections);
            set(&self.watches, "etcd", etcd_watches);
            set(&self.watches_limit, "etcd", config.etcd.watches);
        }
    }

    async fn update_leases(self: Arc<Self>) {
        let Ok(mut next_count) = self.next_count.try_lock() else { return };
        if Instant::now() < *next_count {
            return;
        }
        *next_count = Instant::now() + MIN_PAUSE;

        // A wait for a recovery costs the storages nothing, so it does not lengthen the pause.
        let within = self.gateway.config.deadline;
        let Ok(version) = self.database.read_version(within).await else {
            return self.leases.reset();
        };

        let started = Instant::now();
        let [records, _] = Lease::rows_of(&[]);
        match self.database.count_at(&records, version, within).await {
            Ok(count) => self.leases.with_label_values::<&str>(&[]).set(count.cast_signed()),
            Err(_) => self.leases.reset(),
        }
        *next_count =
            Instant::now() + (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
    }
}
