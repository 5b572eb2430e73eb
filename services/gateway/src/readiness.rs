//! Whether this gateway serves reads and writes: what `/readyz` says, and what the cluster's status and
//! health say with it.
//!
//! It is tried, since a layout that was heard of says little about what this gateway can reach now. Both reads
//! and commits begin at a commit proxy, which answers with a read version once the epoch's sequencer and every
//! log have confirmed it; then one storage of each shard has to answer. What storages have yet to catch up
//! with does not matter: a read of it waits, and is served.

use std::sync::Weak;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::try_join_all;
use plinth_types::KeyRange;

use crate::http::{Gateway, Inner};

/// The check of `/readyz`.
const CHECK: &str = "cluster";
/// How long each step may take. A user's request waits longer.
const WITHIN: Duration = Duration::from_secs(1);

impl Gateway {
    /// Has `/readyz` try it each time, and the epoch shown that this gateway serves.
    pub(crate) fn show_serving(&self) {
        let context = self.context().clone();
        context.set_check(CHECK, Err("not tried yet".to_owned()));
        let inner: Weak<Inner> = self.downgrade();
        context.try_before_readiness(move || {
            let gateway = Gateway::upgrade(&inner);
            async move {
                if let Some(gateway) = gateway {
                    let _ = gateway.serves().await;
                }
            }
            .boxed()
        });
        let mut newest = self.database().layouts();
        drop(context.scope().clone().spawn("showing the epoch", async move {
            while newest.changed().await.is_ok() {
                let epoch = newest.borrow_and_update().as_ref().map(|topology| topology.epoch());
                epoch.into_iter().for_each(|epoch| context.set_epoch(epoch));
            }
        }));
    }

    /// Whether a read and a write would be served now.
    ///
    /// # Errors
    /// What is in the way.
    pub(crate) async fn serves(&self) -> Result<(), String> {
        let result = self.try_serving().await;
        self.context().set_check(CHECK, result.clone());
        result
    }

    async fn try_serving(&self) -> Result<(), String> {
        let Some(topology) = self.database().topology() else {
            return Err("no director tells the layout".to_owned());
        };
        if !topology.live.accepting_commits {
            return Err(format!("epoch {} does not accept commits yet", topology.epoch()));
        }
        let version = self.database().read_version(WITHIN).await;
        self.context().set_version(version.map_err(|error| error.to_string())?);
        let shards = topology.within(&KeyRange::all());
        let reads = shards.keys().map(|range| self.database().get_stale(&range.from, WITHIN));
        try_join_all(reads).await.map(drop).map_err(|error| error.to_string())
    }
}
