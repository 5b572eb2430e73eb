//! Extends the protection of `--etcd-client-ca` to the whole cluster.
//!
//! All gateways serve the same keys, so one that admitted anonymous callers would undo the protection of the others. A
//! gateway with the flag therefore keeps the parameter `require_credentials` at 1. The parameter is stored, and so stays in
//! force while that gateway is down. Until it is set, status reports the open gateways.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::config::{ConfigPatch, PATCH_CONFIG, ParameterChanges, PatchQuery};
use plinth_client::Topology;
use plinth_service::Condition;
use tokio::time::sleep;

use super::observer::Observer;

/// The pause after an attempt, in which the new configuration normally arrives.
const PAUSE: Duration = Duration::from_secs(1);

/// Sets `require_credentials` whenever the configuration lacks it, until the gateway stops.
pub(crate) fn keep_requiring_credentials(observer: &Arc<Observer>) {
    let (scope, observer) = (observer.context.scope(), Arc::clone(observer));
    let mut layouts = observer.readiness.database().layouts();
    let changes = [("require_credentials".to_owned(), 1)].into();
    let patch = ConfigPatch { parameters: ParameterChanges(changes) };

    drop(scope.spawn("requiring credentials", async move {
        while layouts.wait_for(|now| now.as_deref().is_some_and(lacks_parameter)).await.is_ok() {
            let (query, condition) = (PatchQuery::default(), Condition::any());
            match observer.coordinators.change(&PATCH_CONFIG, query, &condition, &patch).await {
                Ok(_) => tracing::info!(
                    target: crate::LOG_TARGET,
                    "require_credentials is set because of --etcd-client-ca"
                ),
                Err(failure) => {
                    tracing::warn!(
                        target: crate::LOG_TARGET,
                        error = failure.0.detail,
                        "cannot set require_credentials yet"
                    );
                }
            }
            sleep(PAUSE).await;
        }
    }));
}

fn lacks_parameter(topology: &Topology) -> bool {
    topology.live.recorded.config.parameters.require_credentials == 0
}
