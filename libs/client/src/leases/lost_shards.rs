//! Finds the lost shards that a removal is waiting for, and notices when they return.
//!
//! A removal must read whether each key still has its lease, and only the key's shard knows that.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use plinth_types::{Key, KeyRange, Tag};
use tokio::time::sleep;

use crate::Database;

/// How long a removal runs before its shards are probed. Ordinary removals finish sooner, and cost no probe.
const SLOW: Duration = Duration::from_millis(500);
/// The time limit for a probe. A shard that is merely busy must pass, or its leases would never expire.
const PROBE: Duration = Duration::from_millis(2_500);
/// The pause after a failed probe of a lost shard.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns the shards that hold `keys`.
pub(super) fn shards_of<'k>(
    database: &Database,
    keys: impl Iterator<Item = &'k Key>,
) -> Vec<KeyRange> {
    let Some(topology) = database.topology() else { return Vec::new() };
    let tags: BTreeSet<Tag> = keys.filter_map(|key| topology.tag_of(key.as_bytes())).collect();
    let shards = topology.live.recorded.shards.user_shards();
    shards.filter(|(_, tag)| tags.contains(tag)).map(|(shard, _)| shard).collect()
}

/// Returns those of `shards` that cannot be read. Never returns if all of them can.
pub(super) async fn find(database: &Database, shards: &[KeyRange]) -> Vec<KeyRange> {
    let mut lost = shards.to_vec();
    lost.retain(|shard| database.topology().is_some_and(|topology| !topology.serves(shard)));
    // The layout does not show a loss that has just happened, nor a storage that only this process cannot reach.
    if lost.is_empty() {
        sleep(SLOW).await;
        let probes: Vec<_> = shards.iter().map(|shard| is_readable(database, shard)).collect();
        let results = shards.iter().zip(join_all(probes).await);
        lost.extend(results.filter(|(_, is_readable)| !is_readable).map(|(it, _)| it.clone()));
    }
    if lost.is_empty() {
        std::future::pending::<()>().await;
    }
    lost
}

/// Waits until a lost shard can be read again.
pub(super) async fn until_readable(database: &Database, shard: &KeyRange) {
    loop {
        database.until_served(shard).await;
        if is_readable(database, shard).await {
            return;
        }
        sleep(PAUSE).await;
    }
}

async fn is_readable(database: &Database, shard: &KeyRange) -> bool {
    database.get(&shard.from, PROBE).await.is_ok()
}
