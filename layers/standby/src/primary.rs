//! A primary's part in a succession: it notices its standbys, answers their claims, and fences the primary that it has replaced.

mod predecessors;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_backup::jobs::{Backup, Claim, Config, Env, WITHIN};
use plinth_backup::{Error, Store};
use plinth_system_config::backup::{BackupChange, Continuous, Tenure};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::predecessors::replace_original;
use crate::succession::{self, Action, Event, Flag, State, Successor, Verdict, decide};
use crate::{changed_keys, old_data};

/// A primary without a standby reads the bucket at this many segment intervals.
const SLOW_INTERVALS: u32 = 5;
/// A promoted cluster looks often for this many intervals, because another standby may have been promoted at the same time.
const EAGER_INTERVALS: u32 = 15;
/// A primary forgets its standby once none has been attached for this many intervals. That leaves a standby that runs the
/// time to attach itself again, even if its gateway has just failed.
const FORGET_INTERVALS: u32 = 4 * succession::ATTACH_INTERVALS;
/// A claim that was absent this many intervals ago proves that its standby is alive.
const FRESH_INTERVALS: u32 = 2;
/// A standby has this many intervals to raise a flag again. They cover the longest pause of a failed job, and a takeover.
const RESPONSE_INTERVALS: u32 = 15;
/// How long a gateway that has just started waits for the bucket, before it serves without an answer.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a demotion is ordered again.
const RETRY: Duration = Duration::from_millis(200);

fn is_primary(config: &Config) -> bool {
    config.backups.standby().is_none()
}

/// Returns the state of a primary with regard to one bucket.
fn state(config: &Config, store: &Store) -> State {
    let backup = config.backups.continuous.as_ref();
    if config.parameters.forbid_standbys != 0 {
        State::Forbidding
    } else if backup.is_some_and(|it| it.location.is_same_place(&store.location)) {
        State::Primary
    } else {
        State::WithoutBackup
    }
}

/// Returns the backups in which a standby may succeed the cluster, although it does not write them any more.
fn former_backups(config: &Config) -> Vec<&Continuous> {
    let backups = &config.backups;
    let current = backups.continuous.as_ref();
    let unfenced = backups.unfenced.as_ref().map(|it| &it.backup);
    let mut former: Vec<&Continuous> = backups.followed.iter().chain(unfenced).collect();
    former.retain(|it| current.is_none_or(|current| !current.location.is_same_place(&it.location)));
    former
}

/// Returns the change that carries an action out, if that ends the tenure. `former` is the backup with the claim, unless that
/// is the continuous one.
fn demotion(
    env: &Env,
    config: &Config,
    action: Action,
    former: Option<&Continuous>,
) -> Option<BackupChange> {
    if !matches!(action, Action::HandOver | Action::StepDown) {
        return None;
    }

    tracing::warn!("another cluster succeeds this primary");
    Some(BackupChange::Demote {
        tenure: config.tenure(),
        id: env.random_id(),
        // Uploads after a forced promotion would make this timeline look as recent as the successor's.
        keeps_backup: action == Action::HandOver,
        backup: former.cloned().map(Box::new),
    })
}

/// Returns once this gateway has the new configuration.
async fn demote(env: &Env, demotion: BackupChange) -> Result<(), Error> {
    env.change(demotion).await?;
    let _ = timeout(WITHIN, env.await_config(|it| it.backups.standby().is_some())).await;
    Ok(())
}

/// Responds to the claims on a primary's tenure in one bucket.
#[derive(Default)]
struct Responder {
    /// The tenure, after the cancelled claims that need not be read again.
    position: Option<Tenure>,
    /// The beginning of the last look that found no claim.
    unclaimed: Option<Instant>,
    /// The standby that was asked for a sign of life, and when.
    asked: Option<(Tenure, Instant)>,
    /// The last claim that was logged as needing an operator.
    reported: Option<Tenure>,
}

