//! The follower's job: copies etcd until the switch, and looks for changes in etcd afterwards.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plinth_access::gatekeeper::Gatekeeper;
use plinth_backup::Error;
use plinth_backup::jobs::{Claim, Env, Job as _, WITHIN};
use plinth_client::RawCommit;
use plinth_etcd::WatchResponse;
use plinth_runtime::Scope;
use plinth_system_config::backup::{BackupChange, Following};
use plinth_types::{Key, Mutation};
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Client, WINDOW_BYTES, unusable};
use crate::holder::Holder;
use crate::rules::Stage;
use crate::state::{FollowJob, Switch, from_json, own_rows};
use crate::writers::Report;
use crate::{accounts, keys, switch};

/// The pause between two measurements of the lag, and between two reads of the reports.
const INTERVAL: Duration = Duration::from_millis(500);
const REPORTS: usize = 1_000;
/// The pause between two looks at etcd after the switch.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// An unchanged etcd that stays unreachable for this long after the switch has been retired.
const RETIREMENT: Duration = Duration::from_hours(1);

/// The parts of the gateway that only this job needs.
pub(crate) struct Host {
    pub(crate) scope: Scope,
    pub(crate) gatekeeper: Arc<Gatekeeper>,
    /// Takes the temporary file of a snapshot.
    pub(crate) directory: PathBuf,
}

pub(crate) async fn run(host: &Host, env: &Env, claim: &Claim<'_, FollowJob>) -> Result<(), Error> {
    let Some(following) = env.topology()?.backups().etcd.clone() else { return Ok(()) };
    if following.id != claim.job().await.id() {
        return Err(Error::Superseded);
    }

    // The job changes `is_forwarding` itself. Any other change needs another client.
    let settings = |it: &Following| (it.id.clone(), it.source.clone(), it.copies_users);
    let known = Some(settings(&following));
    let outdated = env.await_config(|config| config.backups.etcd.as_deref().map(settings) != known);
    tokio::select! {
        biased;
        () = outdated => Ok(()),
        result = Box::pin(work(host, env, claim, &following)) => result,
    }
}

async fn work(
    host: &Host,
    env: &Env,
    claim: &Claim<'_, FollowJob>,
    following: &Following,
) -> Result<(), Error> {
    let etcd = Client::new(&env.runtime, &host.scope, &following.source, Some(following.cluster));
    loop {
        let switch = Switch::read(env, &following.id).await?;
        let is_fenced = env.topology()?.backups().following().is_some();
        match switch.stage {
            Stage::Opened(last) => {
                if is_fenced {
                    env.change(BackupChange::end_import(&following.fence, switch.completed))
                        .await?;
                    tracing::info!(revision = last, "the cluster has taken over from etcd");
                }
                report_later_changes(env, claim, &etcd, last).await;
                break;
            }
            Stage::Stopped => break,
            _ if !is_fenced => {
                let why = "the import has lost its fence; run `plinth follow --stop`";
                return Err(Error::Refused(why.to_owned()));
            }
            _ => {}
        }

        let holder = Holder::start(env, claim, following, &etcd).await?;
        tokio::select! {
            biased;
            result = Box::pin(switch::run(&holder)) => result?,
            Err(error) = Box::pin(keys::follow(&holder)) => return Err(error),
            Err(error) = Box::pin(accounts::follow(&holder, &host.gatekeeper, &host.directory)) => return Err(error),
            Err(error) = measure_lag(&holder) => return Err(error),
            Err(error) = Box::pin(read_reports(&holder)) => return Err(error),
        }
    }
    env.change(BackupChange::ForgetEtcd(following.id.clone())).await
}

