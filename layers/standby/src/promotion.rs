//! The standby's side of a switch.

use std::time::Duration;

use futures::future::join;
use plinth_backup::jobs::{Claim, Config, WITHIN, marker_of_cluster, undo_restore};
use plinth_backup::{Error, Store, version_floor};
use plinth_client::StoredClock;
use plinth_data::standby;
use plinth_data::undo::Marker;
use plinth_system_config::backup::{Point, Promoted, Promotion, StandbyChange, Tenure};
use plinth_types::Version;
use tokio::time::timeout;

use crate::holder::{Holder, clear_staged};
use crate::state::{Phase, PrimaryState, StandbyJob};
use crate::succession::{self, Action, End, Event, Flag, State, Successor, decide};
use crate::tail::Tail;
use crate::{changed_keys, faults, settings, survey};

/// How long a forced promotion waits for the bucket's first response.
const BUCKET_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long it waits for each later step if the bucket has responded, and otherwise.
const SLOW_STEP: Duration = Duration::from_secs(10);
const QUICK_STEP: Duration = Duration::from_millis(800);

fn own_tenure(holder: &Holder<'_>, promotion: &Promotion) -> Tenure {
    Tenure { cluster: holder.config.cluster_id, name: promotion.name.clone() }
}

/// Returns a version that no earlier primary has reached (invariant 5).
async fn floor(holder: &Holder<'_>, promotion: &Promotion) -> Version {
    let furthest = holder.claim.job().await.furthest;
    version_floor([furthest].into_iter(), holder.env.runtime.unix_ms()).max(promotion.min_version)
}

async fn own_claim(holder: &Holder<'_>, promotion: &Promotion) -> Result<Successor, Error> {
    let version =
        holder.env.database.read_version(WITHIN).await?.max(floor(holder, promotion).await);
    Ok(Successor {
        tenure: own_tenure(holder, promotion),
        is_forced: promotion.is_forced,
        needs_handover: !promotion.is_forced,
        start: Point { version, unix_ms: holder.env.runtime.unix_ms() },
        parameters: holder.claim.job().await.own_parameters(holder.config),
    })
}

/// Asks the primary to hand over. Gives the promotion up if another standby has asked first, or if this one cannot ask.
pub(crate) async fn claim(
    holder: &Holder<'_>,
    store: &Store,
    promotion: &Promotion,
) -> Result<(), Error> {
    let (own, known) = (own_claim(holder, promotion).await?, holder.claim.job().await.primary);

    // The primary may have continued after this very claim, which must not enter the chain again.
    let (primary, _) = succession::position(store, &known).await?;
    let (event, _) = succession::progress(store, &own.tenure, None).await?;
    if decide(State::Planned, event) == Action::Withdraw {
        return withdraw(holder, store, promotion).await;
    }
    holder.claim.edit(|job| job.primary = primary.clone()).await;

    let proposal = async {
        // The old primary will follow, and the new one need not wait to find that out.
        Flag::Attached.raise(store, &own.tenure).await?;
        succession::propose_successor(store, &primary, &own).await
    };
    match proposal.await {
        Ok(successor) if successor.tenure == own.tenure => Ok(()),
        Ok(_) => withdraw(holder, store, promotion).await,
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
            withdraw(holder, store, promotion).await
        }
        Err(error) => Err(error),
    }
}

/// Never returns `Ok`, because the new configuration ends the step.
async fn withdraw<T>(
    holder: &Holder<'_>,
    store: &Store,
    promotion: &Promotion,
) -> Result<T, Error> {
    tracing::warn!("the promotion is given up");
    // Without this, a successor keeps its finding until an operator clears it.
    let own = own_tenure(holder, promotion);
    let _ = timeout(SLOW_STEP, Flag::Fenced.raise(store, &own)).await;

    let change = match promotion.is_forced {
        true => StandbyChange::AbandonPromotion(own.name),
        false => StandbyChange::WithdrawPromotion(own.name),
    };
    holder.change(change).await?;
    std::future::pending().await
}

/// Begins to open the cluster if the primary has handed over, and the standby has its last commits. Returns true then.
pub(crate) async fn check_handover(
    holder: &Holder<'_>,
    store: &Store,
    promotion: &Promotion,
) -> Result<bool, Error> {
    let job = holder.claim.job().await;
    let own = own_tenure(holder, promotion);
    let (event, end) = succession::progress(store, &own, Some(&job.primary)).await?;
    let handover = match (decide(State::Planned, event), end) {
        (Action::Withdraw, _) => return withdraw(holder, store, promotion).await,
        (Action::Open, Some(End::Handover(handover))) => handover,
        _ => {
            show_life(holder, store).await;
            return Ok(false);
        }
    };

    let is_complete = job.log.is_some_and(|it| it.timeline == handover.timeline)
        && job.state.is_some_and(|it| it.point.version >= handover.version);
    if is_complete {
        begin_opening(holder, promotion, Some(handover.version)).await?;
    }
    Ok(is_complete)
}

