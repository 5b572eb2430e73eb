//! Extends the protection of `--etcd-client-ca` to the whole cluster.
//!
//! All gateways serve the same keys, so one that admitted anonymous callers would undo the protection of the others. A
//! gateway with the flag therefore keeps the parameter `require_credentials` at 1. The parameter is stored, and so stays in
//! force while that gateway is down. A director or coordinator of an earlier release drops it; it is then set again.

use std::time::Duration;

use plinth_api::config::{ConfigPatch, PATCH_CONFIG, ParameterChanges, PatchQuery};
use plinth_client::Database;
use plinth_service::{Condition, Context};
use tokio::time::sleep;

use crate::cluster::Coordinators;

/// The pause after an attempt. It doubles while attempts fail, as they do for as long as the director is of an earlier release.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(16);

/// Sets `require_credentials` whenever the configuration lacks it.
pub(super) fn require_credentials(
    context: &Context,
    database: &Database,
    coordinators: Coordinators,
) {
    let mut layouts = database.layouts();
    let changes = [("require_credentials".to_owned(), 1)].into();
    let patch = ConfigPatch { parameters: ParameterChanges(changes) };

    drop(context.scope().spawn("requiring credentials", async move {
        let mut pause = MIN_PAUSE;
        loop {
            let lacking = layouts.wait_for(|topology| {
                let config = topology.as_ref().map(|it| &it.live.recorded.config);
                config.is_some_and(|config| config.parameters.require_credentials == 0)
            });
            if lacking.await.is_err() {
                return;
            }

            let (query, condition) = (PatchQuery::default(), Condition::any());
            pause = match coordinators.change(&PATCH_CONFIG, query, &condition, &patch).await {
                Ok(_) => MIN_PAUSE,
                Err(failure) => {
                    tracing::warn!(
                        error = failure.0.detail,
                        "cannot set require_credentials yet, so gateways without --etcd-client-ca are open unless the cluster has users"
                    );
                    MAX_PAUSE.min(pause * 2)
                }
            };
            sleep(pause).await;
        }
    }));
}
