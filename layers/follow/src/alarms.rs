//! Raises and disarms etcd's alarm CORRUPT, which fences it during a switch.
//!
//! etcd has no conditional alarm, so a delayed request can raise one after its attempt has ended,
//! and even after the job has. Every gateway therefore keeps disarming the alarms of failed attempts.
//! A failed attempt never succeeds later, so an outdated row is as good for that as the current one.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use plinth_backup::jobs::Env;
use plinth_backup::{Agent, Error};
use plinth_etcd::{AlarmAction, AlarmRequest, AlarmResponse, AlarmType};
use plinth_runtime::Scope;
use tokio::time::{sleep, timeout};

use crate::client::{Client, unusable};
use crate::state::{AbandonedAlarms, Switch, from_json};

/// The pause between two looks for late alarms.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The time limit of one look, after which the next member is used.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists, raises or disarms the alarm, and returns the members concerned.
pub(crate) async fn alarm(
    etcd: &Client,
    action: AlarmAction,
    member_id: u64,
) -> Result<Vec<u64>, Error> {
    let alarm = AlarmType::Corrupt.into();
    let request = AlarmRequest { action: action.into(), member_id, alarm };
    let response: AlarmResponse =
        etcd.call("/etcdserverpb.Maintenance/Alarm", &request).await.map_err(unusable)?;
    Ok(response.alarms.iter().map(|alarm| alarm.member_id).collect())
}

/// Disarms the alarms of these members, whose attempts must all have ended without success.
pub(crate) async fn disarm(etcd: &Client, members: &RangeInclusive<u64>) -> Result<(), Error> {
    for member in alarm(etcd, AlarmAction::Get, 0).await? {
        if members.contains(&member) {
            alarm(etcd, AlarmAction::Deactivate, member).await?;
        }
    }
    Ok(())
}

/// Disarms late alarms until the service ends. Sends nothing unless a switch has failed.
pub(crate) async fn sweep(env: Arc<Env>, scope: Scope, backups: Arc<Agent>) {
    let mut clients: Vec<Client> = Vec::new();
    loop {
        sleep(SWEEP_INTERVAL).await;
        let mut unused = std::mem::take(&mut clients);
        for alarms in possible_alarms(&env, &backups) {
            let known = unused.iter().position(|etcd| etcd.reaches(&alarms.source, alarms.cluster));
            let etcd = match known {
                Some(index) => unused.swap_remove(index),
                None => Client::new(&env.runtime, &scope, &alarms.source, Some(alarms.cluster)),
            };

            let disarming = Box::pin(disarm(&etcd, &alarms.members));
            if !matches!(timeout(SWEEP_TIMEOUT, disarming).await, Ok(Ok(()))) {
                etcd.leave_member().await;
            }
            clients.push(etcd);
        }
    }
}

fn possible_alarms(env: &Env, backups: &Agent) -> Vec<AbandonedAlarms> {
    let switch = backups.last_rows().get(&Switch::key()).and_then(from_json::<Switch>);
    let Some(switch) = switch else { return Vec::new() };

    let now_ms = env.runtime.unix_ms();
    let mut alarms = switch.abandoned.clone();
    alarms.retain(|alarms| now_ms < alarms.until_ms);
    if let Ok(topology) = env.topology()
        && let Some(following) = &topology.backups().etcd
        && following.id == switch.id
    {
        alarms.extend(switch.failed_alarms(&following.source, now_ms));
    }
    alarms
}