impl Responder {
    async fn respond(
        &mut self,
        env: &Env,
        store: &Store,
        config: &Config,
        former: Option<&Continuous>,
    ) -> Result<(), Error> {
        let interval = env.limits.segment_interval;
        let action = self.settle(store, &config.tenure(), state(config, store), interval).await?;
        match demotion(env, config, action, former) {
            Some(change) => demote(env, change).await,
            None => Ok(()),
        }
    }

    /// Carries out the actions that change only the bucket, and returns the first other one.
    async fn settle(
        &mut self,
        store: &Store,
        tenure: &Tenure,
        state: State,
        interval: Duration,
    ) -> Result<Action, Error> {
        loop {
            let began = Instant::now();
            let known = self.position.take().filter(|it| succession::base(it) == *tenure);
            let (position, claims, event) =
                succession::claims(store, known.as_ref().unwrap_or(tenure)).await?;
            self.position = Some(position);
            let (Some(first), Some(last)) = (claims.first(), claims.last()) else {
                (self.unclaimed, self.asked) = (Some(began), None);
                return Ok(Action::Wait);
            };

            let event = match (state, event) {
                (State::Primary, Event::Requested) => {
                    self.check_life(store, first, interval).await?
                }
                _ => event,
            };
            if event == Event::Abandoned && old_data::may_hide_promotion(&claims) {
                self.report_undecided(first);
                return Ok(Action::Wait);
            }

            match decide(state, event) {
                Action::Accept => {
                    succession::propose_verdict(store, &first.tenure, Verdict::Accepted).await?;
                }
                Action::Cancel => {
                    tracing::warn!(standby = %first.tenure.cluster, "a planned switch is refused");
                    succession::propose_verdict(store, &first.tenure, Verdict::Cancelled).await?;
                }
                Action::Reclaim => succession::reclaim(store, tenure, first, last).await?,
                action => return Ok(action),
            }
        }
    }

    /// Logs once that only an operator can end a claim, with [`cancel_old_claim`].
    fn report_undecided(&mut self, claim: &Successor) {
        if self.reported.as_ref() == Some(&claim.tenure) {
            return;
        }
        self.reported = Some(claim.tenure.clone());
        tracing::warn!(
            standby = %claim.tenure.cluster,
            "a standby of release 0.5.0 or earlier has asked for a switch and is silent, so it may \
             have been promoted by force; if it runs, let it reach the bucket and upgrade it; if it \
             is gone for good, run `plinth backup detach` here"
        );
    }

    /// Finds out whether the standby that has asked for a switch still waits for it. Needs no clock of another machine.
    async fn check_life(
        &mut self,
        store: &Store,
        claim: &Successor,
        interval: Duration,
    ) -> Result<Event, Error> {
        if self.unclaimed.is_some_and(|at| at.elapsed() < interval * FRESH_INTERVALS) {
            return Ok(Event::Requested);
        }

        let asked = self.asked.as_ref().filter(|(tenure, _)| *tenure == claim.tenure);
        let Some(waited) = asked.map(|(_, at)| at.elapsed()) else {
            match Flag::Waiting.lower(store, &claim.tenure).await {
                // A bucket that forbids deletion cannot prove anything. The operator's next request will be fresh.
                Err(error) if error.needs_operator() => return Ok(Event::Abandoned),
                result => result?,
            }
            self.asked = Some((claim.tenure.clone(), Instant::now()));
            return Ok(Event::Nothing);
        };

        let is_late = waited > interval * RESPONSE_INTERVALS;
        if !Flag::Waiting.is_raised(store, &claim.tenure).await? {
            return Ok(if is_late { Event::Abandoned } else { Event::Nothing });
        }
        if is_late {
            // The bucket has failed in between, so the response may be old too.
            self.asked = None;
            return Ok(Event::Nothing);
        }
        Ok(Event::Requested)
    }
}

/// Cancels a planned switch that the primary never cancels by itself, once an operator has said
/// that the standby is gone for good.
pub(crate) async fn cancel_old_claim(store: &Store, tenure: &Tenure) -> Result<(), Error> {
    let (_, claims, event) = succession::claims(store, tenure).await?;
    if let Some(first) = claims.first()
        && event == Event::Requested
        && old_data::may_hide_promotion(&claims)
    {
        succession::propose_verdict(store, &first.tenure, Verdict::Cancelled).await?;
    }
    Ok(())
}

