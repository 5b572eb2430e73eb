//! Founds the standby, carries out the events, and checks their results.
//!
//! Any request may fail during a fault, so each is repeated until it succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::FutureExt as _;
use http::{HeaderValue, Method};
use plinth_api::backup::StartBackup;
use plinth_api::config::{ConfigPatch, PATCH_CONFIG, ParameterChanges};
use plinth_api::standby::{PromoteRequest, StandbyState};
use plinth_api::users::NewUser;
use plinth_api::{CallError, Endpoint, ErrorCode, Nothing};
use plinth_backup::{Destinations, Store};
use plinth_client::{ClientError, LEASE_CLOCK_KEYS, Topology};
use plinth_simulation::When;
use plinth_standby::plan_standby;
use plinth_system_config::User;
use plinth_system_config::backup::Fence;
use plinth_system_config::backup::{Origin, Tenure};
use plinth_types::{Key, KeyRange, UserName, Version};
use tokio::time::{sleep, timeout};

use super::ledger::{Promotion, difference};
use super::plan::{Event, Loss, Obstacle};
use super::regions::Directive;
use super::site::{GET_ROLE, REQUEST, Site};
use super::trial::{
    LEASES, POLL, ROLE, STATE, SWITCH, TIMEOUT, Trial, VERSIONS, now, until, within,
};
use super::writer::SHORT_LEASES;
use super::{observer, writer};
use crate::backup::bucket::{HOLDS_PAGES, HOLDS_SEGMENTS};
use crate::backup::states::{self, State, WITHIN};
use crate::report::COMMITS;

const START_BACKUP: Endpoint<StartBackup, Nothing> = Endpoint::put("/v1/backup");
const ADD_USER: Endpoint<NewUser, Nothing> = Endpoint::post("/v1/users");
const PROMOTE: Endpoint<PromoteRequest, Nothing> = Endpoint::post("/v1/standby/promote");
const DEMOTE: Endpoint<Nothing, Nothing> = Endpoint::post("/v1/standby/demote");
const DETACH: Endpoint<Nothing, Nothing> = Endpoint::post("/v1/standby/detach");
const FORGET_OLD_PRIMARY: Endpoint<Nothing, Nothing> =
    Endpoint::post("/v1/standby/detach?old_primary=true");

/// The time limit of an administrator's request. It exceeds every limit on the way, so no earlier attempt takes effect late.
const ADMIN_REQUEST: Duration = Duration::from_secs(25);
/// A seed begins no event after this simulated time.
const LAST_EVENT: Duration = Duration::from_secs(32);
const LONG_RETENTION_MS: u64 = 3_600_000;
const SHORT_RETENTION_MS: u64 = 2_000;
/// Exceeds a short lease's TTL plus the 2 s for which the lease clock stands still after any outage.
const LEASE_GRACE: Duration = Duration::from_secs(6);
/// How long uploads hang during a slow switch. A switch that does not wait for them is decided well before.
const HELD_UPLOADS: Duration = Duration::from_secs(8);
/// The time in which a replaced primary steps down once it can read the claim: the longest pause of a failed job, two
/// takeovers of jobs, and a recovery.
const STEP_DOWN: Duration = Duration::from_secs(25);
/// After more than 10 s of outages, a restarted gateway does not trust its clock for this long, and expires nothing.
const CLOCK_DOUBT: Duration = Duration::from_secs(120);
/// The time in which a primary forgets a standby that is detached: 25 segment intervals and a margin.
const FORGET: Duration = Duration::from_secs(22);
/// A claim that the primary sees only after this time no longer proves that its standby is alive.
const STALE_CLAIM: Duration = Duration::from_secs(3);
/// The pause between two checks whether a planned switch was given up.
const REQUEST_AGAIN: Duration = Duration::from_secs(5);
/// The lag of an idle primary's standby must stay below this for [`IDLE`].
const IDLE_LAG_MS: u64 = 2_500;
const IDLE: Duration = Duration::from_secs(4);
/// The parameter that is changed. It takes effect without a new epoch, and suits any number of nodes.
const PARAMETER: &str = "max_log_backlog_bytes";