/// Tells the primary that the standby still waits for its planned switch, if it has asked for one.
pub(crate) async fn show_life(holder: &Holder<'_>, store: &Store) {
    if let Some(promotion) = &holder.standby.promotion {
        // The primary may lower the flag at any moment, so a failure means nothing.
        let _ = Flag::Waiting.raise(store, &own_tenure(holder, promotion)).await;
    }
}

/// Takes what the bucket gives quickly, and begins to open the cluster in any case.
pub(crate) async fn force(holder: &Holder<'_>, promotion: &Promotion) -> Result<(), Error> {
    if matches!(holder.claim.job().await.phase, Phase::Reloading(_)) {
        holder.env.runtime.mark("standby.promoted_while_reloading");
        holder.enter(Phase::Following).await?;
    }

    let first = holder.claim.job().await.primary;
    let Takeover { is_claimed, is_complete } = match timeout(BUCKET_TIMEOUT, holder.open()).await {
        Ok(Ok(store)) => {
            // A bucket that is only slow has the last commits and users, and is worth a longer wait than one that hangs.
            let responds = timeout(BUCKET_TIMEOUT, succession::end(&store, &first)).await.is_ok();
            let limit = if responds { SLOW_STEP } else { QUICK_STEP };
            take_over(holder, &store, promotion, limit).await?
        }
        _ => Takeover { is_claimed: false, is_complete: false },
    };

    let unclaimed = "the bucket has not taken this cluster's claim, so the old primary is not fenced; this cluster keeps trying";
    let mut unread =
        "the bucket could not be read to its end, so commits and changes of users that were uploaded may be missing".to_owned();
    if holder.env.topology()?.live.recorded.config.is_open() {
        unread += "; this cluster checks no users, and may be open to everybody";
    }
    let report = holder.claim.edit(|job| {
        job.warn(StandbyJob::UNCLAIMED, (!is_claimed).then(|| unclaimed.to_owned()));
        job.warn(StandbyJob::UNREAD, (!is_complete).then_some(unread));
    });
    report.await;
    begin_opening(holder, promotion, None).await
}

/// The outcome of a forced promotion's use of the bucket.
struct Takeover {
    /// True if the bucket has this cluster's claim.
    is_claimed: bool,
    /// True if the standby has everything that the primary has uploaded.
    is_complete: bool,
}

/// Claims the succession and applies the rest of the backup, with a limit on each step.
async fn take_over(
    holder: &Holder<'_>,
    store: &Store,
    promotion: &Promotion,
    limit: Duration,
) -> Result<Takeover, Error> {
    // The new primary repeats the claim, so the old one is stopped late rather than never.
    let (own, first) = (own_claim(holder, promotion).await?, holder.claim.job().await.primary);
    let search = async {
        let timelines = survey::look(holder, store).await?;
        survey::newest_config(holder, store, &timelines).await
    };
    let claim = succession::force(store, &first, &own);
    let (passed, newest) = join(timeout(limit, claim), timeout(limit, search)).await;
    let (passed, newest) = (passed.ok().and_then(Result::ok), newest.ok().and_then(Result::ok));
    let is_claimed = passed.is_some();
    for successor in passed.unwrap_or_default() {
        holder.claim.edit(|job| job.note(successor.start)).await;
    }

    // A large bucket is slow to list, but may still give the last segments.
    let mut is_complete = catch_up(holder, store, limit).await? && newest.is_some();
    let adopted = holder.claim.job().await.adopted;
    if let Some(config) = newest.flatten().filter(|it| Some(it.stamp()) > adopted) {
        match settings::adopt(holder, store, &config).await {
            Err(error) if error.needs_operator() => is_complete = false,
            result => result?,
        }
    }
    Ok(Takeover { is_claimed, is_complete })
}

