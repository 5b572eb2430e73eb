//! The standby's side of a switch.

use std::time::Duration;

use futures::future::join;
use plinth_client::StoredClock;
use plinth_system_config::backup::{Point, Promoted, Promotion, StandbyChange, Tenure};
use plinth_types::Version;
use tokio::time::timeout;

use super::holder::{Holder, clear_staged};
use super::state::{Phase, StandbyJob};
use super::tail::Tail;
use super::{settings, survey, view};
use crate::jobs::claim::Claim;
use crate::jobs::env::WITHIN;
use crate::jobs::restore::undo::{self, Marker};
use crate::plan::version_floor;
use crate::succession::{self, End, Successor};
use crate::{Error, Store, faults};

/// How long a forced promotion waits for one step of the bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Returns a version that no earlier primary has reached (invariant 5).
async fn floor(holder: &Holder<'_>, promotion: &Promotion) -> Version {
    let furthest = holder.claim.job().await.furthest;
    version_floor([furthest].into_iter(), holder.env.runtime.unix_ms()).max(promotion.min_version)
}

async fn own_claim(holder: &Holder<'_>, promotion: &Promotion) -> Result<Successor, Error> {
    let version =
        holder.env.database.read_version(WITHIN).await?.max(floor(holder, promotion).await);
    Ok(Successor {
        tenure: Tenure { cluster: holder.config.cluster_id, name: promotion.name.clone() },
        is_forced: promotion.is_forced,
        start: Point { version, unix_ms: holder.env.runtime.unix_ms() },
        parameters: holder.claim.job().await.own_parameters(holder.config),
    })
}

/// Asks the primary to hand over. Gives the promotion up if another standby has asked first, or if this one cannot ask.
pub(super) async fn claim(
    holder: &Holder<'_>,
    store: &Store,
    promotion: &Promotion,
) -> Result<(), Error> {
    let (own, primary) = (own_claim(holder, promotion).await?, holder.claim.job().await.primary);
    let proposal = async {
        // The old primary will follow, and the new one need not wait to find that out.
        succession::attach(store, &own.tenure).await?;
        succession::propose_successor(store, &primary, &own).await
    };
    match proposal.await {
        Ok(successor) if successor.tenure == own.tenure => Ok(()),
        Ok(_) => withdraw(holder, promotion).await,
        // A standby that cannot write to the bucket must keep following.
        Err(error)
            if error.needs_operator()
                && succession::successor(store, &primary).await?.is_none() =>
        {
            holder
                .claim
                .save(|job| {
                    job.warn("promotion", Some(format!("a promotion was given up: {error}")))
                })
                .await?;
            withdraw(holder, promotion).await
        }
        Err(error) => Err(error),
    }
}

/// Never returns `Ok`, because the new configuration ends the step.
async fn withdraw<T>(holder: &Holder<'_>, promotion: &Promotion) -> Result<T, Error> {
    tracing::warn!("the planned promotion is given up");
    holder.change(StandbyChange::WithdrawPromotion(promotion.name.clone())).await?;
    std::future::pending().await
}

/// Begins to open the cluster if the primary has handed over, and the standby has its last commits. Returns true then.
pub(super) async fn check_handover(
    holder: &Holder<'_>,
    store: &Store,
    promotion: &Promotion,
) -> Result<bool, Error> {
    let job = holder.claim.job().await;
    let handover = match succession::end(store, &job.primary).await? {
        None => return Ok(false),
        Some(End::Forced) => return withdraw(holder, promotion).await,
        Some(End::Handover(handover)) => handover,
    };

    let is_complete = job.log.is_some_and(|it| it.timeline == handover.timeline)
        && job.state.is_some_and(|it| it.point.version >= handover.version);
    if is_complete {
        begin_opening(holder, promotion).await?;
    }
    Ok(is_complete)
}

