//! The job's side of the switch.
//!
//! | stage | the job | clients |
//! |---|---|---|
//! | `Requested` | makes every check and copy whose time grows with the data | are served by etcd |
//! | `Closing` | raises etcd's alarm, reads its last revision, and copies what is missing | wait |
//! | `Opened` | lifts the import's fence | are served by the cluster |
//!
//! Every step can be repeated, so any gateway continues a switch from its stage.

use std::time::Duration;

use plinth_backup::Error;
use plinth_backup::jobs::WITHIN;
use plinth_client::RawCommit;
use plinth_etcd::AlarmAction;
use plinth_import::row::ImportRow;
use plinth_types::Mutation;
use tokio::time::{Instant, sleep};

use crate::alarms::{alarm, disarm};
use crate::client::unusable;
use crate::holder::Holder;
use crate::leases::{Leases, time_to_live};
use crate::renewers::may_hold_lock;
use crate::rules::{Event, Stage};
use crate::state::{Switch, own_rows};
use crate::translate::version;
use crate::writers::REPORT_TIME;
use crate::{accounts, keys};

/// The pause between two looks for an operator's request.
const POLL: Duration = Duration::from_millis(200);
/// The shortest pause between two copies of the leases.
const LEASE_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause between two checks for direct renewals. Each asks etcd about every lease, so
/// the pause is also at least `RENEWAL_PACE` times as long as the check.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
const RENEWAL_PACE: u32 = 4;
/// How long the keys and users may take to catch up before the pause, and the keys during it.
const CATCH_UP: Duration = Duration::from_secs(10);
const LAST_CHANGES: Duration = Duration::from_secs(3);

/// Copies the leases and takes the steps of switches, until the stage is final.
///
/// Nothing is awaited after the opening, so the job's other tasks commit nothing more.
pub(crate) async fn run(holder: &Holder<'_>) -> Result<(), Error> {
    let (mut leases, mut next_copy) = (Leases::read(holder).await?, Instant::now());
    let mut may_have_fenced = true;
    let mut next_renewal_check = Instant::now();
    loop {
        let switch = Switch::read(holder.env, &holder.following.id).await?;
        let result = match switch.stage {
            Stage::Opened(_) | Stage::Stopped => return Ok(()),
            Stage::Requested => prepare(holder, &switch, &mut leases).await,
            Stage::Closing => match close(holder, &switch, &mut leases).await {
                Ok(true) => return Ok(()),
                result => result.map(drop),
            },
            Stage::Forwarding => {
                let began = Instant::now();
                if next_copy <= began {
                    // Calls wait for this after a refused switch, so it is not left to the gateways' sweep.
                    if std::mem::take(&mut may_have_fenced) && switch.attempt > 0 {
                        disarm(holder.etcd, &switch.alarm_members()).await?;
                    }
                    let checks_renewals = next_renewal_check <= began;
                    leases.copy(holder, checks_renewals).await?;
                    next_copy = Instant::now() + LEASE_INTERVAL.max(began.elapsed());

                    if checks_renewals {
                        let obstacle = find_direct_renewal(holder).await?;
                        holder.claim.edit(|job| job.renewal_obstacle = obstacle).await;
                        let pause = RENEWAL_INTERVAL.max(RENEWAL_PACE * began.elapsed());
                        next_renewal_check = Instant::now() + pause;
                    }
                }
                sleep(POLL).await;
                continue;
            }
        };

        next_copy = Instant::now();
        may_have_fenced = true;
        match result {
            Err(Error::Refused(why)) => {
                tracing::warn!(why, "the switch from etcd is given up");
                step(holder, &switch, Event::Cancel, Some(why)).await?;
            }
            result => result?,
        }
    }
}

/// Changes the stage, unless the row is no longer `switch`. The caller reads it again.
async fn step(
    holder: &Holder<'_>,
    switch: &Switch,
    event: Event,
    refusal: Option<String>,
) -> Result<(), Error> {
    let Some(next) = switch.after(event) else { return Ok(()) };
    let mut commit = RawCommit::default();
    Switch { refusal, ..next }.store(&mut commit);

    // An update reads at the version of the previous one, which must not precede the request.
    holder.claim.save(|_| {}).await?;
    let update = holder.claim.begin().await?;
    if Switch::read_at(holder.env, update.version).await?.as_ref() == Some(switch) {
        update.commit(commit, |_| {}).await?;
    }
    Ok(())
}

/// Checks a request while etcd serves, and begins the pause if nothing is in the way.
async fn prepare(holder: &Holder<'_>, switch: &Switch, leases: &mut Leases) -> Result<(), Error> {
    let alarms = alarm(holder.etcd, AlarmAction::Get, 0).await?;
    if let Some(member) = alarms.iter().find(|member| !switch.alarm_members().contains(*member)) {
        return Err(Error::Refused(format!(
            "etcd has the alarm CORRUPT for member {member:x}; it is damaged, or another cluster has taken over from it"
        )));
    }
    leases.copy(holder, true).await?;

    // A job that has only just begun knows nothing about direct writers.
    let watched = Instant::now().max(holder.began + REPORT_TIME);
    while !switch.is_forced
        && (Instant::now() < watched || holder.writers.lock().is_in_doubt(watched))
    {
        sleep(POLL).await;
    }
    if !switch.is_forced
        && let Some(why) = find_direct_renewal(holder).await?
    {
        return Err(Error::Refused(why));
    }

    let deadline = Instant::now() + CATCH_UP;
    while !has_current_users(holder).await? && Instant::now() < deadline {
        sleep(POLL).await;
    }
    let revision = leases.copy(holder, false).await?;
    catch_up(holder, revision, CATCH_UP).await?;
    check(holder, switch.is_forced).await?;
    step(holder, switch, Event::Close, None).await
}