/// Runs the writer of the continuous backup, and meanwhile responds to the standbys in its bucket.
/// This is the [hook](plinth_backup::jobs::WriterHook) of a gateway's backups.
pub fn guard_writer<'a>(
    env: &'a Env,
    claim: &'a Claim<'a, Backup>,
    store: &'a Store,
    writing: BoxFuture<'a, Result<(), Error>>,
) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        // A primary that has been replaced must not begin a timeline, or add to its last one.
        let topology = env.topology()?;
        if topology.backups().has_standby {
            let result = demote_if_succeeded(env, store, &topology.live.recorded.config).await;
            result.or_else(|error| if error.needs_operator() { Ok(()) } else { Err(error) })?;
        }

        tokio::select! {
            biased;
            result = writing => result,
            Err(error) = Box::pin(watch(env, claim, store)) => Err(error),
        }
    })
}

/// Keeps the configuration in line with the objects of the cluster's tenure, for as long as it writes its backup.
///
/// The writer reports outages of the bucket, so they are only waited out here.
async fn watch(env: &Env, claim: &Claim<'_, Backup>, store: &Store) -> Result<Infallible, Error> {
    tokio::select! {
        biased;
        result = watch_tenure(env, store) => result,
        result = watch_followers(env, claim, store) => result,
        result = Box::pin(predecessors::watch_original(env, claim, store)) => result,
        result = Box::pin(changed_keys::keep(env, claim)) => result,
    }
}

async fn watch_tenure(env: &Env, store: &Store) -> Result<Infallible, Error> {
    let (interval, mut is_announced) = (env.limits.segment_interval, false);
    let (mut next_attachment, mut reported) = (Instant::now(), None);
    let began = Instant::now();
    // The last time at which a standby may have been attached.
    let mut attached = began;
    let mut responder = Responder::default();
    loop {
        let topology = env.topology()?;
        let config = &topology.live.recorded.config;
        let is_new =
            config.backups.promoted().is_some() && began.elapsed() < interval * EAGER_INTERVALS;
        let mut result = Ok(());
        if is_primary(config) {
            result = responder.respond(env, store, config, None).await;
            if result.is_ok() && !is_announced {
                result = predecessors::announce_promotion(env, store, config).await;
                is_announced = result.is_ok();
            }
            if result.is_ok() && (is_new || Instant::now() >= next_attachment) {
                next_attachment = Instant::now() + interval * SLOW_INTERVALS;
                result = note_attachment(env, store, config, &mut attached).await;
            }
        }
        if result.is_err() {
            attached = Instant::now();
        }

        // The backup must continue, even if it no longer protects against a second primary.
        let problem = result.err().filter(Error::needs_operator).map(|it| it.to_string());
        if let Some(error) = problem.as_ref().filter(|_| problem != reported) {
            tracing::warn!(error, "cannot tell whether a standby has been promoted");
        }
        reported = problem;

        let is_eager = is_new || responder.asked.is_some() || env.topology()?.backups().has_standby;
        sleep(if is_eager { interval / 4 } else { interval * SLOW_INTERVALS }).await;
    }
}

async fn note_attachment(
    env: &Env,
    store: &Store,
    config: &Config,
    attached: &mut Instant,
) -> Result<(), Error> {
    let has_standby = Flag::Attached.is_raised(store, &config.tenure()).await?;
    if has_standby {
        *attached = Instant::now();
    } else if attached.elapsed() < env.limits.segment_interval * FORGET_INTERVALS {
        return Ok(());
    }

    match &config.backups.continuous {
        Some(settings) if has_standby != config.backups.has_standby => {
            env.change(BackupChange::NoteStandby { since: settings.since, has_standby }).await
        }
        _ => Ok(()),
    }
}