/// Takes what the bucket gives quickly, and begins to open the cluster in any case.
pub(super) async fn force(holder: &Holder<'_>, promotion: &Promotion) -> Result<(), Error> {
    if matches!(holder.claim.job().await.phase, Phase::Reloading(_)) {
        holder.env.runtime.mark("standby.promoted_while_reloading");
        holder.enter(Phase::Following).await?;
    }

    // The new primary repeats the claim once its backup runs, so the old one is stopped late rather than never.
    let (own, first) = (own_claim(holder, promotion).await?, holder.claim.job().await.primary);
    let reach = async {
        let store = holder.open().await.ok()?;
        let (passed, timelines) =
            join(succession::force(&store, &first, &own), survey::look(holder, &store)).await;
        for successor in passed.unwrap_or_default() {
            holder.claim.edit(|job| job.note(successor.start)).await;
        }
        let config = match timelines {
            Ok(timelines) => survey::newest_config(holder, &store, &timelines).await.ok().flatten(),
            Err(_) => None,
        };
        Some((store, config))
    };
    let reached = match timeout(BUCKET_TIMEOUT, reach).await {
        Ok(reached) => reached,
        // A large bucket is slow to list, but may still give the last segments.
        Err(_) => timeout(BUCKET_TIMEOUT / 3, holder.open())
            .await
            .ok()
            .and_then(Result::ok)
            .map(|it| (it, None)),
    };

    if let Some((store, newest)) = reached {
        catch_up(holder, &store).await?;
        let adopted = holder.claim.job().await.adopted;
        if let Some(config) = newest.filter(|it| Some(it.stamp()) > adopted) {
            let result = settings::adopt(holder, &store, &config).await;
            result.or_else(|error| if error.needs_operator() { Ok(()) } else { Err(error) })?;
        }
    }
    begin_opening(holder, promotion).await
}

/// Applies segments for as long as they can be read and used.
async fn catch_up(holder: &Holder<'_>, store: &Store) -> Result<(), Error> {
    let mut tail = Tail::default();
    while let Ok(Ok(segments)) = timeout(BUCKET_TIMEOUT, tail.fetch(holder, store)).await {
        match tail.apply(holder, store, segments).await {
            Ok(true) => {}
            Ok(false) => break,
            // These occur before anything is written.
            Err(error) if error.needs_operator() && !is_applying(holder).await => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn is_applying(holder: &Holder<'_>) -> bool {
    matches!(holder.claim.job().await.phase, Phase::Applying(_))
}

async fn begin_opening(holder: &Holder<'_>, promotion: &Promotion) -> Result<(), Error> {
    let floor = floor(holder, promotion).await;
    let open = |job: &mut StandbyJob| (job.phase, job.staged) = (Phase::Opening(floor), 0);
    holder.commit(vec![clear_staged(), view::hold()], open).await
}

/// Raises the version, and makes the cluster the primary.
pub(super) async fn open(holder: &Holder<'_>, floor: Version) -> Result<(), Error> {
    let (env, job) = (holder.env, holder.claim.job().await);
    let (Some(promotion), Some(state)) = (&holder.standby.promotion, job.state) else {
        // This gateway's configuration is older than the row.
        return Err(Error::Superseded);
    };

    let version = env.database.read_version(WITHIN).await?;
    if faults::on_low_version(&env.runtime, version < floor) {
        holder.change(StandbyChange::RaiseVersion(floor)).await?;
        let epoch = holder.config.layout.epoch;
        let _ = timeout(WITHIN, env.await_config(|it| it.layout.epoch > epoch)).await;
        return Err(Error::Superseded);
    }

    // The primary may have been restoring a prefix. As in any restored cluster, that is undone.
    let marker = env.database.get_raw(&undo::marker_key(), version, WITHIN).await?;
    if marker.map(|it| Marker::of_cluster(&it, state.cluster)).transpose()?.flatten().is_some() {
        undo::run(env, holder.claim).await?;
    }

    let completed = holder.claim.save(|_| {}).await?;
    let clock = env.database.get_many_raw(&StoredClock::reading_keys(), completed, WITHIN).await?;
    let held_until_ms =
        StoredClock::reading_ms(&clock).map_or(0, |now_ms| now_ms + promotion.lease_grace_ms);
    let promoted = Promoted {
        name: promotion.name.clone(),
        replaced: job.primary,
        leases_held_until_ms: held_until_ms,
    };
    let timeline = job.log.map(|it| it.timeline).unwrap_or_default();
    holder
        .change(StandbyChange::Promote { timeline, point: state.point, completed, promoted })
        .await?;

    tracing::info!(version = %state.point.version, "the standby is now the primary");
    std::future::pending().await
}

/// Ends the job of a cluster that has become the primary.
pub(super) async fn finish(claim: &Claim<'_, StandbyJob>) -> Result<(), Error> {
    claim.commit(vec![view::remove()], |record| record.job.phase = Phase::Done).await.map(drop)
}
