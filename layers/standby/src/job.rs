//! The standby's job: takes the next step for the phase in its row and the operator's requests.

use std::sync::Arc;

use plinth_backup::jobs::{Claim, Env, JobKind, Rows};
use plinth_backup::{Error, Store};
use plinth_system_config::backup::{BackupChange, Fence};
use tokio::time::{Instant, sleep};

use crate::holder::Holder;
use crate::state::{Phase, StandbyJob};
use crate::succession::{ATTACH_INTERVALS, Flag};
use crate::survey::Surveyor;
use crate::tail::Tail;
use crate::{apply, demotion, promotion, reload, survey};

/// The next segment is looked for this many times per segment interval.
const POLLS: u32 = 8;
/// Reading it fails the job only after this many attempts in a row, because a job that has failed pauses for seconds.
const ATTEMPTS: u32 = 3;
/// The bucket is searched for another timeline or primary once this many segments are overdue, and then as often.
const SILENT_INTERVALS: u32 = 3;

pub(crate) async fn run(env: &Env, claim: &Claim<'_, StandbyJob>) -> Result<(), Error> {
    let id = claim.job().await.id;
    loop {
        let topology = env.topology()?;
        let config = &topology.live.recorded.config;
        let Some(holder) = Holder::new(env, claim, config, &id) else {
            return promotion::finish(claim, config).await;
        };

        // A request must not wait for a bucket that hangs. Every step can be interrupted, since its gateway may die.
        tokio::select! {
            biased;
            () = holder.until_outdated() => {}
            result = step(&holder) => result?,
        }
    }
}

/// Tells a configuration that `plinth recover` has rebuilt whether it is a standby's, or in which tenure it is a primary's.
/// Only the job's row remembers that.
pub(crate) async fn resume(env: Arc<Env>) {
    loop {
        env.await_config(|it| it.backups.is_role_unknown).await;
        if let Err(error) = resume_role(&env).await {
            tracing::warn!(%error, "cannot tell yet whether this cluster is a standby");
        }
        sleep(env.limits.segment_interval / POLLS).await;
    }
}

async fn resume_role(env: &Env) -> Result<(), Error> {
    let record = Rows::read(env).await?.record::<StandbyJob>(JobKind::Standby);
    let change = match record.map(|it| it.job) {
        None => BackupChange::ResumeRole { restore: None, origin: None },
        Some(StandbyJob { phase: Phase::Done, origin, .. }) => {
            BackupChange::ResumeRole { restore: None, origin }
        }
        Some(StandbyJob { phase, mut fence, .. }) => {
            // An opening cannot be undone, so it continues, and checks again that no other cluster has taken over. Any
            // earlier promotion is left to the operator.
            if let Some(Fence::Standby { standby, .. }) = fence.as_deref_mut()
                && !matches!(phase, Phase::Opening(_))
            {
                standby.promotion = None;
            }
            BackupChange::ResumeRole { restore: fence, origin: None }
        }
    };
    env.change(change).await
}

/// Works until the job's phase changes.
async fn step(holder: &Holder<'_>) -> Result<(), Error> {
    holder.check_losses().await?;
    holder.remember_config().await;

    let (job, standby) = (holder.claim.job().await, holder.standby);
    let forced = standby.promotion.as_ref().filter(|it| it.is_forced && job.state.is_some());
    match (job.phase, forced) {
        (Phase::Done, _) => std::future::pending().await,
        (Phase::Fencing, _) => demotion::fence(holder).await,
        (Phase::Applying(staged), _) => apply::staged(holder, staged).await,
        (Phase::Opening(floor), _) => promotion::open(holder, floor).await,
        (_, Some(promotion)) => promotion::force(holder, promotion).await,
        (Phase::HandingOver(handover), None) => demotion::hand_over(holder, handover).await,
        (Phase::Replaced, None) if standby.discards => holder.enter(Phase::Following).await,
        (Phase::Replaced, None) => std::future::pending().await,
        (Phase::Reloading(progress), None) => {
            stay_attached(holder, &holder.open().await?, reload::run(holder, *progress)).await
        }
        (Phase::Following, None) => {
            let store = holder.open().await?;
            stay_attached(holder, &store, follow(holder, &store)).await
        }
    }
}

/// Attaches the standby again and again while `work` runs, in case an operator detaches the primary's other standbys.
async fn stay_attached(
    holder: &Holder<'_>,
    store: &Store,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    survey::attach(holder, store).await;
    let repeat = async {
        loop {
            sleep(holder.env.limits.segment_interval * ATTACH_INTERVALS).await;
            survey::attach(holder, store).await;
            // A reload can take longer than the primary waits.
            promotion::show_life(holder, store).await;

            // A job that keeps failing never gets here.
            let job = holder.claim.job().await;
            if job.has_succession {
                let _ = Flag::Following.raise(store, &job.primary).await;
            }
        }
    };

    tokio::select! {
        biased;
        result = Box::pin(work) => result,
        never = repeat => never,
    }
}

/// Applies segments as they appear, until the standby must reload or can be promoted.
async fn follow(holder: &Holder<'_>, store: &Store) -> Result<(), Error> {
    let planned = holder.standby.promotion.as_ref().filter(|it| !it.is_forced);
    if let Some(promotion) = planned {
        promotion::claim(holder, store, promotion).await?;
    }

    let (mut tail, mut surveyor) = (Tail::default(), Surveyor::default());
    // Segments have the users only when those change.
    if holder.standby.users_at.is_none() && surveyor.run(holder, store).await? {
        return Ok(());
    }

    let (default, mut next_survey) = (holder.env.limits.segment_interval, Instant::now());
    let silence = holder.upload_interval() * SILENT_INTERVALS;
    let mut failures = 0;
    loop {
        let result = tail.advance(holder, store).await;
        failures = if result.is_ok() { 0 } else { failures + 1 };
        match result {
            // A backlog does not show that the timeline is alive.
            Ok(true) if tail.is_catching_up() => continue,
            Ok(true) => {
                holder.claim.edit(|job| job.warn(StandbyJob::STRANGER, None)).await;
                next_survey = Instant::now() + silence;
                continue;
            }
            Ok(false) => {}
            // A newer snapshot leads past a damaged segment.
            Err(error) if error.is_damage() => {
                return if surveyor.run(holder, store).await? { Ok(()) } else { Err(error) };
            }
            Err(Error::Unavailable(_)) if failures < ATTEMPTS => {
                sleep(default / POLLS).await;
                continue;
            }
            Err(error) => return Err(error),
        }

        if let Some(promotion) = planned
            && promotion::check_handover(holder, store, promotion).await?
        {
            return Ok(());
        }
        if Instant::now() >= next_survey {
            if surveyor.run(holder, store).await? {
                return Ok(());
            }
            let has_log = holder.claim.job().await.log.is_some();
            next_survey = Instant::now() + if has_log { silence } else { default };
        }

        holder.claim.clear_error().await;
        sleep(default / POLLS).await;
    }
}
