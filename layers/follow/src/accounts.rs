//! Copies etcd's users and roles whenever they have changed.
//!
//! Only a snapshot has the hashes of passwords, so each change costs a download. An etcd without
//! users needs none.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use plinth_access::gatekeeper::Gatekeeper;
use plinth_api::import::ImportedAccounts;
use plinth_api::users::ChangeAccounts;
use plinth_backup::Error;
use plinth_backup::jobs::{Config, Order, WITHIN};
use plinth_client::RawCommit;
use plinth_etcd::{AuthRolesResponse, AuthStatusResponse, AuthUsersResponse};
use plinth_etcd_snapshot::accounts_of;
use plinth_import::accounts::Installation;
use plinth_system_config::backup::BackupChange;
use plinth_system_config::{Account, AccountChange};
use plinth_types::UserName;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::client::{Client, unusable};
use crate::holder::Holder;
use crate::state::{AuthStamp, from_json, own_key, set_json};
use crate::translate::imported_accounts;

/// etcd serves each poll through its log.
const POLL: Duration = Duration::from_secs(2);
/// The longest pause after failed downloads.
const LONGEST_PAUSE: Duration = Duration::from_mins(2);
/// The most warnings that the job's row keeps.
const WARNINGS: usize = 10;

/// The users and roles that were ever copied. They are removed once etcd no longer has them.
#[derive(Default, Serialize, Deserialize)]
struct CopiedNames {
    users: BTreeSet<UserName>,
    roles: BTreeSet<String>,
}

pub(crate) async fn stamp(etcd: &Client) -> Result<AuthStamp, Error> {
    let status: AuthStatusResponse =
        etcd.call("/etcdserverpb.Auth/AuthStatus", &()).await.map_err(unusable)?;
    Ok(AuthStamp { is_enabled: status.enabled, revision: status.auth_revision })
}

/// Keeps the users current, and starts the forwarding once the cluster has them.
pub(crate) async fn follow(
    holder: &Holder<'_>,
    gatekeeper: &Gatekeeper,
    directory: &Path,
) -> Result<Infallible, Error> {
    let (following, mut downloaded) = (holder.following, None);
    let mut is_forwarding = following.is_forwarding;
    loop {
        let mut pause = POLL;
        let mut is_current = !following.copies_users;
        if following.copies_users {
            let stamp = stamp(holder.etcd).await?;
            is_current = holder.claim.job().await.accounts == Some(stamp);
            if !is_current {
                // A change that is refused here is tried again without another download.
                sleep(pause_after(holder.claim.job().await.failed_downloads)).await;
                let began = Instant::now();
                let (accounts, warnings) = match downloaded.take() {
                    Some((known, found)) if known == stamp => found,
                    _ => counted_download(holder, directory).await?,
                };
                pause = pause.max(began.elapsed());
                is_current = adopt(holder, gatekeeper, &accounts, &warnings, stamp).await?;
                downloaded = Some((stamp, (accounts, warnings)));
            }
        }

        if is_current && !is_forwarding {
            holder.env.change(BackupChange::ForwardToEtcd(following.id.clone())).await?;
            is_forwarding = true;
        }
        sleep(pause).await;
    }
}

/// Returns the pause before a download, after so many have failed in a row.
fn pause_after(failures: u32) -> Duration {
    match failures.checked_sub(1) {
        Some(doublings) => POLL.saturating_mul(2u32.saturating_pow(doublings)).min(LONGEST_PAUSE),
        None => Duration::ZERO,
    }
}

/// Downloads, and counts a failure in the job's row, so that the pause binds the job's next holder too.
async fn counted_download(
    holder: &Holder<'_>,
    directory: &Path,
) -> Result<(ImportedAccounts, Vec<String>), Error> {
    let result = download(holder, directory).await;

    // The restarted job clears its error, so an obstacle shows the cause during the pause.
    let obstacle = result.as_ref().err().map(|error| format!("cannot copy etcd's users: {error}"));
    let saved = holder.claim.save(|job| {
        job.failed_downloads = if obstacle.is_some() { job.failed_downloads + 1 } else { 0 };
        job.account_obstacle = obstacle;
    });
    saved.await?;
    result
}

/// Returns etcd's users and roles, and a warning for each that is left out.
async fn download(
    holder: &Holder<'_>,
    directory: &Path,
) -> Result<(ImportedAccounts, Vec<String>), Error> {
    let etcd = holder.etcd;
    let users: AuthUsersResponse =
        etcd.call("/etcdserverpb.Auth/UserList", &()).await.map_err(unusable)?;
    let roles: AuthRolesResponse =
        etcd.call("/etcdserverpb.Auth/RoleList", &()).await.map_err(unusable)?;
    if users.users.is_empty() && roles.roles.is_empty() {
        return Ok(Default::default());
    }

    let cannot_use = |error: io::Error| {
        let directory = directory.display();
        Error::Settings(format!("cannot use a snapshot of etcd in {directory}: {error}"))
    };

    // A gateway stores nothing else, so its directory may not exist yet.
    let path = directory.to_owned();
    holder.env.runtime.unblock(move || std::fs::create_dir_all(path)).await.map_err(cannot_use)?;
    let saved = etcd.snapshot(directory).await.map_err(unusable)?;
    let accounts = holder.env.runtime.unblock(move || saved.and_then(accounts_of)).await;
    accounts.map(imported_accounts).map_err(cannot_use)
}

