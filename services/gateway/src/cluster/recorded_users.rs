//! Learns changes of users from the coordinators, in case the director's do not arrive.
//!
//! A gateway waits for the director's next layout in a long poll, so it cannot tell a lost connection from a quiet cluster.
//! It therefore compares the number of its configuration with the coordinators', and fetches theirs if it stays behind. With
//! two hedged queries, that bounds the life of a revoked grant or password by a second.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::coordinator::COORDINATED_STATE;
use plinth_service::Failure;
use plinth_types::ConfigVersion;
use tokio::time::{sleep, timeout};

use super::coordinators::Coordinators;
use super::observer::Observer;
use crate::access::KnownConfig;

/// The pause between two comparisons.
const PAUSE: Duration = Duration::from_millis(400);
/// How long the director has to deliver a recorded change. It sends only the difference, which costs far less.
const GRACE: Duration = Duration::from_millis(100);

/// Keeps `known` up with the coordinators until the gateway stops.
pub(crate) fn follow_recorded_users(observer: &Arc<Observer>, known: KnownConfig) {
    let (scope, observer) = (observer.context.scope(), Arc::clone(observer));
    drop(scope.spawn("following the recorded users", async move {
        loop {
            sleep(PAUSE).await;
            let Some(version) = version_to_compare(&known) else { continue };
            if let Err(failure) = catch_up(&observer.coordinators, &known, version).await {
                tracing::debug!(error = failure.0.detail, "cannot compare the configuration");
            }
        }
    }));
}

/// Returns the number of the known configuration, or `None` if nothing depends on it now.
fn version_to_compare(known: &KnownConfig) -> Option<ConfigVersion> {
    let topology = known.peek()?;
    let config = &topology.live.recorded.config;

    // An open cluster without users has nothing to revoke, so its idle gateways can stay silent.
    let is_needed = known.take_use() || !config.users.is_empty() || !config.is_open();
    is_needed.then_some(config.config_version)
}

/// Fetches the coordinators' configuration if it is newer than `version`, and does not come from the director.
async fn catch_up(
    coordinators: &Coordinators,
    known: &KnownConfig,
    version: ConfigVersion,
) -> Result<(), Failure> {
    let recorded = coordinators.config_version(version).await?;
    if timeout(GRACE, known.until_version(recorded)).await.is_ok() {
        return Ok(());
    }

    let state = coordinators.ask(&COORDINATED_STATE).await?.body;
    if state.recorded.is_some_and(|it| known.learn(it.config)) {
        tracing::debug!("the configuration came from the coordinators instead of the director");
    }
    Ok(())
}