/// Applies segments for as long as they can be read and used. Returns true if it has reached the end of the timeline.
async fn catch_up(holder: &Holder<'_>, store: &Store, limit: Duration) -> Result<bool, Error> {
    let mut tail = Tail::default();
    while let Ok(Ok(segments)) = timeout(limit, tail.fetch(holder, store)).await {
        match tail.apply(holder, store, segments).await {
            Ok(true) => {}
            Ok(false) => return Ok(true),
            // These occur before anything is written.
            Err(error) if error.needs_operator() && !is_applying(holder).await => break,
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

async fn is_applying(holder: &Holder<'_>) -> bool {
    matches!(holder.claim.job().await.phase, Phase::Applying(_))
}

/// `received` is the version that the primary has handed over, if it has.
async fn begin_opening(
    holder: &Holder<'_>,
    promotion: &Promotion,
    received: Option<Version>,
) -> Result<(), Error> {
    let floor = floor(holder, promotion).await;
    let open = |job: &mut StandbyJob| {
        (job.phase, job.staged) = (Phase::Opening(floor), 0);
        job.received = received;
    };
    holder.commit(vec![clear_staged(), standby::hold()], open).await
}

/// Raises the version, and makes the cluster the primary.
pub(crate) async fn open(holder: &Holder<'_>, floor: Version) -> Result<(), Error> {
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

    withdraw_if_replaced(holder, promotion, state).await?;

    // The primary may have been restoring a prefix. As in any restored cluster, that is undone.
    let marker = env.database.get_raw(&Marker::key(), version, WITHIN).await?;
    if let Some(row) = marker
        && marker_of_cluster(&row, state.cluster)?.is_some()
    {
        holder.claim.save(|job| job.received = None).await?;
        undo_restore(env, holder.claim).await?;
    }

    let completed = holder.claim.save(|_| {}).await?;
    inherit_changed_keys(holder, promotion, completed).await?;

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

/// Keeps the old primary's summary of changed keys, so that its quiet watches continue here.
async fn inherit_changed_keys(
    holder: &Holder<'_>,
    promotion: &Promotion,
    completed: Version,
) -> Result<(), Error> {
    let job = holder.claim.job().await;
    let Some(received) = job.received.filter(|_| !promotion.is_forced) else { return Ok(()) };

    // The old primary has stopped, so a damaged summary must cost only the watches.
    let summary = match succession::changed_keys(&holder.open().await?, &job.primary).await {
        Err(error) if error.needs_operator() => {
            tracing::warn!(%error, "the old primary's watches cannot continue");
            None
        }
        result => result?,
    };
    match summary.and_then(|it| changed_keys::inherit(&it, received, completed)) {
        Some(row) => holder.commit(vec![row], |_| {}).await,
        None => Ok(()),
    }
}

/// Gives the promotion up if another cluster has taken this one's place, as it may have while this one was down.
async fn withdraw_if_replaced(
    holder: &Holder<'_>,
    promotion: &Promotion,
    kept: PrimaryState,
) -> Result<(), Error> {
    let (own, primary) = (own_tenure(holder, promotion), holder.claim.job().await.primary);
    let look = async {
        let awaited = (!promotion.is_forced).then_some(&primary);
        succession::progress(&holder.open().await?, &own, awaited).await.map(|(event, _)| event)
    };
    let (state, event) = if promotion.is_forced {
        let event = timeout(QUICK_STEP, look).await.ok().and_then(Result::ok);
        (State::Forced, event.unwrap_or(Event::Unreachable))
    } else {
        (State::Planned, look.await?)
    };

    match decide(state, event) {
        Action::Open => Ok(()),
        Action::Withdraw => {
            // The keys may have begun to change for the promotion, so only a reload continues them.
            let follow = |job: &mut StandbyJob| {
                (job.phase, job.log) = (Phase::Following, None);
                job.warn(StandbyJob::UNCLAIMED, None);
                job.warn(StandbyJob::UNREAD, None);
            };
            holder.commit(vec![kept.show()], follow).await?;
            withdraw(holder, &holder.open().await?, promotion).await
        }
        _ => Err(Error::Unavailable("the bucket no longer has the primary's handover".to_owned())),
    }
}

/// Ends the job of a cluster that has become the primary.
pub(crate) async fn finish(claim: &Claim<'_, StandbyJob>, config: &Config) -> Result<(), Error> {
    // A gateway that has outlived `plinth recover` must not take the rebuilt configuration for a primary's.
    if config.backups.is_role_unknown {
        return Err(Error::Superseded);
    }

    let origin = config.backups.origin.clone();
    let done = claim.commit(vec![standby::remove()], |record| {
        record.job.phase = Phase::Done;
        record.job.origin = origin.map(Box::new);
    });
    done.await.map(drop)
}