/// Records in the job's row whether any standby still follows: the primary lowers a flag, and they raise it again.
async fn watch_followers(
    env: &Env,
    claim: &Claim<'_, Backup>,
    store: &Store,
) -> Result<Infallible, Error> {
    let mut has_missed = false;
    loop {
        sleep(env.limits.segment_interval * RESPONSE_INTERVALS).await;
        let topology = env.topology()?;
        let config = &topology.live.recorded.config;
        let tenure = config.tenure();

        let is_missing = if config.backups.has_standby {
            let Ok(is_raised) = Flag::Following.is_raised(store, &tenure).await else { continue };
            if is_raised {
                let _ = Flag::Following.lower(store, &tenure).await;
            }
            !is_raised
        } else {
            false
        };

        // A gateway that takes the job over must not clear the finding by its first miss.
        claim
            .edit(|job| job.is_standby_silent = is_missing && (has_missed || job.is_standby_silent))
            .await;
        has_missed = is_missing;
    }
}

/// Watches over the buckets that no job of this primary writes, and over the primary that it has replaced. Every gateway does
/// this without a claim, because the backup may be off, and each step can be repeated.
pub(crate) async fn watch_former(env: Arc<Env>) {
    let env = &*env;
    let has_work = |config: &Config| {
        let backups = &config.backups;
        is_primary(config) && (backups.followed.is_some() || backups.unfenced.is_some())
    };
    loop {
        env.await_config(has_work).await;
        if let Ok(topology) = env.topology()
            && has_work(&topology.live.recorded.config)
        {
            let config = &topology.live.recorded.config;
            for backup in former_backups(config) {
                if let Ok(store) = env.open(&backup.location).await {
                    let _ = Responder::default().respond(env, &store, config, Some(backup)).await;
                }
            }
            if let Err(error) = predecessors::fence(env, config).await {
                tracing::debug!(%error, "cannot fence the old primary");
            }
        }
        sleep(env.limits.segment_interval * SLOW_INTERVALS).await;
    }
}

/// Makes the cluster a standby if its tenure has ended. Returns once this gateway has that configuration.
async fn demote_if_succeeded(env: &Env, store: &Store, config: &Config) -> Result<(), Error> {
    if !is_primary(config) {
        return Ok(());
    }
    match find_demotion(env, store, config, None).await? {
        Some(demotion) => demote(env, demotion).await,
        None => Ok(()),
    }
}

async fn find_demotion(
    env: &Env,
    store: &Store,
    config: &Config,
    former: Option<&Continuous>,
) -> Result<Option<BackupChange>, Error> {
    let (_, _, event) = succession::claims(store, &config.tenure()).await?;
    Ok(demotion(env, config, decide(state(config, store), event), former))
}

/// Looks for a successor once, when a gateway starts. A primary that returns after a promotion then accepts no write, although
/// its backup takes some seconds to resume.
pub(crate) async fn confirm(env: &Env) {
    env.await_config(|_| true).await;
    let Ok(topology) = env.topology() else { return };
    let config = &topology.live.recorded.config;
    let current = config.backups.continuous.as_ref().filter(|_| config.backups.has_standby);
    let former = config.backups.followed.as_ref().filter(|_| current.is_none());
    let Some(settings) = current.or(former) else { return };

    let search = async {
        loop {
            let found = async {
                find_demotion(env, &env.open(&settings.location).await?, config, former).await
            };
            match found.await {
                Ok(found) => return found,
                Err(_) => sleep(RETRY).await,
            }
        }
    };
    let Ok(Some(demotion)) = timeout(CONFIRM_TIMEOUT, search).await else { return };

    // The backup may have been stopped meanwhile, or the cluster demoted and promoted again.
    let is_due = |now: &Config| {
        let has_backup = former.is_some() || now.backups.continuous.is_some();
        is_primary(now) && now.tenure() == config.tenure() && has_backup
    };
    while env.topology().is_ok_and(|it| is_due(&it.live.recorded.config)) {
        let _ = demote(env, demotion.clone()).await;
        sleep(RETRY).await;
    }
}
