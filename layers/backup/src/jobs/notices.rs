//! Sends changes of users to every backup that the cluster remembers, so that no restore revives a revoked token.
//!
//! Any gateway does this, without a claim: a notice is named by its configuration, so writing it twice does no harm.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::backup::JobError;
use plinth_system_config::backup::Location;
use plinth_system_config::{ANONYMOUS, User};
use plinth_types::UserName;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::claim::Config;
use super::destinations::{History, fingerprint};
use super::env::Env;
use super::rows::Rows;
use crate::Error;
use crate::users::write_notice;

/// Bounds on the pause after a failure.
const PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));

/// A destination that has failed for this long has probably been deleted. It is still tried, but no longer reported.
const REPORT_MS: u64 = 7 * 24 * 3_600_000;

/// Why notices are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// An administrator has just changed the users.
    Request,
    /// A gateway has found that a backup has other users than the cluster.
    Check,
}

/// Keeps the history stored, and sends the notices that a request has not sent.
pub(super) async fn run(env: Arc<Env>, mut rows: watch::Receiver<Option<Rows>>) {
    let (mut pause, mut retry) = (Duration::ZERO, Instant::now());
    while rows.changed().await.is_ok() {
        let read = rows.borrow_and_update().clone();
        let (Some(read), Ok(topology)) = (read, env.topology()) else { continue };
        let (config, stored) = (&topology.live.recorded.config, History::stored(&read));
        let history = stored.clone().completed(&read, config);
        if history != stored && History::update(&env, |_| {}).await.is_err() {
            sleep(PAUSE.0).await;
        }
        if outdated(&history, config, Cause::Check).is_empty() {
            (pause, retry) = (Duration::ZERO, Instant::now());
        } else if Instant::now() >= retry {
            if let Err(error) = send(&env, Cause::Check).await {
                tracing::warn!(%error, "a backup has not learnt of a change of users");
            }
            pause = (2 * pause).clamp(PAUSE.0, PAUSE.1);
            retry = Instant::now() + pause;
        }
    }
}

/// Returns the failures that the status reports.
pub(super) fn failures(rows: &Rows, now_ms: u64) -> Vec<JobError> {
    let errors = History::stored(rows).destinations.into_iter().filter_map(|it| it.error);
    errors.filter(|it| now_ms.saturating_sub(it.unix_ms) < REPORT_MS).collect()
}

/// Returns the destinations that lack the users of `config`.
fn outdated(history: &History, config: &Config, cause: Cause) -> Vec<Location> {
    // A cluster has no users until its restore is complete.
    let is_copy =
        config.backups.fence.as_ref().is_some_and(|fence| fence.whole_restore().is_some());
    if history.destinations.is_empty() || is_copy {
        return Vec::new();
    }
    // A configuration that `plinth recover` has rebuilt has only this user. The others were lost, not revoked, and the
    // backups are all that still has them.
    let is_closed =
        |(name, user): (&UserName, &User)| name.as_str() == ANONYMOUS && *user == User::default();
    let may_be_rebuilt =
        cause == Cause::Check && config.users.len() == 1 && config.users.iter().all(is_closed);
    let users = fingerprint(config);
    (history.destinations.iter())
        .filter(|it| it.stamp <= config.stamp())
        .filter(|it| it.users.is_none_or(|known| known != users && !may_be_rebuilt))
        .map(|it| it.location.clone())
        .collect()
}

/// Sends the current users to the destinations that lack them.
pub(super) async fn send(env: &Env, cause: Cause) -> Result<(), Error> {
    let (history, topology) = (History::read(env).await?, env.topology()?);
    let config = &topology.live.recorded.config;
    let locations = outdated(&history, config, cause);
    if locations.is_empty() {
        return Ok(());
    }
    let (stamp, users) = (config.stamp(), fingerprint(config));
    // From here on it is unknown which users a destination has, also if they are changed back and this gateway dies.
    let begin = |history: &mut History| {
        for it in &mut history.destinations {
            if locations.contains(&it.location) && it.stamp < stamp {
                (it.stamp, it.users) = (stamp, None);
            }
        }
    };
    History::update(env, begin).await?;
    let results = join_all(locations.iter().map(|it| send_one(env, it, config, users))).await;
    results.into_iter().collect()
}

async fn send_one(
    env: &Env,
    location: &Location,
    config: &Config,
    users: u64,
) -> Result<(), Error> {
    let result = async { write_notice(&env.open(location).await?, config).await }.await;
    let error = result.as_ref().err().map(|error| JobError {
        message: format!("a restore from {} would bring back earlier users: {error}", location.url),
        needs_operator: error.needs_operator(),
        unix_ms: env.runtime.unix_ms(),
    });
    let end = |history: &mut History| {
        // Another gateway may have succeeded, or have begun to send newer users.
        let open = history.destinations.iter_mut().filter(|it| it.users != Some(users));
        for it in open.filter(|it| it.location == *location && it.stamp == config.stamp()) {
            let since = it.error.take().map(|earlier| earlier.unix_ms);
            it.users = error.is_none().then_some(users);
            it.error =
                error.clone().map(|now| JobError { unix_ms: since.unwrap_or(now.unix_ms), ..now });
        }
    };
    History::update(env, end).await.and(result)
}

#[cfg(test)]
mod tests {
    use plinth_system_config::{Authentication, Role};

    use super::*;
    use crate::users::tests::sample;

    #[test]
    fn changed_users_are_sent_unless_they_may_only_be_lost() {
        let (mut config, mut history) = (sample(), History::default());
        history.add(&Location::default(), &config);
        let count = |config: &Config, cause| outdated(&history, config, cause).len();
        config.config_version = config.config_version.next();
        assert_eq!(count(&config, Cause::Check), 0);
        config.users.clear();
        assert_eq!(count(&config, Cause::Check), 1);
        config.users.insert(ANONYMOUS.parse().unwrap(), User::default());
        assert_eq!((count(&config, Cause::Check), count(&config, Cause::Request)), (0, 1));
        config.epoch.0 -= 1;
        assert_eq!(count(&config, Cause::Request), 0, "this gateway is out of date");
    }

    #[test]
    fn roles_and_the_switch_are_sent() {
        let with_role = Config { roles: [("r".to_owned(), Role::default())].into(), ..sample() };
        let switched_off = Config { authentication: Authentication::Off, ..sample() };
        let mut history = History::default();
        history.add(&Location::default(), &sample());
        for config in [with_role, switched_off] {
            assert_eq!(outdated(&history, &config, Cause::Check).len(), 1);
        }
    }

    #[test]
    fn required_credentials_are_sent_only_if_nothing_else_closes_the_cluster() {
        let with_users = sample();
        let without_users = Config { users: [].into(), ..sample() };
        for (mut config, expected) in [(with_users, 0), (without_users, 1)] {
            let mut history = History::default();
            history.add(&Location::default(), &config);
            config.parameters.require_credentials = 1;
            assert_eq!(outdated(&history, &config, Cause::Check).len(), expected);
        }
    }
}