/// Returns the reason to refuse a switch if a measured renewal is not in the gateways' reports, which may be on their way.
async fn find_direct_renewal(holder: &Holder<'_>) -> Result<Option<String>, Error> {
    let deadline = Instant::now() + REPORT_TIME;
    let is_unexplained = |id: i64| holder.renewers.lock().unexplained().contains(&id);
    let suspects = holder.renewers.lock().unexplained();
    for id in suspects {
        let lease = time_to_live(holder, id, true).await?;
        if !may_hold_lock(&lease.keys) {
            continue;
        }
        while is_unexplained(id) && Instant::now() < deadline {
            sleep(POLL).await;
        }

        if is_unexplained(id) {
            let seconds = (lease.ttl - lease.granted_ttl / 2).max(0) + 2;
            return Ok(Some(format!(
                "clients may still renew leases at etcd directly, such as {id:016x}, and would keep locks that this \
                 cluster gives to others; see its keys with `etcdctl lease timetolive --keys`, and try again once its \
                 client has renewed it through this cluster, or in {seconds} s if it has no client, or add --force"
            )));
        }
    }
    Ok(None)
}

/// Fences etcd, and opens the cluster with its last state. Returns false if that must be repeated.
async fn close(holder: &Holder<'_>, switch: &Switch, leases: &mut Leases) -> Result<bool, Error> {
    // Unlike NOSPACE, this alarm also refuses deletions, and stops the expiry of leases.
    alarm(holder.etcd, AlarmAction::Activate, *switch.alarm_members().end()).await?;

    let last = leases.copy(holder, false).await?;
    catch_up(holder, last, LAST_CHANGES).await?;
    check(holder, true).await?;

    // If somebody has disarmed the alarm, the leases may be those of a later revision.
    if holder.etcd.revision().await.map_err(unusable)? != last {
        return Ok(false);
    }
    open(holder, switch, last).await
}

async fn catch_up(holder: &Holder<'_>, revision: i64, within: Duration) -> Result<(), Error> {
    if holder.reaches(revision, within).await {
        return Ok(());
    }
    let seconds = within.as_secs();
    Err(Error::Refused(format!(
        "the cluster has not reached etcd's revision {revision} in {seconds} s; try again once `plinth follow` shows no lag"
    )))
}

async fn has_current_users(holder: &Holder<'_>) -> Result<bool, Error> {
    if !holder.following.copies_users {
        return Ok(true);
    }
    let stamp = accounts::stamp(holder.etcd).await?;
    Ok(holder.claim.job().await.accounts == Some(stamp))
}

/// Refuses a copy that lacks anything of etcd's.
async fn check(holder: &Holder<'_>, ignores_writers: bool) -> Result<(), Error> {
    let mut job = holder.claim.job().await;
    if job.had_unfit_keys {
        job.key_obstacles = keys::unfit_keys(holder).await?;
    }
    if let Some(why) = job.refusal(ignores_writers, holder.env.runtime.unix_ms()) {
        return Err(Error::Refused(why));
    }

    if has_current_users(holder).await? {
        return Ok(());
    }
    Err(Error::Refused("etcd's users have changed, and are not copied yet; try again".to_owned()))
}

/// Makes the commit that decides the switch, and ends the import.
async fn open(holder: &Holder<'_>, switch: &Switch, last: i64) -> Result<bool, Error> {
    let env = holder.env;
    let update = holder.claim.begin().await?;
    let (job, completed) = (update.job(), update.version);
    let changes = holder.changes.lock().clone();
    if !job.is_consistent() || job.revision != last || changes.through != version(last) {
        return Ok(false);
    }
    if completed <= version(last) {
        return Err(Error::Refused(format!(
            "etcd's revision {last} has overtaken the cluster's; stop following, and begin again"
        )));
    }

    let import = ImportRow::read(&env.database, completed, WITHIN).await?;
    let import = import.filter(|import| import.id == switch.id).ok_or(Error::Superseded)?;
    let is_unchanged = Switch::read_at(env, completed).await?.as_ref() == Some(switch);
    let Some(opened) = switch.after(Event::Open(last)).filter(|_| is_unchanged) else {
        return Ok(false);
    };

    let mut commit = RawCommit::default();
    commit.mutations.push(Mutation::ClearRange(own_rows("")));
    Switch { completed, ..opened }.store(&mut commit);
    let history = import.history(changes, completed);
    import.finish(&mut commit, completed, history).store(&mut commit);
    update.commit(commit, |job| (job.direct_writes, job.key_obstacles) = (None, Vec::new())).await
}
