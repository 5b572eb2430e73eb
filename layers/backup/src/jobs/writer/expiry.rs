//! Deletes what the retention period no longer needs (invariant 4).
//!
//! An object must be old both by the wall clock and by the backup's [uptime](crate::jobs::uptime), so that no wrong clock
//! deletes it early.
//!
//! A pass lists only what it deletes, a page at a time. Before each page it reads the jobs' rows, and spares what a
//! running restore or verification needs.

use std::convert::Infallible;
use std::time::Duration;

use plinth_api::backup::JobError;
use plinth_system_config::backup::Point;
use plinth_telemetry::{backup_span, record_error};
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;

use super::Writer;
use crate::Error;
use crate::catalog::{self, Kind, NUMBERS, PAGE, Timeline};
use crate::format::Object;
use crate::jobs::claim::{Job as _, JobKind};
use crate::jobs::restore::Restoring;
use crate::jobs::rows::Rows;
use crate::jobs::verification::Verify;

/// Bounds on the interval between passes, which is otherwise a tenth of the retention period.
const INTERVAL_MS: (u64, u64) = (1_000, 3_600_000);
/// The delay before a holder's first pass. Holders change with every recovery, so it must be short.
const FIRST_MS: u64 = 60_000;
/// The interval at which the uptime advances. Each holder loses up to this much of it.
const TICK: Duration = Duration::from_millis(250);

/// Expires objects periodically. A failure to do so is reported, but does not stop the backup.
pub(super) async fn run(writer: &Writer<'_>, retention_ms: u64) -> Result<Infallible, Error> {
    tokio::select! {
        biased;
        result = count_uptime(writer, retention_ms) => result,
        result = run_passes(writer, retention_ms) => result,
    }
}

/// Advances the uptime in memory. The claim's heartbeat stores it.
async fn count_uptime(writer: &Writer<'_>, retention_ms: u64) -> Result<Infallible, Error> {
    let (started, mut counted_ms) = (Instant::now(), 0);
    loop {
        sleep(TICK).await;

        // Read the version first, so that it is committed by the time of its sample.
        let version = writer.state().await?.checked.version;
        let now_ms = started.elapsed().as_millis() as u64;
        let elapsed_ms = now_ms - std::mem::replace(&mut counted_ms, now_ms);
        writer.claim.edit(|job| job.uptime.advance(elapsed_ms, version, retention_ms)).await;
    }
}

async fn run_passes(writer: &Writer<'_>, retention_ms: u64) -> Result<Infallible, Error> {
    let interval_ms = (retention_ms / 10).clamp(INTERVAL_MS.0, INTERVAL_MS.1);
    let mut pause_ms = interval_ms.min(FIRST_MS);
    loop {
        sleep(Duration::from_millis(std::mem::replace(&mut pause_ms, interval_ms))).await;
        let state = writer.state().await?;
        let (Some(_), Some(unix_ms)) = (state.last_snapshot, writer.trusted_time(&state)) else {
            continue;
        };
        let cutoff = Point {
            version: writer.claim.job().await.uptime.version_older_than(retention_ms),
            unix_ms: unix_ms.saturating_sub(retention_ms),
        };

        let span = backup_span("expire", &writer.env.gateway);
        let result = expire(writer, cutoff).instrument(span.clone()).await;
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

async fn expire(writer: &Writer<'_>, cutoff: Point) -> Result<(), Error> {
    let timelines = catalog::timelines(writer.store).await?;
    let own = timelines.iter().find(|timeline| timeline.id == writer.id);
    let Some(own) = own else { return Ok(()) };
    let (Some((head, _)), Some((newest, manifest))) = (&own.head, own.manifests.last_key_value())
    else {
        return Ok(());
    };
    if let Some(object) = own.survey_snapshot((*newest, manifest), *head).await?.missing.first() {
        // A listing can miss an object that is created while it runs.
        if writer.store.bucket.get(object.name(&own.id)).await?.is_none() {
            return Err(Error::Interrupted(writer.store.missing(&own.id, *object).to_string()));
        }
    }
    let Some((number, kept)) = own.snapshot_before(writer.store, cutoff).await? else {
        return Ok(());
    };
    // An older snapshot or timeline may be all that a damaged backup can still restore.
    let pages = own.names.survey_pages(kept.pages(number).collect()).await?;
    if let Some(page) = pages.missing.first() {
        return Err(writer.store.missing(&own.id, *page));
    }
    writer.edit(|state| state.earliest = Some(kept.point)).await;
    delete(writer, own, number).await?;

    // Times of different timelines can be compared only by a settled clock. But once this timeline covers the whole
    // period, the others are too old by any clock.
    if kept.point.unix_ms > cutoff.unix_ms && !writer.env.clock().is_settled() {
        return Ok(());
    }
    // Other clusters' timelines stay, so that a restored cluster never expires the original's backup. A promoted standby
    // has taken over the backup of its primary.
    let replaced = writer.env.topology()?.backups().promoted().map(|it| it.replaced.cluster);
    let is_own = |it: &Timeline| {
        it.cluster().is_some_and(|id| [own.cluster(), replaced].contains(&Some(id)))
    };
    for timeline in &timelines {
        let is_old = timeline
            .end()
            .is_some_and(|end| end.unix_ms < cutoff.unix_ms && end.version <= cutoff.version);
        if timeline.id != own.id && is_own(timeline) && !timeline.is_once() && is_old {
            // The last segment goes last, because it identifies a timeline that is half deleted.
            let head = timeline.head.as_ref().map_or(0, |(number, _)| *number);
            delete(writer, timeline, head).await?;
            delete(writer, timeline, NUMBERS).await?;
        }
    }
    Ok(())
}

/// Deletes the objects with a number below `end`. Manifests go first, so that no snapshot looks complete without its
/// pages, and no restore can begin from one whose objects are about to go.
async fn delete(writer: &Writer<'_>, timeline: &Timeline, mut end: u64) -> Result<(), Error> {
    for kind in [Kind::Manifest, Kind::Page, Kind::Segment] {
        let mut first = kind.first(0);
        loop {
            let listed = timeline.names.from(first, PAGE).await?;
            let mut expired: Vec<Object> = listed.into_keys().collect();
            if expired.first().is_some_and(|it| it.number() < end) {
                end = end.min(first_in_use(writer, &timeline.id).await?);
            }
            expired.retain(|it| it.number() < end);
            let Some(last) = expired.last() else { break };
            writer.env.runtime.mark("backup.expired");
            let names = expired.iter().map(|it| it.name(&timeline.id));
            writer.store.bucket.delete(names.collect()).await?;
            if expired.len() < PAGE {
                break;
            }
            first = *last;
        }
    }
    Ok(())
}

/// Returns the lowest number in a timeline that a running job of this cluster reads.
async fn first_in_use(writer: &Writer<'_>, timeline: &str) -> Result<u64, Error> {
    let rows = Rows::read(writer.env).await?;
    let url = writer.job.location.url.trim_end_matches('/');
    let verification = rows.record::<Verify>(JobKind::Verify).map(|it| it.job);
    if verification
        .is_some_and(|it| it.is_running() && it.location.url.trim_end_matches('/') == url)
    {
        return Ok(0);
    }
    let jobs = [JobKind::Restore, JobKind::DryRun].map(|kind| rows.record::<Restoring>(kind));
    let running = jobs.into_iter().flatten().map(|it| it.job).filter(Restoring::is_running);
    let reading = running.filter(|it| it.restore.timeline == timeline);
    Ok(reading.map(|it| it.restore.snapshot).min().unwrap_or(NUMBERS))
}
