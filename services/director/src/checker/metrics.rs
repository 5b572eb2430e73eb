//! The check's metrics.

use std::collections::BTreeSet;

use plinth_api::check::{DamageKind, ReplicaDamage};
use plinth_telemetry::{Gauge, MetricError};

use crate::epoch::context::EpochContext;

pub(super) const fn label(kind: DamageKind) -> &'static str {
    match kind {
        DamageKind::Unreadable => "unreadable",
        DamageKind::Differs => "differs",
        DamageKind::NoMajority => "no_majority",
    }
}

pub(super) struct SizeGauges {
    keys: Gauge,
    bytes: Gauge,
}

impl SizeGauges {
    pub(super) fn new(ctx: &EpochContext) -> Result<SizeGauges, MetricError> {
        let metrics = ctx.service.metrics();
        Ok(SizeGauges {
            keys: metrics.gauge("data_keys", "Estimated number of users' keys")?,
            bytes: metrics
                .gauge("data_bytes", "Estimated bytes of users' keys and values in one replica")?,
        })
    }

    pub(super) fn set(&self, keys: u64, bytes: u64) {
        self.keys.set(keys as i64);
        self.bytes.set(bytes as i64);
    }
}

/// Mirrors the check's state in the metrics and in the director's status.
pub(super) async fn publish(ctx: &EpochContext) {
    if let Err(error) = follow(ctx).await {
        tracing::error!(%error, "cannot register the replica check's metrics");
    }
}

async fn follow(ctx: &EpochContext) -> Result<(), MetricError> {
    let metrics = ctx.service.metrics();
    let help = "Replicas that are damaged, or that the last pass found damaged";
    let damaged = metrics.gauge_vec("check_damaged_replicas", help, &["kind"])?;
    let skipped =
        metrics.gauge("check_skipped_replicas", "Replicas that the last pass could not compare")?;
    let progress = metrics
        .gauge("check_progress_percent", "Progress of the running pass; 100 between passes")?;
    let finished = metrics
        .gauge("check_finished_timestamp_seconds", "When the last pass finished; 0 if none has")?;
    let mut changes = ctx.check.subscribe();
    loop {
        let status = changes.borrow_and_update().clone().unwrap_or_default();
        let last = status.last.unwrap_or_default();
        let problems = status.damaged.iter().map(ReplicaDamage::shortcoming).collect();
        ctx.progress.show_check(problems, last.finished_unix_ms);
        for kind in [DamageKind::Unreadable, DamageKind::Differs, DamageKind::NoMajority] {
            // Include the last pass, or a replica that is rebuilt between two scrapes would raise no alert.
            let all = status.damaged.iter().chain(&last.damaged);
            let stores: BTreeSet<_> =
                all.filter(|damage| damage.kind == kind).map(|damage| damage.store).collect();
            damaged.with_label_values(&[label(kind)]).set(stores.len() as i64);
        }
        skipped.set(last.skipped.len() as i64);
        progress.set(status.running.map_or(100, |pass| pass.percent.into()));
        finished.set((last.finished_unix_ms.unwrap_or(0) / 1_000) as i64);
        if changes.changed().await.is_err() {
            return Ok(());
        }
    }
}
