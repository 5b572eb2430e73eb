//! The routes for shards, to which gateways forward.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use plinth_api::ErrorCode;
use plinth_api::shards::{self, ChangeShards, REFUSALS, Shards};
use plinth_service::{Answer, Failure, Json, Routes, changed, operations};
use plinth_system_config::ShardChange;
use tokio::time::timeout;

use crate::epoch::handle::DirectorHandle;

/// How long a request waits for the distributor to describe the current configuration.
const LISTING_WAIT: Duration = Duration::from_secs(2);

pub(crate) fn routes() -> Routes<DirectorHandle> {
    operations! {
        /// Returns the shards with their sizes, nodes and moves.
        service: custom(shards::LIST, list_shards)
            .returns("The shards")
            .fails(&[ErrorCode::NotReady]);
        /// Stores a request to split, merge or move shards.
        service: custom(shards::CHANGE, change_shards)
            .returns("The request is durable, or was not needed")
            .fails(REFUSALS);
    }
}

async fn list_shards(State(handle): State<DirectorHandle>) -> Answer<Shards> {
    let not_ready = || Failure::new(ErrorCode::NotReady, "the epoch is still recovering");
    let live = handle.live.subscribe();
    let current =
        live.borrow().as_ref().filter(|it| it.accepting_commits).map(|it| it.config.config_version);
    let (current, mut listing) = (current.ok_or_else(not_ready)?, handle.progress.shards());
    let is_current =
        |it: &Option<Shards>| it.as_ref().is_some_and(|it| it.config_version >= current);
    let _ = timeout(LISTING_WAIT, listing.wait_for(is_current)).await;
    let listing = listing.borrow().clone();
    listing.map(Json).ok_or_else(not_ready)
}

async fn change_shards(
    State(handle): State<DirectorHandle>,
    Json(order): Json<ChangeShards>,
) -> Result<Response, Failure> {
    let Json(listing) = list_shards(State(handle.clone())).await?;
    if let Some(detail) = objection(&listing, &order.change) {
        return Err(Failure::new(ErrorCode::Unsatisfiable, detail));
    }
    Ok(changed(None, handle.changes.make(order.into()).await?))
}

/// Checks an order against the measurements, which the configuration does not have.
fn objection(listing: &Shards, change: &ShardChange) -> Option<String> {
    let shard = |tag| listing.shards.iter().find(|shard| shard.shard == tag);
    match change {
        ShardChange::Move { tag, to, .. } => {
            let (shard, node) = (shard(*tag)?, listing.nodes.iter().find(|it| it.node == *to)?);
            let (bytes, spare) =
                (shard.bytes?, node.free_bytes?.saturating_sub(node.reserve_bytes?));
            (bytes > spare && shard.moves.is_empty() && !shard.nodes.contains(to)).then(|| {
                let [bytes, spare] = [bytes, spare].map(|it| it / 1_000_000);
                format!("shard {tag} has {bytes} MB, and {to} has only {spare} MB free above its reserve")
            })
        }
        // The distributor checks an abandonment itself, because the listing may be stale.
        ShardChange::Abandon(_)
        | ShardChange::Split(_)
        | ShardChange::Merge(_)
        | ShardChange::Pause(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::Tag;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_move_into_a_reserve_is_refused() {
        let objects = |free_bytes: u64| {
            let listing = json!({
                "config_version": 1, "paused": false, "splits": [], "merges": [],
                "shards": [{"shard": 2, "from": "", "bytes": 50, "nodes": ["node-1"], "state": "healthy", "moves": []}],
                "nodes": [{"node": "node-2", "zone": "b", "shards": 0, "bytes": 0, "free_bytes": free_bytes, "reserve_bytes": 64}],
            });
            let (from, to) = ("node-1".parse().unwrap(), "node-2".parse().unwrap());
            let change = ShardChange::Move { tag: Tag(2), from, to };
            objection(&serde_json::from_value(listing).unwrap(), &change).is_some()
        };
        assert!(objects(113) && !objects(114));
    }
}
