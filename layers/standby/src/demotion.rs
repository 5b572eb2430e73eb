//! The former primary's side of a switch (invariant 7).

use std::time::Duration;

use plinth_backup::jobs::{Rows, WITHIN, abandon_jobs, flush, reached};
use plinth_backup::{Error, Store};
use plinth_system_config::backup::{Point, StandbyChange, Tenure};
use tokio::time::timeout;

use crate::holder::{Holder, clear_staged};
use crate::state::{Phase, PrimaryState, StandbyJob};
use crate::succession::{self, End, Flag, Handover};
use crate::{changed_keys, survey};

/// How long one attempt waits for the last upload, before it looks whether the successor still waits.
const FLUSH: Duration = Duration::from_secs(5);
/// How long writes may pause for the summary of changed keys. Without it, the watchers list their keys again.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes the cluster's own keys the standby's state, once no client can change them any more.
pub(crate) async fn fence(holder: &Holder<'_>) -> Result<(), Error> {
    // Clients that have not heard of the demotion can commit until its epoch ends, and this claim with it.
    let (env, demoted_in) = (holder.env, holder.standby.demoted_in);
    if Some(holder.config.layout.epoch) <= demoted_in {
        let _ = timeout(WITHIN, env.await_config(|it| Some(it.layout.epoch) > demoted_in)).await;
        return Err(Error::Superseded);
    }

    // The other jobs and an import must not continue after a later promotion, because the keys will have changed.
    let rows = Rows::read(env).await?;
    let mut mutations = vec![clear_staged()];
    mutations.extend(abandon_jobs(&rows));

    let point =
        Point { version: env.database.read_version(WITHIN).await?, unix_ms: env.runtime.unix_ms() };
    let state =
        PrimaryState { cluster: holder.config.cluster_id, point, unchanged_since: point.version };
    mutations.push(state.show());
    let settle = |job: &mut StandbyJob| {
        job.note(point);
        job.state = Some(state);
        job.parameters = Some(succession::chosen_parameters(&holder.config.parameters));

        job.phase = Phase::HandingOver(None);
    };
    holder.commit(mutations, settle).await
}

/// Uploads the last commits, and names them in the bucket. `uploaded` is the result of an earlier upload.
pub(crate) async fn hand_over(
    holder: &Holder<'_>,
    uploaded: Option<Handover>,
) -> Result<(), Error> {
    let store = holder.open().await?;
    let (tenure, _) = &succession::position(&store, &holder.standby.primary).await?;
    let uploaded = match uploaded {
        Some(uploaded) => Some(uploaded),
        None => upload(holder, &store, tenure).await?,
    };

    // The timeline ends before the successor's begins, so a restore need not choose between them.
    holder.change(StandbyChange::StopBackup).await?;
    let end = match uploaded {
        Some(handover) => succession::propose_end(&store, tenure, &End::Handover(handover)).await?,
        None => End::Forced,
    };

    acknowledge(holder, &store).await?;

    // A later promotion of this cluster must exceed the successor's versions, even without the bucket.
    survey::look(holder, &store).await?;
    let End::Handover(Handover { version, .. }) = end else {
        holder.env.runtime.mark("standby.replaced");
        return holder.enter(Phase::Replaced).await;
    };
    holder.env.runtime.mark("standby.handed_over");
    holder
        .commit(Vec::new(), |job| (job.phase, job.handed_over) = (Phase::Following, Some(version)))
        .await
}

/// Tells the successors that this cluster accepts no writes. If an earlier primary still may, they must keep their finding.
async fn acknowledge(holder: &Holder<'_>, store: &Store) -> Result<(), Error> {
    let own = &holder.standby.primary;
    if let Some(earlier) = &holder.config.backups.unfenced
        && !succession::are_fenced(store, &earlier.tenure, own).await?
    {
        return Ok(());
    }

    // A former primary that may only read the bucket can still follow.
    let result = Flag::Fenced.raise(store, own).await;
    result.or_else(|error| if error.needs_operator() { Ok(()) } else { Err(error) })
}

/// Waits until the backup has every commit. Returns `None` if the successor does not wait for that.
async fn upload(
    holder: &Holder<'_>,
    store: &Store,
    tenure: &Tenure,
) -> Result<Option<Handover>, Error> {
    let env = holder.env;
    let Some(settings) = &holder.config.backups.continuous else { return Ok(None) };
    if succession::end(store, tenure).await? == Some(End::Forced) {
        return Ok(None);
    }

    let is_complete = env.runtime.fault("standby.hands_over_early")
        || flush(env, settings, None, FLUSH).await.complete;
    let Some((timeline, version)) = reached(env).await?.filter(|_| is_complete) else {
        return Err(Error::Unavailable("the backup does not have the last commits yet".to_owned()));
    };

    let left = timeout(SUMMARY_TIMEOUT, leave_changed_keys(holder, store, tenure)).await;
    if !matches!(left, Ok(Ok(()))) {
        tracing::warn!(result = ?left, "watches may not continue at the new primary");
    }

    let handover = Handover { timeline, version };
    holder.commit(Vec::new(), |job| job.phase = Phase::HandingOver(Some(handover.clone()))).await?;
    Ok(Some(handover))
}

async fn leave_changed_keys(
    holder: &Holder<'_>,
    store: &Store,
    tenure: &Tenure,
) -> Result<(), Error> {
    let mut summary = changed_keys::load(holder.env).await?;
    changed_keys::catch_up(&mut summary, holder.env).await?;
    succession::leave_changed_keys(store, tenure, &summary.encode()).await
}