/// Gives the primary its first rows and a backup, and starts the standby once that can be restored.
pub(super) async fn found_standby(trial: &Trial, primary: &Site) -> anyhow::Result<()> {
    until("the first commit", async || writer::commit(trial, primary).await).await?;
    start_backup(trial, primary, LONG_RETENTION_MS).await?;

    let destinations: Arc<dyn Destinations> = Arc::new(trial.bucket.clone());
    let store = Store::open(&trial.runtime, &destinations, &trial.location()).await?;
    let plan = until("a restorable backup", async || Ok(plan_standby(&store, None).await?)).await?;
    let fence = Fence::Standby { restore: plan.plan.restore, standby: plan.standby };
    trial.direct(Directive::Found(Box::new(fence))).await;
    Ok(())
}

pub(super) struct Operator<'a> {
    trial: &'a Trial,
    primary: &'a Site,
    standby: &'a Site,
    /// The number of times that the users and the parameter were changed.
    changes: u64,
}

impl<'a> Operator<'a> {
    pub(super) const fn new(
        trial: &'a Trial,
        primary: &'a Site,
        standby: &'a Site,
    ) -> Operator<'a> {
        Operator { trial, primary, standby, changes: 0 }
    }

    pub(super) async fn run(mut self) -> anyhow::Result<()> {
        let trial = self.trial;
        trial.direct(Directive::Unsettle).await;
        self.until_current().await?;

        for &event in &trial.plan.events {
            self.change_settings().await?;
            trial.direct(Directive::Begin(event)).await;
            self.carry_out(event).boxed_local().await.with_context(|| format!("in {event:?}"))?;
            self.until_current().await.with_context(|| format!("after {event:?}"))?;
            self.audit()?;
            if trial.plan.is_random && now() >= LAST_EVENT {
                break;
            }
        }
        match trial.plan.loss {
            None => return self.finish().boxed_local().await,
            Some(Loss::Primary) => self.lose_primary().boxed_local().await?,
            Some(Loss::Standby) => self.lose_standby().boxed_local().await?,
        }

        trial.direct(Directive::Calm).await;
        let missing = COMMITS.saturating_sub(trial.ledger().acknowledged());
        until_commits(self.primary, if trial.plan.is_random { missing.max(10) } else { 10 })
            .await?;
        self.audit()
    }

    /// Replaces a primary that never returns. Its successor reports it until the operator says that it is gone.
    async fn lose_primary(&mut self) -> anyhow::Result<()> {
        let (trial, new) = (self.trial, self.standby);
        trial.direct(Directive::PowerOff(self.primary.side)).await;
        self.request_promotion(true).await?;
        self.await_promotion(true).await?;
        until_commits(new, 10).await?;

        let is_reported = new.topology()?.backups().unfenced.is_some();
        let reported = is_reported.then_some(()).context("the lost primary counts as fenced");
        trial.judge(ROLE, reported)?;
        until("the lost primary to be forgotten", async || {
            new.call(&FORGET_OLD_PRIMARY, &Nothing {}, ADMIN_REQUEST).await?;
            ensure!(new.topology()?.backups().unfenced.is_none(), "it is still reported");
            Ok(())
        })
        .await
    }

    /// Loses the standby after it has asked for a switch. The primary must refuse that, and keep serving.
    async fn lose_standby(&self) -> anyhow::Result<()> {
        let (trial, primary) = (self.trial, self.primary);
        let count =
            |suffix: &str| trial.bucket.objects().keys().filter(|it| it.ends_with(suffix)).count();
        trial.direct(Directive::Calm).await;
        self.until_current().await?;

        let claims = count("/successor");
        trial.direct(Directive::CutOffBucket(primary.side)).await;
        self.request_promotion(false).await?;
        until("the standby's claim", async || {
            ensure!(count("/successor") > claims, "the bucket lacks it");
            Ok(())
        })
        .await?;
        trial.direct(Directive::PowerOff(self.standby.side)).await;
        sleep(STALE_CLAIM).await;
        trial.direct(Directive::Repair(primary.side)).await;

        let refused = until("the primary to continue its tenure", async || {
            ensure!(!primary.database.is_standby(), "it has stepped down for a lost standby");
            ensure!(count("/successor") > claims + 1, "it has not refused the claim");
            Ok(())
        })
        .await;
        trial.judge(ROLE, refused)?;
        if trial.plan.is_random {
            return Ok(());
        }
        until("the report of the lost standby", async || {
            let role = primary.call(&GET_ROLE, &Nothing {}, REQUEST).await?;
            ensure!(role.is_standby_silent, "the primary is {role:?}");
            Ok(())
        })
        .await
    }

    async fn carry_out(&mut self, event: Event) -> anyhow::Result<()> {
        match event {
            Event::Work => until_commits(self.primary, 60).await,
            Event::Switch => self.switch().boxed_local().await,
            Event::SlowSwitch => self.switch_slowly().boxed_local().await,
            Event::Failover(obstacle) => self.fail_over(obstacle).boxed_local().await,
            Event::NewTimeline | Event::FailoverDuringReload => {
                let (faults, bucket) = (self.trial.world.faults(), self.standby.side.bucket());
                faults.switch_on_at(bucket, HOLDS_PAGES, When::Always);
                self.begin_timeline().boxed_local().await?;
                if matches!(event, Event::FailoverDuringReload) {
                    self.fail_over(Obstacle::None).boxed_local().await?;
                }
                faults.switch_off(HOLDS_PAGES);
                Ok(())
            }
            Event::Expiry => self.expire_next_segment().boxed_local().await,
            Event::Detach => self.detach().boxed_local().await,
            Event::LostCoordinators => {
                self.trial.direct(Directive::LoseCoordinators(self.standby.side)).await;
                self.trial.direct(Directive::Repair(self.standby.side)).await;
                until_commits(self.primary, 5).await
            }
        }
    }

    /// Waits until the standby has every earlier commit and setting, and the primary knows that it has a standby.
    async fn until_current(&self) -> anyhow::Result<()> {
        let target = self.primary.newest();
        until("the standby to catch up", async || {
            let status = self.standby.status().await?;
            let is_following = status.state == StandbyState::Following && status.error.is_none();
            let has_target = status.point.is_some_and(|it| it.version >= target);
            ensure!(is_following && has_target, "it needs version {target}, and is {status:?}");

            let (primary, standby) = (self.primary.topology()?, self.standby.topology()?);
            ensure!(standby.backups().standby().is_some(), "its layout is that of a primary");
            ensure!(primary.backups().has_standby, "the primary has not noticed it");
            let (expected, found) = (settings(&primary), settings(&standby));
            ensure!(found == expected, "it has the settings {found:?} instead of {expected:?}");
            Ok(())
        })
        .await?;
        self.trial.note(format!("{} is current", self.standby.side));
        Ok(())
    }

    /// Replaces the primary's user with a new one, and changes a parameter.
    async fn change_settings(&mut self) -> anyhow::Result<()> {
        self.changes += 1;
        let (site, number) = (self.primary, self.changes);

        let user = NewUser {
            name: user_name(number)?,
            grants: BTreeSet::new(),
            expires_unix_ms: None,
            requests_per_second: None,
            storage_bytes: None,
            bytes_per_second: None,
            watches: None,
            exempt: BTreeSet::new(),
        };
        until("a new user", async || {
            tolerate(ErrorCode::DuplicateName, site.call(&ADD_USER, &user, ADMIN_REQUEST).await)
        })
        .await?;

        let (remove, path) =
            (delete(ADD_USER.path), format!("/v1/users/{}", user_name(number - 1)?));
        until("the removal of a user", async || {
            let (peers, gateway) = (&site.peers, site.any_gateway());
            let removal =
                peers.call_at(gateway, &remove, &path, &Nothing {}, None, ADMIN_REQUEST).await;
            tolerate(ErrorCode::NotFound, removal)
        })
        .await?;

        let changes = ParameterChanges([(PARAMETER.to_owned(), parameter_value(number))].into());
        let (patch, any) = (ConfigPatch { parameters: changes }, HeaderValue::from_static("*"));
        until("the change of a parameter", async || {
            let (peers, gateway, path) = (&site.peers, site.any_gateway(), PATCH_CONFIG.path);
            peers.conditional(gateway, &PATCH_CONFIG, path, &any, &patch, ADMIN_REQUEST).await?;
            Ok(())
        })
        .await
    }

    async fn switch(&mut self) -> anyhow::Result<()> {
        self.request_promotion(false).await?;
        tokio::select! {
            biased;
            _ = timeout(TIMEOUT, self.standby.until_primary()) => {}
            result = self.repeat_refused_switch() => result?,
        }
        self.await_promotion(false).await?;
        self.standby.expect_refusals();
        self.trial.judge(SWITCH, self.check_last_settings())
    }

    /// Asks again whenever the primary has refused the switch, as it does if faults keep the standby silent. Returns only errors.
    async fn repeat_refused_switch(&self) -> anyhow::Result<()> {
        loop {
            sleep(REQUEST_AGAIN).await;
            if self.standby.topology()?.backups().standby().is_some_and(|it| it.promotion.is_none())
            {
                self.request_promotion(false).await?;
            }
        }
    }

    /// Switches while the primary has acknowledged commits that it cannot upload yet.
    async fn switch_slowly(&mut self) -> anyhow::Result<()> {
        let faults = self.trial.world.faults();
        faults.switch_on_at(self.primary.side.bucket(), HOLDS_SEGMENTS, When::Always);
        let attempt = async {
            until_commits(self.primary, 5).await?;
            self.request_promotion(false).await?;
            self.standby.until_primary().await
        };
        // A correct switch cannot end meanwhile. During faults it may not even begin, so the request is repeated below.
        let _ = timeout(HELD_UPLOADS, attempt).await;

        faults.switch_off(HOLDS_SEGMENTS);
        self.switch().await
    }

    /// Promotes the standby by force, lets the replaced primary learn of that, and demotes it.
    async fn fail_over(&mut self, obstacle: Obstacle) -> anyhow::Result<()> {
        let (trial, old, new) = (self.trial, self.primary, self.standby);
        match obstacle {
            Obstacle::None => {}
            Obstacle::DeadPrimary => trial.direct(Directive::PowerOff(old.side)).await,
            Obstacle::PrimaryWithoutBucket | Obstacle::StandbyWithoutBucket => {
                let site = if obstacle == Obstacle::PrimaryWithoutBucket { old } else { new };
                trial.direct(Directive::CutOffBucket(site.side)).await;
                until_commits(old, 5).await?;
            }
        }
        self.request_promotion(true).await?;
        let replaced = self.await_promotion(true).await?;
        until_commits(new, 10).await?;

        // The bound holds only while nothing else fails, and from the moment at which the old primary can read the claim.
        trial.direct(Directive::Calm).await;
        trial.direct(Directive::Repair(new.side)).await;
        let claim = format!("standby/{}/successor", replaced.name);
        until("the new primary's claim", async || {
            ensure!(trial.bucket.objects().contains_key(&claim), "the bucket lacks {claim}");
            Ok(())
        })
        .await?;

        // A gateway that starts looks for a successor before it serves anything.
        if obstacle == Obstacle::DeadPrimary {
            old.expect_refusals();
        }
        trial.direct(Directive::Repair(old.side)).await;
        let commits = old.commits.get();
        let stepped_down = within(STEP_DOWN, "the replaced primary to step down", async || {
            let accepted =
                || format!("it has accepted {} commits since", old.commits.get() - commits);
            let status = old.status().await.with_context(accepted)?;
            ensure!(status.state == StandbyState::Replaced, "it is {status:?}");
            Ok(())
        })
        .await;
        trial.judge(ROLE, stepped_down)?;
        old.expect_refusals();
        let confirmed = until("the new primary to learn of that", async || {
            ensure!(new.topology()?.backups().unfenced.is_none(), "it still reports the old one");
            Ok(())
        })
        .await;
        trial.judge(ROLE, confirmed)?;

        // The observer checks meanwhile that the replaced primary keeps its own last commits.
        trial.direct(Directive::Unsettle).await;
        until_commits(new, 10).await?;
        until("the demotion", async || Ok(old.call(&DEMOTE, &Nothing {}, ADMIN_REQUEST).await?))
            .await?;
        trial.note(format!("{} may discard its last commits", old.side));
        Ok(())
    }

    /// Restarts the primary's backup, and waits until the standby has staged a part of the new snapshot.
    async fn begin_timeline(&self) -> anyhow::Result<()> {
        let (site, stop) = (self.primary, delete(START_BACKUP.path));
        until("the backup to stop", async || {
            Ok(site.call(&stop, &Nothing {}, ADMIN_REQUEST).await?)
        })
        .await?;
        until_commits(site, 10).await?;
        start_backup(self.trial, site, LONG_RETENTION_MS).await?;

        // A snapshot that was taken over has several first pages, so possibly none is held.
        let restarted = site.newest();
        until("the reload", async || {
            let status = self.standby.status().await?;
            let has_loaded = status.point.is_some_and(|it| it.version >= restarted);
            ensure!(status.percent > Some(0) || has_loaded, "the standby is {status:?}");
            Ok(())
        })
        .await?;

        // The observer checks meanwhile that the standby keeps its earlier state.
        until_commits(site, 10).await
    }

    /// Detaches the standby while it runs, which the primary must outlast, and then while it is down.
    async fn detach(&self) -> anyhow::Result<()> {
        let (trial, primary) = (self.trial, self.primary);
        primary.call(&DETACH, &Nothing {}, ADMIN_REQUEST).await?;
        let end = now() + FORGET;
        while now() < end {
            ensure!(primary.topology()?.backups().has_standby, "the standby was forgotten");
            sleep(POLL).await;
        }

        trial.direct(Directive::PowerOff(self.standby.side)).await;
        primary.call(&DETACH, &Nothing {}, ADMIN_REQUEST).await?;
        within(FORGET, "the primary to forget its standby", async || {
            ensure!(!primary.topology()?.backups().has_standby, "it has one");
            Ok(())
        })
        .await?;
        trial.direct(Directive::Repair(self.standby.side)).await;
        Ok(())
    }

    /// Keeps the standby down until the first segment that it has not seen has expired.
    async fn expire_next_segment(&self) -> anyhow::Result<()> {
        let (trial, bucket) = (self.trial, &self.trial.bucket);
        trial.direct(Directive::PowerOff(self.standby.side)).await;
        let seen: BTreeSet<String> = bucket.objects().keys().cloned().collect();
        start_backup(trial, self.primary, SHORT_RETENTION_MS).await?;

        let next = until("the next segment", async || {
            let is_next = |name: &&String| name.contains("/log/") && !seen.contains(*name);
            bucket.objects().keys().find(is_next).cloned().context("there is none")
        })
        .await?;
        within(CLOCK_DOUBT + TIMEOUT, "the next segment to expire", async || {
            ensure!(!bucket.objects().contains_key(&next), "{next} still exists");
            Ok(())
        })
        .await?;

        trial.direct(Directive::Repair(self.standby.side)).await;
        start_backup(trial, self.primary, LONG_RETENTION_MS).await
    }

    async fn request_promotion(&self, force: bool) -> anyhow::Result<()> {
        let (site, lease_grace_ms) = (self.standby, Some(LEASE_GRACE.as_millis() as u64));
        let request = PromoteRequest { force, lease_grace_ms, ..PromoteRequest::default() };
        site.allow_writes();
        until("the promotion to be accepted", async || {
            // An attempt whose response was lost may have succeeded.
            if site.database.is_standby() {
                site.call(&PROMOTE, &request, ADMIN_REQUEST).await?;
            }
            Ok(())
        })
        .await
    }

    /// Waits until the standby is the primary, checks it, and exchanges the roles. Returns the tenure that it has replaced.
    async fn await_promotion(&mut self, is_forced: bool) -> anyhow::Result<Tenure> {
        let (trial, old, new) = (self.trial, self.primary, self.standby);
        let Ok(topology) = timeout(TIMEOUT, new.until_primary()).await else {
            let (standby, primary) = (new.status().await, old.status().await);
            bail!(
                "the promotion does not end: the standby is {standby:?}, the primary {primary:?}"
            );
        };
        let origin = topology?.backups().origin.clone().context("the new primary has no origin")?;
        let Origin { point, completed, promoted, .. } = origin;
        let point = point.version;

        // Nothing is awaited before the audit, so that it reports a wrong promotion before clients meet the consequences.
        trial.note(format!(
            "{} is the primary from version {completed}, with the state of {point}",
            new.side
        ));
        (self.primary, self.standby) = (new, old);
        new.note_version(completed);
        trial.ledger().promote(Promotion {
            point,
            completed,
            is_forced,
            grace_end: new.last_view.get() + LEASE_GRACE,
            leased_keys: BTreeSet::new(),
        });
        self.audit()?;

        self.check_first_state(point, completed).await?;
        self.check_watch(point).await?;
        Ok(promoted.context("the new primary has no record of its promotion")?.replaced)
    }

    /// Checks that the new primary had the state of `point` at its version `completed`.
    async fn check_first_state(&self, point: Version, completed: Version) -> anyhow::Result<()> {
        let (trial, site) = (self.trial, self.primary);
        let rows = until("the promoted state", async || {
            Ok(states::users_at(&site.database, completed, WITHIN).await?)
        })
        .await?;
        let state = State { version: point, rows };
        trial.check_state(&format!("the state with which {} was promoted", site.side), &state)?;

        let leased: BTreeSet<Key> = state.rows.into_keys().filter(has_short_lease).collect();
        if !leased.is_empty() {
            trial.runtime.mark("standby.leases_held");
        }
        trial.ledger().hold_leases(leased);
        Ok(())
    }

    /// Checks that a watcher of the replaced primary is told to read the keys again.
    async fn check_watch(&self, position: Version) -> anyhow::Result<()> {
        let (database, ranges) = (&self.primary.database, [KeyRange::user_keys()]);
        let served = until("the response to an old watcher", async || {
            match database.changes(&ranges, position, Duration::ZERO, WITHIN).await {
                Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {
                    Ok(None)
                }
                result => Ok(Some(result?.version)),
            }
        })
        .await?;

        let Some(served) = served else { return Ok(()) };
        let error = anyhow!("a watcher at the old version {position} was served up to {served}");
        self.trial.judge(VERSIONS, Err(error))
    }

    /// Checks that the primary has the last change of the users and the parameter.
    fn check_last_settings(&self) -> anyhow::Result<()> {
        let (topology, number) = (self.primary.topology()?, self.changes);
        let (users, value) = settings(&topology);
        let (added, removed) = (user_name(number)?, user_name(number - 1)?);
        let has_users = users.contains_key(&added) && !users.contains_key(&removed);
        ensure!(
            has_users && value == parameter_value(number),
            "after change {number}, the new primary has {PARAMETER}={value} and the users {users:?}"
        );
        Ok(())
    }

    /// Runs the checks that need every promotion so far.
    fn audit(&self) -> anyhow::Result<()> {
        let (trial, ledger) = (self.trial, self.trial.ledger());
        trial.judge(VERSIONS, ledger.check_versions(self.standby.newest()))?;
        trial.judge(SWITCH, ledger.check_switches())?;
        trial.judge(STATE, ledger.check_history())
    }

    /// Ends the faults and the load, and checks that both clusters come to the same rest.
    async fn finish(&self) -> anyhow::Result<()> {
        let (trial, primary, standby) = (self.trial, self.primary, self.standby);
        trial.direct(Directive::Calm).await;
        if trial.plan.is_random {
            let missing = COMMITS.saturating_sub(trial.ledger().acknowledged());
            until_commits(primary, missing).await?;
        }
        trial.is_idle.set(true);
        trial.note("the writers stop".to_owned());

        let expired = until("the short leases to expire", async || {
            let rows = observer::check_primary(trial, primary).await?.rows;
            let left: Vec<Key> = rows.into_keys().filter(has_short_lease).collect();
            ensure!(left.is_empty(), "{left:?} still exist");
            Ok(())
        })
        .await;
        trial.judge(LEASES, expired)?;

        // A late recovery may follow the last fault, so one undisturbed period suffices.
        until("a small lag while the primary is idle", async || {
            let end = now() + IDLE;
            while now() < end {
                let status = standby.status().await?;
                ensure!(status.behind_ms <= IDLE_LAG_MS, "the standby is {status:?}");
                sleep(POLL).await;
            }
            Ok(())
        })
        .await?;

        // Unlike the ledger, this covers the expiry of leases, and all their system keys.
        until("the standby to equal its idle primary", async || {
            let expected = observer::check_primary(trial, primary).await?.rows;
            let view = observer::view(standby).await?;
            let found = observer::check_standby(trial, standby, &view).await?.rows;
            match difference(&expected, &found, |key| !key.0.starts_with(LEASE_CLOCK_KEYS)) {
                Some(difference) => Err(anyhow::Error::msg(difference)),
                None => observer::check_listing(trial, standby).await,
            }
        })
        .await?;
        self.audit()
    }
}

