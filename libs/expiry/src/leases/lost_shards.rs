//! Finds the lost shards that a removal is waiting for, and notices when they return.
//!
//! A removal must read whether each key still has its lease, and only the key's shard knows that.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use plinth_system_config::Recorded;
use plinth_types::{Key, KeyRange, Tag};
use tokio::time::sleep;

use crate::Cluster;

/// How long a removal runs before its shards are probed. Ordinary removals finish sooner, and cost no probe.
const SLOW: Duration = Duration::from_millis(500);
/// The time limit for a probe. A shard that is merely busy must pass, or its leases would never expire.
const PROBE: Duration = Duration::from_millis(2_500);
/// The pause after a failed probe of a lost shard.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns the shards that hold `keys`.
pub(super) fn shards_of<'k, C: Cluster>(
    cluster: &C,
    keys: impl Iterator<Item = &'k Key>,
) -> Vec<KeyRange> {
    let shards = cluster.with_config(|Recorded { shards, .. }| {
        let tags: BTreeSet<Tag> = keys.filter_map(|key| shards.tag_of(key.as_bytes())).collect();
        shards.user_shards().filter(|(_, tag)| tags.contains(tag)).map(|(shard, _)| shard).collect()
    });
    shards.unwrap_or_default()
}

/// Returns those of `shards` that cannot be read. Never returns if all of them can.
pub(super) async fn find<C: Cluster>(cluster: &C, shards: &[KeyRange]) -> Vec<KeyRange> {
    let mut lost = shards.to_vec();
    lost.retain(|shard| !cluster.is_served(shard));
    // The layout does not show a loss that has just happened, nor a storage that only this process cannot reach.
    if lost.is_empty() {
        sleep(SLOW).await;
        let probes: Vec<_> =
            shards.iter().map(|shard| cluster.is_readable(&shard.from, PROBE)).collect();
        let results = shards.iter().zip(join_all(probes).await);
        lost.extend(results.filter(|(_, is_readable)| !is_readable).map(|(it, _)| it.clone()));
    }
    if lost.is_empty() {
        std::future::pending::<()>().await;
    }
    lost
}

/// Waits until a lost shard can be read again.
pub(super) async fn until_readable<C: Cluster>(cluster: &C, shard: &KeyRange) {
    loop {
        cluster.until_served(shard).await;
        if cluster.is_readable(&shard.from, PROBE).await {
            return;
        }
        sleep(PAUSE).await;
    }
}
