//! Splits, merges and moves shards at random, at keys among those of the other workloads.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_api::shards::{self, Boundaries, MoveShard, Shards, ShardsChanged};
use plinth_api::{Client, Endpoint, ErrorCode, Target};
use plinth_runtime::Random;
use plinth_system_config::ShardMap;
use plinth_types::{Key, Tag};
use serde::Serialize;

use crate::scene::Scene;

/// The longest pause between two orders.
const PAUSE: Duration = Duration::from_millis(900);
/// No split is ordered at this number of shards.
const MOST_SHARDS: usize = 10;
const PATIENCE: Duration = Duration::from_secs(25);
const NAME: &str = "shard_orders";

/// Where the other workloads keep their keys. The model's come several times, since it checks the most features.
const PREFIXES: [&str; 21] = [
    "counter/",
    "etcd/keys/",
    "model/keys/",
    "model/keys/",
    "model/keys/",
    "model/keys/",
    "model/receipts/",
    "quiet/",
    "quiet/3/",
    "register/",
    "selector/",
    "t/atomics/",
    "t/bank/",
    "t/cycle/",
    "t/ids/",
    "t/lists/",
    "t/marks/",
    "t/pairs/",
    "t/registers/",
    "t/set/",
    "t/stamps/",
];
const SUFFIXES: [&str; 12] = ["", "0", "01", "03", "1", "2", "3", "5", "b", "c", "d", "k2"];

fn random_key(random: &dyn Random) -> Key {
    let any = |of: &[&'static str]| of[(random.next_u64() % of.len() as u64) as usize];
    Key::from([any(&PREFIXES), any(&SUFFIXES)].concat().as_str())
}

/// Returns a map of up to eight shards.
pub(crate) fn random_map(random: &dyn Random) -> ShardMap {
    let keys = (0..2 + random.next_u64() % 6).map(|_| random_key(random));
    let starts: BTreeSet<Key> = keys.chain([Key::default()]).collect();
    ShardMap::of_users(starts.into_iter().zip((1..).map(Tag)).collect())
}

pub(crate) async fn run(scene: Scene) {
    while scene.is_working() {
        scene.pause(PAUSE).await;
        let Ok(listing) = scene.any_gateway().ask(&shards::LIST).await else { continue };
        if !covers_every_key(&listing) {
            return scene.findings.report(NAME, format!("the shards have gaps: {listing:?}"));
        }
        let shard = &listing.shards[scene.below(listing.shards.len())];
        match scene.below(5) {
            0 | 1 if listing.shards.len() < MOST_SHARDS => {
                let keys = (0..=scene.below(3)).map(|_| random_key(&*scene.random)).collect();
                let _ = order(&scene, &shards::SPLIT, &Boundaries { keys }).await;
            }
            0..=2 if shard.from != Key::default() => {
                let keys = vec![shard.from.clone()];
                let _ = order(&scene, &shards::MERGE, &Boundaries { keys }).await;
            }
            _ => {
                let others = listing.nodes.iter().filter(|it| !shard.nodes.contains(&it.node));
                let others: Vec<_> = others.collect();
                let from = shard.nodes.get(scene.below(shard.nodes.len()));
                if let Some((from, to)) = from.zip(others.get(scene.below(others.len()))) {
                    let (from, to) = (from.clone(), to.node.clone());
                    let _ =
                        order(&scene, &shards::MOVE, &MoveShard { shard: shard.shard, from, to })
                            .await;
                }
            }
        }
    }
}

fn covers_every_key(listing: &Shards) -> bool {
    let starts = listing.shards.iter().map(|it| Some(it.from.clone())).chain([None]);
    let ends = listing.shards.iter().map(|it| it.to.clone());
    starts.eq([Some(Key::default())].into_iter().chain(ends))
}

/// Gives an order. The listing may be stale, so it may be refused, but not as malformed.
pub(crate) async fn order<T: Serialize + Sync>(
    scene: &Scene,
    endpoint: &Endpoint<T, ShardsChanged>,
    body: &T,
) -> anyhow::Result<()> {
    let target = Target::address(scene.any_gateway().address());
    let result =
        Client::new(scene.peers.clone()).call(&target, endpoint, body, None, PATIENCE).await;
    match &result {
        Ok(_) => scene.runtime.mark("shards.ordered"),
        Err(error) => {
            if matches!(
                error.code(),
                Some(ErrorCode::InvalidRequest | ErrorCode::Internal | ErrorCode::Unauthenticated)
            ) {
                scene.findings.report(NAME, error.to_string());
            }
        }
    }
    Ok(result.map(drop)?)
}