/// Starts the backup, or changes its retention period.
async fn start_backup(trial: &Trial, site: &Site, retention_ms: u64) -> anyhow::Result<()> {
    let request = StartBackup {
        location: trial.location(),
        retention_ms: Some(retention_ms),
        interval_ms: None,
        no_encryption: !trial.plan.is_encrypted,
    };
    until("the backup to start", async || {
        site.call(&START_BACKUP, &request, ADMIN_REQUEST).await?;
        Ok(())
    })
    .await
}

/// Waits until a cluster has acknowledged `count` more commits.
async fn until_commits(site: &Site, count: u64) -> anyhow::Result<()> {
    let target = site.commits.get() + count;
    until("the writer's commits", async || {
        let missing = target.saturating_sub(site.commits.get());
        ensure!(missing == 0, "{} has not acknowledged {missing} of {count}", site.side);
        Ok(())
    })
    .await
}

fn delete(path: &'static str) -> Endpoint<Nothing, Nothing> {
    let mut endpoint = Endpoint::put(path);
    endpoint.method = Method::DELETE;
    endpoint
}

/// Accepts the error which shows that a request is already in force.
fn tolerate(code: ErrorCode, result: Result<Nothing, CallError>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.code() != Some(code) => Err(error.into()),
        _ => Ok(()),
    }
}

fn user_name(number: u64) -> anyhow::Result<UserName> {
    Ok(format!("user-{number}").parse()?)
}

const fn parameter_value(number: u64) -> u64 {
    (1 << 30) + number
}

/// Returns a cluster's users, and its value of [`PARAMETER`].
fn settings(topology: &Topology) -> (&BTreeMap<UserName, User>, u64) {
    let config = &topology.live.recorded.config;
    (&config.users, config.parameters.max_log_backlog_bytes)
}

fn has_short_lease(key: &Key) -> bool {
    key.0.starts_with(SHORT_LEASES.as_bytes())
}