/// Measures how long the keys take to reach etcd's current revision. The heartbeat stores the result.
async fn measure_lag(holder: &Holder<'_>) -> Result<Infallible, Error> {
    loop {
        let revision = holder.etcd.revision().await.map_err(unusable)?;
        let began = Instant::now();
        let mut has_reached = false;
        while !has_reached {
            has_reached = holder.reaches(revision, INTERVAL).await;
            let lag_ms = began.elapsed().as_millis() as u64;
            let now_ms = holder.env.runtime.unix_ms();

            // Until the revision arrives, the time so far is only a lower bound.
            let note = holder.claim.edit(|job| {
                job.lag_ms = if has_reached { lag_ms } else { job.lag_ms.max(lag_ms) };
                job.measured_ms = now_ms;
            });
            note.await;
        }

        sleep(INTERVAL).await;
        holder.claim.clear_error().await;
    }
}

/// Takes the gateways' reports, and notes direct writers and unfit keys in the job.
async fn read_reports(holder: &Holder<'_>) -> Result<Infallible, Error> {
    let database = &holder.env.database;
    loop {
        let version = database.read_version(WITHIN).await?;
        let now = Instant::now();
        let page = database.scan(&own_rows("report/"), version, REPORTS, WITHIN).await?;

        let (mut commit, mut refused_calls, mut refused_call) = (RawCommit::default(), 0, None);
        for row in page.rows {
            let report: Report = from_json(&row.value).unwrap_or_default();
            holder.writers.lock().claim(&report, now);
            holder.renewers.lock().claim(&report.renewals, now);
            refused_calls += report.refused_calls;
            refused_call = report.refused_call.or(refused_call);
            commit.mutations.push(Mutation::Clear { key: row.key });
        }
        if !commit.mutations.is_empty() {
            let count = |job: &mut FollowJob| {
                job.refused_calls += refused_calls;
                job.refused_call = refused_call.clone().or(job.refused_call.take());
            };
            holder.commit(commit, count).await?;
        }
        if page.rest.is_some() {
            continue;
        }

        let mut obstacles = Vec::new();
        if holder.claim.job().await.had_unfit_keys {
            obstacles = keys::unfit_keys(holder).await?;
        }

        // One step, so that a switch never finds a revision neither in doubt nor counted.
        let note = holder.claim.edit(|job| {
            job.key_obstacles = obstacles;
            let direct = holder.writers.lock().take_direct(now);
            if !direct.is_empty() {
                job.note_direct(direct.len() as u64, &direct, holder.env.runtime.unix_ms());
            }
        });
        note.await;
        sleep(INTERVAL).await;
    }
}

/// Notes the revisions that etcd reaches after `last`, until etcd is retired without any.
async fn report_later_changes(env: &Env, claim: &Claim<'_, FollowJob>, etcd: &Client, last: i64) {
    let mut reached = Instant::now();
    loop {
        let known = claim.job().await.direct_writes.map_or(0, |writes| writes.count);
        match etcd.revision().await {
            Ok(revision) => {
                reached = Instant::now();
                let noted = last + known.cast_signed();
                if revision > noted {
                    let keys = timeout(WITHIN, changed_keys(etcd, noted + 1)).await;
                    let keys = keys.ok().and_then(Result::ok).unwrap_or_default();
                    let (count, now_ms) = (revision.abs_diff(noted), env.runtime.unix_ms());
                    claim.edit(|job| job.note_direct(count, &keys, now_ms)).await;
                }
            }
            Err(_) if known == 0 && reached.elapsed() >= RETIREMENT => return,
            Err(_) => {}
        }
        claim.clear_error().await;
        sleep(LOOK_INTERVAL).await;
    }
}

/// Returns the keys of the first changes from a revision on, or none if that is compacted.
async fn changed_keys(etcd: &Client, revision: i64) -> Result<Vec<Key>, Error> {
    let connection = etcd.connect(WINDOW_BYTES).await.map_err(unusable)?;
    let mut watch = keys::watch_from(etcd, &connection, revision).await?;
    loop {
        let response: WatchResponse = watch.next().await.map_err(unusable)?;
        if response.canceled || !response.events.is_empty() {
            let pairs = response.events.into_iter().filter_map(|event| event.kv);
            return Ok(pairs.map(|pair| Key(pair.key)).collect());
        }
    }
}
