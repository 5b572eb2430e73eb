//! Deletes what the retention period no longer needs (invariant 4).

use std::convert::Infallible;
use std::time::Duration;

use plinth_api::backup::JobError;
use plinth_telemetry::{backup_span, record_error};
use tokio::time::sleep;
use tracing::Instrument as _;

use super::Writer;
use crate::Error;
use crate::catalog::{self, Timeline};
use crate::format::Object;

/// Bounds on the interval between passes, which is otherwise a tenth of the retention period. Each pass lists the bucket.
const INTERVAL_MS: (u64, u64) = (1_000, 3_600_000);
/// The delay before a holder's first pass. Holders change with every recovery, so it must be short.
const FIRST_MS: u64 = 60_000;

/// Expires objects periodically. A failure to do so is reported, but does not stop the backup.
pub(super) async fn run(writer: &Writer<'_>, retention_ms: u64) -> Result<Infallible, Error> {
    let interval_ms = (retention_ms / 10).clamp(INTERVAL_MS.0, INTERVAL_MS.1);
    let mut pause_ms = interval_ms.min(FIRST_MS);
    loop {
        sleep(Duration::from_millis(std::mem::replace(&mut pause_ms, interval_ms))).await;
        if writer.state().await?.last_snapshot.is_none() {
            continue;
        }
        let (unix_ms, span) =
            (writer.env.runtime.unix_ms(), backup_span("expire", &writer.env.gateway));
        let result =
            expire(writer, unix_ms.saturating_sub(retention_ms)).instrument(span.clone()).await;
        if let Err(error @ Error::Interrupted(_)) = result {
            return Err(error);
        }
        let error =
            result.inspect_err(|error| record_error(&span, error)).err().map(|error| JobError {
                message: format!("old objects are not deleted: {error}"),
                needs_operator: false,
                unix_ms,
            });
        writer.claim.edit(|job| job.expiry_error = error).await;
    }
}

async fn expire(writer: &Writer<'_>, cutoff_ms: u64) -> Result<(), Error> {
    let timelines = catalog::timelines(writer.store).await?;
    let own = timelines.iter().find(|timeline| timeline.id == writer.id);
    let Some(own) = own.filter(|own| own.span().is_some()) else { return Ok(()) };
    if let Some(object) = own.manifests.keys().last().and_then(|it| own.missing_from(*it).next()) {
        // A listing can miss an object that is created while it runs.
        if writer.store.bucket.get(object.name(&own.id)).await?.is_none() {
            return Err(Error::Interrupted(writer.store.missing(&own.id, object).to_string()));
        }
    }
    // An older snapshot or timeline may be all that a damaged backup can still restore.
    let kept = own.manifests.iter().rfind(|(_, manifest)| manifest.point.unix_ms <= cutoff_ms);
    if let Some((number, manifest)) = kept.or(own.manifests.first_key_value()) {
        if let Some(page) = manifest.pages(*number).find(|page| !own.objects.contains_key(page)) {
            return Err(writer.store.missing(&own.id, page));
        }
        writer.edit(|state| state.earliest = Some(manifest.point)).await;
        delete(writer, own, *number).await?;
    }
    // Other clusters' timelines stay, so that a restored cluster never expires the original's backup.
    let has_expired = |it: &&Timeline| {
        let is_old = it.end().is_some_and(|end| end.unix_ms < cutoff_ms);
        it.id != own.id && it.cluster() == own.cluster() && !it.is_once() && is_old
    };
    for timeline in timelines.iter().filter(has_expired) {
        delete(writer, timeline, u64::MAX).await?;
    }
    Ok(())
}

/// Deletes the objects with a number below `end`. Manifests go first, so that no snapshot looks complete without its
/// pages. The last segment goes last, because it identifies a timeline that is half deleted.
async fn delete(writer: &Writer<'_>, timeline: &Timeline, end: u64) -> Result<(), Error> {
    let expired = timeline.objects.keys().copied().filter(|object| object.number() < end);
    let (manifests, mut others): (Vec<Object>, _) =
        expired.partition(|object| matches!(object, Object::Manifest(_)));
    let last = others.pop().into_iter().collect();
    for objects in [manifests, others, last].into_iter().filter(|objects| !objects.is_empty()) {
        writer.env.runtime.mark("backup.expired");
        writer
            .store
            .bucket
            .delete(objects.iter().map(|object| object.name(&timeline.id)).collect())
            .await?;
    }
    Ok(())
}
