//! Exports the diagnosis as metrics. It is computed only when they are scraped.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_telemetry::{Gauge, GaugeVec, MetricError, Metrics};
use plinth_types::NodeId;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::diagnosis::Observation;
use super::observer::Observer;

/// Scrapes within this time share one diagnosis, since anyone may scrape.
const FRESH: Duration = Duration::from_secs(1);
/// How long a scrape waits. A slower diagnosis completes in the background, for the next scrape.
const WAIT: Duration = Duration::from_millis(500);

struct Gauges {
    available: Gauge,
    format_level: Gauge,
    nodes: GaugeVec,
    findings: GaugeVec,
    updated: Option<Instant>,
}

impl Gauges {
    fn new(metrics: &Metrics) -> Result<Gauges, MetricError> {
        Ok(Gauges {
            available: metrics
                .gauge("cluster_available", "1 if this gateway can serve reads and commits")?,
            format_level: metrics
                .gauge("cluster_format_level", "The format level of the cluster; 0 if unknown")?,
            nodes: metrics.gauge_vec("cluster_nodes", "Nodes that are up or down", &["state"])?,
            findings: metrics.gauge_vec(
                "cluster_finding",
                "1 for each finding of /v1/status and each node that causes it; kind is none without findings",
                &["kind", "level", "subject"],
            )?,
            updated: None,
        })
    }

    fn show(&mut self, seen: Observation) {
        self.updated = Some(Instant::now());
        self.available.set(i64::from(seen.serves() && !seen.is_importing()));
        self.nodes.reset();
        if let Some(census) = seen.census() {
            let down = census.down.len() as i64;
            self.nodes.with_label_values(&["up"]).set(census.nodes.len() as i64 - down);
            self.nodes.with_label_values(&["down"]).set(down);
        }
        let findings = seen.into_status().findings;
        self.findings.reset();
        if findings.is_empty() {
            self.findings.with_label_values(&["none", "", ""]).set(0);
        }
        for finding in &findings {
            let nodes = finding.nodes.iter().map(NodeId::as_str);
            for node in nodes.chain(finding.nodes.is_empty().then_some("cluster")) {
                self.findings.with_label_values(&[&*finding.kind, &*finding.severity, node]).set(1);
            }
        }
    }
}

/// Updates the `plinth_cluster_…` metrics before each scrape.
pub(crate) fn export_diagnosis(observer: &Arc<Observer>) {
    let gauges = match Gauges::new(observer.context.metrics()) {
        Ok(gauges) => Arc::new(Mutex::new(gauges)),
        Err(error) => {
            return tracing::error!(
                target: crate::LOG_TARGET,
                %error,
                "cannot export the diagnosis"
            );
        }
    };
    // The context keeps the callback, so a strong reference would form a cycle.
    let weak = Arc::downgrade(observer);
    observer.context.before_metrics(move || {
        let (observer, gauges) = (weak.upgrade(), Arc::clone(&gauges).try_lock_owned());
        async move {
            let (Some(observer), Ok(mut gauges)) = (observer, gauges) else { return };
            if gauges.updated.is_some_and(|updated| updated.elapsed() < FRESH) {
                return;
            }
            let level =
                observer.readiness.topology().map(|it| it.live.recorded.config.format_level);
            gauges.format_level.set(level.map_or(0, i64::from));
            let scope = observer.context.scope().clone();
            let update = async move { gauges.show(observer.observe().await) };
            let _ = timeout(WAIT, scope.spawn("diagnosis", update)).await;
        }
        .boxed()
    });
}
