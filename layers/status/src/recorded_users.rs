//! Learns changes of users from the coordinators, in case the director's do not arrive.
//!
//! A gateway waits for the director's next layout in a long poll, so it cannot tell a lost connection from a quiet cluster.
//! It therefore compares the number of its configuration with the coordinators', and fetches theirs if it stays behind. With
//! two hedged queries, that bounds the life of a revoked grant or password by a second.
//!
//! Requests wait once the last comparison began [over a second ago](KnownConfig::is_fresh_at). Two rounds take less than
//! that, whatever the coordinators do, so only a pause of the gateway itself makes them wait.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_access::known_config::KnownConfig;
use plinth_api::coordinator::COORDINATED_STATE;
use plinth_service::Failure;
use plinth_types::ConfigVersion;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::coordinators::Coordinators;
use super::observer::Observer;

/// The time between the starts of two rounds.
const PERIOD: Duration = Duration::from_millis(400);
/// How long a round waits for its comparison. A slower one continues in the next round.
const LIMIT: Duration = Duration::from_millis(400);
/// How long a round waits after a pause of the gateway, when connections may have to be opened again.
const LIMIT_AFTER_PAUSE: Duration = Duration::from_millis(800);
/// How long the director has to deliver a recorded change. It sends only the difference, which costs far less.
const GRACE: Duration = Duration::from_millis(100);

/// Keeps `known` up with the coordinators until the gateway stops.
pub(crate) fn follow_recorded_users(observer: &Arc<Observer>, known: KnownConfig) {
    let (scope, observer) = (observer.context.scope(), Arc::clone(observer));
    drop(scope.spawn("following the recorded users", async move {
        follow(&observer, &known).await;
    }));
}

async fn follow(observer: &Observer, known: &KnownConfig) {
    let runtime = observer.context.runtime();
    let mut running: Option<BoxFuture<'_, ()>> = None;

    loop {
        // A simulation cannot freeze a process, so it stops this task instead.
        while runtime.fault("gateway.comparisons_paused") {
            if runtime.fault("gateway.fresh_after_pause") {
                known.note_comparison(Instant::now());
            }
            sleep(GRACE).await;
        }

        // The response to a query from before a pause proves nothing.
        let began = Instant::now();
        let was_paused = !known.is_fresh_at(began);
        if was_paused || running.is_none() {
            running = version_to_compare(known, was_paused)
                .map(|version| compare(&observer.coordinators, known, version, was_paused).boxed());
        }

        let limit = if was_paused { LIMIT_AFTER_PAUSE } else { LIMIT };
        if let Some(mut comparison) = running.take() {
            let is_late = timeout(limit, &mut comparison).await.is_err();
            running = is_late.then_some(comparison);
        }

        known.note_comparison(began);
        sleep_until(began + PERIOD).await;
    }
}

/// Returns the number of the known configuration, or `None` if nothing depends on it now.
fn version_to_compare(known: &KnownConfig, was_paused: bool) -> Option<ConfigVersion> {
    let topology = known.peek()?;
    let config = &topology.live.recorded.config;

    // An open cluster without users has nothing to revoke, so its idle gateways can stay silent.
    let is_needed = known.take_use() || was_paused || !config.users.is_empty() || !config.is_open();
    is_needed.then_some(config.config_version)
}

async fn compare(
    coordinators: &Coordinators,
    known: &KnownConfig,
    version: ConfigVersion,
    was_paused: bool,
) {
    if let Err(failure) = catch_up(coordinators, known, version, was_paused).await {
        tracing::debug!(
            target: crate::LOG_TARGET,
            error = failure.0.detail,
            "cannot compare the configuration"
        );
    }
}

/// Fetches the coordinators' configuration if it is newer than `version`, and does not come from the director.
async fn catch_up(
    coordinators: &Coordinators,
    known: &KnownConfig,
    version: ConfigVersion,
    was_paused: bool,
) -> Result<(), Failure> {
    // A coordinator that was frozen together with this gateway may still believe that it leads.
    let recorded = if was_paused {
        coordinators.config_version_of_majority().await
    } else {
        coordinators.config_version(version).await?
    };
    if timeout(GRACE, known.until_version(recorded)).await.is_ok() {
        return Ok(());
    }

    let state = coordinators
        .ask_until(&COORDINATED_STATE, |state| {
            state.body.recorded.as_ref().is_some_and(|it| it.config.config_version >= recorded)
        })
        .await?
        .body;
    if state.recorded.is_some_and(|it| known.learn(it.config)) {
        tracing::debug!(
            target: crate::LOG_TARGET,
            "the configuration came from the coordinators instead of the director"
        );
    }
    Ok(())
}