/// Installs the accounts, and notes the result in the job. Returns false if they are refused.
async fn adopt(
    holder: &Holder<'_>,
    gatekeeper: &Gatekeeper,
    accounts: &ImportedAccounts,
    omissions: &[String],
    stamp: AuthStamp,
) -> Result<bool, Error> {
    let warnings = match install(holder, gatekeeper, accounts).await {
        Ok(warnings) => warnings,
        Err(Error::Refused(why)) => {
            holder.claim.edit(|job| job.account_obstacle = Some(why)).await;
            return Ok(false);
        }
        Err(error) => return Err(error),
    };

    let warnings: BTreeSet<String> = omissions.iter().cloned().chain(warnings).collect();
    let warnings: Vec<String> = warnings.into_iter().take(WARNINGS).collect();
    let saved = holder.claim.save(|job| {
        (job.accounts, job.account_obstacle, job.warnings) = (Some(stamp), None, warnings);
    });
    saved.await.map(|_| true)
}

async fn install(
    holder: &Holder<'_>,
    gatekeeper: &Gatekeeper,
    accounts: &ImportedAccounts,
) -> Result<Vec<String>, Error> {
    let stored = holder.env.database.get(&own_key("accounts"), WITHIN).await?.value;
    let mut copied: CopiedNames = stored.as_ref().and_then(from_json).unwrap_or_default();
    let is_first = copied.users.is_empty() && copied.roles.is_empty();
    if is_first && *accounts == ImportedAccounts::default() {
        return Ok(Vec::new());
    }

    let topology = holder.env.topology()?;
    let config = &topology.live.recorded.config;
    let job = holder.claim.job().await;
    let mut admitted = accounts.clone();
    let mut warnings = Vec::new();
    if job.accounts.is_some() {
        warnings = leave_out_administrators(&mut admitted, &copied, config);
    }

    let installation = Installation::plan(&admitted, None, &topology, gatekeeper)
        .map_err(|failure| Error::Refused(failure.0.detail.clone()))?;
    let Some(change) = installation.change.clone() else {
        return Ok(installation.outcome().warnings);
    };

    // The names are stored first, so that the next holder removes what this one installs.
    copied.users.extend(admitted.users.keys().cloned());
    copied.roles.extend(accounts.roles.keys().cloned());
    let mut commit = RawCommit::default();
    commit.mutations.push(set_json(own_key("accounts"), &copied));
    holder.commit(commit, |_| {}).await?;

    let mut changes = vec![change];
    changes.extend(removals(copied, accounts, config));

    // A former holder, whose request comes late, has seen other users, and so cannot replace these.
    let mut access_checksum = Some(config.access_checksum());
    for change in changes {
        let order = ChangeAccounts { change, access_checksum: access_checksum.take() };
        (holder.env.order)(Order::Accounts(order)).await.map_err(|problem| {
            Error::Refused(format!("cannot install etcd's users: {}", problem.detail))
        })?;
    }

    // Later copies find etcd's own users here, which is no news.
    warnings.extend(if is_first { installation.outcome().warnings } else { job.warnings });
    Ok(warnings)
}

/// Removes the users whose passwords would begin to administer the cluster, and returns a warning
/// for each. An administrator has ordered the first copy, but etcd's root decides the later ones.
fn leave_out_administrators(
    accounts: &mut ImportedAccounts,
    copied: &CopiedNames,
    config: &Config,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, user) in config.users.iter().filter(|(_, user)| user.administers()) {
        let has_etcds_password = copied.users.contains(name) && user.password.is_some();
        if !has_etcds_password && accounts.users.remove(name).is_some() {
            warnings.push(format!(
                "leaving out etcd's user {name}, because an administrator of this cluster has that name"
            ));
        }
    }
    warnings
}

/// Returns the changes that remove what etcd no longer has. A user of the cluster's own stays.
fn removals(copied: CopiedNames, wanted: &ImportedAccounts, config: &Config) -> Vec<AccountChange> {
    let mut changes = Vec::new();
    for user in copied.users.into_iter().filter(|user| !wanted.users.contains_key(user)) {
        match config.users.get(&user) {
            Some(known) if known.from_etcd => changes.push(AccountChange::RemoveUser { user }),
            Some(known) if known.password.is_some() || !known.roles.is_empty() => {
                let users = [(user, Account::default())].into();
                changes.push(AccountChange::Install { users, roles: [].into(), enable: false });
            }
            _ => {}
        }
    }
    for role in copied.roles {
        if !wanted.roles.contains_key(&role) && config.roles.contains_key(&role) {
            changes.push(AccountChange::RemoveRole { role });
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_with_each_failed_download_up_to_a_limit() {
        let seconds = [0, 1, 2, 6, 7, u32::MAX].map(|failures| pause_after(failures).as_secs());
        assert_eq!(seconds, [0, 2, 4, 64, 120, 120]);
    }
}
